//! Decides when a mount asks for rights to write before it needs them.
//!
//! A write earns the lease on its file. That does not help a process that changes each object once, as `chown -R` and `rm -r` do, and
//! directories are granted only on request. The request goes with the change that could not be deferred, or takes its place.

use crate::cache::metadata::MetadataCache;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::leases::{Parts, Rights, WANTED_MAX};

/// Objects whose demand is remembered.
const OBJECTS_MAX: usize = 4096;
/// A lease has paid for itself after so many operations.
const HITS_MIN: u32 = 4;
/// Where leases do not pay, they are asked for ever more rarely, up to once in so many misses.
const INTERVAL_MAX: u32 = 256;
/// With this much credit, the leases are worth a request of their own.
const WALK_CREDIT_MIN: usize = 32;

/// Since the last request for the lease.
#[derive(Debug, Default)]
struct Demand {
    hits: u32,
    misses: u32,
    interval: u32,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct LeaseAhead {
    demands: HashMap<Gfid, Demand>,
    /// How many neighbours may be asked for. Each change of an object adds to it, so wrong guesses stay in proportion to the work.
    credit: usize,
    /// The object of the last such change.
    last: Option<Gfid>,
    /// Where the next guess begins among the names of a directory that was not listed.
    cursor: usize,
}

/// Whether it changes an existing object in a way that is rarely repeated.
const fn is_one_off(fop: &Fop) -> bool {
    matches!(fop, Fop::SetAttr { .. } | Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Rename { .. })
}

impl LeaseAhead {
    /// An operation could not use a lease on the object. True if it is time to ask for one.
    pub(crate) fn miss(&mut self, gfid: Gfid) -> bool {
        if self.demands.len() >= OBJECTS_MAX {
            self.demands.clear();
        }
        let demand = self.demands.entry(gfid).or_default();
        let interval = if demand.hits >= HITS_MIN { 1 } else { demand.interval.max(1) };
        demand.misses += 1;
        let is_due = demand.misses >= interval;
        if is_due {
            *demand = Demand { interval: (2 * interval).min(INTERVAL_MAX), ..Demand::default() };
        }
        is_due
    }

    /// An operation has used the lease on an object.
    pub(crate) fn hit(&mut self, gfid: Gfid) {
        self.demands.entry(gfid).and_modify(|demand| demand.hits = demand.hits.saturating_add(1));
    }

    /// A change was deferred.
    pub(crate) fn deferred(&mut self, fop: &Fop) {
        fop.names().map(|(dir, _)| dir).take(1).chain(fop.effects().object()).for_each(|gfid| self.hit(gfid));
        self.credit = (self.credit + 4 * usize::from(is_one_off(fop))).min(WANTED_MAX / 2);
    }

    /// Whether `fop` continues a long series of changes to different objects.
    pub(crate) const fn is_walking(&self, fop: &Fop) -> bool {
        is_one_off(fop) && self.credit >= WALK_CREDIT_MIN
    }

    /// The rights to ask for with a change that lacks the `missing` ones.
    pub(crate) fn wanted(&mut self, cache: &MetadataCache, fop: &Fop, missing: Vec<(Gfid, Rights)>) -> Vec<(Gfid, Rights)> {
        let (dirs, objects): (Vec<_>, Vec<_>) = missing.into_iter().partition(|(gfid, _)| fop.names().any(|(dir, _)| dir == *gfid));
        let names = Rights::exclusive(Parts::CONTENT.with(&Parts::ATTRIBUTES));
        let mut wanted: Vec<_> = dirs.iter().filter(|(dir, _)| self.miss(*dir)).map(|(dir, _)| (*dir, names.clone())).collect();
        // In a contended directory the leases on its objects would be of no use.
        if let Some((object, rights)) = objects.first().filter(|_| is_one_off(fop) && wanted.len() == dirs.len()) {
            let (dir, is_repeated) = (fop.names().next().map(|(dir, _)| dir), self.last.replace(*object) == Some(*object));
            let mut neighbours: Vec<Gfid> = cache.successors(*object, 2 * self.credit).collect();
            if neighbours.iter().all(|gfid| cache.leases().has(*gfid, rights)) {
                neighbours = dir.map(|dir| cache.children(dir, self.cursor).take(self.credit).collect()).unwrap_or_default();
                self.cursor += neighbours.len();
            }
            let unleased = neighbours.into_iter().filter(|gfid| !is_repeated && !cache.leases().has(*gfid, rights));
            wanted.extend(unleased.take(self.credit).map(|gfid| (gfid, rights.clone())));
            self.credit = (self.credit.saturating_sub(wanted.len()) + 8 * usize::from(!is_repeated)).min(WANTED_MAX / 2);
        }
        wanted
    }
}
