//! [`DirStore`]: a brick in a directory of a Linux file system. See FORMAT.md, "brick", for what lies where.
//!
//! - `create` makes and opens bricks, `own` is their identity, `bitmap` what is dirty, `sweep` repairs after a cut, `plain` looks at one that may be in use;
//! - `probe` measures the file system's limits, `signature` removes signatures before changes, `commit` makes fsyncs cheaper;
//! - `handles` finds objects by gfid, `sys` has the system calls, `prefetch` reads cold objects ahead on `workers`;
//! - `query`, `create_object`, `pointer`, `remove`, `change` and `data` are the file operations, `heal` is heal's.

mod barrier;
mod bitmap;
mod cache_policy;
mod change;
mod commit;
mod create;
mod create_object;
mod data;
mod foreign;
mod handles;
mod heal;
mod history;
mod listing;
mod new_names;
mod own;
mod page_cache;
mod plain;
mod pointer;
mod prefetch;
mod probe;
mod query;
mod redo;
mod remove;
mod signature;
mod sweep;
mod sync_errors;
mod sys;
#[cfg(test)]
mod tests;
mod thread_usage;
mod workers;
mod xattr_at;

pub use cache_policy::ColdReads;
pub use plain::{PlainBrick, gfid_of, pointer_of};

use crate::store::watch::Watched;
use crate::store::{Access, BrickMeta, BrickStore, BucketSet, DataDone, DataOp, Limits, OpCtx, PRIVATE_DIR, StoreError};
use crate::touches::{Touch, touches};
use bitmap::Bitmap;
use brickraft_vocabulary::fop::{Bucket, DirEntry, Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::pointer::Pointer;
use bytes::Bytes;
use handles::Handles;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Of the directory `.brickraft`: the limits of the group's bricks.
const XATTR_LIMITS: &[u8] = b"trusted.brickraft.limits";

/// A brick in a directory. Made by [`DirStore::create`], opened by [`DirStore::open`]; one process at a time.
pub struct DirStore {
    path: PathBuf,
    index: File,
    meta: BrickMeta,
    bitmap: Bitmap,
    history: history::HistoryFile,
    handles: Handles,
    /// Objects that are open somewhere.
    kept: BTreeSet<Gfid>,
    /// Whether `.brickraft/orphans` may hold something.
    has_orphans: bool,
    /// Whether `.brickraft/swept` may hold something.
    has_swept: bool,
    /// What went back from there into the index.
    unswept: BTreeSet<Gfid>,
    data: data::DataPath,
    prefetcher: prefetch::Prefetcher,
    /// Buckets that are being listed.
    listings: Vec<listing::Listing>,
    /// Forgotten when a directory's mode or ACL may have changed: by a client, by a heal, and behind our back.
    precedents: Lru<Gfid, create_object::Precedent>,
    /// Of the file system; `None`: they could not be measured.
    limits: Option<Limits>,
    /// Objects that are known to have no signature.
    unsigned: BTreeSet<Gfid>,
    watched: Watched,
    was_repeated: bool,
    /// See [`BrickStore::is_incomplete`].
    is_incomplete: bool,
    /// A write of identity or bitmap failed.
    latched: bool,
}

impl DirStore {
    /// The brick's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Lets one fsync end a group commit, if the brick is on XFS. Off by default, because it relies on the order of XFS's log.
    pub const fn set_xfs_batch_fsync(&mut self, is_on: bool) {
        self.data.uses_barrier = is_on;
    }

    /// Marks buckets dirty, durably, before they are changed.
    fn mark(&mut self, buckets: &[Bucket]) -> Result<(), Errno> {
        self.precedents.clear();
        self.in_bitmap(|bitmap| bitmap.mark(buckets))
    }

    /// The same where nothing is changed but names and attributes.
    fn note(&mut self, buckets: &[Bucket]) -> Result<(), Errno> {
        self.in_bitmap(|bitmap| bitmap.note(buckets))
    }

    fn in_bitmap<T>(&mut self, change: impl FnOnce(&mut Bitmap) -> std::io::Result<T>) -> Result<T, Errno> {
        if self.latched {
            return Err(Errno::EIO);
        }
        change(&mut self.bitmap).map_err(|e| {
            self.latched = true;
            tracing::error!(path = %self.path.display(), error = %e, "the dirty bitmap cannot be written: the brick stops changing");
            Errno::EIO
        })
    }

    /// Whether the directory at our path is the one we hold, with our identity in it.
    fn is_intact(&self) -> std::io::Result<bool> {
        let same = |a: &std::fs::Metadata, b: &std::fs::Metadata| a.dev() == b.dev() && a.ino() == b.ino();
        if !same(&self.path.symlink_metadata()?, &self.handles.root.metadata()?) {
            return Ok(false);
        }
        let private = self.path.join(std::str::from_utf8(PRIVATE_DIR).unwrap_or_default());
        if !same(&private.join("index").symlink_metadata()?, &self.index.metadata()?) {
            return Ok(false);
        }
        Ok(
            matches!(own::read_meta(&self.handles.private, &private), Ok(Some(m)) if m.volume == self.meta.volume && m.brick == self.meta.brick)
                && private.join(own::META_FILE).symlink_metadata()?.is_file()
                && sys::At::Fd(&self.handles.root).gfid() == Ok(Some(Gfid::ROOT)),
        )
    }
}

impl AsRawFd for DirStore {
    fn as_raw_fd(&self) -> RawFd {
        self.data.raw_fd()
    }
}

impl BrickStore for DirStore {
    fn meta(&self) -> BrickMeta {
        self.meta
    }

    fn set_meta(&mut self, meta: BrickMeta) -> Result<(), StoreError> {
        if self.latched {
            return Err(StoreError::Latched);
        }
        let path = self.path.join(std::str::from_utf8(PRIVATE_DIR).unwrap_or_default());
        own::write_meta(&self.handles.private, &path, &meta).inspect_err(|_| self.latched = true)?;
        self.meta = meta;
        Ok(())
    }

    fn intact(&mut self) -> bool {
        self.precedents.clear();
        let intact = self.is_intact().unwrap_or(false);
        if !intact {
            self.handles.forget_all();
        }
        intact
    }

    fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    fn clear_incomplete(&mut self) -> Result<(), Errno> {
        self.archive_damaged_redo_log()
    }

    fn dirty(&self) -> &BucketSet {
        self.bitmap.set()
    }

    fn mark_dirty(&mut self, bucket: Bucket) -> Result<(), Errno> {
        self.mark(&[bucket])
    }

    fn reset_dirty(&mut self, keep: &BucketSet) -> Result<(), Errno> {
        // All bricks are the same: nobody will ask for it.
        if let Err(e) = self.end_sweep(false).and_then(|()| self.drop_unswept()) {
            tracing::warn!(path = %self.path.display(), error = %e, "cannot remove what was put away in .brickraft/swept");
        }
        self.in_bitmap(|bitmap| bitmap.replace(keep))
    }

    fn set_aside(&mut self) -> Option<String> {
        self.describe_lost()
    }

    fn limits(&self) -> Option<Limits> {
        self.limits
    }

    fn member_limits(&mut self) -> BTreeMap<u64, Limits> {
        let saved = sys::At::Fd(&self.handles.private).get_xattr(XATTR_LIMITS).unwrap_or_default();
        postcard::from_bytes(&saved).unwrap_or_default()
    }

    fn set_member_limits(&mut self, limits: &BTreeMap<u64, Limits>) -> Result<(), Errno> {
        let bytes = postcard::to_allocvec(limits).map_err(|_| Errno::EINVAL)?;
        sys::At::Fd(&self.handles.private).set_xattr(XATTR_LIMITS, &bytes, 0)
    }

    fn history(&self) -> Bytes {
        self.history.record()
    }

    fn set_history(&mut self, record: &[u8]) -> Result<(), Errno> {
        let (file, counter) = self.history.write(&self.handles.private, record)?;
        file.sync_data()?;
        self.history.synced(counter);
        Ok(())
    }

    fn submit_history(&mut self, token: u64, record: &[u8]) -> Result<(), Errno> {
        let (file, counter) = self.history.write(&self.handles.private, record)?;
        self.data.sync_history(token, file, counter);
        Ok(())
    }

    fn history_went_back(&mut self) -> bool {
        self.history.went_back(&self.handles.private)
    }

    fn prefetch(&mut self, token: u64, access: Access<'_>) -> bool {
        self.start_prefetch(token, access)
    }

    fn query(&mut self, fop: &Fop) -> FopResult {
        if matches!(fop, Fop::ReadDir { .. }) { self.measure_listing(|store| store.run_query(fop)) } else { self.run_query(fop) }
    }

    fn set_drop_behind(&mut self, is_on: bool) {
        self.data.cache.set_drop_behind(is_on);
    }

    fn bare_entries(&mut self, dir: Gfid, entries: &[DirEntry]) -> Bytes {
        self.bare(dir, entries)
    }

    fn apply(&mut self, fop: &Fop, ctx: &OpCtx) -> FopResult {
        self.apply_labelled(fop, ctx, &[])
    }

    fn was_repeated(&self) -> bool {
        self.was_repeated
    }

    fn apply_labelled(&mut self, fop: &Fop, ctx: &OpCtx, label: &[u8]) -> FopResult {
        self.was_repeated = false;
        if let Fop::SetAttr { gfid, .. } | Fop::SetXattr { gfid, .. } | Fop::MkDir { gfid, .. } = fop {
            self.precedents.remove(*gfid);
        }
        for (gfid, _) in touches(fop).filter(|(_, touch)| *touch == Touch::Names) {
            // If there is no such directory, the operation itself says so.
            if let Ok(dir) = self.handles.dir(gfid) {
                self.unsign_journaled(gfid, &dir)?;
            }
        }
        match fop {
            Fop::Create { .. } | Fop::MkNod { .. } | Fop::MkDir { .. } | Fop::Symlink { .. } => self.make(fop, ctx, label).map(Reply::Attr),
            Fop::Link { gfid, parent, name } => self.link(*gfid, *parent, name, ctx).map(Reply::Attr),
            Fop::Unlink { parent, name } => self.unlink(*parent, name, ctx).map(|()| Reply::Done),
            Fop::RmDir { parent, name } => self.rm_dir(*parent, name, ctx).map(|()| Reply::Done),
            Fop::Point { parent, name, gfid, to, kind } => {
                self.point(*parent, name, *gfid, Pointer { to: *to, kind: *kind }, ctx).map(|()| Reply::Done)
            }
            Fop::Leave { parent, name, gfid } => self.leave(*parent, name, *gfid, ctx).map(|()| Reply::Done),
            Fop::Rename { parent, name, new_parent, new_name, flags } => self.rename(*parent, name, *new_parent, new_name, *flags, ctx),
            Fop::SetAttr { gfid, set } => self.set_attr(*gfid, set, ctx).map(Reply::Attr),
            Fop::Fallocate { gfid, offset, len, mode } => self.fallocate(*gfid, *offset, *len, *mode, ctx).map(|()| Reply::Done),
            Fop::SetXattr { gfid, name, value, flags } => self.set_xattr(*gfid, name, value, *flags).map(|()| Reply::Done),
            Fop::RemoveXattr { gfid, name } => self.remove_xattr(*gfid, name).map(|()| Reply::Done),
            _ => Err(Errno::EINVAL),
        }
    }

    fn submit(&mut self, token: u64, op: DataOp) {
        self.start_data(token, op);
    }

    fn reap(&mut self, out: &mut Vec<(u64, DataDone)>) {
        self.reap_data(out);
    }

    fn pending(&self) -> usize {
        self.data.pending()
    }

    fn ready_fd(&self) -> Option<RawFd> {
        Some(self.as_raw_fd())
    }

    fn keep_orphan(&mut self, gfid: Gfid, keep: bool) -> Result<(), Errno> {
        if keep {
            self.kept.insert(gfid);
            return Ok(());
        }
        self.kept.remove(&gfid);
        if !self.has_orphans {
            return Ok(());
        }
        match sys::unlink(&self.handles.private, &handles::orphan_path(gfid)) {
            Ok(()) => {
                self.handles.forget(gfid);
                self.data.forget(gfid);
                Ok(())
            }
            Err(Errno::ENOENT) => Ok(()),
            Err(e) => Err(e),
        }
    }

    fn orphans(&mut self) -> Result<Vec<Gfid>, Errno> {
        self.list_orphans()
    }
}

/// The descriptor of the brick's ring: readable when [`BrickStore::reap`] has something.
impl std::os::fd::AsFd for DirStore {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.data.as_fd()
    }
}
