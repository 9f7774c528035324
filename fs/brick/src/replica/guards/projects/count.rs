//! Counts the buckets whose usage is not known, a few objects at a time in the order of their gfids, while changes go on.
//!
//! A change behind the cursor adjusts the result. One ahead of it does not, because the count will see its effect.

use super::accounts::{Accounts, add_to, optional};
use crate::heal::HealCall;
use crate::replica::Cx;
use crate::replica::protocol::tasks::Waiter;
use crate::store::{Access, BucketSet};
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use brickraft_vocabulary::inspection::BucketSizes;
use brickraft_vocabulary::project::ProjectId;
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included};
use std::ops::RangeInclusive;

/// Objects of one step.
const STEP_MAX: u32 = 128;

/// When to call [`ProjectControl::count_step`](super::ProjectControl::count_step) again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CountStep {
    /// After other work has had its turn.
    Continue,
    /// When [`crate::replica::ReplicaCore::poll_prefetched`] has returned this ticket.
    Prefetch(u64),
    /// After a pause.
    Idle,
}

/// What remains to be counted. By default that is everything.
pub struct Count {
    pub due: BucketSet,
    /// In one of these buckets, the objects up to this one are counted.
    cursor: Option<Gfid>,
    /// The upper byte of the buckets of which the empty ones were last skipped. `None`: the orphans have to be listed first.
    part: Option<u8>,
    /// What [`Accounts::count_slowly`] waits for.
    prefetch: Option<u64>,
}

impl Default for Count {
    fn default() -> Self {
        Self::of(BucketSet::full())
    }
}

impl Count {
    pub const fn of(due: BucketSet) -> Self {
        Self { due, cursor: None, part: None, prefetch: None }
    }

    pub fn has_passed(&self, gfid: Gfid) -> bool {
        !self.due.contains(gfid.bucket()) || self.cursor.is_some_and(|cursor| cursor.bucket() == gfid.bucket() && gfid <= cursor)
    }

    fn next_bucket(&self) -> Option<Bucket> {
        self.cursor.map(Gfid::bucket).or_else(|| self.due.next_from(Bucket(0)))
    }

    fn next_listing(&self) -> Option<HealCall> {
        self.next_bucket().map(|bucket| HealCall::Objects { bucket, after: self.cursor, max: STEP_MAX })
    }
}

impl Accounts {
    /// Forgets the usage of these buckets. The totals stay in use until they are counted again.
    pub fn recount(&mut self, buckets: impl IntoIterator<Item = Bucket>) {
        for bucket in buckets {
            remove_range(&mut self.entries, first_of(bucket)..=last_of(bucket));
            remove_range(&mut self.by_bucket, sums_of(bucket));
            self.count.due.insert(bucket);
            self.count.cursor.take_if(|cursor| cursor.bucket() == bucket);
            self.count.part = None;
        }
    }

    pub(super) fn has_usage(&self, bucket: Bucket) -> bool {
        self.by_bucket.range(sums_of(bucket)).next().is_some()
    }

    pub(super) fn bucket_sizes(&self) -> BucketSizes {
        let (mut sizes, mut uncounted) = (BTreeMap::new(), Vec::<(u16, u16)>::new());
        self.by_bucket.iter().for_each(|((bucket, _), sum)| add_to(&mut sizes, *bucket, *sum));
        for bucket in self.count.due.iter() {
            sizes.remove(&bucket);
            match uncounted.last_mut() {
                Some((_, last)) if *last + 1 == bucket.0 => *last = bucket.0,
                _ => uncounted.push((bucket.0, bucket.0)),
            }
        }
        (sizes.into_iter().map(|(bucket, sum)| (bucket, u64::try_from(sum.bytes).unwrap_or(0))).collect(), uncounted)
    }

    /// One step for a volume without projects, in which nothing waits for the count. Call it about once a second.
    pub fn count_slowly(&mut self, cx: &mut Cx) {
        let Some(listing) = self.count.next_listing().filter(|_| cx.projects.is_none() && !cx.wiped && may_count(cx)) else { return };
        self.count.prefetch = match self.count.prefetch {
            Some(token) => cx.tasks.is_prefetching(token).then_some(token),
            None => cx.start_prefetch(Access::Heal(&listing), || Waiter::Patrol),
        };
        if self.count.prefetch.is_none() {
            // The next call repeats a step that has failed.
            let _ = self.count_next(cx, true);
        }
    }

