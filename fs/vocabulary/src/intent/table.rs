//! The intents of one group as its primary knows them: which operations they delay, and which of them were abandoned.

use super::{Intent, Part, Slot, UNCACHED, intent_name, parse_intent_name, primary_of, token};
use crate::fop::{Bucket, Errno, FileKind, Fop, FopResult, Gfid, RENAME_EXCHANGE, Reply, if_any};
use crate::listing::PAGE_BYTES;
use crate::pointer::{far_name, parse_passing_name, passing_name};
use brickraft_driver::mutation::Mutation;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Intents of one group. Further ones are refused with `EBUSY`.
const INTENTS_MAX: usize = 1 << 16;
/// The servers take over when an intent's mount has been silent for so long.
const SILENCE: Duration = Duration::from_secs(3);
/// They take over an intent of this age even if its mount is alive.
const AGE_MAX: Duration = Duration::from_secs(60);

/// Why an operation cannot run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// It is to be retried.
    Wait,
    /// Its result. Transactions get `EBUSY` instead of waiting, so they cannot deadlock.
    Fail(Errno),
}

/// What an intent protects.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Guard {
    /// Nobody looks up or changes this name.
    Name(Gfid, Bytes),
    /// This directory is being moved, so its parent is unknown.
    Dir(Gfid),
    /// This directory is being replaced, and must stay empty.
    Sealed(Gfid),
    /// The pointer to this name in `FAR` is not durable yet.
    NewLink(Bytes),
    /// The same for this file, whose fsync has to wait.
    NewFile(Gfid),
    /// The same for a directory of this bucket, and so for everything below it.
    NewTree(Bucket),
    /// See [`Intent::locked_buckets`].
    Bucket(Bucket),
    Token(u64),
}

fn slot_guards(slot: &Slot) -> Vec<Guard> {
    let mut guards = vec![Guard::Name(slot.parent, slot.name.clone())];
    guards.extend(slot.staged.map(|staged| Guard::Name(Gfid::FAR, passing_name(staged))));
    if let Some(holder) = slot.holder {
        guards.extend(holder.next.map(|by| Guard::Name(Gfid::FAR, far_name(holder.gfid, by))));
        guards.extend(holder.is_dir.then_some(Guard::Dir(holder.gfid)));
    }
    guards
}

fn guards(intent: &Intent) -> Vec<Guard> {
    let mut guards = intent.slot().map(slot_guards).unwrap_or_default();
    match &intent.part {
        Part::Rename { slot: Slot { holder: Some(holder), .. }, .. } if holder.is_dir && holder.next.is_none() => {
            guards.push(Guard::Sealed(holder.gfid));
        }
        Part::Create(link) => guards.extend([
            Guard::NewLink(link.far_name(intent.pointer)),
            if link.kind == FileKind::Dir { Guard::NewTree(link.object.bucket()) } else { Guard::NewFile(link.object) },
        ]),
        _ => {}
    }
    guards.extend(intent.locked_buckets().map(Guard::Bucket).chain([Guard::Token(token(intent.gfid))]));
    guards
}

/// The guards that delay `fop`.
fn obstacles(fop: &Fop) -> Vec<Guard> {
    let mut guards: Vec<Guard> = fop.names().map(|(parent, name)| Guard::Name(parent, name.clone())).collect();
    match fop {
        Fop::Lookup { parent, name } if name == ".." => guards.push(Guard::Dir(*parent)),
        Fop::Fsync { gfid, .. } if !gfid.is_per_group() && *gfid != Gfid::ROOT => {
            guards.extend([Guard::NewFile(*gfid), Guard::NewTree(gfid.bucket())]);
        }
        Fop::Rename { parent, name, new_parent, .. } => {
            guards.push(Guard::Sealed(*new_parent));
            guards.extend((*parent == Gfid::FAR).then(|| Guard::NewLink(name.clone())));
        }
        Fop::Lookup { .. } | Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. } => {}
        _ => guards.extend(fop.names().map(|(parent, _)| Guard::Sealed(parent))),
    }
    guards
}

