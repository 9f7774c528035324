//! A volume of several replica groups: which of them has an object, and what to do where a name and its object are in
//! different ones.
//!
//! A gfid's bucket says which group is the object's *home*, and buckets move between groups. A directory's names lie in its home,
//! and so do its new files and most of its new subdirectories ([`subtrees`]), so that most operations ask one group, however many there
//! are. Whatever is in another bucket may be in another group one day, so its name is a *pointer*. At its home such an object stands
//! in [`Gfid::FAR`]: a directory under its own gfid and that of its parent, a file under its own gfid and that of the pointer, once
//! for each. (A volume that began with one group has plain names across buckets until its first rebalance.)
//!
//! Where a bucket has moved, its old home says so (`EREMCHG`), and the mount looks for a newer table ([`map`]). As long as the volume
//! has never had more than one group, its client is asked for everything as it is.
//!
//! # Operations on several buckets
//!
//! Groups lose power independently, and a mount may die at any step. So each of these operations ([`create`], [`remove`], [`rename`])
//! follows three rules:
//!
//! - It has one commit point, a conditional step in one group.
//! - It records an intent ([`brickraft_vocabulary::intent`]) before it changes anything. From that, anybody can finish it or undo it
//!   ([`resolve`]). The mount does so in the background ([`pending`]), and a server if the mount falls silent.
//! - A step that destroys a name or a link waits until the step that makes it safe is durable. This relies on the bricks' file systems
//!   keeping changes of names in order, as their journals do.

mod check;
mod check_stripes;
mod chunks;
mod create;
mod listing;
mod locks;
mod look;
mod map;
mod mend;
mod opened;
mod pending;
mod projects;
pub(crate) mod relabel;
mod remove;
mod rename;
pub(crate) mod replay;
mod requests;
mod resolve;
mod room;
mod subtrees;
#[cfg(test)]
pub(crate) mod tests;
mod transaction;
pub(crate) mod wide;
mod writers;

use crate::about::about;
use crate::clients::Clients;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, LockHow, Reply};
use brickraft_vocabulary::intent::{Part, UNCACHED};
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step, one_by_one};
use brickraft_vocabulary::stripe::{StripeOp, UNIT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
use locks::LockedFiles;
use look::At;
pub(crate) use map::Known;
use map::{Map, Source};
use opened::Opened;
pub(crate) use pending::BACKGROUND;
use pending::Pending;
pub(crate) use requests::{OPTIONAL, intents_directory};
use room::Rooms;
pub(crate) use room::{SMALL_VOLUME_GROUPS_MAX, add_space};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use subtrees::Subtrees;
use wide::Wide;
use writers::Writers;

/// Within this layer: a name has changed since it was looked at, so begin anew.
const CHANGED: Errno = Errno::EREMOTE;
/// For so long an operation begins anew because others change or lock its names.
const CONTENTION_MAX: Duration = Duration::from_secs(60);
/// The longest pause between two such attempts.
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// See the module's text. `V` is the client of one group.
pub(super) struct Distribute<V> {
    groups: Arc<Clients<'static, V>>,
    map: Map,
    opened: Opened,
    locked: LockedFiles,
    pending: Pending,
    subtrees: Subtrees,
    rooms: Rooms,
    /// Those of the whole mount.
    errors: Arc<WriteErrors>,
    wide: Wide,
    writers: Mutex<Writers>,
    /// Counts the locks that were asked for.
    lockers: AtomicU64,
}

impl<V> std::fmt::Debug for Distribute<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Distribute").field("known", &*self.map.known()).finish_non_exhaustive()
    }
}

impl<V: Translator> Distribute<V> {
    pub(super) fn new(source: Source, open: impl Fn(usize) -> V + Send + Sync + 'static) -> Self {
        Self {
            groups: Arc::new(Clients::new(open)),
            map: Map::new(source),
            opened: Opened::default(),
            locked: LockedFiles::default(),
            pending: Pending::default(),
            subtrees: Subtrees::default(),
            rooms: Rooms::default(),
            errors: Arc::default(),
            wide: Wide::default(),
            writers: Mutex::new(Writers::new()),
            lockers: AtomicU64::default(),
        }
    }

    pub(super) fn with_errors(self, errors: Arc<WriteErrors>) -> Self {
        Self { errors, ..self }
    }

