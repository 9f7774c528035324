//! Keeps a READ from filling a page with what a concurrent change has outdated. The kernel does not order the two.
//!
//! | change | the kernel | so |
//! |---|---|---|
//! | buffered write | unlocks cached pages before the WRITE; they can be dropped and read again | Later READs wait. Pages of earlier ones are dropped before the reply. |
//! | append | raises the size over a last page that ends in zeros | That page is dropped before the reply. |
//! | truncation | pads a short READ with zeros, and may keep its size | The READ waits until the size is lowered. |

use super::open_files::{OpenFile, Transfer};
use super::overlaps::range_of;
use super::page_drop::{Lock, drop_written};
use super::pages::WHOLE;
use super::refresh::{INTERRUPT_POLL, Refresher, covers};
use crate::filesystem::{Res, Write};
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::invalidation::Coverage;
use brickraft_vocabulary::translator::PendingRead;
use bytes::Bytes;
use fuser::{INodeNo, WriteFlags};
use rustix::fs::OFlags;
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

/// How often a short READ is repeated while the kernel's size is larger.
const SHORT_READS_MAX: usize = 256;

/// Whether the kernel may show zeros after a READ of `range` has returned `len` bytes.
fn may_be_padded(file: &OpenFile, range: &Range<u64>, len: usize) -> bool {
    let state = file.state();
    range_of(range.start, len).end < range.end.min(state.size_max.max(state.size_before_truncation))
}

/// A submitted READ, which is being served until it completes.
struct SubmittedRead {
    read: Box<dyn PendingRead>,
    range: Range<u64>,
    transfer: Transfer,
}

impl PendingRead for SubmittedRead {
    fn buffer(&mut self) -> &mut [u8] {
        self.read.buffer()
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        let len = len.filter(|len| !may_be_padded(&self.transfer.file, &self.range, *len));
        // A transfer must not outlive its page locks.
        drop(self.transfer);
        self.read.complete(len);
    }
}

impl Refresher {
    /// Passes a READ to `submit`, unless it has to wait.
    pub(crate) fn submit_read(
        &self,
        (ino, thread): (INodeNo, u32),
        offset: u64,
        mut read: Box<dyn PendingRead>,
        submit: impl FnOnce(Box<dyn PendingRead>),
    ) {
        let Some(file) = self.files.get(ino) else { return submit(read) };
        let range = range_of(offset, read.buffer().len());
        match file.begin_read(thread, range.clone()) {
            Some(transfer) => submit(Box::new(SubmittedRead { read, range, transfer })),
            None => read.complete(None),
        }
    }

    /// Serves a READ with `fetch`, which returns the number of bytes.
    pub(crate) fn read(
        &self,
        caller: &Caller,
        (ino, offset): (INodeNo, u64),
        into: &mut [u8],
        fetch: impl Fn(&mut [u8]) -> Res<usize>,
    ) -> Res<usize> {
        let Some(file) = self.files.get(ino) else { return fetch(into) };
        let range = range_of(offset, into.len());
        let _transfer = loop {
            if let Some(transfer) = file.begin_read(caller.thread(), range.clone()) {
                break transfer;
            }
            caller.waits()?;
            drop(file.wait_while(INTERRUPT_POLL, |state| state.overlaps.is_being_written(&range)));
            if caller.is_interrupted(false) {
                return Err(Errno::EINTR);
            }
        };
        let mut len = fetch(into)?;
        for attempt in 0..SHORT_READS_MAX {
            if !may_be_padded(&file, &range, len) {
                break;
            }
            // The first result may merely predate a write.
            let end = range_of(offset, len).end;
            let is_settled = attempt > 0 && !self.start_shrinking(caller, &file, end)?;
            if std::mem::replace(&mut len, fetch(into)?) == len && is_settled {
                break;
            }
        }
        Ok(len)
    }

    /// Has the kernel fetch the size, if its own is above `end`. That cannot be awaited, since it then takes the locks of the pages.
    fn start_shrinking(&self, caller: &Caller, file: &OpenFile, end: u64) -> Res<bool> {
        caller.waits()?;
        let target = self.stat_target(caller, file, self.nodes.gfid(file.ino)?);
        // No size from before may be applied any more, and no later one before the padding is dropped.
        let truncations = file.update(|state| {
            state.truncated(end);
            state.pages.invalidate(end..WHOLE.end);
            state.truncations
        });
        let _ = self.notifier.expire_attributes(file.ino);
        let Some(size) = self.notifier.size(target.clone()) else { return Ok(false) };
        let mut state = file.state();
        if state.truncations == truncations {
            state.size_before_truncation = state.size_before_truncation.min(size);
        }
        drop(state);
        if size > end {
            self.notifier.start_stat(file.ino, target);
        }
        Ok(size > end)
    }