/// Fails with `error` if the name stands for `object`.
fn refuse_if_named(look: impl FnOnce(&Fop) -> FopResult, (parent, name): (Gfid, Bytes), object: Gfid, error: Errno) -> Result<(), Refusal> {
    match look(&Fop::Lookup { parent, name }) {
        Ok(found) if found.object() == Some(object) => Err(Refusal::Fail(error)),
        Ok(_) | Err(Errno::ENOENT) => Ok(()),
        Err(e) => Err(Refusal::Fail(e)),
    }
}

/// Refuses to lock a name that has changed since the rename was planned. From format level 5 on, mounts rely on this, and send the commit
/// in the same request.
fn check_slot(look: impl FnOnce(&Fop) -> FopResult, slot: &Slot) -> Result<(), Refusal> {
    let found = if_any(look(&Fop::Lookup { parent: slot.parent, name: slot.name.clone() })).map_err(Refusal::Fail)?;
    let found = found.as_ref().and_then(Reply::object);
    let has_other_holder = slot.holder.is_some_and(|holder| found != Some(holder.gfid)) && !Mutation::TwoCommitPoints.is_on();
    // A file that moves into its own bucket is staged under its own gfid. If another mount has given it the new name, this transaction
    // would look committed from its start, and could not be aborted.
    let looks_committed = slot.staged.is_some() && found == slot.staged;
    if has_other_holder || looks_committed { Err(Refusal::Fail(Errno::ESTALE)) } else { Ok(()) }
}

#[derive(Debug)]
struct Entry {
    /// `None`: it is done, or cannot be read.
    intent: Option<Intent>,
    /// `None`: another primary has accepted it.
    session: Option<u64>,
    since: Duration,
    /// See [`IntentTable::admit`].
    is_undone: bool,
}

/// See the module's text. `look` answers a query from the primary's disk; times count from any fixed moment.
#[derive(Debug, Default)]
pub struct IntentTable {
    entries: BTreeMap<Gfid, Entry>,
    guards: BTreeSet<(Guard, Gfid)>,
    /// Of each session with intents: how many it has, and when it was last heard.
    sessions: BTreeMap<u64, (usize, Duration)>,
}

impl IntentTable {
    /// Reads the intents that are on the disk.
    ///
    /// # Errors
    /// The disk's.
    pub fn load(now: Duration, mut look: impl FnMut(&Fop) -> FopResult) -> Result<Self, Errno> {
        let (mut table, mut cookie) = (Self::default(), 0);
        loop {
            let (entries, end) = match look(&Fop::ReadDir { gfid: Gfid::INTENTS, cookie, bytes: PAGE_BYTES, plus: false }) {
                Ok(Reply::Entries { entries, end }) => (entries, end),
                Ok(_) | Err(Errno::ENOENT) => return Ok(table),
                Err(e) => return Err(e),
            };
            for (gfid, done) in entries.iter().filter_map(|entry| parse_intent_name(&entry.name)) {
                let intent = match look(&Fop::ReadLink { gfid }) {
                    Ok(Reply::Data(text)) if !done => Intent::parse(&text),
                    Ok(_) | Err(Errno::ENOENT | Errno::EINVAL) => None,
                    Err(e) => return Err(e),
                };
                table.insert(gfid, Entry { intent, session: None, since: now, is_undone: false });
            }
            match entries.last() {
                Some(last) if !end => cookie = last.cookie,
                _ => return Ok(table),
            }
        }
    }

    fn insert(&mut self, gfid: Gfid, entry: Entry) {
        self.remove(gfid);
        self.guards.extend(entry.intent.iter().flat_map(guards).map(|guard| (guard, gfid)));
        if let Some(session) = entry.session {
            let (count, heard) = self.sessions.entry(session).or_default();
            (*count, *heard) = (*count + 1, entry.since.max(*heard));
        }
        self.entries.insert(gfid, entry);
    }

    fn remove(&mut self, gfid: Gfid) -> Option<Entry> {
        let entry = self.entries.remove(&gfid)?;
        for guard in entry.intent.iter().flat_map(guards) {
            self.guards.remove(&(guard, gfid));
        }
        if let Some(session) = entry.session
            && let Some((count, _)) = self.sessions.get_mut(&session)
        {
            *count -= 1;
            if *count == 0 {
                self.sessions.remove(&session);
            }
        }
        Some(entry)
    }

