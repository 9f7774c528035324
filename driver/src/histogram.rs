//! How often something took how long. Counting is two relaxed additions.
//!
//! Metrics need fixed bounds and many threads count at once, so this is no HDR histogram. The benchmarks use those.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Upper bounds of the buckets unless others are asked for: doubling, from 1 ms, as etcd's.
const FIRST_BOUND_US: u64 = 1000;
const BOUNDS: u32 = 14;

/// Counts by duration.
#[derive(Debug)]
pub struct Histogram {
    /// Ascending.
    bounds_us: Box<[u64]>,
    /// Those that took longer than a bucket's bound are in a later one; the last has no bound.
    buckets: Box<[AtomicU64]>,
    sum_us: AtomicU64,
}

/// A histogram's content at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct HistogramView {
    /// Upper bound in seconds, and how many took at most so long.
    pub buckets: Vec<(f64, u64)>,
    /// How many there were.
    pub count: u64,
    /// How long they took together, in seconds.
    pub sum_s: f64,
}

impl Default for Histogram {
    fn default() -> Self {
        Self::doubling(FIRST_BOUND_US, BOUNDS)
    }
}

impl Clone for Histogram {
    fn clone(&self) -> Self {
        let copy = |count: &AtomicU64| AtomicU64::new(count.load(Ordering::Relaxed));
        Self { bounds_us: self.bounds_us.clone(), buckets: self.buckets.iter().map(copy).collect(), sum_us: copy(&self.sum_us) }
    }
}

impl Histogram {
    /// For file operations: from 16 microseconds to 17 seconds.
    #[must_use]
    pub fn of_operations() -> Self {
        Self::doubling(16, 21)
    }

    /// With these upper bounds of its buckets, in microseconds, ascending.
    pub fn new(bounds_us: impl IntoIterator<Item = u64>) -> Self {
        let bounds_us: Box<[u64]> = bounds_us.into_iter().collect();
        Self { buckets: (0..=bounds_us.len()).map(|_| AtomicU64::new(0)).collect(), bounds_us, sum_us: AtomicU64::new(0) }
    }

    /// With `count` bounds, each the double of the one before.
    #[must_use]
    pub fn doubling(first_us: u64, count: u32) -> Self {
        Self::new((0..count).map(|n| first_us << n))
    }

    /// Counts one.
    pub fn record(&self, took: Duration) {
        let us = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = self.bounds_us.partition_point(|bound| us > *bound);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(us, Ordering::Relaxed);
    }

    /// How many were counted.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.buckets.iter().map(|bucket| bucket.load(Ordering::Relaxed)).sum()
    }

    /// How long they took together, in microseconds.
    #[must_use]
    pub fn sum_us(&self) -> u64 {
        self.sum_us.load(Ordering::Relaxed)
    }

    /// The bounds in microseconds, each with the number of those that took at most so long.
    pub fn cumulative(&self) -> impl Iterator<Item = (u64, u64)> {
        self.bounds_us.iter().zip(&self.buckets).scan(0, |count, (bound, bucket)| {
            *count += bucket.load(Ordering::Relaxed);
            Some((*bound, *count))
        })
    }

    /// What was counted so far.
    #[must_use]
    pub fn view(&self) -> HistogramView {
        let buckets = self.cumulative().map(|(bound_us, count)| (bound_us as f64 / 1e6, count)).collect();
        // The count is read last, so no bucket exceeds it.
        HistogramView { buckets, count: self.count(), sum_s: self.sum_us() as f64 / 1e6 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_falls_into_the_bucket_that_bounds_it() {
        let histogram = Histogram::default();
        for us in [0, 1000, 1001, 2000, 2001, 4000, 8_192_000, 8_192_001] {
            histogram.record(Duration::from_micros(us));
        }
        let view = histogram.view();
        assert_eq!(view.buckets[..3], [(0.001, 2), (0.002, 4), (0.004, 6)]);
        assert_eq!(view.buckets.last(), Some(&(8.192, 7)));
        assert_eq!(view.count, 8);
        assert!((view.sum_s - 16.394_003).abs() < 1e-9, "{}", view.sum_s);
    }
}
