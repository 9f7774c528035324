//! Lets the kernel cache names and attributes under leases on buckets, for a moment that covers a burst of system calls.
//!
//! Names cannot be taken out of the kernel's cache without waiting for locks that a blocked request may hold. So a lease is returned at
//! once, together with the time that its answers may still be in use. Other mounts read meanwhile, and only their changes wait.

use super::scope::Scope;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid, Reply};
use brickraft_vocabulary::killed::has_exited;
use brickraft_vocabulary::steps::Outcome;
use std::time::{Duration, Instant};

/// How long the kernel keeps an answer.
const TIMEOUT: Duration = Duration::from_millis(25);
/// The same with a margin: the kernel counts in ticks, from when the waiting process runs again.
const IN_USE: Duration = Duration::from_millis(200);
/// A thread that has exited has taken all its answers, so only the ticks remain: two of 10 ms at most.
const AFTER_EXIT: Duration = TIMEOUT.saturating_add(Duration::from_millis(20));
/// Threads that are remembered for each bucket.
const THREADS_MAX: usize = 8;
/// What must be left of the lease. The server's lease covers the rest of the margin.
const LEASE_LEFT_MIN: Duration = Duration::from_millis(100);
/// A bucket that is recalled twice within this time is shared, and is not cached for as long.
const SHARED: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
struct Use {
    until: Option<Instant>,
    /// Those that got answers since the bucket was last out of use. With [`THREADS_MAX`] of them there may be more.
    threads: Vec<u32>,
    /// The last but one, and the last.
    recalls: [Option<Instant>; 2],
}

impl Use {
    fn extend(&mut self, now: Instant, thread: u32) {
        if self.until.replace(now + IN_USE).is_none_or(|until| until <= now) {
            self.threads.clear();
        }
        if self.threads.len() < THREADS_MAX && !self.threads.contains(&thread) {
            self.threads.push(thread);
        }
    }

    fn remaining(&self, now: Instant) -> Duration {
        let left = self.until.map_or(Duration::ZERO, |until| until.saturating_duration_since(now));
        if left > AFTER_EXIT && self.threads.len() < THREADS_MAX && self.threads.iter().copied().all(has_exited) {
            AFTER_EXIT
        } else {
            left
        }
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct KernelCache(HashMap<Bucket, Use>);

impl KernelCache {
    /// Tells `caller` how long it may keep an answer from the cache, whose leases last until `lease_ends`.
    pub(super) fn allow(&mut self, caller: &Caller, fop: &Fop, outcome: &Outcome, scope: &Scope, lease_ends: Instant) {
        let (object, entries) = match (fop, outcome) {
            (Fop::ReadDir { gfid, .. }, Ok((Reply::Entries { entries, .. }, _))) => (*gfid, &entries[..]),
            (_, Ok((Reply::Head(head), _))) => (head.attr.gfid, &[][..]),
            (_, Ok((Reply::Pointer { pointer, .. }, _))) => (*pointer, &[][..]),
            // These attributes are only roughly right.
            (Fop::SetAttr { .. } | Fop::Stripe { .. } | Fop::Write { .. } | Fop::Append { .. }, _) => return caller.answered_under(None),
            (_, Ok((Reply::Attr(attr), _))) => (attr.gfid, &[][..]),
            _ => return,
        };
        let listed = entries.iter().filter_map(|entry| Some(entry.attr.as_ref()?.gfid));
        let (now, shown) = (driver::now(), fop.names().map(|(parent, _)| parent).chain([object]).chain(listed));
        let note = |gfid: Gfid| {
            // After the recall of an object lease, every change in the contended bucket would have to wait for the kernel.
            if scope.objects.file_since(gfid).is_some() {
                return false;
            }
            let bucket = self.0.entry(gfid.bucket()).or_default();
            let is_shared = matches!(bucket.recalls, [Some(before), Some(last)] if last < before + SHARED && now < last + SHARED);
            if !is_shared {
                bucket.extend(now, caller.thread());
            }
            !is_shared
        };
        let is_allowed = now + LEASE_LEFT_MIN <= lease_ends && shown.filter(|gfid| !gfid.is_per_group()).all(note);
        caller.valid_until(if is_allowed { now + TIMEOUT } else { now });
    }

    /// Notes a recall. Returns how long the kernel may still use what it has of these buckets.
    pub(super) fn recalled(&mut self, buckets: &[Bucket]) -> Duration {
        let now = driver::now();
        tracing::debug!(?buckets, "leases recalled");
        let recall = |bucket: &Bucket| {
            let bucket = self.0.entry(*bucket).or_default();
            bucket.recalls = [bucket.recalls[1], Some(now)];
            bucket.remaining(now)
        };
        buckets.iter().map(recall).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_margin_ends_when_all_readers_have_exited() {
        // Above the largest possible thread id.
        let (now, gone) = (driver::now(), 1 << 23);
        let remaining = |threads: &[u32]| {
            let mut bucket = Use::default();
            threads.iter().for_each(|thread| bucket.extend(now, *thread));
            bucket.remaining(now)
        };
        assert_eq!(remaining(&[gone, gone + 1]), AFTER_EXIT);
        let many: Vec<u32> = (gone..).take(THREADS_MAX).chain([std::process::id()]).collect();
        assert_eq!([&[gone, std::process::id()][..], &[0], &many].map(remaining), [IN_USE; 3]);
    }
}
