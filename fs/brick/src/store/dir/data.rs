//! The data path: reads, writes and the start of fsyncs.
//!
//! A write waits until its bucket is durably dirty, and then until the removal of its file's signature is durable. Usually both hold already.
//! A truncation or fallocate needs the same, and gets it from a [`Preparation`], or else blocks.

use super::cache_policy::{self, CachePolicy, WINDOW_BYTES};
use super::durability::{Durability, Fsync};
use super::namespace::index::Index;
use super::queue::{IoQueue, Job::Data, Transfer};
use super::sys::{self, At, Res};
use crate::store::{DataDone, DataOp};
use brickraft_engine::io::ring::FileOp;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, TimeSpec};
use brickraft_vocabulary::internal::effects::Change;
use bytes::Bytes;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Instant;

/// Writes up to this size bypass the ring, which would hand them to another thread.
const INLINE_BYTES_MAX: usize = 16 << 10;
/// Writebacks in flight. With more, the disk is the limit already.
const WRITEBACKS_MAX: usize = 4;

/// An operation in flight.
pub enum Job {
    /// With its token.
    Read(u64),
    Write(Write),
    /// A write that bypasses the page cache, and when it began.
    DirectWrite(Write, Instant),
    /// The number of the sync that makes the removal of a signature durable, and the write that waits for it.
    Unsign(u64, Write),
    /// The same for a preparation, with its token and file.
    Prepared(u64, u64, Gfid),
    /// A sync of the dirty bitmap, and what waits for it.
    Mark(Vec<Waiter>),
    Writeback,
    Eviction,
}

/// An operation that may start only when the dirty bitmap is durable.
pub enum Waiter {
    Write(Write, TimeSpec),
    Fsync(Vec<Fsync>),
    /// With its token, and the file if its signature is to be removed.
    Preparation(u64, Gfid, Option<Arc<File>>),
}

/// The syncs that must precede a change of content which runs on the brick's thread. They do no harm if the change never comes.
#[derive(Clone, Copy)]
pub struct Preparation {
    gfid: Gfid,
    /// False for a truncation to nothing, which goes through the file system's journal.
    must_unsign: bool,
}

impl Preparation {
    /// `None`: `fop` is no such change, or is known to need no sync.
    pub fn of(fop: &Fop, durability: &Durability) -> Option<Self> {
        let (gfid, change @ (Change::Resize(..) | Change::Allocate { .. })) = fop.effects().change()? else { return None };
        let must_unsign = !matches!(change, Change::Resize(0, _)) && !durability.content.is_known_unsigned(gfid);
        (must_unsign || !durability.bitmap().covers_data(gfid)).then_some(Self { gfid, must_unsign })
    }
}

pub struct Write {
    token: u64,
    gfid: Gfid,
    file: Arc<File>,
    offset: u64,
    data: Bytes,
}

impl Write {
    /// Gives the file the write's time, whatever clock this brick has, and replies. Returns the file size after a success.
    fn finish(&self, queue: &mut IoQueue, durability: &mut Durability, written: Res<usize>) -> Option<u64> {
        let (mtime, at) = (durability.content.end_write(self.gfid), At::Fd(&self.file));
        let result = written.and_then(|written| {
            at.set_times(None, mtime)?;
            let attr = sys::attr(self.gfid, &at.stat()?);
            // Only the size can tell the caller where a short write ended.
            if written == self.data.len() || attr.size == self.offset + written as u64 { Ok(attr) } else { Err(Errno::ENOSPC) }
        });
        let size = result.as_ref().ok().map(|attr| attr.size);
        queue.reply(self.token, DataDone::Write(result));
        size
    }
}

/// Takes each [`DataOp`] through its steps.
#[derive(Default)]
pub struct DataPath {
    /// `Some` while the bitmap is being synced: what came too late for that sync. The caller's operations in flight bound it.
    waiters: Option<Vec<Waiter>>,
    cache: CachePolicy,
    writebacks: usize,
    is_evicting: bool,
}

impl DataPath {
    pub const fn set_drop_behind(&mut self, is_on: bool) {
        self.cache.set_drop_behind(is_on);
    }

