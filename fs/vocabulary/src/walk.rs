//! The position of a pass over all objects: a scrub, a full heal or a check. Sans-io.
//!
//! A pass visits objects in gfid order, which is the same on every brick, and so bucket by bucket. It works in *legs*. A leg ends with
//! nothing left to remember but the [`Walker`], which the pass stores, so its memory is bounded and a restart repeats one leg.
//!
//! Bricks store those of heals and scrubs, and the store that of a check. Labelling follows its tree instead, so its cursor is a path.
//! No bucket lists the *orphans*, which are unlinked but may be open, so heal and scrub add them.

use crate::fop::{Bucket, Gfid};
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The number of small objects after which a leg ends.
pub const LEG_OBJECTS: u64 = 1 << 14;
/// Fewer objects say nothing about the size of their bucket.
const SAMPLE_MIN: u64 = 16;

/// A cursor, and the counts from which the rest of the pass is estimated. The default is the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Walker {
    cursor: Option<Gfid>,
    is_done: bool,
    objects: u64,
    objects_in_bucket: u64,
    buckets: u64,
    /// The number of buckets that hold objects, or an estimate of it.
    pub buckets_total: u64,
    /// The time that the pass has taken so far.
    pub elapsed: Duration,
}

impl Walker {
    /// The last object that was visited.
    #[must_use]
    pub const fn cursor(&self) -> Option<Gfid> {
        self.cursor
    }

    /// The first bucket that may have unvisited objects.
    #[must_use]
    pub fn bucket(&self) -> Bucket {
        self.cursor.map_or(Bucket(0), Gfid::bucket)
    }

    /// The object after which the listing of `bucket` continues.
    #[must_use]
    pub fn cursor_in(&self, bucket: Bucket) -> Option<Gfid> {
        self.cursor.filter(|gfid| gfid.bucket() == bucket)
    }

    /// The number of buckets in which objects were visited.
    #[must_use]
    pub const fn buckets_visited(&self) -> u64 {
        self.buckets
    }

    /// Moves the cursor to the next object.
    pub fn visit(&mut self, gfid: Gfid) {
        if self.cursor_in(gfid.bucket()).is_none() {
            (self.buckets, self.objects_in_bucket) = (self.buckets.saturating_add(1), 0);
        }
        self.cursor = Some(gfid);
        self.objects = self.objects.saturating_add(1);
        self.objects_in_bucket = self.objects_in_bucket.saturating_add(1);
    }

    /// Moves the cursor back to the start of its bucket.
    pub fn rewind_bucket(&mut self) {
        self.cursor = self.bucket().0.checked_sub(1).map(|before| Gfid::in_bucket(Bucket(before), [0xff; 14]));
        self.objects = self.objects.saturating_sub(std::mem::take(&mut self.objects_in_bucket));
        self.buckets = self.buckets.saturating_sub(1);
    }

    /// Records that no object is left.
    pub const fn finish(&mut self) {
        self.is_done = true;
    }

    /// Whether no object is left.
    #[must_use]
    pub const fn is_done(&self) -> bool {
        self.is_done
    }

    /// Gfids are random, so the cursor tells which share of its bucket is done. The buckets ahead count as average ones.
    #[must_use]
    pub fn estimate(&self) -> Estimate {
        let left = self.cursor.filter(|_| !self.is_done).map_or(0.0, |Gfid(bytes)| {
            let share = (f64::from(u16::from_be_bytes([bytes[2], bytes[3]])) + 1.0) / 65_536.0;
            let in_bucket = self.objects_in_bucket.saturating_sub(SAMPLE_MIN) as f64 * (1.0 - share) / share;
            let average = (self.objects as f64 + in_bucket) / self.buckets.max(1) as f64;
            in_bucket + average * self.buckets_total.saturating_sub(self.buckets) as f64
        });
        Estimate::new(self.objects, self.objects.saturating_add(left as u64), self.elapsed)
    }

    /// How long to pause so that the pass takes `period` in all. The first leg is not paced, because it provides the estimate.
    #[must_use]
    pub fn pause(&self, period: Duration) -> Duration {
        let share = self.objects.saturating_sub(LEG_OBJECTS) as f64 / self.estimate().total.max(1) as f64;
        period.mul_f64(share).saturating_sub(self.elapsed)
    }
}

/// The progress of a pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Estimate {
    /// Objects that were visited.
    pub done: u64,
    /// The estimated number of all objects.
    pub total: u64,
    /// The time taken so far.
    pub elapsed: Duration,
}

impl Estimate {
    /// `total` is raised to `done` if it is less.
    #[must_use]
    pub fn new(done: u64, total: u64, elapsed: Duration) -> Self {
        Self { done, total: total.max(done), elapsed }
    }

    /// The share that is done, from 0 to 1.
    #[must_use]
    pub fn share(&self) -> f64 {
        self.done as f64 / self.total.max(1) as f64
    }

    /// The time left at the average rate so far, once there is one.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        Duration::try_from_secs_f64(self.elapsed.as_secs_f64() * (1.0 / self.share() - 1.0)).ok()
    }
}

/// `25% done, about 180 s left`.
impl std::fmt::Display for Estimate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.0}% done", self.share() * 100.0)?;
        self.time_left().map_or(Ok(()), |left| write!(f, ", about {} s left", left.as_secs()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A walker that has visited the first quarter of 400,000 evenly spread objects in a minute.
    fn after_a_quarter(buckets: u64) -> Walker {
        let mut walker = Walker { buckets_total: buckets, elapsed: Duration::from_secs(60), ..Walker::default() };
        (0..100_000).for_each(|n| walker.visit(Gfid(((u128::from(buckets) << 112) / 400_000 * n).to_be_bytes())));
        walker
    }

    #[test]
    fn the_time_left_is_estimated_in_one_bucket_and_in_many() {
        assert_eq!(Walker::default().estimate().to_string(), "0% done");
        for buckets in [1, 2, 7, 5000] {
            let left = after_a_quarter(buckets).estimate().time_left().unwrap();
            assert!((178..=182).contains(&left.as_secs()), "{buckets} buckets: {left:?}");
        }
    }

    #[test]
    fn only_a_pass_that_is_ahead_of_its_deadline_pauses() {
        let pause = |period| after_a_quarter(1).pause(Duration::from_secs(period)).as_secs();
        assert_eq!((pause(240), pause(1000)), (0, 149));
    }
}