    /// Serves a WRITE with `send`, which returns how many bytes were written.
    pub(crate) fn write(&self, ino: INodeNo, write: Write, data: &[u8], send: impl FnOnce(&[u8]) -> Res<u32>) -> Res<u32> {
        let Some(file) = self.files.get(ino) else { return send(data) };
        let _transfer = file.begin_write(range_of(write.offset, data.len()));
        let is_mapped = write.how.contains(WriteFlags::FUSE_WRITE_CACHE);
        // An append bypasses the last page. A reader may learn the new size before the append has returned.
        let appends = !is_mapped && write.flags.contains(OFlags::APPEND);
        if appends {
            file.state().pages.invalidate(write.offset..WHOLE.end);
        }
        let data = if is_mapped { file.state().overlaps.complete(write.offset, data) } else { Cow::Borrowed(data) };
        let (written, mut state) = (send(&data), file.state());
        state.validity.written();
        state.size_max = state.size_max.max(written.map_or(0, |len| write.offset.saturating_add(len.into())));
        if written != Err(ELSEWHERE) && (appends || written.map(|len| len as usize) != Ok(data.len())) {
            state.pages.invalidate(write.offset..WHOLE.end);
        }
        if is_mapped && state.mappings.written_back() {
            drop(state);
            tracing::warn!(
                path = ?self.path(ino),
                "a file is written through a shared mapping here, and by another mount; updates are lost unless each writer locks whole \
                 pages, which SQLite's WAL mode and numpy.memmap do not"
            );
        }
        written
    }

    /// Wraps an append that bypasses the cache, and so holds no page lock.
    pub(crate) fn append(&self, caller: &Caller, ino: INodeNo, offset: u64, write: impl FnOnce() -> Res<u32>) -> Res<u32> {
        let Some(file) = self.files.readable(ino).filter(|file| file.state().overlaps.is_read) else { return write() };
        caller.waits()?;
        let (written, mut state) = (write()?, file.state());
        let (was_read, target) = (state.overlaps.read_by_others(None, &(offset..WHOLE.end)).is_some(), state.pages.stale);
        state.overlaps.forget_reads();
        drop(state);
        if was_read {
            // The data is written, so the request must neither fail nor be served again.
            let _ = self.await_drop(caller, &file, target);
        }
        Ok(written)
    }

    /// An append has passed through the page cache, because `O_APPEND` was set after the open.
    pub(crate) fn note_cached_append(&self, ino: INodeNo) {
        if self.files.get(ino).is_some_and(|file| file.state().mappings.should_warn()) {
            tracing::warn!(path = ?self.path(ino), "appended records can interleave with those of another mount; open the file with O_APPEND");
        }
    }

    /// Wraps a buffered write of `data`.
    pub(crate) fn write_buffered(
        &self,
        caller: &Caller,
        (ino, offset): (INodeNo, u64),
        data: &[u8],
        write: impl FnOnce() -> Res<u32>,
    ) -> Res<u32> {
        let Some(file) = self.files.get(ino) else { return write() };
        // All threads of other pid namespaces have the id 0.
        let thread = Some(caller.thread()).filter(|thread| *thread != 0 || covers(self.lease(ino), Coverage::Unshared));
        let (range, mut state) = (range_of(offset, data.len()), file.state());
        let outdated = state.overlaps.read_by_others(thread, &range);
        if outdated.is_some() {
            caller.waits()?;
            state.overlaps.missed = Some((offset, Bytes::copy_from_slice(data)));
        }
        let is_last_read = !state.has_direct_io && state.overlaps.is_active(u64::MAX, &(range.end.saturating_sub(1)..range.end));
        // The inode lock shows that the kernel has applied all truncations.
        (state.overlaps.sending, state.size_before_truncation) = (Some(range), 0);
        drop(state);
        let written = write();
        file.update(|state| {
            state.overlaps.sending = None;
            if written != Err(ELSEWHERE) {
                state.overlaps.forget_reads();
            }
        });
        if let Some(outdated) = outdated {
            if written.is_ok() {
                self.drop_outdated(caller, &file, outdated, is_last_read);
            }
            file.state().overlaps.missed = None;
        }
        written
    }

    /// A write keeps only its last page locked, and only if it does not fill it and the page was not cached or being read.
    fn drop_outdated(&self, caller: &Caller, file: &Arc<OpenFile>, range: Range<u64>, is_last_read: bool) {
        let page = rustix::param::page_size() as u64;
        let last = ((range.end - 1) / page * page).max(range.start);
        let unlocked_end = if is_last_read || range.end - last == page { range.end } else { last };
        for (part, lock) in [(range.start..unlocked_end, Lock::NotHeld), (unlocked_end..range.end, Lock::MayBeHeld)] {
            if !part.is_empty() && !drop_written(caller, &self.notifier, file, part.clone(), lock) {
                file.state().pages.invalidate(part);
            }
        }
    }
}