    /// The group that has an object, and the names in it if it is a directory.
    fn home(&self, gfid: Gfid) -> usize {
        self.map.known().table.group_of(gfid.bucket())
    }

    pub(crate) fn group(&self, number: usize) -> Result<&V, Errno> {
        self.groups.get(number)
    }

    /// The clients of the groups that have been used.
    pub(crate) fn clients(&self) -> impl Iterator<Item = &V> {
        self.groups.opened()
    }

    /// The same, with the number of each group.
    pub(crate) fn numbered(&self) -> impl Iterator<Item = (usize, &V)> {
        self.groups.numbered()
    }

    /// Repeats `attempt` while it fails with [`CHANGED`], or with `EBUSY` because of another operation's intent.
    fn retry<T>(&self, caller: &Caller, mut attempt: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
        let (mut first_failure, mut pause) = (None, Duration::from_micros(500));
        loop {
            let e = match attempt() {
                Err(e @ (CHANGED | Errno::EBUSY)) => e,
                other => return other,
            };
            let is_first = first_failure.is_none();
            if driver::since(*first_failure.get_or_insert_with(driver::now)) >= caller.limit(|| false).unwrap_or(CONTENTION_MAX) {
                return Err(Errno::EBUSY);
            }
            if caller.is_killed() {
                return Err(Errno::EINTR);
            }
            if e == Errno::EBUSY && caller.limit(|| false).is_none() {
                // The intent may be this mount's own.
                let _ = caller.within(OPTIONAL, || self.settle(caller, |intent| matches!(intent.part, Part::Create(_))));
            }
            if !is_first {
                caller.waits()?;
                thread::sleep(pause.mul_f64(driver::random()));
                pause = (pause * 2).min(BACKOFF_MAX);
            }
        }
    }

    /// The object whose home can carry out all steps by itself, if there is one.
    fn subject_of_all(&self, steps: &[Step]) -> Option<Gfid> {
        let of = |step: &Step| match (step, step.fop()) {
            (Step::DropSetId { gfid, .. }, _) => Some(*gfid),
            // Where it is to lie elsewhere, it is not asked for in a row.
            (_, Some(Fop::Create { parent, .. })) => Some(*parent),
            (_, Some(Fop::MkDir { parent, gfid, .. })) if gfid.bucket() == parent.bucket() => Some(*parent),
            (_, fop) => fop.and_then(|fop| subject(fop).ok()),
        };
        let first = of(steps.first()?)?;
        steps.iter().all(|step| of(step).is_some_and(|gfid| gfid.bucket() == first.bucket())).then_some(first)
    }

    /// Whether the volume has one group that knows nothing of others: then that group is asked for everything.
    pub(crate) fn is_plain(&self) -> bool {
        self.map.known().is_plain
    }

    /// Takes in what is known by now: whether there are other groups.
    fn hears_of_others(&self, caller: &Caller) -> bool {
        self.follow_as(caller);
        !self.is_plain()
    }

    /// The same for an operation's refusal: whether it holds. A group that learns of others refuses what it took before.
    fn is_final(&self, caller: &Caller, e: Errno) -> bool {
        if !matches!(e, Errno::EREMOTE | Errno::EREMCHG) {
            return true;
        }
        self.search(caller, &mut Duration::from_millis(20), || !self.is_plain());
        self.is_plain() && e != Errno::EREMCHG
    }

    /// Has a group carry out an operation, and notes what is open, and what grows.
    fn carry_out(&self, caller: &Caller, (number, group): (usize, &V), fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        let handle = self.through_at(caller, handle, number)?;
        let handle = if self.pending.may_lock(fop) { Through { fence: UNCACHED, ..handle } } else { handle };
        group.call_through_as(caller, fop, payload, handle).inspect(|_| self.note(fop, payload.len(), number))
    }