    pub fn count_next(&mut self, cx: &mut Cx, is_loaded: bool) -> Result<CountStep, Errno> {
        let Some((bucket, listing)) = self.count.next_bucket().zip(self.count.next_listing()) else {
            if !self.totals.is_counted {
                self.sum_open_buckets(cx);
            }
            return Ok(CountStep::Idle);
        };
        if !may_count(cx) {
            return Ok(CountStep::Idle);
        }
        let [part, _] = bucket.0.to_be_bytes();
        if self.count.part != Some(part) {
            self.begin_part(cx, part)?;
        } else if !is_loaded && let Some(ticket) = cx.start_prefetch(Access::Heal(&listing), || Waiter::Caller) {
            return Ok(CountStep::Prefetch(ticket));
        } else {
            let objects = cx.store.heal_objects(bucket, self.count.cursor, STEP_MAX as usize)?;
            objects.iter().try_for_each(|gfid| optional(self.entry(cx, *gfid)).map(drop))?;
            self.advance_count(objects.get(STEP_MAX as usize - 1).copied().unwrap_or(last_of(bucket)));
        }
        if self.count.due.is_empty() {
            // An idle group makes no checkpoint that would save the result.
            self.saved_mark = None;
            self.sum_open_buckets(cx);
        }
        Ok(CountStep::Continue)
    }

    /// Finishes the empty buckets of those whose upper byte is `part`.
    fn begin_part(&mut self, cx: &mut Cx, part: u8) -> Result<(), Errno> {
        if self.count.part.is_none() {
            // The index does not list these.
            cx.store.orphans()?.into_iter().try_for_each(|gfid| optional(self.entry(cx, gfid)).map(drop))?;
        }
        let filled: BucketSet = cx.store.heal_filled(part)?.into_iter().collect();
        for bucket in (0..=u8::MAX).map(|low| Bucket(u16::from_be_bytes([part, low]))) {
            if self.count.due.contains(bucket) && !filled.contains(bucket) {
                self.advance_count(last_of(bucket));
            }
        }
        self.count.part = Some(part);
        Ok(())
    }

    /// Adds the entries of a bucket up to `end`.
    fn advance_count(&mut self, end: Gfid) {
        let bucket = end.bucket();
        let start = self.count.cursor.take_if(|cursor| cursor.bucket() == bucket).map_or(Included(first_of(bucket)), Excluded);
        for (_, entry) in self.entries.range((start, Included(end))) {
            add_to(&mut self.by_bucket, (bucket, entry.label), entry.total());
        }
        if end == last_of(bucket) {
            self.count.due.remove(bucket);
        } else {
            self.count.cursor = Some(end);
        }
    }
}

pub(super) fn is_out_of_sync(cx: &Cx) -> bool {
    cx.group.epoch != 0 && !cx.group.in_sync.contains(&cx.brick)
}

/// During a heal or a sweep, a bucket may hold any number of nameless objects. A listing would load, or sweep, all of them.
fn may_count(cx: &Cx) -> bool {
    !is_out_of_sync(cx) && !cx.store.is_recovering()
}

fn remove_range<K: Ord + Copy, V>(map: &mut BTreeMap<K, V>, keys: RangeInclusive<K>) {
    while let Some((&key, _)) = map.range(keys.clone()).next() {
        map.remove(&key);
    }
}

const fn sums_of(bucket: Bucket) -> RangeInclusive<(Bucket, ProjectId)> {
    (bucket, ProjectId(0))..=(bucket, ProjectId(u64::MAX))
}

fn first_of(bucket: Bucket) -> Gfid {
    Gfid::in_bucket(bucket, [0; 14])
}

fn last_of(bucket: Bucket) -> Gfid {
    Gfid::in_bucket(bucket, [u8::MAX; 14])
}