    /// The intents that hold a guard.
    fn holders(&self, guard: Guard) -> impl Iterator<Item = Gfid> {
        self.guards.range((guard.clone(), Gfid([0; 16]))..=(guard, Gfid([0xff; 16]))).map(|(_, gfid)| *gfid)
    }

    /// Whether a transaction other than that of the token `own` holds one of these guards.
    fn is_held(&self, guards: Vec<Guard>, own: u64) -> bool {
        guards.into_iter().any(|guard| self.holders(guard).any(|holder| token(holder) >> 8 != own >> 8))
    }

    fn is_foreign(&self, intent: Gfid, session: u64) -> bool {
        self.entries.get(&intent).is_some_and(|entry| entry.session != Some(session))
    }

    /// Decides whether an operation of `session` that carries `fence` may run now. Once the undo of a creation has been admitted, that
    /// creation is refused: its request may still be waiting here, and would leave an object without a name.
    ///
    /// # Errors
    /// Why not.
    pub fn admit(&mut self, fop: &Fop, session: u64, fence: u64, look: impl FnMut(&Fop) -> FopResult) -> Result<(), Refusal> {
        self.check(fop, session, fence, look).map(|()| self.note_undo(fop, fence))
    }

    /// The same as [`Self::admit`] for an operation that is not going to run.
    ///
    /// # Errors
    /// Why it could not.
    pub fn check(&self, fop: &Fop, session: u64, fence: u64, mut look: impl FnMut(&Fop) -> FopResult) -> Result<(), Refusal> {
        let own = if fence == UNCACHED { 0 } else { fence };
        if own == 0 && self.entries.is_empty() && !matches!(fop, Fop::Symlink { parent: Gfid::INTENTS, .. }) {
            return Ok(());
        }
        let changes_names = !matches!(fop, Fop::Lookup { .. }) && fop.names().next().is_some();
        if own != 0 && changes_names && self.holders(Guard::Token(own)).next().is_none() {
            return Err(Refusal::Fail(Errno::ESTALE));
        }
        let is_undone = || self.holders(Guard::Token(own)).any(|gfid| self.entries.get(&gfid).is_some_and(|entry| entry.is_undone));
        match fop {
            Fop::Create { parent: Gfid::FAR, .. } | Fop::MkDir { parent: Gfid::FAR, .. } | Fop::Link { parent: Gfid::FAR, .. }
                if is_undone() =>
            {
                Err(Refusal::Fail(Errno::ESTALE))
            }
            Fop::Symlink { parent: Gfid::INTENTS, name, gfid, .. } => {
                let intent = Intent::recorded_by(fop).filter(|_| *name == intent_name(*gfid, false)).ok_or(Refusal::Fail(Errno::EINVAL))?;
                if self.conflicts(&intent, session) {
                    return Err(Refusal::Fail(Errno::EBUSY));
                }
                intent.slot().map_or(Ok(()), |slot| check_slot(look, slot))
            }
            // Removing the primary intent aborts a rename. That is refused while its new name is staged, and after the commit.
            Fop::Unlink { parent: Gfid::INTENTS, name } => {
                let intent = parse_intent_name(name).and_then(|(gfid, _)| self.entries.get(&gfid)?.intent.as_ref());
                let slot = intent.filter(|intent| intent.gfid == primary_of(intent.pointer)).and_then(Intent::slot);
                let Some(Slot { parent, name, staged: Some(staged), .. }) = slot else { return Ok(()) };
                let names = [(*parent, name.clone()), (Gfid::FAR, passing_name(*staged))];
                names.into_iter().try_for_each(|name| refuse_if_named(&mut look, name, *staged, Errno::EEXIST))
            }
            // A repeated exchange must not swap back.
            Fop::Rename { parent: Gfid::FAR, name, flags: RENAME_EXCHANGE, .. }
                if parse_passing_name(name).is_some_and(|staged| {
                    look(&Fop::Lookup { parent: Gfid::FAR, name: name.clone() }).is_ok_and(|found| found.object() != Some(staged))
                }) =>
            {
                Err(Refusal::Fail(Errno::ENOENT))
            }
            _ if self.is_held(obstacles(fop), own) => Err(if own == 0 { Refusal::Wait } else { Refusal::Fail(Errno::EBUSY) }),
            _ => Ok(()),
        }
    }

