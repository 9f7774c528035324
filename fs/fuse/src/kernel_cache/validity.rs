//! Decides whether another mount may have changed a file since the kernel read its pages.
//!
//! An unbroken lease proves that none has. Without one (snapshots, `dirsync`, after a failover) the times and the size decide.

use brickraft_vocabulary::fop::{Attr, TimeSpec};
use brickraft_vocabulary::invalidation::{Coverage, PageLease};
use std::time::{Duration, Instant, SystemTime};

/// Two changes within this time can leave a file with the same ctime.
const CLOCK_TICK: Duration = Duration::from_millis(20);
/// A ctime that is so far behind this host's clock is in the brick's past too.
const CLOCK_SKEW_SECONDS_MAX: i64 = 60;

#[derive(Clone, Copy, Debug)]
struct Version {
    /// The mtime, ctime and size.
    stamp: (TimeSpec, TimeSpec, u64),
    first_seen: Instant,
    /// The pages were valid after the ctime's tick had ended, so any later change shows in the stamp.
    is_settled: bool,
}

/// The evidence that a file's pages are valid. The default is none.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Validity {
    lease: Option<PageLease>,
    /// The kernel's size is right too, for as long as that lease lasts.
    pub(super) has_size: bool,
    version: Option<Version>,
}

impl Validity {
    /// Whether `lease` continues the one under which the pages were valid.
    pub(super) fn is_leased(&self, lease: Option<PageLease>) -> bool {
        self.lease.zip(lease).is_some_and(|(old, new)| old.epoch == new.epoch)
    }

    /// Whether a file with these attributes is known to be unchanged. Pages cannot join a lease on ranges, which may not cover them.
    pub(super) fn holds(&self, lease: Option<PageLease>, attr: &Attr) -> bool {
        let is_same = self.version.is_some_and(|version| version.is_settled && version.stamp == (attr.mtime, attr.ctime, attr.size));
        self.is_leased(lease) || (is_same && lease.is_none_or(|lease| lease.coverage >= Coverage::File))
    }

    /// Records that the pages match `attr`, or will once they are dropped.
    pub(super) fn renew(&mut self, lease: Option<PageLease>, attr: &Attr, now: Instant) {
        let stamp = (attr.mtime, attr.ctime, attr.size);
        let is_old = |now: Duration| attr.ctime.sec < now.as_secs().cast_signed() - CLOCK_SKEW_SECONDS_MAX;
        let version = match self.version {
            Some(old) if old.stamp == stamp => Version { is_settled: old.is_settled || now > old.first_seen + CLOCK_TICK, ..old },
            Some(_) => Version { stamp, first_seen: now, is_settled: false },
            None => Version { stamp, first_seen: now, is_settled: SystemTime::UNIX_EPOCH.elapsed().is_ok_and(is_old) },
        };
        *self = Self { lease, has_size: self.has_size && self.is_leased(lease), version: Some(version) };
    }

    /// This mount has written the pages. If the write is lost, the old attributes must not vouch for them.
    pub(super) fn written(&mut self) {
        self.version.iter_mut().for_each(|version| version.is_settled = false);
    }
}