    pub fn submit(&mut self, queue: &mut IoQueue, index: &mut Index, durability: &mut Durability, token: u64, op: DataOp) {
        // Each arm either returns with the operation started, or yields its reply.
        let reply = match op {
            DataOp::Read { len, .. } if len as usize > PAYLOAD_BYTES_MAX => DataDone::Read(Err(Errno::EINVAL)),
            DataOp::Read { gfid, offset, len } => match index.file_to_read(gfid, None) {
                Ok(file) if len > 0 && i64::try_from(offset).is_ok() => {
                    return queue.submit(Data(Job::Read(token)), FileOp::Read { file, offset, len });
                }
                file => DataDone::Read(file.map(|_| Bytes::new())),
            },
            DataOp::Write { offset, data, .. } if i64::try_from(offset.saturating_add(data.len() as u64)).is_err() => {
                DataDone::Write(Err(Errno::EFBIG))
            }
            DataOp::Write { gfid, offset, data, time } => match index.file(gfid) {
                Ok(file) if !data.is_empty() => {
                    return self.start_when_marked(queue, durability, vec![Waiter::Write(Write { token, gfid, file, offset, data }, time)]);
                }
                file => DataDone::Write(file.and_then(|file| Ok(sys::attr(gfid, &sys::stat_fd(&file)?)))),
            },
            DataOp::Fsync { gfid, data_only } => match durability.syncs.prepare(index, token, gfid, data_only) {
                Ok(Some(fsyncs)) => return self.start_when_marked(queue, durability, vec![Waiter::Fsync(fsyncs)]),
                Ok(None) => return self.submit(queue, index, durability, token, DataOp::SyncAll),
                Err(e) => DataDone::Synced(Err(e)),
            },
            DataOp::SyncAll => match durability.syncs.sync_all(queue, Arc::clone(index.root()), token) {
                Ok(()) => return,
                failed => DataDone::Synced(failed),
            },
        };
        queue.reply(token, reply);
    }

    /// Replies with [`DataDone::Synced`], always a success: the change itself reports what is wrong.
    pub fn prepare(&mut self, queue: &mut IoQueue, index: &mut Index, durability: &mut Durability, token: u64, needs: Preparation) {
        let Ok(file) = index.file(needs.gfid) else { return queue.reply(token, DataDone::Synced(Ok(()))) };
        self.start_when_marked(queue, durability, vec![Waiter::Preparation(token, needs.gfid, needs.must_unsign.then_some(file))]);
    }

    pub fn complete(&mut self, queue: &mut IoQueue, durability: &mut Durability, job: Job, result: Res<Transfer>) {
        match job {
            Job::Read(token) => queue.reply(token, DataDone::Read(result.map(|done| done.read))),
            Job::Write(write) => self.buffered_write_ended(queue, durability, write, result.map(|done| done.written)),
            Job::DirectWrite(write, began) => {
                let is_complete = result.is_ok_and(|done| done.written == write.data.len());
                self.cache.direct_write_ended(began, Instant::now(), is_complete);
                if !is_complete {
                    // So a full or failing disk is reported in one way only.
                    return self.write_buffered(queue, durability, write);
                }
                write.finish(queue, durability, Ok(write.data.len()));
            }
            Job::Unsign(number, write) => {
                durability.syncs.end_internal(queue, write.gfid, number, result.is_ok());
                if result.is_ok() {
                    durability.content.note_unsigned(write.gfid);
                    return self.write(queue, durability, write);
                }
                write.finish(queue, durability, Err(Errno::EIO));
            }
            Job::Prepared(number, token, gfid) => {
                durability.syncs.end_internal(queue, gfid, number, result.is_ok());
                if result.is_err() {
                    // The signature is gone from the cache but perhaps not from the disk, so no content may change.
                    durability.latch();
                }
                // The file is not noted as unsigned: a repair that is ahead of the change may have signed it again.
                durability.content.end_write(gfid);
                queue.reply(token, DataDone::Synced(Ok(())));
            }
            Job::Mark(mut ops) => {
                let is_marked = durability.end_mark(result.map(drop)).is_ok();
                // Newer notes belong to changes after these fsyncs. Writes are checked again: a checkpoint may have cleared their bits.
                ops.extract_if(.., |op| is_marked && matches!(op, Waiter::Fsync(_))).for_each(|op| self.start(queue, durability, op));
                ops.extend(self.waiters.take().unwrap_or_default());
                self.start_when_marked(queue, durability, ops);
            }
            Job::Writeback => self.writebacks -= 1,
            Job::Eviction => self.is_evicting = false,
        }
    }

