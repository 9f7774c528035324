//! The timeouts of names and attributes that the kernel has been given.
//!
//! A cached name stalls the mount that removes it. So names are not cached in directories that other mounts change, nor anywhere while
//! the stalls exceed a budget. The client's own cache then answers the lookups.

use super::MARGIN;
use crate::nodes::identity;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::invalidation::Invalidation;
use brickraft_vocabulary::wire::LEASE;
use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Mutex, MutexGuard, RwLock, RwLockWriteGuard};
use std::time::{Duration, Instant};

/// Other mounts are stalled for one part in so many of the time. A directory stays contended for as many lease periods.
const BACKOFF: u32 = 32;
/// Objects with a running timeout, and contended directories. Further objects get no timeout.
const OBJECTS_MAX: usize = 1 << 18;
/// The size of the hash table of recalls. A collision costs one answer its timeout.
const SLOTS: usize = 1024;
const SHARDS: usize = 16;

/// The number of recalls before a request began. It shows whether a recall has overtaken the answer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Ticket(u64);

/// The timeouts in one reply.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ttl {
    pub(crate) name: Duration,
    pub(crate) attributes: Duration,
}

/// What the kernel has of recalled objects.
pub(super) struct Recalled {
    /// Attributes to invalidate, and when they expire otherwise.
    pub(super) attributes: Vec<(Gfid, Instant)>,
    /// When the rest has expired.
    pub(super) in_use: Instant,
}

struct Cached {
    bucket: Bucket,
    attributes: Instant,
    names: Instant,
    /// The key in `contended` for its latest name.
    place: Option<(Gfid, bool)>,
}

/// What the kernel has of some of the objects.
#[derive(Default)]
struct Shard {
    /// By [`identity`].
    objects: HashMap<Gfid, Cached>,
    /// When all names of, and in, these objects have expired in each bucket.
    bucket_names: HashMap<Bucket, Instant>,
}

/// Decides where names are cached. It is locked after a shard, if both are needed.
struct Stalls {
    /// Until when a directory's subdirectories (true) or other names (false) are not cached.
    contended: HashMap<(Gfid, bool), Instant>,
    /// When the timeouts that the mount's previous process gave have expired.
    inherited: Instant,
    /// The end of the latest stall.
    stalled: Instant,
    /// When the budget for stalls is full again.
    refilled: Instant,
    pruned: Instant,
}

impl Stalls {
    fn contend(&mut self, place: (Gfid, bool), now: Instant) {
        if self.contended.len() < OBJECTS_MAX {
            self.contended.insert(place, now + LEASE * BACKOFF);
        }
    }

    fn caches_names(&self, place: (Gfid, bool), now: Instant) -> bool {
        self.refilled < now + LEASE * BACKOFF && self.contended.get(&place).is_none_or(|until| *until <= now)
    }

    /// Charges a stall to the budget, and returns its end. Overlapping stalls count once.
    fn stall(&mut self, until: Instant, now: Instant) -> Instant {
        self.refilled = self.refilled.max(now) + until.saturating_duration_since(self.stalled.max(now)) * BACKOFF;
        self.stalled = self.stalled.max(until);
        until.max(self.inherited)
    }
}

/// See the module's text.
pub(crate) struct Timeouts {
    shards: [Mutex<Shard>; SHARDS],
    stalls: RwLock<Stalls>,
    recalls: AtomicU64,
    /// The number of the latest recall of the objects and buckets with each hash. A recall writes it before it locks a shard, and a reply
    /// reads it with its shard locked. So either the reply sees the recall, or the recall sees the reply.
    latest: Vec<AtomicU64>,
}

const fn object_slot(gfid: Gfid) -> usize {
    u128::from_be_bytes(gfid.0) as usize % SLOTS
}

const fn bucket_slot(bucket: Bucket) -> usize {
    bucket.0 as usize % SLOTS
}

