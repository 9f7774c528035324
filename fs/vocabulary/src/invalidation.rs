//! How a cache above the volume's client, such as the kernel's, follows the client's [leases](crate::leases).
//!
//! An answer may be cached for as long as its [`Caller`](crate::caller::Caller) says, which is never longer than the lease. If the lease is
//! recalled before that, the cache is told before the lease is returned. Without such a cache, answers are valid only under the lease on the
//! whole group, whose recall waits until they have expired.

use crate::fop::{Bucket, Gfid};
use std::sync::Weak;
use std::time::{Duration, Instant};

/// What another mount is about to change of one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Invalidation {
    /// The object. Its attributes are always affected.
    pub gfid: Gfid,
    /// One of the names that lead to it may be removed or renamed.
    pub names: bool,
    /// The data of a file, or the listing of a directory.
    pub content: bool,
}

impl Invalidation {
    /// See the fields.
    #[must_use]
    pub const fn new(gfid: Gfid, names: bool, content: bool) -> Self {
        Self { gfid, names, content }
    }
}

/// A cache of answers.
///
/// Calls come from the threads that receive recalls, with no lock held, after the client has stopped answering under these leases. An
/// earlier answer may still be on its way to the cache. They must not wait for a request to the volume, which may itself wait for the recall.
/// Each returns how long stale entries may remain in use. The other mount's change waits for that.
pub trait UpperCache: Send + Sync {
    /// Drops what is cached of these objects. Returns a time for each.
    fn invalidate(&self, objects: &[Invalidation]) -> Vec<Duration>;

    /// Drops all objects of these buckets, and the names in their directories.
    fn invalidate_buckets(&self, buckets: &[Bucket]) -> Duration;

    /// The path below the mount by which applications have last used an object, for messages to people.
    fn path(&self, _gfid: Gfid) -> Option<String> {
        None
    }

    /// Called once, when the cache is registered. A lease can end without a recall, so a cache of file data has to consult `leases`.
    fn attach(&self, _leases: Weak<dyn PageLeases>) {}
}

/// How much of a file a mount has leased. Each level includes the earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Coverage {
    /// The ranges that it has read or written in this epoch.
    Ranges,
    /// All content, and so the size.
    File,
    /// No other mount has opened, locked or written the file since the lease was granted.
    Unshared,
    /// It is the only mount of the file's group.
    Group,
}

/// The lease on a file's cached data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct PageLease {
    /// If it is the same at two times, no other mount has changed the data that was read or written in between.
    pub epoch: (Instant, u64),
    /// What is leased at present.
    pub coverage: Coverage,
}

impl PageLease {
    /// See the fields.
    #[must_use]
    pub const fn new(epoch: (Instant, u64), coverage: Coverage) -> Self {
        Self { epoch, coverage }
    }
}

/// A client's leases on single files.
pub trait PageLeases: Send + Sync {
    /// The lease on a file, if there is one. It asks no server.
    fn page_lease(&self, file: Gfid) -> Option<PageLease>;
}
