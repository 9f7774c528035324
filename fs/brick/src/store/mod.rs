//! A brick's disk: the [`BrickStore`] trait, [`DirStore`] (a directory of a Linux file system) and
//! [`SimStore`] (the same in memory, for the simulator), with one [`conformance`] suite for both.
//!
//! A store executes; it does not decide. Who may do what in which order is [`crate::replica`]'s; a store
//! has no clock (times come in with the change) and no random source. `DirStore` reads, writes and syncs on a ring. A few
//! worker threads run `syncfs` and prefetch cold metadata ([`BrickStore::prefetch`]); everything else happens on the caller's thread.
//!
//! The byte formats stand in FORMAT.md, chapter "brick".
//!
//! # Why it is so
//!
//! Invariants:
//!
//! - A store has no clock (times come with the change) and no random source.
//! - Only `DirStore::open` makes a `DirStore`, and no operation sees what an interrupted change left.
//! - No path leaves the brick: everything is relative to a descriptor and follows no symbolic link.
//! - No change of a bucket is durable before the bucket's bit in the bitmap, or its note beside it.
//! - A failed write of identity or bitmap, and a failed fsync, latch.
//!
//! **Objects are found by gfid, not by path.** The index has a hard link to each non-directory, and of each directory a
//! symbolic link whose text is (parent, name). So a rename of a directory rewrites one link, whatever is below it, and an
//! open of a file is one `openat`, however deep it lies. Objects are *made in the index* rather than in `tmp` (one
//! directory operation pair less for each create): an object without a name is invisible, and the start-up sweep of dirty
//! buckets removes it. A directory that moves has both places in its link until it has arrived: no intent log, no scan.
//!
//! **mtime is part of the replicated state.** Each change brings the primary's time; object and parent directories get
//! exactly it. Of several writes to one file in flight the latest time wins, in whatever order the disks end, so that
//! replicas agree. ctime, atime, blocks and directories' sizes are each brick's own.
//!
//! **fsync covers names.** An fsync of an object that was named since its last one also syncs its bucket's index directory,
//! the directory that holds the name and, as far as they are new themselves, those above. On ext4 and XFS these join one
//! journal commit. `SyncAll` is `syncfs` on a worker (io_uring lacks it). Workers report through an eventfd that the
//! ring reads: one descriptor for all readiness.
//!
//! **What the brick does because the kernel cannot** (objects are born outside of their directory): group and set-gid of
//! set-gid directories, default ACLs.
//!
//! **SimStore's durability** is that of a journaling file system: a prefix of the metadata changes survives, at least up to
//! the last fsync; data that was not synced is old, new or torn by 512-byte sectors; size old or new. Changes are kept as
//! after-images of shared nodes, so a power cut at any point is cheap.

mod above;
mod bucket_set;
mod check;
pub mod conformance;
mod dir;
mod dispatch;
pub mod extents;
mod limits;
mod objects;
mod place;
mod pointer;
pub(crate) mod seals;
mod sim;
mod sums;
mod watch;

pub use bucket_set::{BUCKET_COUNT, BucketSet};
pub use dir::{ColdReads, DirStore, HeldObject, PlainBrick, far_overflow_path, gfid_of, pointer_of};
#[cfg(test)]
pub(crate) use dir::{crash, open};
pub use limits::{Limits, xattr_cost};
pub use place::{Place, file_system, has_data_disk, locate};
pub use seals::HELD;
pub use sim::SimStore;
pub use sums::{SumPart, SumSource, SumStore, XATTR_CHECKSUMS};