    fn conflicts(&self, intent: &Intent, session: u64) -> bool {
        let mut wanted = intent.slot().map(slot_guards).unwrap_or_default();
        match &intent.part {
            // A mount makes its own new directories durable from the top down.
            Part::Permit(parent) if self.holders(Guard::NewTree(parent.bucket())).any(|tree| self.is_foreign(tree, session)) => {
                return true;
            }
            Part::Rename { slot, .. } if slot.parent == Gfid::FAR => wanted.push(Guard::NewLink(slot.name.clone())),
            Part::Rename { slot, .. } if slot.staged.is_some() => wanted.push(Guard::NewTree(slot.parent.bucket())),
            _ => {}
        }
        self.entries.len() >= INTENTS_MAX || self.is_held(wanted, token(intent.gfid))
    }

    fn note_undo(&mut self, fop: &Fop, fence: u64) {
        if matches!(fop, Fop::Unlink { parent: Gfid::FAR, .. } | Fop::RmDir { parent: Gfid::FAR, .. }) {
            let gfid = self.holders(Guard::Token(fence)).next();
            if let Some(entry) = gfid.and_then(|gfid| self.entries.get_mut(&gfid)) {
                entry.is_undone |= matches!(entry.intent, Some(Intent { part: Part::Create(_), .. }));
            }
        }
    }

    /// Takes note of a change that was applied for `session`; `None`: it is not the mount whose operation this is.
    pub fn note(&mut self, fop: &Fop, session: Option<u64>, now: Duration) {
        let Some((gfid, done)) = fop.names().find(|(parent, _)| *parent == Gfid::INTENTS).and_then(|(_, name)| parse_intent_name(name))
        else {
            return;
        };
        match fop {
            Fop::Symlink { .. } => {
                self.insert(gfid, Entry { intent: Intent::recorded_by(fop).filter(|_| !done), session, since: now, is_undone: false })
            }
            Fop::Rename { .. } => {
                let before = self.remove(gfid).map_or((None, now), |entry| (entry.session, entry.since));
                self.insert(gfid, Entry { intent: None, session: before.0, since: before.1, is_undone: false });
            }
            _ => drop(self.remove(gfid)),
        }
    }

    /// Whether another session's intent rules out a lease on this bucket; `None`: on all buckets.
    #[must_use]
    pub fn forbids_lease(&self, session: u64, bucket: Option<Bucket>) -> bool {
        let (first, last) = bucket.map_or((Bucket(0), Bucket(u16::MAX)), |bucket| (bucket, bucket));
        let range = (Guard::Bucket(first), Gfid([0; 16]))..=(Guard::Bucket(last), Gfid([0xff; 16]));
        self.guards.range(range).any(|(_, intent)| self.is_foreign(*intent, session))
    }

    /// A session has given a sign of life.
    pub fn heard(&mut self, session: u64, now: Duration) {
        self.sessions.entry(session).and_modify(|(_, heard)| *heard = now);
    }

