//! Whether a new directory stays in its parent's bucket.
//!
//! A directory that stays has a plain name, and all operations on it take one step of one group, which a mount can defer. But a bucket
//! cannot be split, so it must not grow into a large part of the volume. A mount therefore keeps a new directory with its parent only
//! while it is filling a subtree that it started itself, as `tar x` and `cp -r` do, and only up to a budget. Every other directory,
//! such as one at the top or one for each of many jobs, starts a subtree in a bucket of its own.

use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use brickraft_vocabulary::lru::Lru;
use std::time::{Duration, Instant};

/// Subtrees that a mount fills at a time.
const SUBTREES_MAX: usize = 1024;
/// Directories stay in a subtree until it has this weight, or this age.
const WEIGHT_MAX: u64 = 256 << 20;
const AGE_MAX: Duration = Duration::from_secs(300);
/// What an object weighs besides its data. So a subtree has at most 8,192 when directories begin to leave it.
const OBJECT_BYTES: u64 = 32 << 10;

/// See the module's text.
pub(super) struct Subtrees(Mutex<Lru<Bucket, (Instant, u64)>>);

impl Default for Subtrees {
    fn default() -> Self {
        Self(Mutex::new(Lru::new(SUBTREES_MAX)))
    }
}

impl Subtrees {
    fn all(&self) -> MutexGuard<'_, Lru<Bucket, (Instant, u64)>> {
        self.0.lock().expect("no panic holds it")
    }

    /// This mount has created a directory in a bucket other than its parent's.
    pub(super) fn begin(&self, bucket: Bucket) {
        self.all().put(bucket, (driver::now(), 0));
    }

    /// An operation was carried out, with so many bytes.
    pub(super) fn note(&self, fop: &Fop, bytes: usize) {
        let (gfid, weight) = match fop {
            Fop::Create { gfid, .. } | Fop::MkDir { gfid, .. } => (gfid, OBJECT_BYTES),
            Fop::Write { gfid, .. } | Fop::Append { gfid } => (gfid, bytes as u64),
            Fop::Fallocate { gfid, len, .. } => (gfid, *len),
            _ => return,
        };
        let mut all = self.all();
        if let Some((began, before)) = all.get(gfid.bucket()) {
            all.put(gfid.bucket(), (began, before.saturating_add(weight)));
        }
    }

    /// Whether a new directory in `parent` stays in its bucket.
    pub(super) fn keeps(&self, parent: Gfid) -> bool {
        parent != Gfid::ROOT
            && self.all().get(parent.bucket()).is_some_and(|(began, weight)| weight < WEIGHT_MAX && driver::since(began) < AGE_MAX)
    }
}