use crate::heal::{HealCall, HealStore};
use brickraft_vocabulary::fop::{Attr, Bucket, DirEntry, Errno, Fop, FopResult, Gfid, TimeSpec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::os::fd::RawFd;
use std::path::PathBuf;

/// The one name in a brick's root that is ours.
pub const PRIVATE_DIR: &[u8] = b".brickraft";
/// Extended attributes that start with this are ours: invisible and refused (`EPERM`) through a mount.
pub const PRIVATE_XATTR_PREFIX: &[u8] = b"trusted.brickraft.";
/// Every object carries its gfid here, 16 raw bytes. From format level 5 its seal follows.
pub const XATTR_GFID: &str = "trusted.brickraft.gfid";
/// The content signature (see [`crate::heal::scrub`]).
pub const XATTR_SUM: &str = "trusted.brickraft.sum";

/// See [`BrickStore::set_aside`].
pub const SET_ASIDE: &str = "files that are not part of the volume were set aside";

/// Begins the report of a file with blocks that no copy in sync has. A colon and its path follow.
pub const NO_GOOD_COPY: &str = "no good copy";

/// What may stand between [`NO_GOOD_COPY`] and the colon, if it is not the data that is lost.
#[doc(hidden)]
pub mod no_good_copy {
    pub const OF_METADATA: &str = " of the attributes or names";
    pub const IN_SYNC: &str = " among the bricks in sync";
    pub const ON_FULL_DISK: &str = " on a brick whose disk is too full to repair it";
}

/// Longest record that [`BrickStore::set_history`] takes.
pub const HISTORY_BYTES_MAX: usize = 4072;

/// Who a brick is and how far it got. Durable and checksummed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrickMeta {
    /// The volume's id.
    pub volume: u128,
    /// The brick's id, unique within the cluster.
    pub brick: u64,
    /// The incarnation that it last offered to its group: new with every process that does, and never seen before: a count in
    /// the upper half, chance in the lower.
    pub incarnation: u64,
    /// The last epoch of its replica group that it acted in.
    pub epoch: u64,
    /// The mark of the last bitmap checkpoint (see [`crate::replica`]); 0: there was none.
    pub synced_epoch: u64,
    /// The incarnation under which it was last in sync; 0: never. Tells a brick that went on from an old copy put back.
    pub held: u64,
}

/// Whether a store accepts this name in this directory.
pub(crate) fn is_valid_name(parent: Gfid, name: &[u8]) -> bool {
    check::name(parent, name).is_ok()
}

/// A bit for each entry with attributes of which `is` says yes, the lowest of a byte first.
fn bits(entries: &[DirEntry], is: impl Fn(&DirEntry) -> bool) -> Bytes {
    let mut bits = vec![0_u8; entries.len().div_ceil(8)];
    for (number, _) in entries.iter().enumerate().filter(|(_, entry)| entry.attr.is_some() && is(entry)) {
        bits[number / 8] |= 1 << (number % 8);
    }
    bits.into()
}

/// What every change carries beside its [`Fop`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpCtx {
    /// The change's time by the primary's clock: every brick sets the mtimes (of the object, of the
    /// directories whose entries change) to exactly this, so that replicas agree.
    pub time: TimeSpec,
}

/// A data operation: submitted, done later.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names say it")]
pub enum DataOp {
    Read {
        gfid: Gfid,
        offset: u64,
        len: u32,
    },
    Write {
        gfid: Gfid,
        offset: u64,
        data: Bytes,
        time: TimeSpec,
    },
    /// Of a file: its data and, unless `data_only`, its attributes and names. Of a directory: its names.
    Fsync {
        gfid: Gfid,
        data_only: bool,
    },
    /// Everything that was applied before it.
    SyncAll,
}

/// Work that is about to run on a store: see [`BrickStore::prefetch`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum Access<'a> {
    /// A file operation of any kind.
    Fop(&'a Fop),
    /// A call of a heal that changes nothing.
    Heal(&'a HealCall),
    /// A write of `len` bytes. Without an offset it appends.
    #[doc(hidden)]
    Write { gfid: Gfid, offset: Option<u64>, len: usize },
}

/// How a [`DataOp`] ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DataDone {
    /// The data; shorter than asked only at the end of the file.
    Read(Result<Bytes, Errno>),
    /// The attributes after the write. Where the disk ran full it may be cut short: the file then ends where the write did.
    Write(Result<Attr, Errno>),
    /// Fsync, SyncAll; also the end of a history write and of a prefetch.
    Synced(Result<(), Errno>),
}