    /// The intents that the servers are to resolve.
    pub fn abandoned(&self, now: Duration) -> impl Iterator<Item = Gfid> {
        let is_abandoned = move |entry: &Entry| {
            let heard = entry.session.and_then(|session| self.sessions.get(&session)).map_or(entry.since, |(_, heard)| *heard);
            now >= heard + SILENCE || now >= entry.since + AGE_MAX
        };
        self.entries.iter().filter(move |(_, entry)| is_abandoned(entry)).map(|(gfid, _)| *gfid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::intent::{Holder, Link, Transaction};

    const DIR: Gfid = Gfid([1; 16]);
    const REPLACED: Gfid = Gfid([2; 16]);

    fn replacing(id: u8) -> Intent {
        let [gfid, pointer] = [0, 0x80].map(|index| Transaction([id; 13]).gfid(DIR.bucket(), index));
        let holder = Some(Holder { gfid: REPLACED, is_dir: true, next: None });
        let slot = Slot { parent: DIR, name: "d".into(), holder, staged: Some(pointer) };
        Intent { gfid, pointer, part: Part::Rename { slot, others: Vec::new() } }
    }

    #[test]
    fn a_lock_delays_others_and_fences_its_owner_once_it_is_gone() {
        let (mut table, intent) = (IntentTable::default(), replacing(7));
        table.note(&intent.record(), Some(1), Duration::ZERO);
        let pointer = Reply::Pointer { pointer: intent.pointer, to: REPLACED, kind: FileKind::Dir };
        let check = |table: &IntentTable, fop: &Fop, fence| table.check(fop, 2, fence, |_| Ok(pointer.clone()));
        let remove = Fop::RmDir { parent: DIR, name: "d".into() };
        let fill = Fop::Link { gfid: DIR, parent: REPLACED, name: "f".into() };
        for fop in [&remove, &fill, &Fop::Lookup { parent: REPLACED, name: "..".into() }] {
            assert_eq!((check(&table, fop, UNCACHED), check(&table, fop, token(intent.gfid))), (Err(Refusal::Wait), Ok(())));
        }
        assert_eq!(check(&table, &replacing(8).record(), 0), Err(Refusal::Fail(Errno::EBUSY)));
        assert!(table.forbids_lease(2, Some(REPLACED.bucket())) && table.forbids_lease(2, None) && !table.forbids_lease(1, None));
        let abort = Fop::Unlink { parent: Gfid::INTENTS, name: intent_name(intent.gfid, false) };
        assert_eq!(check(&table, &abort, 0), Err(Refusal::Fail(Errno::EEXIST)), "its pointer exists");
        table.note(&abort, Some(1), Duration::ZERO);
        assert_eq!((check(&table, &remove, 0), check(&table, &remove, token(intent.gfid))), (Ok(()), Err(Refusal::Fail(Errno::ESTALE))));
    }

    #[test]
    fn a_creation_that_arrives_after_its_undo_is_refused() {
        let [gfid, pointer] = [1, 0x80].map(|index| Transaction([7; 13]).gfid(REPLACED.bucket(), index));
        let link = Link { parent: DIR, name: "f".into(), object: REPLACED, kind: FileKind::File };
        let (name, mut table) = (link.far_name(pointer), IntentTable::default());
        table.note(&Intent { gfid, pointer, part: Part::Create(link) }.record(), Some(1), Duration::ZERO);
        let create = Fop::Create { parent: Gfid::FAR, name: name.clone(), gfid: REPLACED, mode: 0, uid: 0, gid: 0, open: false };
        let undo = Fop::Unlink { parent: Gfid::FAR, name };
        let check = |table: &IntentTable| [&create, &undo].map(|fop| table.check(fop, 1, token(gfid), |_| Err(Errno::ENOENT)));
        assert_eq!(table.admit(&undo, 1, UNCACHED, |_| Err(Errno::ENOENT)), Ok(()));
        assert_eq!(check(&table), [Ok(()), Ok(())]);
        assert_eq!(table.admit(&undo, 1, token(gfid), |_| Err(Errno::ENOENT)), Ok(()));
        assert_eq!(check(&table), [Err(Refusal::Fail(Errno::ESTALE)), Ok(())]);
    }

    #[test]
    fn a_rename_whose_name_has_changed_since_its_plan_is_refused() {
        let (table, intent) = (IntentTable::default(), replacing(7));
        let record =
            |pointer| table.check(&intent.record(), 1, UNCACHED, |_| Ok(Reply::Pointer { pointer, to: DIR, kind: FileKind::File }));
        let stale = Err(Refusal::Fail(Errno::ESTALE));
        assert_eq!([intent.pointer, DIR, REPLACED].map(record), [stale, stale, Ok(())]);
        assert_eq!(table.check(&intent.record(), 1, UNCACHED, |_| Err(Errno::ENOENT)), stale);
    }

    #[test]
    fn an_intent_is_abandoned_when_its_mount_is_silent_or_too_slow() {
        let mut table = IntentTable::default();
        table.note(&replacing(7).record(), Some(1), Duration::ZERO);
        assert_eq!(table.abandoned(SILENCE).count(), 1);
        table.heard(1, AGE_MAX);
        assert_eq!((table.abandoned(AGE_MAX / 2).count(), table.abandoned(AGE_MAX).count()), (0, 1));
    }
}
