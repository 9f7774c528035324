//! Creates, opens, upgrades and releases a brick.

use super::durability::bitmap::{self, Bitmap};
use super::durability::{Durability, history, history_copy, page_cache};
use super::held::PERMANENT;
use super::layout::{SUBDIRECTORIES, clear_misplaced};
use super::namespace::far::{FAR_BYTES_MAX, Far, OVERFLOW};
use super::namespace::{create::Creator, foreign::LOST_AND_FOUND, index::Index, sweep::Sweeper};
use super::seal::{digests::is_covered, note_new_far, reindex::rebuild_if_needed, reindex::restore_root};
use super::sums::GENERATIONS_FILE;
use super::{DirStore, IoQueue, Prefetcher, default_acls, own, probe, redo, sys};
use crate::heal::{ChangeSet, HealPlan};
use crate::store::{BrickMeta, PRIVATE_DIR, StoreError, XATTR_GFID, locate};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::level::FormatLevel;
use bytes::Bytes;
use rustix::fs::FlockOperation;
use std::fs::File;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

pub(super) fn private_name() -> &'static str {
    std::str::from_utf8(PRIVATE_DIR).expect("ASCII")
}

fn io_error(path: &Path, doing: &'static str) -> impl FnOnce(io::Error) -> StoreError {
    move |source| StoreError::Io { path: path.into(), doing, source }
}

fn errno_error(path: &Path, doing: &'static str) -> impl FnOnce(Errno) -> StoreError {
    move |e| StoreError::Io { path: path.into(), doing, source: io::Error::from_raw_os_error(e.0) }
}

/// The identity of the brick at `path`, if there is one. A damaged one counts: it must not be overwritten.
fn brick_at(path: &Path) -> Option<Result<BrickMeta, StoreError>> {
    let private_path = path.join(private_name());
    let private = File::open(&private_path).ok()?;
    own::read_meta(&private, &private_path).transpose()
}

impl DirStore {
    /// Makes `path` a brick (the directory too, if it is missing; its parent must be there) and leaves it
    /// closed. A creation that was cut off can be repeated.
    ///
    /// # Errors
    /// The directory belongs to a volume already, lies inside a brick or on a mount of ours, has content, or its file system lacks
    /// what a brick needs (hard links, `trusted.` extended attributes, `renameat2`).
    pub fn create(path: &Path, meta: BrickMeta) -> Result<(), StoreError> {
        locate(path)?;
        match std::fs::create_dir(path) {
            Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(io_error(path, "create the brick's directory")(e)),
            _ => {}
        }
        let path = path.canonicalize().map_err(io_error(path, "resolve the path"))?;
        check_free(&path)?;
        let private_path = path.join(private_name());
        // What is there has no identity: a creation that did not end, or somebody else's. It is kept.
        let left = path.join(".brickraft.left");
        if private_path.symlink_metadata().is_ok() {
            std::fs::rename(&private_path, &left).map_err(io_error(&private_path, "rename the leftover .brickraft"))?;
        }
        std::fs::create_dir(&private_path).map_err(io_error(&private_path, "create .brickraft"))?;
        let made = fill(&path, &private_path, meta);
        if made.is_err() {
            let _ = std::fs::remove_dir_all(&private_path);
        } else if left.symlink_metadata().is_ok() {
            std::fs::rename(&left, private_path.join("lost/left")).map_err(io_error(&left, "move it to .brickraft/lost"))?;
        }
        made
    }