/// Why a brick could not be made or opened, or why its own files could not be written.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum StoreError {
    #[error("{path}: {doing}: {source}")]
    Io {
        path: PathBuf,
        doing: &'static str,
        #[source]
        source: std::io::Error,
    },
    #[error("{path} is already brick {brick:016x} of volume {volume:032x}")]
    AlreadyBrick { path: PathBuf, volume: u128, brick: u64 },
    #[error("{path} is inside the brick {other}; choose a directory outside it")]
    InsideBrick { path: PathBuf, other: PathBuf },
    #[error("{path} contains the brick {other}")]
    ContainsBrick { path: PathBuf, other: PathBuf },
    #[error("{path} is not empty")]
    NotEmpty { path: PathBuf },
    #[error("{path} is not a brick: it has no .brickraft/brick")]
    NotABrick { path: PathBuf },
    #[error("{path}: the file system cannot hold a brick: {reason}")]
    Unsuitable { path: PathBuf, reason: String },
    #[error("{path} is on {mount}, which is a mounted volume or union: a brick must lie on a disk")]
    OwnMount { path: PathBuf, mount: PathBuf },
    #[error("{path} is in use by another process")]
    Locked { path: PathBuf },
    #[error("{path}: damaged at offset {offset}: expected {expected}, found {found}")]
    Damaged { path: PathBuf, offset: u64, expected: String, found: String },
    #[error("an earlier write of the brick's metadata failed; check the disk, then reopen the brick")]
    Latched,
}

/// A brick's disk. What a heal needs besides is its supertrait's.
///
/// Names are checked here, whoever calls: not empty, `.` or `..`, no `/` or NUL, at most 255 bytes
/// (`EINVAL`, `ENAMETOOLONG`), and not `.brickraft` in the root (`EPERM`).
pub trait BrickStore: HealStore {
    // ---- identity and the dirty bitmap ----

