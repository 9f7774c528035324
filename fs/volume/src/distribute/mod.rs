//! A volume of several replica groups: which of them has an object, and what to do where a name and its object are in
//! different ones.
//!
//! A gfid's bucket says which group is the object's *home*, and buckets move between groups. A directory's names lie in its home,
//! and so do its new files and most of its new subdirectories ([`placement`]), so that most operations ask one group, however many there
//! are. Whatever is in another bucket may be in another group one day, so its name is a *pointer*. At its home such an object stands
//! in [`Gfid::FAR`]: a directory under its own gfid and that of its parent, a file under its own gfid and that of the pointer, once
//! for each. (A volume that began with one group has plain names across buckets until its first rebalance.)
//!
//! Where a bucket has moved, its old home says so (`EREMCHG`), and the mount looks for a newer table ([`routing`]). As long as the volume
//! has never had more than one group, its client is asked for everything as it is.
//!
//! [`Distribute`] dispatches to parts, each of which uses only earlier ones: [`Router`], [`Locks`], [`Capacity`], [`Placement`],
//! [`Chunks`], [`Pointers`], [`Transactions`] and [`Namespace`]. The exception is that resolving an intent may look up or create a name.

mod backoff;
pub(crate) mod chunks;
pub(crate) mod clients;
mod lock_migration;
pub(crate) mod namespace;
mod placement;
pub(crate) mod pointers;
pub(crate) mod put_aside;
pub(crate) mod replay;
pub(crate) mod routing;
pub(crate) mod stream;
#[cfg(test)]
pub(crate) mod tests;
mod transactions;

use crate::distribute::clients::Clients;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::copy::Piece;
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, LockHow, Reply};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::project::components;
use brickraft_vocabulary::steps::{Outcome, Step, one_by_one};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
pub(crate) use chunks::Chunks;
use lock_migration::Locks;
use namespace::Namespace;
use namespace::create::in_bucket;
use placement::Placement;
use placement::capacity::Capacity;
pub(crate) use placement::capacity::add_space;
pub(crate) use placement::wide;
use pointers::{At, Pointers};
use routing::Router;
use routing::map::Source;
pub(crate) use routing::requests::intents_directory;
use std::sync::Arc;
use transactions::Transactions;
pub(crate) use transactions::pending::BACKGROUND;

/// Bypasses the mount's cache and its write-behind.
pub(crate) const DIRECT: Through = Through { fence: UNCACHED, hold: 0 };

/// Within this layer: a name has changed since it was looked at, so begin anew.
const CHANGED: Errno = Errno::EREMOTE;

/// See the module's text. `V` is the client of one group.
pub(super) struct Distribute<V> {
    pub(crate) router: Arc<Router<V>>,
    pub(crate) locks: Arc<Locks<V>>,
    capacity: Arc<Capacity<V>>,
    pub(crate) placement: Arc<Placement<V>>,
    pub(crate) chunks: Arc<Chunks<V>>,
    pub(crate) pointers: Arc<Pointers<V>>,
    pub(crate) transactions: Arc<Transactions<V>>,
    pub(crate) namespace: Arc<Namespace<V>>,
}

impl<V> std::fmt::Debug for Distribute<V> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Distribute").field("known", &*self.router.known()).finish_non_exhaustive()
    }
}

impl<V: Translator> Distribute<V> {
    pub(super) fn new(source: Source, open: impl Fn(usize) -> V + Send + Sync + 'static) -> Self {
        Self::assemble(Arc::new(Router::new(source, Clients::new(open))), Arc::default())
    }

    /// Shares the errors of the whole mount. To be called before the first operation.
    pub(super) fn with_errors(self, errors: Arc<WriteErrors>) -> Self {
        Self::assemble(self.router, errors)
    }

    fn assemble(router: Arc<Router<V>>, errors: Arc<WriteErrors>) -> Self {
        let locks = Arc::new(Locks::new(router.clone()));
        let capacity = Arc::new(Capacity::new(router.clone()));
        let placement = Arc::new(Placement::new(router.clone(), capacity.clone()));
        let chunks = Arc::new(Chunks::new(router.clone(), locks.clone(), capacity.clone(), placement.clone()));
        let pointers = Arc::new(Pointers::new(router.clone(), locks.clone()));
        let namespace = Arc::new_cyclic(|namespace| {
            let transactions = Arc::new(Transactions::new(router.clone(), pointers.clone(), chunks.clone(), namespace.clone(), errors));
            Namespace::new(router.clone(), locks.clone(), capacity.clone(), placement.clone(), pointers.clone(), transactions)
        });
        Self { router, locks, capacity, placement, chunks, pointers, transactions: namespace.transactions.clone(), namespace }
    }