    /// Starts the operations that the bitmap covers. The others share one sync of it.
    fn start_when_marked(&mut self, queue: &mut IoQueue, durability: &mut Durability, mut ops: Vec<Waiter>) {
        if durability.is_latched() {
            return fail(queue, durability, ops);
        }
        let is_covered = |op: &mut Waiter| match op {
            Waiter::Write(Write { gfid, .. }, _) | Waiter::Preparation(_, gfid, _) => durability.bitmap().covers_data(*gfid),
            // Not every file system keeps the order of what is synced and what is not.
            Waiter::Fsync(_) => !durability.bitmap().has_notes(),
        };
        for op in ops.extract_if(.., is_covered).collect::<Vec<_>>() {
            self.start(queue, durability, op);
        }
        if let Some(waiters) = &mut self.waiters {
            waiters.append(&mut ops);
        } else if !ops.is_empty() {
            let bucket = |op: &Waiter| match op {
                Waiter::Write(Write { gfid, .. }, _) | Waiter::Preparation(_, gfid, _) => Some(gfid.bucket()),
                Waiter::Fsync(_) => None,
            };
            let buckets: Vec<_> = ops.iter().filter_map(bucket).collect();
            let Ok(file) = durability.update_bitmap(|bitmap| bitmap.begin_mark(&buckets)) else { return fail(queue, durability, ops) };
            self.waiters = Some(Vec::new());
            queue.submit(Data(Job::Mark(ops)), FileOp::Fsync { file, data_only: true });
        }
    }

    fn start(&mut self, queue: &mut IoQueue, durability: &mut Durability, op: Waiter) {
        match op {
            Waiter::Fsync(fsyncs) => durability.syncs.start(queue, fsyncs),
            Waiter::Preparation(token, gfid, file) => {
                // It counts as a write meanwhile, so that other changes of the file do not rely on the removal.
                match file.and_then(|file| Some((durability.content.begin_write(gfid, &file, TimeSpec::default()).ok()?, file))) {
                    Some((true, file)) => {
                        let number = durability.syncs.begin_internal(gfid);
                        return queue.submit(Data(Job::Prepared(number, token, gfid)), FileOp::Fsync { file, data_only: false });
                    }
                    Some((false, _)) => drop(durability.content.end_write(gfid)),
                    None => {}
                }
                queue.reply(token, DataDone::Synced(Ok(())));
            }
            Waiter::Write(write, time) => match durability.content.begin_write(write.gfid, &write.file, time) {
                Ok(false) => self.write(queue, durability, write),
                Ok(true) => {
                    let (file, number) = (Arc::clone(&write.file), durability.syncs.begin_internal(write.gfid));
                    queue.submit(Data(Job::Unsign(number, write)), FileOp::Fsync { file, data_only: false });
                }
                Err(e) => queue.reply(write.token, DataDone::Write(Err(e))),
            },
        }
    }

    fn write(&mut self, queue: &mut IoQueue, durability: &mut Durability, write: Write) {
        let Some(direct) = self.cache.open_direct(&write.file, write.offset, &write.data) else {
            return self.write_buffered(queue, durability, write);
        };
        let op = FileOp::Write { file: Arc::new(direct), offset: write.offset, data: write.data.clone() };
        queue.submit(Data(Job::DirectWrite(write, Instant::now())), op);
    }

    fn write_buffered(&mut self, queue: &mut IoQueue, durability: &mut Durability, write: Write) {
        if write.data.len() > INLINE_BYTES_MAX {
            let op = FileOp::Write { file: Arc::clone(&write.file), offset: write.offset, data: write.data.clone() };
            return queue.submit(Data(Job::Write(write)), op);
        }
        let written = write.file.write_at(&write.data, write.offset).map_err(Errno::from);
        self.buffered_write_ended(queue, durability, write, written);
    }

    /// Replies, and starts the writeback and the eviction that the cache policy asks for.
    fn buffered_write_ended(&mut self, queue: &mut IoQueue, durability: &mut Durability, write: Write, written: Res<usize>) {
        let Some(size) = write.finish(queue, durability, written) else { return };
        let Some(end) = cache_policy::completed_window(write.offset, write.data.len(), size) else { return };
        let (file, start) = (Arc::clone(&write.file), end - WINDOW_BYTES);
        if self.writebacks < WRITEBACKS_MAX
            && queue.try_submit(Data(Job::Writeback), |ring, id| ring.start_writeback(id, file, start, WINDOW_BYTES as u32))
        {
            self.writebacks += 1;
            if let Some(range) = self.cache.eviction(end).filter(|_| !self.is_evicting) {
                let evict = move || {
                    cache_policy::evict(&write.file, &range);
                    (Data(Job::Eviction), Ok(()))
                };
                self.is_evicting = queue.spawn(false, evict).is_ok();
            }
        }
    }
}

/// Fails operations because the bitmap cannot be written.
fn fail(queue: &mut IoQueue, durability: &mut Durability, ops: Vec<Waiter>) {
    for op in ops {
        match op {
            Waiter::Write(write, _) => queue.reply(write.token, DataDone::Write(Err(Errno::EIO))),
            Waiter::Preparation(token, ..) => queue.reply(token, DataDone::Synced(Ok(()))),
            Waiter::Fsync(fsyncs) => fsyncs.iter().for_each(|(request, ..)| durability.syncs.fsync_ended(queue, *request, Err(Errno::EIO))),
        }
    }
}