    /// Opens a brick: takes its lock, reads its identity and bitmap, and puts away what an interrupted change
    /// left behind. The only way to a `DirStore`.
    ///
    /// # Errors
    /// It is no brick, it is open elsewhere, its identity is damaged, or it cannot be read.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::open_with(path, FAR_BYTES_MAX)
    }

    /// `far_bytes_max`: see [`Far::open`].
    pub(super) fn open_with(path: &Path, far_bytes_max: u64) -> Result<Self, StoreError> {
        locate(path)?;
        let path = path.canonicalize().map_err(io_error(path, "resolve the path"))?;
        let private_path = path.join(private_name());
        let root = File::open(&path).map_err(io_error(&path, "open the brick's directory"))?;
        let private = match sys::open_dir(&root, PRIVATE_DIR) {
            Ok(f) => f,
            Err(Errno::ENOENT | Errno::ENOTDIR) => return Err(StoreError::NotABrick { path }),
            Err(e) => return Err(errno_error(&private_path, "open .brickraft")(e)),
        };
        // The lock is on the directory: the identity file is replaced with every change.
        rustix::fs::flock(&private, FlockOperation::NonBlockingLockExclusive).map_err(|e| match e {
            rustix::io::Errno::WOULDBLOCK => StoreError::Locked { path: path.clone() },
            e => StoreError::Io { path: private_path.clone(), doing: "lock the brick", source: e.into() },
        })?;
        let meta = own::read_meta(&private, &private_path)?.ok_or_else(|| StoreError::NotABrick { path: path.clone() })?;
        clear_misplaced(&private, &path);
        default_acls::remove(&private).map_err(errno_error(&private_path, "remove inherited default ACLs"))?;
        let mut has_lost_far = false;
        for name in SUBDIRECTORIES {
            match sys::mkdir(&private, name.as_bytes()) {
                Ok(()) if name == "far" => has_lost_far = note_new_far(&root, &private).map_err(errno_error(&private_path, "seal far"))?,
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(e) => return Err(errno_error(&private_path, "create a subdirectory")(e)),
            }
        }
        let index_dir = sys::open_dir(&private, b"index").map_err(errno_error(&private_path, "open the index"))?;
        let far = Far::open(&private, far_bytes_max).map_err(errno_error(&private_path, "open .brickraft/far"))?;
        page_cache::drop_files_in(&private).map_err(errno_error(&private_path, "drop cached pages"))?;
        let durability = Durability::new(&private, Bitmap::open(&private, &private_path)?);
        let (change_log, changed) = recover_changes(&root, &private, &durability).map_err(errno_error(&path, "drop cached pages"))?;
        let history = history_copy::open(&private, &meta).map_err(io_error(&private_path, "read the history"))?;
        let generations =
            history::HistoryFile::open_at(&private, GENERATIONS_FILE).map_err(io_error(&private_path, "read the generations"))?;
        if crate::checksums::had_open_regions(&generations.record()) && durability.bitmap().set().is_empty() {
            // A region is marked before its bucket, and a killed process may not have synced that mark.
            page_cache::write_back(&root);
        }
        let queue = IoQueue::new().map_err(io_error(&path, "set up io_uring"))?;
        let prefetcher = Prefetcher::new(&root).map_err(errno_error(&path, "open the brick for prefetching"))?;
        let mut index = Index::new(path.clone(), root, private, far);
        if let Err(error) = restore_root(&index) {
            tracing::warn!(path = %path.display(), %error, "cannot check or restore the gfid of the brick's root");
        }
        rebuild_if_needed(&mut index, &index_dir);
        let sweeper = Sweeper::start(&mut index, changed, change_log.last()).map_err(errno_error(&path, "clean up interrupted changes"))?;
        let mut store = Self {
            meta,
            index_links: index_dir.metadata().map_or(0, |found| found.nlink()),
            index_dir,
            limits: None,
            is_incomplete: false,
            index,
            creator: Creator::new(),
            remover: Default::default(),
            ballast: Default::default(),
            sweeper,
            unsaved_cursors: Default::default(),
            change_log,
            durability,
            history,
            generations,
            data: Default::default(),
            queue,
            prefetcher,
        };
        store.is_incomplete =
            redo::replay::replay(&mut store).map_err(errno_error(&path, "replay .brickraft/tmp/redo, which holds synced changes"))?;
        store.is_incomplete |= has_lost_far;
        match probe::limits(store.index.private()) {
            Ok(limits) => store.limits = Some(limits),
            Err(e) => tracing::warn!(path = %path.display(), error = %e, "cannot measure the limits of the brick's file system"),
        }
        Ok(store)
    }

    /// Raises the format level in the identity of the brick at `path`, durably. Returns the level that is there afterwards; `None`
    /// stands for levels 1 to 3. If the brick is open, only the thread that owns it may call this.
    ///
    /// # Errors
    /// The identity cannot be read or written, or has another volume or brick than `expected`.
    pub fn raise_format_level(path: &Path, expected: BrickMeta, level: FormatLevel) -> Result<Option<FormatLevel>, StoreError> {
        let dir = path.join(private_name());
        let private = File::open(&dir).map_err(|source| StoreError::Io { path: dir.clone(), doing: "open .brickraft", source })?;
        let (meta, mut version) = own::read_versioned(&private, &dir)?.ok_or_else(|| StoreError::NotABrick { path: path.into() })?;
        if (meta.volume, meta.brick) != (expected.volume, expected.brick) {
            return Err(StoreError::AlreadyBrick { path: path.into(), volume: meta.volume, brick: meta.brick });
        }
        if level >= FormatLevel::V4 && level.number() > version {
            version = level.number();
            own::write_versioned(&private, &dir, &meta, version)?;
        }
        Ok((version != own::META_VERSION).then_some(FormatLevel::new(version)))
    }

    /// Turns the brick into a plain directory. Files that have their only name inside `.brickraft` move to `lost+found`: those that were
    /// set aside or are held for good, and those whose name is in another group.
    ///
    /// # Errors
    /// The disk's. The directory is still a brick if those files could not be moved.
    pub fn release(self) -> io::Result<()> {
        let private = self.path().join(private_name());
        for name in ["lost", "far", OVERFLOW, "limbo", PERMANENT] {
            if has_content(&private, name)? {
                // A user of the volume may have made that name a symbolic link.
                let is_usable = sys::stat_opt(self.index.root(), LOST_AND_FOUND.as_bytes())
                    .is_ok_and(|found| found.is_none_or(|stat| sys::is_dir(&stat)));
                let parent = if is_usable { self.path().join(LOST_AND_FOUND) } else { self.path().to_owned() };
                std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&parent)?;
                let to = parent.join(format!("brick-{:016x}-{}", self.meta.brick, if name == PERMANENT { "held" } else { name }));
                std::fs::rename(private.join(name), &to)?;
                tracing::warn!(to = %to.display(), "kept files that have no other name in the brick's directory");
            }
        }
        std::fs::remove_dir_all(&private)
    }
}

