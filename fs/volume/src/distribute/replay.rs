//! Replays deferred operations that their group did not take: it was unreachable, or their buckets have moved.
//!
//! They go to their present homes one by one, for as long as that takes. A request that got no response may have been executed, and
//! the servers' reply cache does not survive a long outage or a move. So operations that are not idempotent are checked first.

use super::Distribute;
use super::pointers::{At, Entry};
use crate::cache::writeback::undelivered::Undelivered;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::collections::HashSet;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, RENAME_KEEP_PARENT, Reply, TimeSpec, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::session::CONFLICT;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use rustix::fs::OFlags;

/// The name that an operation gives to its object.
fn new_name(fop: &Fop) -> Option<At<'_>> {
    fop.names().last().filter(|_| !matches!(fop, Fop::Leave { .. })).map(|(parent, name)| At { parent, name })
}

/// Replays the operations of one group's queue.
pub(crate) struct Replay<'a, V> {
    /// Its clients neither cache nor defer.
    pub(crate) groups: Distribute<V>,
    pub(crate) caller: &'a Caller,
    /// The group for which they were deferred.
    pub(crate) origin: usize,
    /// Called before each retry; false gives up.
    pub(crate) should_retry: &'a dyn Fn() -> bool,
}

impl<V: Translator> Replay<'_, V> {
    /// The result of each operation.
    pub(crate) fn run(&self, all: &[Undelivered<'_>]) -> Vec<Result<(), Errno>> {
        let executed = match self.persist(|_| self.executed_name_changes(all)) {
            Ok(executed) => executed,
            Err(e) => return vec![Err(e); all.len()],
        };
        let unlinked: HashSet<Gfid> = all.iter().filter_map(Undelivered::unlinked).collect();
        let replay = |(op, is_executed): (&Undelivered<'_>, bool)| {
            (!op.is_conflict).then_some(()).ok_or(CONFLICT)?;
            let result = if is_executed { Ok(()) } else { self.persist(|is_retry| self.apply(op, is_retry)) };
            if let (&Fop::Create { gfid, open: true, .. }, Ok(())) = (op.fop, result) {
                self.persist(|_| self.count_open(&Fop::Open { gfid, flags: OFlags::PATH.bits() }))?;
            }
            result.or_else(|e| if e == Errno::ENOENT && op.object().is_some_and(|gfid| unlinked.contains(&gfid)) { Ok(()) } else { Err(e) })
        };
        let results = all.iter().zip(executed).map(replay).collect();
        self.groups.transactions.settle_all(OPTIONAL);
        results
    }

    /// Repeats `attempt` until the right group has answered. Its argument says whether an earlier attempt got no response.
    pub(super) fn persist<T>(&self, attempt: impl Fn(bool) -> Result<T, Errno>) -> Result<T, Errno> {
        let mut is_retry = false;
        loop {
            let was_plain = self.groups.router.is_plain();
            let settled = if is_retry { self.groups.transactions.settle(self.caller, |_| true) } else { Ok(()) };
            match settled.and_then(|()| attempt(is_retry)) {
                Err(Errno::ENOTCONN) => is_retry = true,
                Err(Errno::EREMCHG | Errno::EBUSY) => {}
                Err(Errno::EREMOTE) if was_plain => {}
                result => return result,
            }
            if !(self.should_retry)() {
                return Err(Errno::ENOTCONN);
            }
            self.groups.router.follow_as(self.caller);
        }
    }

    /// Which changes of names were executed. A directory's changes execute in order, so one that left evidence proves all earlier ones.
    fn executed_name_changes(&self, all: &[Undelivered<'_>]) -> Result<Vec<bool>, Errno> {
        let (mut executed, mut proven) = (vec![false; all.len()], HashSet::default());
        for (index, op) in all.iter().enumerate().rev().filter(|(_, op)| op.is_in_doubt) {
            let dirs = || op.fop.names().map(|(dir, _)| dir);
            // A rename back to an earlier name leaves no evidence.
            let is_undone = |earlier: &Undelivered<'_>| {
                earlier.renamed.first() == op.renamed.first() && earlier.fop.names().next() == op.fop.names().last()
            };
            executed[index] = match op.fop.creates() {
                _ if dirs().any(|dir| proven.contains(&dir)) => true,
                Some((_, new)) => self.groups.router.exists(self.caller, new)?,
                None => !all[..index].iter().any(is_undone) && self.has_new_name(op)?,
            };
            if executed[index] {
                dirs().filter(|dir| proven.insert(*dir)).try_for_each(|dir| self.sync(dir))?;
            }
        }
        Ok(executed)
    }

    /// A change whose response was lost is not tracked as unsynced, so it is made durable instead.
    pub(super) fn sync(&self, gfid: Gfid) -> Result<(), Errno> {
        match if_any(self.groups.router.send(self.caller, gfid, (Fop::Fsync { gfid, data_only: false }, UNCACHED))) {
            // A group below its quorum has synced the copies that it has.
            Err(Errno::EROFS) => Ok(()),
            result => result.map(drop),
        }
    }

    /// The kind of the operation's object, if that has the name `at`.
    fn find(&self, op: &Undelivered<'_>, at: At<'_>) -> Result<Option<FileKind>, Errno> {
        let found = if_any(self.groups.pointers.entry(self.caller, at))?.map(|entry| match entry {
            Entry::Here(attr) => (attr.gfid, attr.kind),
            Entry::Elsewhere(pointer) => (pointer.to, pointer.kind),
        });
        Ok(found.filter(|(gfid, _)| op.object().is_some_and(|object| object.is_same_object(*gfid))).map(|(_, kind)| kind))
    }

    fn has_new_name(&self, op: &Undelivered<'_>) -> Result<bool, Errno> {
        new_name(op.fop).map_or(Ok(false), |at| Ok(self.find(op, at)?.is_some()))
    }

    fn is_appended(&self, gfid: Gfid, op: &Undelivered<'_>) -> Result<bool, Errno> {
        let read = Fop::Read { gfid, offset: op.end.saturating_sub(op.data.len() as u64), len: op.data.len() as u32 };
        Ok(if_any(self.groups.call_as(self.caller, &read, &[]))?.is_some_and(|(_, found)| found == op.data))
    }

    /// Opens and releases stay with the origin, where the mount counts them. It reopens moved files when it adopts the new table.
    fn count_open(&self, fop: &Fop) -> Result<(), Errno> {
        match self.groups.router.group(self.origin)?.compound_as(self.caller, &[late(fop.clone(), 0, TimeSpec::default())], &[]).pop() {
            Some(Err(Errno::ENOTCONN)) => Err(Errno::ENOTCONN),
            _ => Ok(()),
        }
    }

    fn apply(&self, op: &Undelivered<'_>, is_retry: bool) -> Result<(), Errno> {
        let (groups, caller, has_pointers) = (&self.groups, self.caller, !self.groups.router.is_plain());
        let at = op.fop.names().next().map(|(parent, name)| At { parent, name }).filter(|at| !at.parent.is_per_group());
        // These can become several requests without the original time, by which the servers refuse what is older than a restore.
        // Nor would those be checked for conflicts.
        if let (Fop::Rename { .. } | Fop::Leave { .. } | Fop::MkDir { .. }, Some(_)) = (op.fop, at) {
            let names = op.fop.names().map(|(parent, name)| (parent, Fop::Lookup { parent, name: name.clone() }));
            let objects = op.renamed.first().copied().into_iter().chain(op.unlinked()).map(|gfid| (gfid, Fop::GetAttr { gfid }));
            for (subject, fop) in names.chain(objects) {
                if_any(self.send(subject, &Undelivered { fop: &fop, data: &[], ..*op }))?;
            }
        }
        // Within one bucket, the check and the change are one request.
        let bucket = at.map(|at| at.parent.bucket());
        let mut involved = op.fop.names().map(|(dir, _)| dir).chain(op.object()).chain(op.unlinked());
        let is_split = has_pointers && involved.any(|gfid| Some(gfid.bucket()) != bucket);
        let whole =
            |at: At<'_>| (!is_split).then(|| self.send(at.parent, op)).filter(|sent| !matches!(sent, Err(Errno::EREMOTE | Errno::ENOENT)));
        match (op.fop, at) {
            (Fop::Open { .. } | Fop::Release { .. }, _) => self.count_open(op.fop),
            (&Fop::Append { gfid }, _) if (op.is_in_doubt || is_retry) && self.is_appended(gfid, op)? => self.sync(gfid),
            (_, Some(at)) if is_retry && self.has_new_name(op)? => self.sync(at.parent),
            (Fop::Rename { .. }, Some(at)) if self.find(op, at)?.is_none() => self.has_new_name(op)?.then_some(()).ok_or(Errno::ENOENT),
            (Fop::Rename { new_parent, new_name, flags, .. }, Some(at)) if has_pointers => whole(at).unwrap_or_else(|| {
                groups.namespace.rename(caller, at, At { parent: *new_parent, name: new_name }, flags & !RENAME_KEEP_PARENT)
            }),
            // It was deferred while the volume had one group.
            (Fop::MkDir { gfid, .. }, Some(at)) if has_pointers && gfid.bucket() != at.parent.bucket() => {
                groups.namespace.create_with_gfid(caller, at, op.fop.clone())
            }
            (Fop::Leave { .. }, Some(at)) => {
                let (parent, name, is_dir) = (at.parent, Bytes::clone(at.name), self.find(op, at)?.ok_or(Errno::ENOENT)? == FileKind::Dir);
                let remove = if is_dir { Fop::RmDir { parent, name } } else { Fop::Unlink { parent, name } };
                whole(at).unwrap_or_else(|| groups.namespace.remove(caller, at, &remove))
            }
            _ => self.send(at.map(|at| at.parent).or(op.object()).ok_or(Errno::EINVAL)?, op),
        }
    }

    /// Sends an operation to the home of `subject`, with its original time.
    fn send(&self, subject: Gfid, op: &Undelivered<'_>) -> Result<(), Errno> {
        let mut fop = op.fop.clone();
        if let Fop::Create { open, .. } = &mut fop {
            *open = false;
        }
        match self
            .groups
            .router
            .group(self.groups.router.home(subject))?
            .in_order_as(self.caller, &[late(fop, op.data.len(), op.time)], op.data)?
            .0
        {
            Reply::Written { len, .. } if (len as usize) < op.data.len() => Err(Errno::ENOSPC),
            _ => Ok(()),
        }
    }
}

const fn late(fop: Fop, bytes: usize, time: TimeSpec) -> Step {
    Step::Late { fop, bytes: bytes as u32, time }
}