impl Timeouts {
    pub(super) fn new(now: Instant) -> Self {
        let stalls = RwLock::new(Stalls { contended: HashMap::new(), inherited: now, stalled: now, refilled: now, pruned: now });
        Self { shards: Default::default(), stalls, recalls: AtomicU64::new(0), latest: (0..SLOTS).map(|_| AtomicU64::new(0)).collect() }
    }

    fn shard(&self, gfid: Gfid) -> MutexGuard<'_, Shard> {
        self.shards[object_slot(identity(gfid)) % SHARDS].lock().expect("no panic holds it")
    }

    fn shards(&self) -> impl Iterator<Item = MutexGuard<'_, Shard>> {
        self.shards.iter().map(|shard| shard.lock().expect("no panic holds it"))
    }

    fn stalls(&self) -> RwLockWriteGuard<'_, Stalls> {
        self.stalls.write().expect("no panic holds it")
    }

    /// The kernel may have anything from the mount's previous process.
    pub(crate) fn inherit(&self, now: Instant) {
        self.stalls().inherited = now + LEASE + MARGIN;
    }

    /// To be taken before the volume is asked.
    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.recalls.load(SeqCst))
    }

    /// Whether the object, or the bucket of the directory that it was found in, may have been recalled since `ticket`.
    pub(crate) fn is_overtaken(&self, ticket: Ticket, gfid: Gfid, parent: Option<Gfid>) -> bool {
        let slots = [object_slot(gfid), bucket_slot(gfid.bucket()), bucket_slot(parent.unwrap_or(gfid).bucket())];
        slots.into_iter().any(|slot| self.latest[slot].load(SeqCst) > ticket.0)
    }

    fn stamp(&self, slots: impl Iterator<Item = usize>) {
        let number = self.recalls.fetch_add(1, SeqCst) + 1;
        slots.for_each(|slot| _ = self.latest[slot].fetch_max(number, SeqCst));
    }

    /// Limits and records the timeouts of a reply. `place` is the object's directory, and whether it is a directory itself.
    ///
    /// Answers under the exclusive lease are recorded too, because a part of them may come from another group.
    pub(crate) fn grant(&self, ticket: Ticket, gfid: Gfid, place: Option<(Gfid, bool)>, mut ttl: Ttl, is_exclusive: bool) -> Ttl {
        if ttl == Ttl::default() {
            return ttl;
        }
        let (mut shard, now, parent) = (self.shard(gfid), Instant::now(), place.map(|(parent, _)| parent));
        if self.is_overtaken(ticket, gfid, parent) || shard.objects.len() >= OBJECTS_MAX / SHARDS {
            return Ttl::default();
        }
        if !is_exclusive {
            let caches_names = |place| self.stalls.read().expect("no panic holds it").caches_names(place, now);
            // Long enough for a burst of system calls, and short beside the margin.
            ttl.name = if place.is_some_and(caches_names) { ttl.name.min(MARGIN / 2) } else { Duration::ZERO };
        }
        let (bucket, names) = (gfid.bucket(), now + ttl.name + MARGIN);
        let cached = shard.objects.entry(identity(gfid)).or_insert(Cached { bucket, attributes: now, names: now, place });
        cached.bucket = bucket;
        if !ttl.attributes.is_zero() {
            // It always advances, so that `invalidated` notices this reply.
            cached.attributes = (cached.attributes + Duration::from_nanos(1)).max(now + ttl.attributes + MARGIN);
        }
        if !ttl.name.is_zero() {
            (cached.names, cached.place) = (cached.names.max(names), place);
            for bucket in parent.map(|parent| parent.bucket()).filter(|other| *other != bucket).into_iter().chain([bucket]) {
                shard.bucket_names.entry(bucket).and_modify(|until| *until = names.max(*until)).or_insert(names);
            }
        }
        ttl
    }

    pub(super) fn recall(&self, object: &Invalidation, now: Instant) -> Recalled {
        let (mut attributes, mut in_use) = (Vec::new(), now);
        self.stamp([object_slot(object.gfid)].into_iter());
        if let Some(cached) = self.shard(object.gfid).objects.get(&identity(object.gfid)) {
            attributes.extend((now < cached.attributes).then_some((object.gfid, cached.attributes)));
            if object.names && now < cached.names {
                in_use = in_use.max(cached.names);
                cached.place.into_iter().for_each(|place| self.stalls().contend(place, now));
            }
        }
        Recalled { attributes, in_use: self.stalls().stall(in_use, now) }
    }

    pub(super) fn recall_buckets(&self, buckets: &HashSet<Bucket>, now: Instant) -> Recalled {
        let (mut attributes, mut in_use) = (Vec::new(), now);
        self.stamp(buckets.iter().copied().map(bucket_slot));
        for shard in self.shards() {
            let affected = shard.objects.iter().filter(|(_, cached)| now < cached.attributes && buckets.contains(&cached.bucket));
            attributes.extend(affected.map(|(gfid, cached)| (*gfid, cached.attributes)));
            in_use = buckets.iter().filter_map(|bucket| shard.bucket_names.get(bucket).copied()).fold(in_use, Instant::max);
        }
        Recalled { attributes, in_use: self.stalls().stall(in_use, now) }
    }

    /// Another mount changes names in this directory, so it is likely to remove files there.
    pub(super) fn listing_recalled(&self, dir: Gfid, now: Instant) {
        self.stalls().contend((dir, false), now);
    }

    /// The kernel has dropped the attributes that were to expire at `until`.
    pub(super) fn invalidated(&self, gfid: Gfid, until: Instant) {
        if let Some(cached) = self.shard(gfid).objects.get_mut(&identity(gfid)).filter(|cached| cached.attributes == until) {
            cached.attributes = Instant::now();
        }
    }

    /// Forgets what has expired.
    pub(super) fn prune(&self, now: Instant) {
        let mut stalls = self.stalls();
        if now < stalls.pruned + LEASE {
            return;
        }
        stalls.pruned = now;
        stalls.contended.retain(|_, until| now < *until);
        drop(stalls);
        for mut shard in self.shards() {
            let Shard { objects, bucket_names } = &mut *shard;
            objects.shrink_to(2 * objects.len());
            objects.retain(|_, cached| now < cached.attributes.max(cached.names));
            bucket_names.retain(|_, until| now < *until);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WANTED: Ttl = Ttl { name: LEASE, attributes: LEASE };

    fn look_up(timeouts: &Timeouts, ticket: Ticket, dir: u8, file: u8) -> Ttl {
        timeouts.grant(ticket, Gfid([file; 16]), Some((Gfid([dir; 16]), false)), WANTED, false)
    }

    #[test]
    fn an_answer_that_a_recall_has_overtaken_is_not_cached() {
        let (timeouts, now) = (Timeouts::new(Instant::now()), Instant::now());
        let ticket = timeouts.ticket();
        timeouts.recall(&Invalidation::new(Gfid([2; 16]), true, false), now);
        timeouts.recall_buckets(&[Gfid([4; 16]).bucket()].into(), now);
        let is_cached = |ticket| [(1, 2), (1, 3), (4, 3)].map(|(dir, file)| look_up(&timeouts, ticket, dir, file) != Ttl::default());
        assert_eq!([ticket, timeouts.ticket()].map(is_cached), [[false, true, false], [true; 3]]);
    }

    #[test]
    fn only_the_removal_of_a_cached_name_stalls_and_only_once_in_a_directory() {
        let (timeouts, now) = (Timeouts::new(Instant::now()), Instant::now());
        let stalls = |(dir, file, names)| {
            look_up(&timeouts, timeouts.ticket(), dir, file);
            let recalled = timeouts.recall(&Invalidation::new(Gfid([file; 16]), names, true), Instant::now().min(now + MARGIN));
            assert_eq!(recalled.attributes.len(), 1);
            recalled.in_use > now + MARGIN
        };
        assert_eq!([(1, 2, false), (1, 2, true)].map(stalls), [false, true]);
        assert_eq!([1, 4].map(|dir| look_up(&timeouts, timeouts.ticket(), dir, 3).name.is_zero()), [true, false]);
    }
}