/// Whether a subdirectory of `.brickraft` has files that must outlive the brick.
fn has_content(private: &Path, name: &str) -> io::Result<bool> {
    // The symbolic links in `far` and its shards are mostly our own records.
    let is_content = |entry: io::Result<std::fs::DirEntry>| !entry.and_then(|entry| entry.file_type()).is_ok_and(|kind| kind.is_symlink());
    Ok(match (name, std::fs::read_dir(private.join(name))) {
        (OVERFLOW | PERMANENT, Err(e)) if e.kind() == io::ErrorKind::NotFound => false,
        (OVERFLOW, shards) => {
            shards?.any(|shard| shard.and_then(|shard| shard.path().read_dir()).map_or(true, |mut all| all.any(is_content)))
        }
        ("far", entries) => entries?.any(is_content),
        (_, entries) => entries?.next().is_some(),
    })
}

/// The last process's change log, if it can be trusted, and what has changed since the last checkpoint. Drops the cached pages of that.
fn recover_changes(root: &File, private: &File, durability: &Durability) -> sys::Res<(Vec<Bytes>, HealPlan)> {
    let dirty = durability.bitmap().set();
    if dirty.is_empty() || durability.log().was_remounted(private) {
        return Ok((Vec::new(), HealPlan::buckets(dirty.iter())));
    }
    let log = page_cache::write_back(root).then(|| durability.log().read(private)).flatten().unwrap_or_default();
    let changed = ChangeSet::recover(&log, dirty).take();
    page_cache::drop_unsynced(private, &changed)?;
    Ok((log, changed))
}

/// Writes the files of a new brick.
fn fill(path: &Path, private_path: &Path, meta: BrickMeta) -> Result<(), StoreError> {
    let root = File::open(path).map_err(io_error(path, "open the brick's directory"))?;
    let private = File::open(private_path).map_err(io_error(private_path, "open .brickraft"))?;
    private.set_permissions(PermissionsExt::from_mode(0o700)).map_err(io_error(private_path, "set permissions"))?;
    default_acls::remove(&private).map_err(errno_error(private_path, "remove the inherited default ACL"))?;
    for name in SUBDIRECTORIES {
        sys::mkdir(&private, name.as_bytes()).map_err(errno_error(private_path, "create a subdirectory"))?;
    }
    try_out(&private).map_err(|(reason, e)| StoreError::Unsuitable { path: path.into(), reason: format!("{reason}: {e}") })?;
    sys::At::Fd(&root).set_xattr(XATTR_GFID.as_bytes(), &Gfid::ROOT.0, 0).map_err(errno_error(path, "set the root's gfid"))?;
    bitmap::create_bitmap(&private).map_err(io_error(private_path, "write the bitmap"))?;
    history::allocate(&private, history::FILE).map_err(io_error(private_path, "write the history"))?;
    // The identity last: with it, it is a brick.
    own::write_meta(&private, private_path, &meta)?;
    // Once more for the spare.
    own::write_meta(&private, private_path, &meta)?;
    root.sync_all().map_err(io_error(path, "sync the brick's directory"))?;
    if let Some(Ok(parent)) = path.parent().map(File::open) {
        parent.sync_all().map_err(io_error(path, "sync the directory above the brick"))?;
    }
    Ok(())
}

