//! [`DirStore`]: a brick in a directory of a Linux file system. See FORMAT.md, "brick", for what lies where.
//!
//! It dispatches to parts that own their state: `namespace` (names and attributes), `data` (reads and writes) with its `cache_policy`,
//! `durability` (dirty bitmap, signatures, syncs), `ballast` and `prefetch`. Their asynchronous I/O shares one `queue`, and `sys` has the system calls.
//!
//! `lifecycle` creates and opens bricks, `own` is their identity, `probe` measures their limits, and `plain` reads one that may be in use.

mod ballast;
mod cache_policy;
mod data;
mod default_acls;
mod durability;
mod heal;
mod held;
mod layout;
mod lifecycle;
mod namespace;
mod own;
mod plain;
mod prefetch;
mod probe;
mod queue;
mod redo;
mod seal;
mod sums;
mod sys;
#[cfg(test)]
mod tests;
mod thread_usage;
mod workers;
mod xattr_at;

pub use cache_policy::ColdReads;
pub use held::HeldObject;
pub use namespace::far::far_overflow_path;
pub use plain::{PlainBrick, gfid_of, pointer_of};
#[cfg(test)]
pub(crate) use {sys::crash, tests::open};

use crate::heal::HealStore;
use crate::store::above::{ABOVE, above};
use crate::store::dispatch::{others, queries};
use crate::store::objects::objects;
use crate::store::{Access, BrickMeta, BrickStore, BucketSet, DataDone, DataOp, Limits, OpCtx, StoreError};
use crate::touches::{Touch, named_objects, touches};
use brickraft_engine::io::ring::FileOp;
use brickraft_vocabulary::fop::{Bucket, DirEntry, Errno, FileKind, Fop, FopResult, Gfid, Reply};
use bytes::Bytes;
use lifecycle::private_name;
use namespace::index::{Index, open_bucket};
use namespace::{attributes, create, foreign, listing, query, remove, sweep};
use prefetch::Prefetcher;
use queue::{IoQueue, Job};
use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// Of the directory `.brickraft`: the limits of the group's bricks.
const XATTR_LIMITS: &[u8] = b"trusted.brickraft.limits";

/// A brick in a directory. Made by [`DirStore::create`], opened by [`DirStore::open`]; one process at a time.
pub struct DirStore {
    meta: BrickMeta,
    /// `.brickraft/index` as it was opened, to notice its replacement.
    index_dir: File,
    /// The highest link count that it has had. The brick never removes its subdirectories.
    index_links: u64,
    /// Of the file system; `None`: they could not be measured.
    limits: Option<Limits>,
    /// See [`BrickStore::is_incomplete`].
    is_incomplete: bool,
    index: Index,
    creator: create::Creator,
    remover: remove::Remover,
    ballast: ballast::Ballast,
    sweeper: sweep::Sweeper,
    /// See [`BrickStore::take_change_log`].
    change_log: Vec<Bytes>,
    /// Those that the disk has refused. A damaged disk must still be scrubbed.
    unsaved_cursors: std::collections::BTreeMap<crate::heal::Pass, Bytes>,
    durability: durability::Durability,
    history: durability::history::HistoryFile,
    generations: durability::history::HistoryFile,
    data: data::DataPath,
    queue: IoQueue,
    prefetcher: Prefetcher,
}