    fn writers(&self) -> MutexGuard<'_, Writers> {
        self.writers.lock().expect("no panic holds it")
    }

    fn note(&self, fop: &Fop, bytes: usize, group: usize) {
        self.opened.note(fop, group);
        // One group alone has nobody to share with.
        if !self.is_plain() {
            self.wide.note(fop, bytes);
            self.subtrees.note(fop, bytes);
            match *fop {
                Fop::Create { parent, gfid, open: true, .. } if parent != Gfid::FAR => self.writers().created(gfid, parent, group),
                Fop::Stripe { gfid, op: StripeOp::Add { .. } } => self.writers().grown(gfid, true),
                Fop::Write { gfid, offset } if offset < UNIT && offset + bytes as u64 >= UNIT => self.writers().grown(gfid, false),
                _ => {}
            }
        }
    }

    /// Tells the group of a file that was closed where it is open.
    fn release(&self, caller: &Caller, gfid: Gfid, fop: &Fop) -> Outcome {
        self.writers().closed(gfid);
        self.group(self.opened.close(gfid).unwrap_or_else(|| self.home(gfid)))?.call_as(caller, fop, &[])
    }
}

fn unexpected(fop: &Fop, reply: &Reply) -> Errno {
    tracing::error!(?fop, ?reply, "a server answered with the wrong kind of reply");
    Errno::EIO
}

fn is_parent_lookup(fop: &Fop) -> bool {
    matches!(fop, Fop::Lookup { name, .. } if name == "..")
}

/// Whether there is a pointer in an answer.
fn points_elsewhere(fop: &Fop, reply: &Reply) -> bool {
    match (fop, reply) {
        (_, Reply::Pointer { .. }) => true,
        (Fop::ReadDir { plus: true, .. }, Reply::Entries { entries, .. }) => entries.iter().any(|entry| entry.attr.is_none()),
        _ => false,
    }
}

/// A directory's subdirectories are not all in its group, so that its links would not count them.
fn seen(mut attr: Attr) -> Attr {
    if attr.kind == FileKind::Dir {
        attr.nlink = 1;
    }
    attr
}

fn shown(outcome: Outcome) -> Outcome {
    outcome.map(|(reply, data)| (if let Reply::Attr(attr) = reply { Reply::Attr(seen(attr)) } else { reply }, data))
}

/// The object whose home carries out what asks one group alone.
fn subject(fop: &Fop) -> Result<Gfid, Errno> {
    match fop {
        Fop::MkNod { parent, .. } | Fop::Symlink { parent, .. } => Ok(*parent),
        // The rest asks several groups, or comes from nobody above.
        _ => about(fop).ok_or(Errno::EINVAL),
    }
}