/// Refuses a directory that is a brick, lies in one, contains one, or has content.
fn check_free(path: &Path) -> Result<(), StoreError> {
    match brick_at(path) {
        Some(Ok(m)) => return Err(StoreError::AlreadyBrick { path: path.into(), volume: m.volume, brick: m.brick }),
        Some(Err(e)) => return Err(e),
        None => {}
    }
    for above in path.ancestors().skip(1) {
        if above.join(private_name()).join(own::META_FILE).symlink_metadata().is_ok() {
            return Err(StoreError::InsideBrick { path: path.into(), other: above.into() });
        }
    }
    let mut content = None;
    for entry in std::fs::read_dir(path).map_err(io_error(path, "list the brick's directory"))? {
        let entry = entry.map_err(io_error(path, "list the brick's directory"))?;
        if entry.file_name() != private_name() && entry.file_name() != LOST_AND_FOUND {
            content = Some(entry.path());
            if let Some(other) = find_brick(&entry.path(), 0) {
                return Err(StoreError::ContainsBrick { path: path.into(), other });
            }
        }
    }
    match content {
        Some(_) => Err(StoreError::NotEmpty { path: path.into() }),
        None => Ok(()),
    }
}

/// Looks a few levels down for a brick, for a better message than "not empty".
fn find_brick(path: &Path, depth: u32) -> Option<PathBuf> {
    const DEPTH_MAX: u32 = 3;
    if path.join(private_name()).join(own::META_FILE).symlink_metadata().is_ok() {
        return Some(path.into());
    }
    if depth == DEPTH_MAX || !path.symlink_metadata().is_ok_and(|m| m.is_dir()) {
        return None;
    }
    std::fs::read_dir(path).ok()?.flatten().find_map(|e| find_brick(&e.path(), depth + 1))
}

/// Tries on the real file system what a brick cannot do without.
fn try_out(private: &File) -> Result<(), (&'static str, Errno)> {
    let tmp = sys::open_dir(private, b"tmp").map_err(|e| ("open a directory", e))?;
    let file = sys::create_file(&tmp, b"try", 0o600).map_err(|e| ("create a file", e))?;
    sys::At::Fd(&file).set_xattr(XATTR_GFID.as_bytes(), &[0; 16], 0).map_err(|e| ("trusted.* extended attributes (need root)", e))?;
    // A seal takes it that a new object has none.
    if sys::At::Fd(&file).list_xattr().is_ok_and(|names| names.iter().any(|name| is_covered(name))) {
        return Err(("new files without inherited extended attributes", Errno::EOPNOTSUPP));
    }
    sys::At::Path(&tmp, b"try").gfid().ok().flatten().ok_or(("extended attributes via /proc/self/fd", Errno::ENOSYS))?;
    sys::link(&tmp, b"try", &tmp, b"try2").map_err(|e| ("hard links", e))?;
    match sys::rename(&tmp, b"try", &tmp, b"try2", brickraft_vocabulary::fop::RENAME_NOREPLACE) {
        Err(Errno::EEXIST) => {}
        other => return Err(("renameat2 with RENAME_NOREPLACE", other.err().unwrap_or(Errno::EIO))),
    }
    sys::unlink(&tmp, b"try2").and_then(|()| sys::symlink(b"x", &tmp, b"try2")).map_err(|e| ("symbolic links", e))?;
    sys::rename(&tmp, b"try", &tmp, b"try2", brickraft_vocabulary::fop::RENAME_EXCHANGE)
        .map_err(|e| ("renameat2 with RENAME_EXCHANGE", e))?;
    sys::unlink(&tmp, b"try").and_then(|()| sys::unlink(&tmp, b"try2")).map_err(|e| ("unlink", e))
}
