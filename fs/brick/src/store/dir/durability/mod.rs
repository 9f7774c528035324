//! What must be on the disk before a change (`bitmap`, `content`), and how a change gets there afterwards (`sync`).

mod barrier;
pub mod bitmap;
pub mod changes;
mod commit;
pub mod content;
pub mod history;
pub mod history_copy;
pub mod log_file;
mod new_names;
pub mod page_cache;
pub mod sync;
mod sync_errors;

pub use commit::Fsync;

use super::sys::Res;
use crate::store::BucketSet;
use bitmap::Bitmap;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use bytes::Bytes;
use log_file::LogFile;
use std::fs::File;
use std::io;

/// Every change of a brick passes through this first.
pub struct Durability {
    bitmap: Bitmap,
    log: LogFile,
    /// A write of the identity or the bitmap has failed, so all changes are refused.
    is_latched: bool,
    pub content: content::ContentTracker,
    pub syncs: sync::Syncs,
}

impl Durability {
    pub fn new(private: &File, bitmap: Bitmap) -> Self {
        Self {
            bitmap,
            log: LogFile::new(private),
            is_latched: false,
            content: content::ContentTracker::default(),
            syncs: sync::Syncs::new(private),
        }
    }

    pub const fn is_latched(&self) -> bool {
        self.is_latched
    }

    pub const fn latch(&mut self) {
        self.is_latched = true;
    }

    pub const fn bitmap(&self) -> &Bitmap {
        &self.bitmap
    }

    /// A failure latches.
    pub fn update_bitmap<T>(&mut self, update: impl FnOnce(&mut Bitmap) -> io::Result<T>) -> Res<T> {
        if self.is_latched {
            return Err(Errno::EIO);
        }
        update(&mut self.bitmap).map_err(|error| {
            self.latch();
            tracing::error!(path = %self.bitmap.path().display(), %error, "cannot write the dirty bitmap, so the brick is read-only");
            Errno::EIO
        })
    }

    pub const fn log(&self) -> &LogFile {
        &self.log
    }

    /// After a failed sync it removes the log instead, which may have lost writes like any file.
    pub fn update_log(&mut self, private: &File, update: impl FnOnce(&mut LogFile, &File) -> Res<()>) {
        let is_sound = !self.is_latched && self.syncs.check_latch().is_ok();
        if let Err(error) = if is_sound { update(&mut self.log, private) } else { self.log.remove(private) } {
            self.latch();
            tracing::error!(path = %self.bitmap.path().display(), %error, "cannot remove the change log, so the brick is read-only");
        }
    }

    /// Makes `keep` the dirty set, and drops the saved changes.
    pub fn reset(&mut self, private: &File, keep: &BucketSet) -> Res<()> {
        // The bits first: those of `keep` may be covered only by the saved changes so far.
        self.update_bitmap(|bitmap| bitmap.replace(keep).and_then(|()| bitmap.set_generation(0)))?;
        changes::remove(private);
        Ok(())
    }

    /// Each step is durable before the next, so no bit is cleared before the bitmap refers to the record that replaces it.
    pub fn save_changes(&mut self, private: &File, record: &[u8], keep: &BucketSet) -> Res<()> {
        let generation = self.bitmap.generation().saturating_add(1);
        changes::write(private, generation, record)?;
        self.update_bitmap(|bitmap| bitmap.set_generation(generation).and_then(|()| bitmap.replace(keep)))
    }

    pub fn saved_changes(&self, private: &File) -> Res<Option<Bytes>> {
        let generation = self.bitmap.generation();
        (generation != 0).then(|| changes::read(private, generation)).transpose()
    }

    /// Marks buckets dirty, durably.
    pub fn mark(&mut self, buckets: &[Bucket]) -> Res<()> {
        self.update_bitmap(|bitmap| bitmap.mark(buckets))
    }

    /// Marks buckets dirty before a change of only names and attributes.
    pub fn note(&mut self, buckets: &[Bucket]) -> Res<()> {
        self.update_bitmap(|bitmap| bitmap.note(buckets))
    }

    /// Marks a file's bucket dirty before a change of its data.
    pub fn mark_for_data(&mut self, file: Gfid) -> Res<()> {
        self.update_bitmap(|bitmap| bitmap.mark_for_data(file))
    }

    /// The sync after [`Bitmap::begin_mark`] has ended.
    pub fn end_mark(&mut self, result: Res<()>) -> Res<()> {
        self.update_bitmap(|bitmap| result.map(|()| bitmap.end_mark()).map_err(|e| io::Error::from_raw_os_error(e.0)))
    }

    /// Writes to a new file wait for no sync.
    pub fn file_created(&mut self, file: Gfid) {
        self.bitmap.made(file);
        self.content.note_unsigned(file);
    }

    /// Removes a file's signature; durable on return.
    pub fn unsign_file(&mut self, gfid: Gfid, file: &File) -> Res<()> {
        if self.content.begin_unsign(gfid, file)? {
            file.sync_all().inspect_err(|_| self.syncs.latch())?;
            self.content.note_unsigned(gfid);
        }
        Ok(())
    }
}