    /// Who the brick is.
    fn meta(&self) -> BrickMeta;
    /// Durable on return.
    ///
    /// # Errors
    /// A failed write latches: every later call fails too.
    fn set_meta(&mut self, meta: BrickMeta) -> Result<(), StoreError>;
    /// Whether the identity file is still there and ours, and the index's root too: false after somebody
    /// emptied or replaced the directory. Cheap enough to ask once a second.
    fn intact(&mut self) -> bool;
    /// Whether the brick may lack changes that it had synced, because its redo log was damaged, which outlasts restarts, or `far` was gone.
    fn is_incomplete(&self) -> bool {
        false
    }
    /// The brick was healed, or its group has no better copy.
    ///
    /// # Errors
    /// The disk's; the brick is then incomplete again at its next start.
    fn clear_incomplete(&mut self) -> Result<(), Errno> {
        Ok(())
    }
    /// The buckets that were changed since the last [`BrickStore::reset_dirty`] or [`BrickStore::save_changes`].
    fn dirty(&self) -> &BucketSet;
    /// Durable before it returns, unless the bit was set already. `apply` and `submit` call it themselves.
    ///
    /// # Errors
    /// The bitmap could not be written: nothing may be changed in that bucket.
    fn mark_dirty(&mut self, bucket: Bucket) -> Result<(), Errno>;
    /// Makes `keep` the set, and drops the saved changes. Call it only after a `SyncAll` on every brick of the group.
    ///
    /// # Errors
    /// The bitmap could not be written.
    fn reset_dirty(&mut self, keep: &BucketSet) -> Result<(), Errno>;
    /// Durably stores a record of the changes since the last [`BrickStore::reset_dirty`], and then makes `keep` the set. Call it only
    /// after a `SyncAll`.
    ///
    /// # Errors
    /// The disk's; `EOPNOTSUPP` from a store that keeps no such record. The set is unchanged then.
    fn save_changes(&mut self, _record: &[u8], _keep: &BucketSet) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }
    /// The record of [`BrickStore::save_changes`], if there is one.
    ///
    /// # Errors
    /// It is missing or damaged, so anything may have changed.
    fn saved_changes(&mut self) -> Result<Option<Bytes>, Errno> {
        Ok(None)
    }
    /// Replaces the change log with one that has this record. The log is never synced: it outlives the process, but not a power cut. A
    /// store may drop it at any time, but only as a whole.
    fn start_change_log(&mut self, _record: &[u8]) {}
    /// Adds a record to the change log, if there is one.
    fn append_change_log(&mut self, _record: &[u8]) {}
    /// All records that the brick's last user has logged, or none. Only the first call after opening has them.
    fn take_change_log(&mut self) -> Vec<Bytes> {
        Vec::new()
    }
    /// Whether it still searches, in the background, for what interrupted changes have left. It serves meanwhile, but
    /// [`HealStore::heal_swept`] and [`BrickStore::reset_dirty`] would block. [`BrickStore::reap`] notices the end.
    fn is_recovering(&self) -> bool {
        false
    }

    /// A line for the operator, which begins with [`SET_ASIDE`], if the brick keeps files that are not part of the volume.
    fn set_aside(&mut self) -> Option<String> {
        None
    }

    /// Where block checksums are kept; `None`: this store keeps none.
    fn sums(&mut self) -> Option<&mut dyn SumStore> {
        None
    }

    /// Seals and held objects; `None`: this store keeps none.
    #[doc(hidden)]
    fn seals(&mut self) -> Option<&mut dyn seals::SealStore> {
        None
    }

    /// Durably replaces the record of what each bucket holds.
    ///
    /// # Errors
    /// The disk's; `EOPNOTSUPP` from a store that keeps no such record. The earlier record is dropped then.
    fn save_usage(&mut self, _record: &[u8]) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }
    /// The record of [`BrickStore::save_usage`]; `None` if it is missing or damaged.
    fn saved_usage(&mut self) -> Option<Bytes> {
        None
    }

    // ---- limits ----

    /// What this brick's file system can hold; `None`: not known.
    fn limits(&self) -> Option<Limits> {
        None
    }
    /// What [`BrickStore::set_member_limits`] saved last.
    fn member_limits(&mut self) -> BTreeMap<u64, Limits> {
        BTreeMap::new()
    }
    /// Saves the limits of the group's bricks, by their ids. They become durable with the next sync.
    ///
    /// # Errors
    /// The disk's.
    fn set_member_limits(&mut self, _limits: &BTreeMap<u64, Limits>) -> Result<(), Errno> {
        Ok(())
    }

    // ---- the history (see [`crate::replica::History`]) ----

    /// The last record that was written; empty if there is none.
    fn history(&self) -> Bytes {
        Bytes::new()
    }
    /// Replaces the record atomically. Durable on return.
    ///
    /// # Errors
    /// It could not be written; `EOPNOTSUPP` from a store that keeps none.
    fn set_history(&mut self, _record: &[u8]) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }
    /// Replaces the record atomically. It is durable when [`BrickStore::reap`] returns `token` with [`DataDone::Synced`].
    ///
    /// # Errors
    /// As [`BrickStore::set_history`]; `token` is not returned then.
    fn submit_history(&mut self, _token: u64, _record: &[u8]) -> Result<(), Errno> {
        Err(Errno::EOPNOTSUPP)
    }

    /// Makes a second durable copy of the last record, from which a damaged history is restored. A store does so by itself in
    /// [`BrickStore::set_history`], and for each new epoch or incarnation.
    fn back_up_history(&mut self) {}

    /// Whether an earlier record has taken the place of the last one: a backup was copied over the open brick.
    fn history_went_back(&mut self) -> bool {
        false
    }

    // ---- file operations ----

    /// Starts to read what `access` needs in the background, if running it now would make the calling thread wait for the disk.
    /// True: [`BrickStore::reap`] will return `token` with [`DataDone::Synced`]. False: nothing was started.
    ///
    /// It is a hint, and any operation may run with or without it. It changes nothing, except that before a truncation or fallocate it
    /// may make the bucket dirty and remove the file's signature, since those take a sync.
    fn prefetch(&mut self, _token: u64, _access: Access<'_>) -> bool {
        false
    }
    /// Executes a query (all but `Read`; `Open` and `Release` are answered too, with no effect on the
    /// store: see [`BrickStore::keep_orphan`]).
    ///
    /// # Errors
    /// As the system call; `EINVAL` for what is not a query.
    fn query(&mut self, fop: &Fop) -> FopResult;
    /// What goes with the answer to a listing with attributes: a bit for each entry, the lowest of a byte first. It is set where the
    /// object has no extended attributes but ours, so that nobody need ask for them. Empty: not known.
    fn bare_entries(&mut self, _dir: Gfid, _entries: &[DirEntry]) -> Bytes {
        Bytes::new()
    }
    /// Up to `max` objects of a bucket, in any order, at a cost that does not depend on its size.
    ///
    /// # Errors
    /// The disk's.
    fn sample_objects(&mut self, bucket: Bucket, max: usize) -> Result<Vec<Gfid>, Errno> {
        self.heal_objects(bucket, None, max)
    }
    /// A hint for the next writes: another brick caches the same data, so large files need not stay in this one's page cache.
    fn set_drop_behind(&mut self, _is_on: bool) {}
    /// Executes a change (all but `Write` and `Fsync`): either wholly done, or an error with nothing
    /// changed. Marks what it touches dirty first. Creating (or linking) again what is there under that
    /// name with that gfid succeeds.
    ///
    /// # Errors
    /// As the system call; `EINVAL` for what is not a change of metadata.
    fn apply(&mut self, fop: &Fop, ctx: &OpCtx) -> FopResult;
    /// The same, and an object that it creates has this project `label` before it has a name. An empty label is none.
    ///
    /// # Errors
    /// As [`BrickStore::apply`]; `EOPNOTSUPP` from a store without labels.
    fn apply_labelled(&mut self, fop: &Fop, ctx: &OpCtx, label: &[u8]) -> FopResult {
        if label.is_empty() { self.apply(fop, ctx) } else { Err(Errno::EOPNOTSUPP) }
    }
    /// Whether the last [`BrickStore::apply`] repeated a creation: the object was there already. Only quotas need to know.
    fn was_repeated(&self) -> bool {
        false
    }
    /// Starts a data operation; it ends in [`BrickStore::reap`]. Conflicting operations (same file, at
    /// least one write) may end in any order: keeping them apart is the caller's duty.
    fn submit(&mut self, token: u64, op: DataOp);
    /// Takes what has ended since the last call. Never blocks.
    fn reap(&mut self, out: &mut Vec<(u64, DataDone)>);
    /// Data operations under way.
    fn pending(&self) -> usize;
    /// A descriptor that becomes readable when [`BrickStore::reap`] has something; `None`: call it at will.
    fn ready_fd(&self) -> Option<RawFd> {
        None
    }
    /// Says whether the object is open somewhere. While it is, an `Unlink` (or a replacing `Rename`) of
    /// its last name keeps it reachable by gfid with `nlink` 0. Setting it to false drops what was kept.
    ///
    /// # Errors
    /// The kept object could not be removed.
    fn keep_orphan(&mut self, gfid: Gfid, keep: bool) -> Result<(), Errno>;
    /// The objects without a name that are kept; survives a restart, so that the caller can keep or drop them.
    fn orphans(&mut self) -> Result<Vec<Gfid>, Errno>;
}
