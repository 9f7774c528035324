//! How far what a mount knows can be believed: everywhere while it is alone, else in the buckets that it has leases on.
//!
//! Times are those of [`super::cache::MetadataCache`]: they count events. A lease and its answers come on several connections, in any order. So a
//! lease that was asked back since it was asked for counts as given back, and an answer from before it, as old.

use super::object_leases::ObjectLeases;
use super::spare::SpareBuckets;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use std::time::{Duration, Instant};

/// So many looks or changes in a bucket are worth a lease.
pub(super) const OFTEN: u32 = 2;
/// The pause after a refusal doubles from the first value to the second: most conflicts end with the next request.
const REFUSED_MIN: Duration = Duration::from_millis(2);
const REFUSED_MAX: Duration = Duration::from_millis(if cfg!(test) { 0 } else { 200 });

/// A lease to ask for: its bucket, and whether it is to write.
pub(super) type Wanted = (Bucket, bool);

/// What a mount counts on, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Basis {
    /// Nobody else changes anything.
    Alone(Alone),
    /// Nobody else changes anything where it has a lease.
    Leases(Alone),
}

impl Basis {
    pub(super) const fn time(self) -> Alone {
        match self {
            Self::Alone(time) | Self::Leases(time) => time,
        }
    }

    /// The exclusive lease, under which the kernel may keep whatever it is told. For the others see [`super::kernel_cache`].
    pub(super) const fn kernels(self) -> Option<Alone> {
        match self {
            Self::Alone(time) => Some(time),
            Self::Leases(_) => None,
        }
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Scope {
    /// Since when it counts on that.
    basis: Option<(Instant, bool)>,
    held: HashMap<Bucket, Held>,
    /// When leases were last given back.
    given_back: HashMap<Bucket, u64>,
    /// When something was last changed from here without a lease.
    changed: HashMap<Bucket, u64>,
    uses: HashMap<Bucket, Uses>,
    pub(super) spare: SpareBuckets,
    /// In buckets that are not held.
    pub(super) objects: ObjectLeases,
}

#[derive(Clone, Copy, Debug)]
struct Held {
    since: u64,
    writes: bool,
}

#[derive(Debug, Default)]
struct Uses {
    looks: u32,
    changes: u32,
    /// The last refusal, and the pause after it.
    refused: Option<(Instant, Duration)>,
}

impl Scope {
    /// Counts on something from now on; true when that is not what it was.
    pub(super) fn turns(&mut self, basis: Basis) -> bool {
        let next = Some((basis.time().since, matches!(basis, Basis::Alone(_))));
        let is_new = self.basis != next;
        if is_new {
            *self = Self { basis: next, ..Self::default() };
        }
        is_new
    }

    fn is_alone(&self) -> bool {
        self.basis.is_none_or(|(_, alone)| alone)
    }

    /// Since when what is learnt of an object can be believed; `None`: it cannot.
    pub(super) fn since(&self, gfid: Gfid) -> Option<u64> {
        match self.held.get(&gfid.bucket()) {
            _ if self.is_alone() => Some(0),
            // That is another one in each group, and in no bucket.
            _ if gfid.is_per_group() => None,
            held => held.map(|held| held.since).or_else(|| self.objects.file_since(gfid)),
        }
    }

    /// Whether a lease covers the whole bucket.
    pub(super) fn holds_bucket(&self, bucket: Bucket) -> bool {
        self.is_alone() || self.held.contains_key(&bucket)
    }

    /// Whether the last request for a lease on the bucket was refused.
    pub(super) fn is_contended(&self, bucket: Bucket) -> bool {
        !self.holds_bucket(bucket) && self.uses.get(&bucket).is_some_and(|uses| uses.refused.is_some())
    }

    /// Whether an object lease that was requested at `asked` is still valid and needed.
    pub(super) fn accepts_object_lease(&self, bucket: Bucket, asked: u64) -> bool {
        !self.holds_bucket(bucket) && self.given_back.get(&bucket).is_none_or(|time| *time <= asked) && self.objects.cleared() <= asked
    }

    /// Whether nobody else looks at an object.
    pub(super) fn writes(&self, gfid: Gfid) -> bool {
        self.is_alone() || !gfid.is_per_group() && self.writes_bucket(gfid.bucket())
    }

    /// Whether it has a lease to write a bucket.
    pub(super) fn writes_bucket(&self, bucket: Bucket) -> bool {
        self.held.get(&bucket).is_some_and(|held| held.writes)
    }

    /// A bucket for a new directory, in which nobody else looks.
    pub(super) fn take_spare(&mut self) -> Option<Bucket> {
        self.spare.take(|bucket| self.held.get(&bucket).is_some_and(|held| held.writes))
    }

    /// Something is changed from here.
    pub(super) fn changes(&mut self, gfid: Gfid, time: u64) {
        if !self.holds_bucket(gfid.bucket()) {
            self.changed.insert(gfid.bucket(), time);
            self.objects.note_change(gfid, time);
        }
    }

    /// Whether a lease on an object's bucket is worth asking for, now that there is another look or change, which counts so much.
    pub(super) fn wants(&mut self, gfid: Gfid, writes: bool, weight: u32) -> bool {
        if gfid.is_per_group() || if writes { self.writes(gfid) } else { self.since(gfid).is_some() } {
            return false;
        }
        let uses = self.uses.entry(gfid.bucket()).or_default();
        let count = if writes { &mut uses.changes } else { &mut uses.looks };
        *count = count.saturating_add(weight);
        *count >= OFTEN && uses.refused.is_none_or(|(at, pause)| driver::since(at) >= pause)
    }

    pub(super) fn refused(&mut self, bucket: Bucket) {
        let refused = &mut self.uses.entry(bucket).or_default().refused;
        *refused = Some((driver::now(), refused.map_or(REFUSED_MIN, |(_, pause)| 2 * pause).min(REFUSED_MAX)));
    }

    /// A lease was given that was asked for at `asked`. The time from which on the answers that came with it can be believed.
    pub(super) fn lent(&mut self, bucket: Bucket, writes: bool, asked: u64, now: u64) -> u64 {
        let after = |times: &HashMap<Bucket, u64>| times.get(&bucket).is_some_and(|time| *time > asked);
        if self.is_alone() || after(&self.given_back) {
            return asked;
        }
        if let Some(held) = self.held.get_mut(&bucket) {
            held.writes |= writes;
            return asked;
        }
        self.objects.remove_bucket(bucket);
        self.held.insert(bucket, Held { since: now, writes });
        if after(&self.changed) { asked } else { now }
    }

    /// What is known in an object's bucket may be wrong.
    pub(super) fn doubt(&mut self, gfid: Gfid, now: u64) {
        if let Some(held) = self.held.get_mut(&gfid.bucket()) {
            held.since = now;
        } else {
            self.objects.clear(now);
        }
    }

    pub(super) fn recall(&mut self, buckets: &[Bucket], now: u64) {
        for bucket in buckets {
            self.held.remove(bucket);
            self.objects.remove_bucket(*bucket);
            self.given_back.insert(*bucket, now);
            self.uses.remove(bucket);
        }
    }
}