impl<V: Translator> Translator for Distribute<V> {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        if self.is_plain() && !matches!(fop, Fop::Release { .. }) {
            let only = self.home(Gfid::ROOT);
            match self.carry_out(caller, (only, self.group(only)?), fop, payload, handle) {
                Err(e) if !self.is_final(caller, e) => {}
                // Others have prepared it for several groups, of which this mount has not heard.
                Ok((reply, _)) if points_elsewhere(fop, &reply) && self.hears_of_others(caller) => {}
                Ok((Reply::Pointer { .. }, _)) if !is_parent_lookup(fop) && !self.is_final(caller, Errno::EREMOTE) => {}
                outcome => return outcome,
            }
        }
        let reply = match fop {
            Fop::Release { gfid } => return self.release(caller, *gfid, fop),
            Fop::Lookup { parent, .. } if is_parent_lookup(fop) => self.ask(caller, *parent, fop),
            Fop::Objects { first, last, after: Some(after) } if first == last => self.ask(caller, *after, fop),
            Fop::Lookup { parent, name } => self.look(caller, At { parent: *parent, name }).map(|named| Reply::Attr(named.attr)),
            Fop::ReadDir { gfid, cookie, bytes, plus } => self.list(caller, *gfid, (*cookie, *bytes), *plus),
            Fop::StatFs => self.statfs(caller).map(Reply::StatFs),
            Fop::RmDir { parent, name } | Fop::Unlink { parent, name } => {
                self.remove(caller, At { parent: *parent, name }, fop).map(|()| Reply::Done)
            }
            Fop::Link { gfid, parent, name } => self.link(caller, *gfid, At { parent: *parent, name }).map(Reply::Attr),
            Fop::Rename { parent, name, new_parent, new_name, flags } => {
                self.rename(caller, At { parent: *parent, name }, At { parent: *new_parent, name: new_name }, *flags).map(|()| Reply::Done)
            }
            Fop::Create { parent, name, .. } | Fop::MkDir { parent, name, .. } => {
                return self.create(caller, At { parent: *parent, name }, fop, handle);
            }
            Fop::Fsync { gfid, .. } => self.settle_for_fsync(caller, *gfid).and_then(|()| self.ask(caller, *gfid, fop)),
            _ => {
                return shown(
                    self.at_home(caller, subject(fop)?, |number, group| self.carry_out(caller, (number, group), fop, payload, handle)),
                );
            }
        };
        shown(reply.map(|reply| (reply, Bytes::new())))
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        let is_plain = self.is_plain();
        let staying;
        let steps = match steps {
            [Step::Make { fop: fop @ Fop::MkDir { parent, .. }, umask }] if !is_plain && self.place(caller, fop) == Ok(None) => {
                staying = [Step::Make { fop: create::in_bucket(fop.clone(), parent.bucket()), umask: *umask }];
                &staying
            }
            steps => steps,
        };
        let of = if is_plain { Some(Gfid::ROOT) } else { self.subject_of_all(steps) };
        let one_by_one =
            |steps, payload| one_by_one(steps, payload, |_, fop, data, handle| self.call_through_as(caller, fop, data, handle));
        // A release knows by itself where it goes.
        let apart = |step: &Step| match step.fop() {
            Some(Fop::Release { .. }) => true,
            Some(fop) if !is_plain => {
                self.pending.may_lock(fop) || (matches!(fop, Fop::Create { .. }) && self.place(caller, fop) != Ok(None))
            }
            _ => false,
        };
        let Some(of) = of.filter(|_| !steps.iter().any(apart)) else { return one_by_one(steps, payload) };
        let home = self.home(of);
        let Ok(group) = self.group(home) else { return one_by_one(steps, payload) };
        let Ok(sent) = self.steps_at(caller, steps, home) else { return one_by_one(steps, payload) };
        let mut outcomes = group.compound_as(caller, &sent, payload);
        for (step, outcome) in steps.iter().zip(&outcomes) {
            if let (Some(fop), Ok(_)) = (step.fop(), outcome) {
                self.note(fop, step.bytes(), home);
            }
        }
        // What the group does not have any more is done where it is, and what it has no room for elsewhere.
        let is_elsewhere = |e: Errno| match &steps[outcomes.len() - 1] {
            _ if matches!(e, Errno::EREMOTE | Errno::EREMCHG) => true,
            step => !is_plain && step.fop().is_some_and(|fop| self.find_room(caller, fop, e).is_some()),
        };
        if outcomes.last().is_some_and(|last| last.as_ref().is_err_and(|e| is_elsewhere(*e))) {
            outcomes.pop();
            let done = outcomes.len();
            let bytes: usize = steps[..done].iter().map(Step::bytes).sum();
            outcomes.extend(one_by_one(&steps[done..], &payload[bytes.min(payload.len())..]));
        }
        if is_plain { outcomes } else { outcomes.into_iter().map(shown).collect() }
    }

    fn read_direct_as(&self, caller: &Caller, gfid: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        self.group(self.home(gfid)).ok()?.read_direct_as(caller, gfid, offset, into)
    }

    fn has_projects(&self) -> bool {
        self.clients().next().is_some_and(V::has_projects)
    }

    fn has_locks(&self) -> bool {
        true
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.lock_at_home(caller, gfid, lock, how)
    }

    fn keeps(&self, hold: u64) -> bool {
        self.keeps_locks(hold)
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.group(self.home(dir)).map(|group| group.order_of(dir)).unwrap_or_default()
    }

    /// With several groups no lease covers the whole volume.
    fn undisturbed(&self) -> Option<Alone> {
        self.is_plain().then(|| self.undisturbed_in(Gfid::ROOT))?
    }

    fn undisturbed_in(&self, dir: Gfid) -> Option<Alone> {
        self.group(self.home(dir)).ok()?.undisturbed()
    }

    fn flush_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.group(self.home(gfid))?.flush_as(caller, gfid)
    }

    fn close(&self) {
        self.settle_all(OPTIONAL);
        // All at once, so that the waits for unreachable groups do not add up.
        let start = |(number, group): (usize, &V)| {
            let groups = Arc::clone(&self.groups);
            thread::spawn("close", move || groups.get(number).map(V::close)).inspect_err(|_| group.close()).ok()
        };
        let closing: Vec<_> = self.groups.numbered().filter_map(start).collect();
        closing.into_iter().for_each(|thread| drop(thread.join()));
    }
}