    /// Whether the source of each piece is in the group of its destination.
    pub(crate) fn can_copy(&self, pieces: &[Piece]) -> bool {
        pieces.iter().all(|piece| self.router.home(piece.from.0) == self.router.home(piece.to.0))
    }

    /// Has one group copy `pieces` in order, and returns the bytes written. It fails only if there are none, as when a bucket has moved.
    pub(crate) fn copy(&self, caller: &Caller, pieces: &[Piece], handle: Through) -> Result<u64, Errno> {
        let home = self.router.home(pieces.first().ok_or(Errno::EINVAL)?.to.0);
        let handle = self.locks.through_at(caller, handle, home)?;
        let (steps, mut copied) = (pieces.iter().flat_map(|piece| piece.steps(handle)).collect::<Vec<_>>(), 0);
        for (fop, outcome) in steps.iter().filter_map(Step::fop).zip(self.router.group(home)?.compound_as(caller, &steps, &[])) {
            match outcome {
                Ok((Reply::Written { len, .. }, _)) => {
                    self.router.note(fop, len as usize, home);
                    copied += u64::from(len);
                }
                Err(e) if copied == 0 => return Err(e),
                _ => {}
            }
        }
        Ok(copied)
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

    /// Takes note of changes that were heard of, and follows the files that are open or locked here. To be called now and then.
    pub(crate) fn follow(&self) {
        self.router.refresh();
        self.locks.follow_locks(&Caller::process());
    }

    /// The directories along `path`, beginning with `start`. Symbolic links are not followed.
    pub(crate) fn walk_path(&self, caller: &Caller, start: Gfid, path: &str) -> Result<Vec<Gfid>, Errno> {
        let mut dirs = vec![start];
        for name in components(path) {
            let lookup = Fop::Lookup { parent: dirs[dirs.len() - 1], name: Bytes::copy_from_slice(name.as_bytes()) };
            match self.call_as(caller, &lookup, &[])?.0 {
                Reply::Attr(attr) if attr.kind == FileKind::Dir => dirs.push(attr.gfid),
                _ => return Err(Errno::ENOTDIR),
            }
        }
        Ok(dirs)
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
        _ => fop.effects().object().ok_or(Errno::EINVAL),
    }
}

impl<V: Translator> Translator for Distribute<V> {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        if self.router.is_plain() && !matches!(fop, Fop::Release { .. }) {
            let only = self.router.home(Gfid::ROOT);
            let send = |handle| self.router.carry_out(caller, (only, self.router.group(only)?), fop, payload, handle);
            match self.locks.through_at(caller, handle, only).and_then(send) {
                Err(e) if !self.router.is_final(caller, e) => {}
                // Others have prepared it for several groups, of which this mount has not heard.
                Ok((reply, _)) if points_elsewhere(fop, &reply) && self.router.hears_of_others(caller) => {}
                Ok((Reply::Pointer { .. }, _)) if !is_parent_lookup(fop) && !self.router.is_final(caller, Errno::EREMOTE) => {}
                outcome => return outcome,
            }
        }
        let reply = match fop {
            Fop::Release { gfid } => return self.router.release(caller, *gfid, fop),
            Fop::Lookup { parent, .. } if is_parent_lookup(fop) => self.router.ask(caller, *parent, fop),
            Fop::Objects { first, last, after: Some(after) } if first == last => self.router.ask(caller, *after, fop),
            Fop::Lookup { parent, name } => self.namespace.look(caller, At { parent: *parent, name }).map(|named| Reply::Attr(named.attr)),
            Fop::ReadDir { gfid, cookie, bytes, plus } => self.namespace.list(caller, *gfid, (*cookie, *bytes), *plus),
            Fop::StatFs => self.capacity.statfs(caller).map(Reply::StatFs),
            Fop::RmDir { parent, name } | Fop::Unlink { parent, name } => {
                self.namespace.remove(caller, At { parent: *parent, name }, fop).map(|()| Reply::Done)
            }
            Fop::Link { gfid, parent, name } => self.namespace.link(caller, *gfid, At { parent: *parent, name }).map(Reply::Attr),
            Fop::Rename { parent, name, new_parent, new_name, flags } => self
                .namespace
                .rename(caller, At { parent: *parent, name }, At { parent: *new_parent, name: new_name }, *flags)
                .map(|()| Reply::Done),
            Fop::Create { parent, name, .. } | Fop::MkDir { parent, name, .. } => {
                return self.namespace.create(caller, At { parent: *parent, name }, fop, handle);
            }
            Fop::Fsync { gfid, .. } => self.transactions.settle_for_fsync(caller, *gfid).and_then(|()| self.router.ask(caller, *gfid, fop)),
            _ => return shown(self.locks.call(caller, subject(fop)?, fop, payload, handle)),
        };
        shown(reply.map(|reply| (reply, Bytes::new())))
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        let is_plain = self.router.is_plain();
        let staying;
        let steps = match steps {
            [Step::Make { fop: fop @ Fop::MkDir { parent, .. }, umask }] if !is_plain && self.placement.place(caller, fop) == Ok(None) => {
                staying = [Step::Make { fop: in_bucket(fop.clone(), parent.bucket()), umask: *umask }];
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
                self.router.pending.may_lock(fop) || (matches!(fop, Fop::Create { .. }) && self.placement.place(caller, fop) != Ok(None))
            }
            _ => false,
        };
        let Some(of) = of.filter(|_| !steps.iter().any(apart)) else { return one_by_one(steps, payload) };
        let home = self.router.home(of);
        let Ok(group) = self.router.group(home) else { return one_by_one(steps, payload) };
        let Ok(sent) = self.locks.steps_at(caller, steps, home) else { return one_by_one(steps, payload) };
        let mut outcomes = group.compound_as(caller, &sent, payload);
        for (step, outcome) in steps.iter().zip(&outcomes) {
            if let (Some(fop), Ok(_)) = (step.fop(), outcome) {
                self.router.note(fop, step.bytes(), home);
            }
        }
        // What the group does not have any more is done where it is, and what it has no room for elsewhere.
        let is_elsewhere = |e: Errno| match &steps[outcomes.len() - 1] {
            _ if matches!(e, Errno::EREMOTE | Errno::EREMCHG) => true,
            step => !is_plain && step.fop().is_some_and(|fop| self.placement.find_room(caller, fop, e).is_some()),
        };
        if outcomes.last().is_some_and(|last| last.as_ref().is_err_and(|e| is_elsewhere(*e))) {
            outcomes.pop();
            let done = outcomes.len();
            let bytes: usize = steps[..done].iter().map(Step::bytes).sum();
            outcomes.extend(one_by_one(&steps[done..], &payload[bytes.min(payload.len())..]));
        }
        if is_plain { outcomes } else { outcomes.into_iter().map(shown).collect() }
    }

