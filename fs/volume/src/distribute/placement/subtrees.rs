//! Whether a new directory stays in its parent's bucket.
//!
//! A directory that stays has a plain name, and all operations on it take one step of one group, which a mount can defer. But a bucket
//! cannot be split, so it must not grow into a large part of the volume. A mount therefore keeps a new directory with its parent only
//! while it is filling a subtree, as `tar x` and `cp -r` do, and only up to a budget. Every other directory, such as one at the top or
//! one for each of many jobs, starts a subtree in a bucket of its own.
//!
//! A mount fills the subtrees that it has just started. It also fills an older one once it creates directories there without a pause.
//! What the bricks have in that bucket then counts against the budget, so no number of such runs makes it large. The mount stops when it
//! finds that others are filling it too: a subtree that keeps many mounts busy needs all groups, however small it is.

use super::Placement;
use crate::distribute::routing::requests::Objects;
use crate::support::shards::Shards;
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

/// A mount counts the objects of an older subtree again when it has created so many there, and then after each fourfold increase.
const RECOUNT_MIN: u64 = 64;

/// A subtree that is being filled.
#[derive(Clone, Copy)]
struct Filling {
    began: Instant,
    weight: u64,
    /// The objects that this mount has created.
    created: u64,
    /// Of an older subtree: its objects at the start, and the value of `created` at which they are counted again.
    recount: Option<(u64, u64)>,
}

impl Filling {
    fn new(weight: u64, objects: Option<u64>) -> Self {
        Self { began: driver::now(), weight, created: 0, recount: objects.map(|objects| (objects, RECOUNT_MIN)) }
    }
}

/// See the module's text.
pub(super) struct Subtrees {
    filled: Shards<Lru<Bucket, Filling>>,
    /// When a directory has last left each bucket, and how many have left it in a burst.
    bursts: Mutex<Lru<Bucket, (Instant, u32)>>,
}

impl Default for Subtrees {
    fn default() -> Self {
        Self { filled: Shards::new(|| Lru::new(SUBTREES_MAX)), bursts: Mutex::new(Lru::new(SUBTREES_MAX)) }
    }
}

impl Subtrees {
    fn bursts(&self) -> MutexGuard<'_, Lru<Bucket, (Instant, u32)>> {
        self.bursts.lock().expect("no panic holds it")
    }

    /// A mkdir that `began` then has created `dir` in a bucket other than its parent's.
    pub(super) fn begin(&self, parent: Gfid, dir: Gfid, began: Instant) {
        self.filled.of(dir.bucket()).put(dir.bucket(), Filling::new(0, None));
        let mut bursts = self.bursts();
        // A single pause may be the scheduler's.
        let next = |(last, count): (Instant, u32)| if began < last + PAUSE_MAX { count.saturating_add(1) } else { count / 2 };
        let count = bursts.get(parent.bucket()).map_or(1, next);
        bursts.put(parent.bucket(), (driver::now(), count));
    }

    fn filling(&self, bucket: Bucket) -> Option<Filling> {
        self.filled.of(bucket).get(bucket).filter(|filling| driver::since(filling.began) < AGE_MAX)
    }

    fn is_in_burst(&self, bucket: Bucket) -> bool {
        self.bursts().peek(bucket).is_some_and(|(last, count)| *count >= BURST_MIN && driver::since(*last) < PAUSE_MAX)
    }

    /// An operation was carried out, with so many bytes.
    pub(super) fn note(&self, fop: &Fop, bytes: usize) {
        let (gfid, weight) = match fop {
            Fop::Create { gfid, .. } | Fop::MkDir { gfid, .. } | Fop::MkNod { gfid, .. } | Fop::Symlink { gfid, .. } => {
                (gfid, OBJECT_BYTES)
            }
            Fop::Write { gfid, .. } | Fop::Append { gfid } => (gfid, bytes as u64),
            Fop::Fallocate { gfid, len, .. } => (gfid, *len),
            _ => return,
        };
        if let Some(filling) = self.filled.of(gfid.bucket()).get_mut(gfid.bucket()) {
            filling.weight = filling.weight.saturating_add(weight);
            filling.created += u64::from(fop.creates().is_some());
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
        match subtrees.filling(bucket) {
            None if subtrees.is_in_burst(bucket) => {
                caller.waits()?;
                let weigh = |objects: Objects| {
                    Filling::new(objects.len() as u64 * OBJECT_BYTES + self.disk_usage(caller, &objects), Some(objects.len() as u64))
                };
                let filling = caller.within(OPTIONAL, || self.objects_of_small(caller, bucket).map(weigh));
                subtrees.filled.of(bucket).put(bucket, filling.unwrap_or_else(|| Filling::new(WEIGHT_MAX, None)));
            }
            Some(Filling { weight: ..WEIGHT_MAX, created, recount: Some((before, due)), .. }) if created >= due => {
                caller.waits()?;
                let objects = caller.within(OPTIONAL, || self.objects_of_small(caller, bucket));
                if let Some(filling) = subtrees.filled.of(bucket).get_mut(bucket) {
                    // Its own other threads have gone on meanwhile.
                    let is_alone = objects.is_some_and(|objects| objects.len() as u64 <= before + filling.created * 3 / 2);
                    (filling.weight, filling.recount) = (if is_alone { filling.weight } else { WEIGHT_MAX }, Some((before, 4 * created)));
                }
            }
            _ => {}
        }
        Ok(subtrees.filling(bucket).is_some_and(|filling| filling.weight < WEIGHT_MAX))
    }

    /// What the bricks have in a bucket. `None`: they did not answer, or the number of objects alone uses up the budget.
    fn objects_of_small(&self, caller: &Caller, bucket: Bucket) -> Option<Objects> {
        self.router.object_pages(caller, bucket).try_fold(Vec::new(), |mut objects, page| {
            objects.extend(page.ok()?);
            (objects.len() as u64 * OBJECT_BYTES < WEIGHT_MAX).then_some(objects)
        })
    }
}
