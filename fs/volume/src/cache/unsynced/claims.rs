//! What the bricks must have if no acknowledged change was lost. A later change replaces the claims that it makes untrue.

mod resume;

use super::SYNC_GROUP;
use brickraft_driver as driver;
use brickraft_driver::buffer::Buffer;
use brickraft_vocabulary::acl::XATTR_ACCESS;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE, Fop, Gfid, RENAME_EXCHANGE, Reply, SetAttr};
use brickraft_vocabulary::internal::effects::{Change, NameChange, Named};
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::stripe::StripeOp;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use xxhash_rust::xxh3::xxh3_64;

/// Claims that are kept. At half as many the group is synced; beyond, any restart of all bricks counts as a loss.
const CLAIMS_MAX: usize = if cfg!(test) { 2_000 } else { 400_000 };
/// Written data that is kept, in bytes. Of further writes only a checksum is, which a partial overwrite makes useless.
pub(super) const DATA_BYTES_MAX: usize = if cfg!(test) { 64 << 10 } else { 16 << 20 };
/// An access ACL of this size says no more than the mode, and file systems do not store it.
const MINIMAL_ACL_BYTES: usize = 28;

/// The part of an object that a claim is about. fdatasync covers those before `Attributes`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize)]
pub(super) enum Part {
    /// Content from this offset on. The ranges of one file do not overlap.
    Range(u64),
    Size,
    Reservation,
    /// An append found a size that earlier claims rule out.
    Tail,
    Name(Bytes),
    Attributes,
    Xattr(Bytes),
}

/// What is expected there.
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) enum Expect {
    Data(Bytes),
    Checksum {
        len: u32,
        sum: u64,
    },
    /// Zeros or the end of the file, up to this offset.
    Zeros {
        end: u64,
    },
    /// Content up to this offset that cannot be checked.
    UnknownData {
        end: u64,
    },
    Size(u64),
    /// At least this size, and so many bytes allocated.
    Reserved {
        size: u64,
        bytes: u64,
    },
    Attributes(Box<SetAttr>),
    Object(Gfid),
    /// The target of a rename whose source is expected to be absent.
    SomeObject,
    Absent,
    /// The checksum of an extended attribute.
    Value(u64),
    /// Cannot be checked, and counts as lost.
    Unknown,
}

/// When and for whom a change was made.
#[derive(Clone, Copy, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Stamp {
    /// Grows with each answered request.
    pub(super) number: u64,
    /// The write verifier from before the request was sent.
    pub(super) verifier: u64,
    pub(super) user: User,
}

#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
pub(super) struct Claim {
    pub(super) expect: Expect,
    pub(super) stamp: Stamp,
}

/// A copy of written data, counted until its last slice is dropped.
struct Counted(Buffer, Arc<AtomicUsize>);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len(), Ordering::Relaxed);
    }
}

impl Expect {
    /// The end of a range that begins at `start`.
    fn end(&self, start: u64) -> u64 {
        match self {
            Self::Data(data) => start + data.len() as u64,
            Self::Checksum { len, .. } => start + u64::from(*len),
            Self::Zeros { end } | Self::UnknownData { end } => *end,
            _ => start,
        }
    }

    /// The part `from..to` of a range that begins at `start`.
    fn slice(&self, start: u64, from: u64, to: u64) -> Self {
        match self {
            Self::Data(data) => Self::Data(data.slice((from - start) as usize..(to - start) as usize)),
            Self::Zeros { .. } => Self::Zeros { end: to },
            _ => Self::UnknownData { end: to },
        }
    }
}