impl DirStore {
    /// The brick's directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.index.path()
    }

    /// Lets one fsync end a group commit, if the brick is on XFS. Off by default, because it relies on the order of XFS's log.
    pub const fn set_xfs_batch_fsync(&mut self, is_on: bool) {
        self.durability.syncs.use_barrier(is_on);
    }

    /// A regular file, as the brick keeps it open. Others only read by it.
    ///
    /// # Errors
    /// `ENOENT`, `EISDIR`, `EINVAL`, or the disk's.
    pub fn file(&mut self, gfid: Gfid) -> Result<std::sync::Arc<File>, Errno> {
        self.index.file(gfid)
    }

    /// The same, for reads that leave its access time alone.
    #[doc(hidden)]
    pub fn file_without_atime(&mut self, gfid: Gfid) -> Result<std::sync::Arc<File>, Errno> {
        self.index.file_to_read(gfid, Some(true))
    }

    /// Decides whether a file's next [`DataOp::Read`]s leave its access time alone. They report what is wrong with the file.
    #[doc(hidden)]
    pub fn set_no_atime(&mut self, gfid: Gfid, no_atime: bool) {
        self.index.set_no_atime(gfid, no_atime);
    }

    /// Holds small data operations back until [`Self::unplug`], which submits them together. The caller must not wait meanwhile.
    #[doc(hidden)]
    pub fn plug(&mut self) {
        self.queue.plug();
    }

    /// Returns whether anything was held back.
    #[doc(hidden)]
    pub fn unplug(&mut self) -> bool {
        self.queue.unplug()
    }

    /// A directory, as the brick keeps it open for listings.
    ///
    /// # Errors
    /// `ENOENT`, or the disk's.
    pub fn directory(&mut self, gfid: Gfid) -> Result<std::sync::Arc<File>, Errno> {
        self.index.hinted_dir(gfid)
    }

    /// A new descriptor of a file, to read all of it on another thread.
    ///
    /// # Errors
    /// `ENOENT`, `EINVAL` for what is no file, or the disk's.
    pub fn open_to_read(&mut self, gfid: Gfid) -> Result<File, Errno> {
        let (path, stat) = self.index.leaf(gfid)?;
        if sys::kind(&stat) != FileKind::File {
            return Err(Errno::EINVAL);
        }
        sys::open_file(self.index.private(), &path)
    }

    /// Whether the directory at our path is the one we hold, with our identity in it.
    fn is_intact(&self) -> std::io::Result<bool> {
        let same = |a: &std::fs::Metadata, b: &std::fs::Metadata| a.dev() == b.dev() && a.ino() == b.ino();
        if !same(&self.path().symlink_metadata()?, &self.index.root().metadata()?) {
            return Ok(false);
        }
        let private = self.path().join(private_name());
        for (name, dir) in [("index", &self.index_dir), ("far", &**self.index.far.dir())] {
            if !same(&private.join(name).symlink_metadata()?, &dir.metadata()?) {
                return Ok(false);
            }
        }
        Ok(
            matches!(own::read_meta(self.index.private(), &private), Ok(Some(m)) if m.volume == self.meta.volume && m.brick == self.meta.brick)
                && private.join(own::META_FILE).symlink_metadata()?.is_file()
                && sys::At::Fd(self.index.root()).gfid() == Ok(Some(Gfid::ROOT)),
        )
    }
}

impl AsRawFd for DirStore {
    fn as_raw_fd(&self) -> RawFd {
        self.queue.ready_fd().as_raw_fd()
    }
}

impl BrickStore for DirStore {
    fn meta(&self) -> BrickMeta {
        self.meta
    }

    fn set_meta(&mut self, meta: BrickMeta) -> Result<(), StoreError> {
        if self.durability.is_latched() {
            return Err(StoreError::Latched);
        }
        let path = self.path().join(private_name());
        own::write_meta(self.index.private(), &path, &meta).inspect_err(|_| self.durability.latch())?;
        let last = std::mem::replace(&mut self.meta, meta);
        if (last.epoch, last.incarnation) != (meta.epoch, meta.incarnation) {
            self.back_up_history();
        }
        Ok(())
    }

    fn intact(&mut self) -> bool {
        self.creator.invalidate();
        self.index.companions.forget_warm_pages();
        let links = self.index_dir.metadata().map_or(self.index_links, |found| found.nlink());
        self.index_links = self.index_links.max(links);
        if links < self.index_links {
            seal::reindex::request_rebuild(&self.index);
        }
        let intact = links == self.index_links && self.is_intact().unwrap_or(false);
        if !intact {
            self.index.forget_all();
        }
        self.ballast.refill(self.index.private());
        intact
    }

    fn is_incomplete(&self) -> bool {
        self.is_incomplete
    }

    fn clear_incomplete(&mut self) -> Result<(), Errno> {
        if std::mem::take(&mut self.is_incomplete) {
            sys::except(Errno::ENOENT, redo::replay::archive_damaged(self.index.private(), self.meta.incarnation))?;
        }
        Ok(())
    }

    fn dirty(&self) -> &BucketSet {
        self.durability.bitmap().set()
    }

    fn mark_dirty(&mut self, bucket: Bucket) -> Result<(), Errno> {
        self.creator.invalidate();
        self.durability.mark(&[bucket])
    }

    fn reset_dirty(&mut self, keep: &BucketSet) -> Result<(), Errno> {
        self.sweeper.finish(&mut self.index)?;
        // All bricks are the same: nobody will ask for it.
        if let Err(e) = self.heal_swept(false).and_then(|()| self.sweeper.drop_unclaimed(&mut self.index, &mut self.durability)) {
            tracing::warn!(path = %self.path().display(), error = %e, "cannot remove the nameless files in .brickraft/swept");
        }
        self.durability.reset(self.index.private(), keep)
    }

