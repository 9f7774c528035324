//! Whether a new directory stays in its parent's bucket.
//!
//! A directory that stays has a plain name, and all operations on it take one step of one group, which a mount can defer. But a bucket
//! cannot be split, so it must not grow into a large part of the volume. A mount therefore keeps a new directory with its parent only
//! while it is filling a subtree, as `tar x` and `cp -r` do, and only up to a budget. Every other directory, such as one at the top or
//! one for each of many jobs, starts a subtree in a bucket of its own.
//!
//! A mount fills the subtrees that it has just started. It also fills an older one once it creates directories there without a pause.
//! What the bricks have in that bucket then counts against the budget, so no number of such runs makes it large.

use super::Placement;
use super::by_bucket::ByBucket;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::translator::Translator;
use std::time::{Duration, Instant};

/// Subtrees that a mount fills at a time, in each shard.
const SUBTREES_MAX: usize = 1024;
/// Directories stay in a subtree until it has this weight, or this age.
const WEIGHT_MAX: u64 = 256 << 20;
const AGE_MAX: Duration = Duration::from_secs(300);
/// What an object weighs besides its data. So a subtree has at most 8,192 when directories begin to leave it.
const OBJECT_BYTES: u64 = 32 << 10;
/// So many directories leave an older subtree in a burst, before the mount fills it.
const BURST_MIN: u32 = 32;
/// A process that pauses for longer between two directories spends most of its time on other work.
const PAUSE_MAX: Duration = Duration::from_millis(25);

/// See the module's text.
pub(super) struct Subtrees {
    /// Since when each is being filled, and its weight.
    filled: ByBucket<Lru<Bucket, (Instant, u64)>>,
    /// When a directory has last left each bucket, and how many have left it in a burst.
    bursts: Mutex<Lru<Bucket, (Instant, u32)>>,
}

impl Default for Subtrees {
    fn default() -> Self {
        Self { filled: ByBucket::new(|| Lru::new(SUBTREES_MAX)), bursts: Mutex::new(Lru::new(SUBTREES_MAX)) }
    }
}

impl Subtrees {
    fn bursts(&self) -> MutexGuard<'_, Lru<Bucket, (Instant, u32)>> {
        self.bursts.lock().expect("no panic holds it")
    }

    /// A mkdir that `began` then has created `dir` in a bucket other than its parent's.
    pub(super) fn begin(&self, parent: Gfid, dir: Gfid, began: Instant) {
        self.filled.of(dir.bucket()).put(dir.bucket(), (driver::now(), 0));
        let mut bursts = self.bursts();
        // A single pause may be the scheduler's.
        let next = |(last, count): (Instant, u32)| if began < last + PAUSE_MAX { count.saturating_add(1) } else { count / 2 };
        let count = bursts.get(parent.bucket()).map_or(1, next);
        bursts.put(parent.bucket(), (driver::now(), count));
    }

    /// The weight of a subtree that is being filled.
    fn weight(&self, bucket: Bucket) -> Option<u64> {
        self.filled.of(bucket).get(bucket).filter(|(began, _)| driver::since(*began) < AGE_MAX).map(|(_, weight)| weight)
    }

    fn is_in_burst(&self, bucket: Bucket) -> bool {
        self.bursts().peek(bucket).is_some_and(|(last, count)| *count >= BURST_MIN && driver::since(*last) < PAUSE_MAX)
    }

    /// An operation was carried out, with so many bytes.
    pub(super) fn note(&self, fop: &Fop, bytes: usize) {
        let (gfid, weight) = match fop {
            Fop::Create { gfid, .. } | Fop::MkDir { gfid, .. } => (gfid, OBJECT_BYTES),
            Fop::Write { gfid, .. } | Fop::Append { gfid } => (gfid, bytes as u64),
            Fop::Fallocate { gfid, len, .. } => (gfid, *len),
            _ => return,
        };
        let mut all = self.filled.of(gfid.bucket());
        if let Some((began, before)) = all.get(gfid.bucket()) {
            all.put(gfid.bucket(), (began, before.saturating_add(weight)));
        }
    }
}

impl<V: Translator> Placement<V> {
    /// Whether a new directory in `parent` stays in its bucket.
    pub(super) fn keeps_directory(&self, caller: &Caller, parent: Gfid) -> Result<bool, Errno> {
        let (subtrees, bucket) = (&self.history.subtrees, parent.bucket());
        if parent == Gfid::ROOT {
            return Ok(false);
        }
        if subtrees.weight(bucket).is_none() && subtrees.is_in_burst(bucket) {
            caller.waits()?;
            let weight = caller.within(OPTIONAL, || self.weigh_subtree(caller, bucket));
            subtrees.filled.of(bucket).put(bucket, (driver::now(), weight.unwrap_or(WEIGHT_MAX)));
        }
        Ok(subtrees.weight(bucket).is_some_and(|weight| weight < WEIGHT_MAX))
    }

    /// The weight of what the bricks have in a bucket. It stops at the budget.
    fn weigh_subtree(&self, caller: &Caller, bucket: Bucket) -> Result<u64, Errno> {
        let mut objects = Vec::new();
        for page in self.router.object_pages(caller, bucket) {
            objects.extend(page?);
            if objects.len() as u64 * OBJECT_BYTES >= WEIGHT_MAX {
                return Ok(WEIGHT_MAX);
            }
        }
        Ok(objects.len() as u64 * OBJECT_BYTES + self.disk_usage(caller, &objects))
    }
}