/// Whether [`Claims::note`] takes note of this operation.
pub(super) fn is_tracked(fop: &Fop) -> bool {
    match fop.effects().change() {
        Some((_, Change::Layout(op))) => matches!(op, StripeOp::Commit { .. }),
        Some((_, Change::Project)) => false,
        _ => fop.effects().is_change(),
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Claims {
    all: BTreeMap<(Gfid, Part), Claim>,
    last: u64,
    /// No claim has a lower verifier.
    oldest: Option<u64>,
    /// No claim is older.
    since: Option<Instant>,
    /// Changes for which there was no room: the lowest verifier, and the highest number.
    untracked: Option<(u64, u64)>,
    data_bytes: Arc<AtomicUsize>,
    journal: Journal,
    /// Some date from the mount's previous process. The group is synced without delay.
    is_inherited: bool,
}

impl Claims {
    pub(super) const fn last(&self) -> u64 {
        self.last
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty() && self.untracked.is_none()
    }

    pub(super) const fn next(&mut self) -> u64 {
        self.last += 1;
        self.last
    }

    fn of(&self, gfid: Gfid) -> impl Iterator<Item = (&Part, &Claim)> {
        self.all.range((gfid, Part::Range(0))..).take_while(move |((of, _), _)| *of == gfid).map(|((_, part), claim)| (part, claim))
    }

    fn retain_of(&mut self, gfid: Gfid, keep: impl Fn(&Part, &Claim) -> bool) {
        let gone: Vec<Part> = self.of(gfid).filter(|(part, claim)| !keep(part, claim)).map(|(part, _)| part.clone()).collect();
        gone.into_iter().for_each(|part| drop(self.all.remove(&(gfid, part))));
    }

    fn insert(&mut self, gfid: Gfid, part: Part, expect: Expect, stamp: Stamp) {
        self.set_oldest(Some(self.oldest.map_or(stamp.verifier, |oldest| oldest.min(stamp.verifier))));
        self.since.get_or_insert_with(driver::now);
        if self.all.len() < CLAIMS_MAX {
            self.all.insert((gfid, part), Claim { expect, stamp });
        } else {
            self.all.remove(&(gfid, part));
            let (verifier, number) = self.untracked.unwrap_or((stamp.verifier, 0));
            self.untracked = Some((verifier.min(stamp.verifier), number.max(stamp.number)));
        }
    }

    /// Takes note of an operation that succeeded.
    pub(super) fn note(&mut self, fop: &Fop, data: &[u8], outcome: &(Reply, Bytes), stamp: Stamp) {
        if let Some((gfid, change)) = fop.effects().change() {
            return self.note_change(gfid, change, data, outcome, stamp);
        }
        match fop.effects().name_change() {
            Some(NameChange::Add((dir, name), _, Named::Pointer(gfid)) | NameChange::Add((dir, name), gfid, _)) => {
                self.name(dir, name, Expect::Object(gfid), stamp);
            }
            Some(NameChange::Remove((dir, name), _)) => self.name(dir, name, Expect::Absent, stamp),
            Some(NameChange::Move(from, to, flags)) if from != to => self.rename(from, to, flags, stamp),
            Some(NameChange::Move(..)) | None => {}
        }
    }

    fn note_change(&mut self, gfid: Gfid, change: Change<'_>, data: &[u8], (reply, returned): &(Reply, Bytes), stamp: Stamp) {
        match (change, reply) {
            // The primary has copied the data, and returns its checksum.
            (Change::Write(offset), &Reply::Written { len: len @ 1.., .. }) if data.is_empty() => {
                let (end, sum) = (offset + u64::from(len), returned[..].try_into().map(u64::from_be_bytes));
                self.grow(gfid, end);
                self.range(gfid, offset, sum.map_or(Expect::UnknownData { end }, |sum| Expect::Checksum { len, sum }), stamp);
            }
            (Change::Write(offset), Reply::Written { len, .. }) => self.write(gfid, offset, &data[..data.len().min(*len as usize)], stamp),
            (Change::Append, Reply::Written { len, attr }) => {
                let offset = attr.size.saturating_sub((*len).into());
                self.check_tail(gfid, offset);
                self.write(gfid, offset, &data[..data.len().min(*len as usize)], stamp);
            }
            (Change::Allocate { offset, len, mode }, _) => self.allocate(gfid, (offset, offset.saturating_add(len)), mode, stamp),
            // The data is claimed at its chunk. The head must keep the size, as after an fallocate of no bytes.
            (Change::Layout(&StripeOp::Commit { end, grows, .. }), _) => {
                self.allocate(gfid, (end, end), if grows { 0 } else { FALLOC_KEEP_SIZE }, stamp);
            }
            (Change::Attributes(set) | Change::Resize(_, set), Reply::Attr(attr)) => self.set_attr(gfid, set, attr, stamp),
            (Change::Xattr(name, Some(value)), _) => {
                let is_acl = name == XATTR_ACCESS;
                if is_acl && let Some(set) = self.attributes(gfid) {
                    set.mode = None;
                }
                let expect = if is_acl && value.len() <= MINIMAL_ACL_BYTES { Expect::Absent } else { Expect::Value(xxh3_64(value)) };
                self.insert(gfid, Part::Xattr(name.clone()), expect, stamp);
            }
            (Change::Xattr(name, None), _) => self.insert(gfid, Part::Xattr(name.clone()), Expect::Absent, stamp),
            (Change::Layout(_) | Change::Project, _) => {}
            // The reply does not belong to such a change.
            (Change::Write(_) | Change::Append | Change::Attributes(_) | Change::Resize(..), _) => {}
        }
    }

    fn write(&mut self, gfid: Gfid, offset: u64, data: &[u8], stamp: Stamp) {
        let expect = if data.is_empty() {
            return;
        } else if self.data_bytes.load(Ordering::Relaxed) + data.len() <= DATA_BYTES_MAX {
            self.data_bytes.fetch_add(data.len(), Ordering::Relaxed);
            Expect::Data(Bytes::from_owner(Counted(Buffer::concat(&[data]), Arc::clone(&self.data_bytes))))
        } else {
            Expect::Checksum { len: data.len() as u32, sum: xxh3_64(data) }
        };
        self.grow(gfid, expect.end(offset));
        self.range(gfid, offset, expect, stamp);
    }

    /// Claims a range, and cuts it out of those that overlap it.
    fn range(&mut self, gfid: Gfid, start: u64, expect: Expect, stamp: Stamp) {
        let end = expect.end(start);
        while let Some((at, old)) = self.last_range(gfid, end).filter(|(at, old)| old.expect.end(*at) > start && start < end) {
            self.all.remove(&(gfid, Part::Range(at)));
            for (from, to) in [(at, start), (end, old.expect.end(at))].into_iter().filter(|(from, to)| from < to) {
                self.insert(gfid, Part::Range(from), old.expect.slice(at, from, to), old.stamp);
            }
        }
        if start < end {
            self.insert(gfid, Part::Range(start), expect, stamp);
        }
        self.modified(gfid);
    }

    /// The last range that begins before `end`.
    fn last_range(&self, gfid: Gfid, end: u64) -> Option<(u64, Claim)> {
        match self.all.range((gfid, Part::Range(0))..(gfid, Part::Range(end))).next_back()? {
            ((_, Part::Range(at)), claim) => Some((*at, claim.clone())),
            _ => None,
        }
    }

    /// The end of the last claimed data, which the file's size must reach.
    fn written_end(&self, gfid: Gfid) -> Option<(u64, Stamp)> {
        self.all.range((gfid, Part::Range(0))..(gfid, Part::Size)).rev().find_map(|((_, part), claim)| match (part, &claim.expect) {
            (_, Expect::Zeros { .. }) => None,
            (Part::Range(at), expect) => Some((expect.end(*at), claim.stamp)),
            _ => None,
        })
    }

    /// An append found the end of the file at `end`, and is about to hide that the claims expect another size. Either another mount has
    /// changed the size or a change was lost; the latter is assumed once the verifier differs from that of the claim.
    fn check_tail(&mut self, gfid: Gfid, end: u64) {
        let contradicted = [Part::Size, Part::Reservation, Part::Tail].into_iter().filter_map(|part| {
            let claim = self.all.get(&(gfid, part))?;
            let holds = match claim.expect {
                Expect::Size(size) => size == end,
                Expect::Reserved { size, .. } => size <= end,
                _ => false,
            };
            (!holds).then_some(claim.stamp)
        });
        let cut_short = self.written_end(gfid).filter(|(written, _)| *written > end).map(|(_, stamp)| stamp);
        if let Some(stamp) = contradicted.chain(cut_short).reduce(Stamp::merged) {
            self.insert(gfid, Part::Tail, Expect::Unknown, stamp);
        }
    }

    fn grow(&mut self, gfid: Gfid, end: u64) {
        if let Some(Claim { expect: Expect::Size(size), .. }) = self.all.get_mut(&(gfid, Part::Size)) {
            *size = end.max(*size);
        }
    }

    fn allocate(&mut self, gfid: Gfid, (start, end): (u64, u64), mode: u32, stamp: Stamp) {
        // Zeros may replace the data whose claim also stood for the file's size.
        let written = self.written_end(gfid);
        if mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE) != 0 {
            self.range(gfid, start, Expect::Zeros { end }, stamp);
        }
        let (size, bytes, stamp) = match self.all.get(&(gfid, Part::Reservation)) {
            Some(Claim { expect: Expect::Reserved { size, bytes }, stamp: old }) => (*size, *bytes, stamp.merged(*old)),
            _ => (0, 0, stamp),
        };
        let (size, stamp) = written.map_or((size, stamp), |(end, older)| (size.max(end), stamp.merged(older)));
        let size = if mode & FALLOC_KEEP_SIZE == 0 { size.max(end) } else { size };
        let bytes = if mode & (FALLOC_PUNCH_HOLE | FALLOC_ZERO_RANGE) == 0 { bytes.max(end - start) } else { 0 };
        self.grow(gfid, size);
        self.insert(gfid, Part::Reservation, Expect::Reserved { size, bytes }, stamp);
        self.modified(gfid);
    }

    /// The values come from the answer, because file systems round times.
    fn set_attr(&mut self, gfid: Gfid, set: &SetAttr, attr: &Attr, stamp: Stamp) {
        if let Some(size) = set.size {
            self.range(gfid, size, Expect::Zeros { end: u64::MAX }, stamp);
            self.all.remove(&(gfid, Part::Reservation));
            self.insert(gfid, Part::Size, Expect::Size(size), stamp);
        }
        if set.mode.is_some() {
            // chmod rewrites the ACL.
            self.all.remove(&(gfid, Part::Xattr(Bytes::from_static(XATTR_ACCESS))));
        }
        let (old, stamp) = match self.all.remove(&(gfid, Part::Attributes)) {
            Some(Claim { expect: Expect::Attributes(old), stamp: before }) => (*old, stamp.merged(before)),
            _ => (SetAttr::default(), stamp),
        };
        let new = SetAttr {
            mode: set.mode.map(|_| attr.mode).or(old.mode),
            uid: set.uid.map(|_| attr.uid).or(old.uid),
            gid: set.gid.map(|_| attr.gid).or(old.gid),
            mtime: set.mtime.map(|_| attr.mtime).or(old.mtime),
            ..SetAttr::default()
        };
        if new != SetAttr::default() {
            self.insert(gfid, Part::Attributes, Expect::Attributes(Box::new(new)), stamp);
        }
    }

    fn attributes(&mut self, gfid: Gfid) -> Option<&mut SetAttr> {
        match &mut self.all.get_mut(&(gfid, Part::Attributes))?.expect {
            Expect::Attributes(set) => Some(set),
            _ => None,
        }
    }

    /// The object has a new mtime.
    fn modified(&mut self, gfid: Gfid) {
        if let Some(set) = self.attributes(gfid) {
            set.mtime = None;
        }
    }

    fn name(&mut self, dir: Gfid, name: &Bytes, expect: Expect, stamp: Stamp) {
        self.insert(dir, Part::Name(name.clone()), expect, stamp);
        self.modified(dir);
    }

    /// A rename does not say which object it moved. Where no claim does either, the absence of the source shows that it happened.
    fn rename(&mut self, from: (Gfid, &Bytes), to: (Gfid, &Bytes), flags: u32, stamp: Stamp) {
        let claim = |(dir, name): (Gfid, &Bytes)| self.all.get(&(dir, Part::Name(name.clone()))).map(|claim| claim.expect.clone());
        let object = |expect: Option<Expect>| expect.filter(|expect| matches!(expect, Expect::Object(_)));
        let (source, target) = match (claim(from), claim(to)) {
            (source, target) if flags & RENAME_EXCHANGE != 0 => match (object(target), object(source)) {
                (None, None) => (Expect::Unknown, Expect::Unknown),
                (source, target) => (source.unwrap_or(Expect::SomeObject), target.unwrap_or(Expect::SomeObject)),
            },
            (Some(moved @ (Expect::Object(_) | Expect::Unknown)), _) => (Expect::Absent, moved),
            // The target's absence was the evidence for an earlier change.
            (_, Some(Expect::Absent)) => (Expect::Absent, Expect::Unknown),
            _ => (Expect::Absent, Expect::SomeObject),
        };
        self.name(from.0, from.1, source, stamp);
        self.name(to.0, to.1, target, stamp);
    }

    /// An fsync succeeded; `covers` selects the requests that were carried out before it.
    pub(super) fn synced(&mut self, fsync: &Fop, covers: impl Fn(u64) -> bool) {
        if *fsync == SYNC_GROUP {
            self.all.retain(|_, claim| !covers(claim.stamp.number));
            self.untracked.take_if(|(_, number)| covers(*number));
            (self.since, self.is_inherited) = (Some(driver::now()), false);
        } else if let Fop::Fsync { gfid, data_only } = *fsync {
            self.retain_of(gfid, |part, claim| !covers(claim.stamp.number) || (data_only && *part >= Part::Attributes));
        }
        if self.is_empty() {
            self.since = None;
            self.set_oldest(None);
        }
    }

    /// Ends the claims about all other objects, unless they date from before `verifier`.
    pub(super) fn retain_objects(&mut self, verifier: u64, keeps: impl Fn(Gfid) -> bool) {
        self.all.retain(|(gfid, _), claim| claim.stamp.verifier < verifier || keeps(*gfid));
        self.find_oldest();
    }

    /// Whether it is time to sync the whole group.
    pub(super) fn is_due(&self, now: Instant, age_max: Duration) -> bool {
        self.is_inherited
            || self.all.len() >= CLAIMS_MAX / 2
            || self.since.is_some_and(|since| now.saturating_duration_since(since) >= age_max)
    }

    /// Whether some claim may date from before `verifier`.
    pub(super) fn is_stale(&self, verifier: u64) -> bool {
        self.oldest.is_some_and(|oldest| oldest < verifier)
    }

    pub(super) fn stale_objects(&self, verifier: u64) -> Vec<Gfid> {
        let mut objects: Vec<Gfid> = self.all.iter().filter(|(_, claim)| claim.stamp.verifier < verifier).map(|((of, _), _)| *of).collect();
        objects.dedup();
        objects
    }

    pub(super) fn stale(&self, gfid: Gfid, verifier: u64) -> Vec<(Part, Claim)> {
        self.of(gfid).filter(|(_, claim)| claim.stamp.verifier < verifier).map(|(part, claim)| (part.clone(), claim.clone())).collect()
    }

    /// An object's stale claims were checked. Those that hold are still unsynced; a loss is reported only once.
    pub(super) fn verified(&mut self, gfid: Gfid, verifier: u64, hold: bool) {
        self.retain_of(gfid, |_, claim| hold || claim.stamp.verifier >= verifier);
        for (_, claim) in self.all.range_mut((gfid, Part::Range(0))..).take_while(|((of, _), _)| *of == gfid) {
            claim.stamp.verifier = claim.stamp.verifier.max(verifier);
        }
    }

    /// Whether changes without a claim date from before `verifier`. True once for each verifier.
    pub(super) fn take_untracked(&mut self, verifier: u64) -> bool {
        let stale = self.untracked.as_mut().filter(|(oldest, _)| *oldest < verifier);
        stale.map(|(oldest, _)| *oldest = verifier).is_some()
    }

    pub(super) fn find_oldest(&mut self) {
        self.set_oldest(self.all.values().map(|claim| claim.stamp.verifier).chain(self.untracked.map(|(verifier, _)| verifier)).min());
    }
}

impl Stamp {
    /// For a claim that also stands for an `older` change.
    fn merged(self, older: Self) -> Self {
        Self { verifier: self.verifier.min(older.verifier), ..self }
    }
}