    fn save_changes(&mut self, record: &[u8], keep: &BucketSet) -> Result<(), Errno> {
        let mut keep = keep.clone();
        keep.extend(self.sweeper.unfinished_buckets());
        self.durability.save_changes(self.index.private(), record, &keep)
    }

    fn saved_changes(&mut self) -> Result<Option<Bytes>, Errno> {
        self.durability.saved_changes(self.index.private())
    }

    fn start_change_log(&mut self, record: &[u8]) {
        self.durability.update_log(self.index.private(), |log, private| log.start(private, record));
    }

    fn append_change_log(&mut self, record: &[u8]) {
        self.durability.update_log(self.index.private(), |log, private| log.append(private, record));
    }

    fn take_change_log(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.change_log)
    }

    fn is_recovering(&self) -> bool {
        self.sweeper.is_running()
    }

    fn set_aside(&mut self) -> Option<String> {
        foreign::describe(&self.index)
    }

    fn sums(&mut self) -> Option<&mut dyn crate::store::SumStore> {
        Some(self)
    }

    fn seals(&mut self) -> Option<&mut dyn crate::store::seals::SealStore> {
        Some(self)
    }

    fn limits(&self) -> Option<Limits> {
        self.limits
    }

    fn member_limits(&mut self) -> BTreeMap<u64, Limits> {
        let saved = sys::At::Fd(self.index.private()).get_xattr(XATTR_LIMITS).unwrap_or_default();
        postcard::from_bytes(&saved).unwrap_or_default()
    }

    fn set_member_limits(&mut self, limits: &BTreeMap<u64, Limits>) -> Result<(), Errno> {
        let bytes = postcard::to_vec(limits).map_err(|_| Errno::EINVAL)?;
        sys::At::Fd(self.index.private()).set_xattr(XATTR_LIMITS, &bytes, 0)
    }

    fn save_usage(&mut self, record: &[u8]) -> Result<(), Errno> {
        durability::changes::write_usage(self.index.private(), record)
    }

    fn saved_usage(&mut self) -> Option<Bytes> {
        durability::changes::read_usage(self.index.private())
    }

    fn history(&self) -> Bytes {
        self.history.record()
    }

    fn set_history(&mut self, record: &[u8]) -> Result<(), Errno> {
        self.history.write_durably(self.index.private(), record)?;
        self.back_up_history();
        Ok(())
    }

    fn back_up_history(&mut self) {
        durability::history_copy::update(&self.history, self.index.private(), &self.meta);
    }

    fn submit_history(&mut self, token: u64, record: &[u8]) -> Result<(), Errno> {
        let (file, counter) = self.history.write(self.index.private(), record)?;
        self.queue.submit(Job::History { token, counter }, FileOp::Fsync { file, data_only: true });
        Ok(())
    }

    fn history_went_back(&mut self) -> bool {
        self.history.went_back(self.index.private())
    }

    fn prefetch(&mut self, token: u64, access: Access<'_>) -> bool {
        let syncs = if let Access::Fop(fop) = access { data::Preparation::of(fop, &self.durability) } else { None };
        self.prefetcher.start(&mut self.queue, &mut self.index, token, access, syncs)
            || syncs.map(|syncs| self.data.prepare(&mut self.queue, &mut self.index, &mut self.durability, token, syncs)).is_some()
    }

    fn query(&mut self, fop: &Fop) -> FopResult {
        self.sweeper.check(&mut self.index, named_objects(fop))?;
        match fop {
            Fop::Lookup { parent, name } if name == ABOVE => above(self, *parent),
            Fop::Objects { first, last, after } => objects(self, (*first, *last), *after),
            Fop::Inspect { gfid, query } => crate::heal::inspect(self, *gfid, *query),
            Fop::ReadDir { .. } => self.prefetcher.measure_listing(|| query::query(&mut self.index, fop)),
            _ => query::query(&mut self.index, fop),
        }
    }

    fn sample_objects(&mut self, bucket: Bucket, max: usize) -> Result<Vec<Gfid>, Errno> {
        open_bucket(self.index.private(), bucket)?.iter().flat_map(listing::unsorted).take(max).collect()
    }

    fn set_drop_behind(&mut self, is_on: bool) {
        self.data.set_drop_behind(is_on);
    }

    fn bare_entries(&mut self, dir: Gfid, entries: &[DirEntry]) -> Bytes {
        query::bare_entries(&mut self.index, dir, entries)
    }

    fn apply(&mut self, fop: &Fop, ctx: &OpCtx) -> FopResult {
        self.apply_labelled(fop, ctx, &[])
    }

    fn was_repeated(&self) -> bool {
        self.creator.was_repeated()
    }

    fn apply_labelled(&mut self, fop: &Fop, ctx: &OpCtx, label: &[u8]) -> FopResult {
        self.sweeper.check(&mut self.index, named_objects(fop))?;
        let (Self { index, durability, creator, remover, ballast, .. }, time) = (self, ctx.time);
        creator.observe(fop);
        for (gfid, _) in touches(fop).filter(|(_, touch)| *touch == Touch::Names) {
            // If there is no such directory, the operation itself says so.
            if let Ok(dir) = index.dir(gfid) {
                durability.content.unsign_journaled(gfid, &dir)?;
            }
        }
        let done = |()| Reply::Done;
        let result = match fop {
            Fop::Create { .. } | Fop::MkNod { .. } | Fop::MkDir { .. } | Fop::Symlink { .. } => {
                creator.create(index, durability, fop, time, label).map(Reply::Attr)
            }
            Fop::Point { .. } => creator.create(index, durability, fop, time, label).map(|_| Reply::Done),
            Fop::Link { gfid, parent, name } => create::link(index, durability, *gfid, (*parent, name), time).map(Reply::Attr),
            Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } => {
                ballast.run(fop, || remover.remove(index, durability, fop, (*parent, name), time)).map(done)
            }
            Fop::Rename { parent, name, new_parent, new_name, flags } => {
                ballast.run(fop, || remover.rename(index, durability, [(*parent, name), (*new_parent, new_name)], *flags, time))
            }
            Fop::SetAttr { gfid, set } => attributes::set_attr(index, durability, *gfid, set, time).map(Reply::Attr),
            Fop::Fallocate { gfid, offset, len, mode } => {
                attributes::fallocate(index, durability, *gfid, *offset, *len, *mode, time).map(done)
            }
            Fop::SetXattr { gfid, name, value, flags } => attributes::set_xattr(index, durability, *gfid, name, value, *flags).map(done),
            Fop::RemoveXattr { gfid, name } => attributes::remove_xattr(index, durability, *gfid, name).map(done),
            queries!() | others!() => Err(Errno::EINVAL),
        };
        if result.is_ok() && index.sealer.is_on {
            index.findings.known().note_change(fop);
        }
        result
    }

    fn submit(&mut self, token: u64, op: DataOp) {
        if let DataOp::Read { gfid, .. } | DataOp::Write { gfid, .. } | DataOp::Fsync { gfid, .. } = op {
            // The operation itself reports a failing disk.
            let _ = self.sweeper.check(&mut self.index, [gfid]);
        }
        self.data.submit(&mut self.queue, &mut self.index, &mut self.durability, token, op);
    }

    fn reap(&mut self, out: &mut Vec<(u64, DataDone)>) {
        self.queue.reap(out, |queue, job, result| match job {
            Job::Data(job) => self.data.complete(queue, &mut self.durability, job, result),
            Job::Sync(job) => self.durability.syncs.complete(queue, job, result.map(drop)),
            Job::History { token, counter } => queue.reply(token, DataDone::Synced(result.map(|_| self.history.synced(counter)))),
            Job::Companion { token } => {
                queue.reply(token, DataDone::Synced(result.map(drop).inspect_err(|_| self.durability.syncs.latch())))
            }
            Job::Prefetch { token, outcome, then } => {
                self.prefetcher.finished(outcome);
                match then {
                    Some(syncs) => self.data.prepare(queue, &mut self.index, &mut self.durability, token, syncs),
                    None => queue.reply(token, DataDone::Synced(Ok(()))),
                }
            }
        });
        // A sync may have failed.
        self.durability.update_log(self.index.private(), |_, _| Ok(()));
        self.sweeper.poll(&mut self.index, &mut self.durability);
    }

    fn pending(&self) -> usize {
        self.queue.pending()
    }

    fn ready_fd(&self) -> Option<RawFd> {
        Some(self.as_raw_fd())
    }

    fn keep_orphan(&mut self, gfid: Gfid, keep: bool) -> Result<(), Errno> {
        self.remover.set_open(&mut self.index, &mut self.durability, gfid, keep)
    }

    fn orphans(&mut self) -> Result<Vec<Gfid>, Errno> {
        self.index.orphans()
    }
}

/// The descriptor of the brick's ring: readable when [`BrickStore::reap`] has something.
impl std::os::fd::AsFd for DirStore {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.queue.ready_fd()
    }
}
