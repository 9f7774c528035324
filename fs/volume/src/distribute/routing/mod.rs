//! Sends requests to the group that has their object, and follows objects that move.

mod freed;
pub(super) mod map;
mod opened;
mod projects;
pub(crate) mod requests;
mod snapshots;

use super::backoff::Backoff;
use super::placement::History;
use super::subject;
use super::transactions::pending::Pending;
use crate::config::known::Known;
use crate::config::known::SMALL_VOLUME_GROUPS_MAX;
use crate::distribute::clients::Clients;
use crate::support::parallel::in_parallel;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::sync::RwLockReadGuard;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use map::{Map, Source};
use opened::Opened;
use std::sync::Arc;

/// The clients of the groups, the bucket table, and the files that are open at each group.
pub(crate) struct Router<V> {
    groups: Clients<'static, V>,
    map: Map,
    opened: Opened,
    /// Requests for names that these intents lock must bypass the cache.
    pub(super) pending: Arc<Pending>,
    /// Is told of each operation that succeeds.
    pub(super) history: Arc<History>,
}

impl<V> Router<V> {
    pub(crate) fn known(&self) -> RwLockReadGuard<'_, Known> {
        self.map.known()
    }
}

impl<V: Translator> Router<V> {
    pub(super) fn new(source: Source, groups: Clients<'static, V>) -> Self {
        Self { groups, map: Map::new(source), opened: Opened::default(), pending: Arc::default(), history: Arc::default() }
    }

    /// The group that has an object, and the names in it if it is a directory.
    pub(crate) fn home(&self, gfid: Gfid) -> usize {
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

    /// Whether the volume has one group that knows nothing of others: then that group is asked for everything.
    pub(crate) fn is_plain(&self) -> bool {
        self.map.known().is_plain
    }

    /// Takes in what is known by now: whether there are other groups.
    pub(super) fn hears_of_others(&self, caller: &Caller) -> bool {
        self.follow_as(caller);
        !self.is_plain()
    }

    /// The same for an operation's refusal: whether it holds. A group that learns of others refuses what it took before.
    pub(super) fn is_final(&self, caller: &Caller, e: Errno) -> bool {
        if !matches!(e, Errno::EREMOTE | Errno::EREMCHG) {
            return true;
        }
        self.search(caller, &mut Backoff::default(), || !self.is_plain());
        self.is_plain() && e != Errno::EREMCHG
    }

    /// Has a group carry out an operation, and notes what is open, and what grows.
    pub(super) fn carry_out(&self, caller: &Caller, (number, group): (usize, &V), fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        let handle = if self.pending.may_lock(fop) { Through { fence: UNCACHED, ..handle } } else { handle };
        group.call_through_as(caller, fop, payload, handle).inspect(|_| self.note(fop, payload.len(), number))
    }

    pub(super) fn note(&self, fop: &Fop, bytes: usize, group: usize) {
        self.opened.note(fop, group);
        // One group alone has nobody to share with.
        if !self.is_plain() {
            self.history.note(fop, bytes, group);
        }
    }

    /// Tells the group of a file that was closed where it is open.
    pub(super) fn release(&self, caller: &Caller, gfid: Gfid, fop: &Fop) -> Outcome {
        self.history.closed(gfid);
        self.group(self.opened.close(gfid).unwrap_or_else(|| self.home(gfid)))?.call_as(caller, fop, &[])
    }

    /// The groups of [`Self::greet`].
    pub(crate) fn greeted(&self) -> Vec<usize> {
        Some(self.map.known().groups.clone()).filter(|groups| (2..=SMALL_VOLUME_GROUPS_MAX).contains(&groups.len())).unwrap_or_default()
    }

    /// Opens the sessions of a new mount. A group's first request waits up to a second for another mount's exclusive lease.
    pub(crate) fn greet(self: &Arc<Self>) {
        let this = Arc::clone(self);
        let greet =
            move |caller: &Caller, group: &usize| caller.within(OPTIONAL, || this.group(*group)?.call_as(caller, &Fop::StatFs, &[]));
        in_parallel(&Caller::process(), self.greeted(), greet);
    }

    /// The offset from which on new data is striped; `None`: it is not.
    pub(crate) fn stripes_from(&self) -> Option<u64> {
        let known = self.map.known();
        known.stripes_from.filter(|_| known.table.ranges.len() > 1)
    }
}

/// Only for operations that one group can answer. Pointers are not followed.
impl<V: Translator> Translator for Router<V> {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], handle: Through) -> Outcome {
        let of = if let Fop::ReadDir { gfid, .. } = fop { *gfid } else { subject(fop)? };
        self.at_home(caller, of, |number, group| self.carry_out(caller, (number, group), fop, payload, handle))
    }

    fn has_projects(&self) -> bool {
        self.clients().next().is_some_and(V::has_projects)
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.group(self.home(dir)).map(|group| group.order_of(dir)).unwrap_or_default()
    }
}