    fn submit_read(&self, caller: &Caller, gfid: Gfid, offset: u64, read: Box<dyn PendingRead>) {
        match self.router.group(self.router.home(gfid)) {
            Ok(group) => group.submit_read(caller, gfid, offset, read),
            Err(_) => read.complete(None),
        }
    }

    fn has_projects(&self) -> bool {
        self.router.has_projects()
    }

    fn has_locks(&self) -> bool {
        true
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.locks.lock_at_home(caller, gfid, lock, how)
    }

    fn keeps(&self, hold: u64) -> bool {
        self.locks.keeps_locks(hold)
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.router.order_of(dir)
    }

    /// With several groups no lease covers the whole volume.
    fn undisturbed(&self) -> Option<Alone> {
        self.router.is_plain().then(|| self.undisturbed_in(Gfid::ROOT))?
    }

    fn undisturbed_in(&self, dir: Gfid) -> Option<Alone> {
        self.router.group(self.router.home(dir)).ok()?.undisturbed()
    }

    fn flush_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.router.group(self.router.home(gfid))?.flush_as(caller, gfid)
    }

    fn close(&self) {
        self.transactions.settle_all(OPTIONAL);
        // All at once, so that the waits for unreachable groups do not add up.
        let start = |(number, group): (usize, &V)| {
            let router = Arc::clone(&self.router);
            thread::spawn("close", move || router.group(number).map(V::close)).inspect_err(|_| group.close()).ok()
        };
        let closing: Vec<_> = self.router.numbered().filter_map(start).collect();
        closing.into_iter().for_each(|thread| drop(thread.join()));
    }
}
