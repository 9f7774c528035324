//! Reads, writes and syncs, on the ring; and the results of the workers, which the ring announces too.

use super::DirStore;
use super::barrier::Barrier;
use super::cache_policy::{self, CachePolicy, WINDOW_BYTES};
use super::commit::{Action, Commit};
use super::handles::bucket_path;
use super::new_names::NewNames;
use super::prefetch::Prefetched;
use super::sync_errors::Overlaps;
use super::sys::{self, At, Res};
use super::workers::Workers;
use crate::store::{DataDone, DataOp};
use brickraft_engine::io::ring::{FileDone, FileOp, FileRing};
use brickraft_vocabulary::fop::{Attr, Errno, Gfid, PAYLOAD_BYTES_MAX, TimeSpec};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

const RING_ENTRIES: u32 = 256;
/// Writes of so many bytes do not go through the ring.
const AT_ONCE_MAX: usize = 16 << 10;
/// Pieces that are being handed to the disk. With more, the disk is the limit already.
const WRITEBACKS_MAX: usize = 4;

/// What an operation on the ring belongs to.
enum Job {
    Read {
        token: u64,
    },
    Write {
        token: u64,
        gfid: Gfid,
        file: Arc<File>,
        offset: u64,
        len: usize,
    },
    /// A write that bypasses the page cache, and when it began.
    DirectWrite(WriteOp, Instant),
    /// The sync that makes the removal of a signature durable, and the write that waits for it.
    Unsign(u64, WriteOp),
    Sync {
        group: u64,
    },
    History {
        token: u64,
        counter: u64,
    },
    /// A sync of the dirty bitmap, and what waits for it.
    Mark(Vec<Unmarked>),
    Writeback,
    /// The data of a file in the [`Commit`].
    WriteOut,
    /// The sync of the [`Barrier`], with the group of each sync that it replaces.
    Barrier(Vec<u64>),
    /// The read of the workers' signal. One is under way whenever they have a job.
    Signal,
}

/// What a worker has done.
pub(super) enum Finished {
    Prefetch { token: u64, outcome: Prefetched },
    SyncAll { token: u64, generation: u64, result: Res<()> },
    DropBehind,
    CommitDelay(u64),
}

/// An operation that may start only when the dirty bitmap is durable.
enum Unmarked {
    Write(WriteOp, TimeSpec),
    /// The files of a [`SyncGroup`], each with `data_only`.
    Fsync(u64, Vec<(Arc<File>, bool)>),
}

/// A write that has not started.
struct WriteOp {
    token: u64,
    gfid: Gfid,
    file: Arc<File>,
    offset: u64,
    data: Bytes,
}

/// The syncs that together answer one `Fsync`.
struct SyncGroup {
    token: u64,
    gfid: Gfid,
    left: usize,
    result: Res<()>,
}

/// The ring and what is under way on it.
pub(super) struct DataPath {
    /// Dropped before the ring: that ends the read of their signal, which the ring waits for.
    workers: Workers<Finished>,
    is_reading_signal: bool,
    /// False once it has turned out that there is no io_uring to wait for the workers with.
    can_prefetch: bool,
    /// `Some` while the bitmap is being synced: what came too late for that sync. The caller's operations under way bound it.
    unmarked: Option<Vec<Unmarked>>,
    ring: FileRing,
    jobs: BTreeMap<u64, Job>,
    groups: BTreeMap<u64, SyncGroup>,
    next: u64,
    done: Vec<(u64, DataDone)>,
    reaped: Vec<(u64, FileDone)>,
    /// Files with writes in flight: how many, and the latest of their times. Replicas whose disks finish in
    /// another order end with the same mtime.
    writing: BTreeMap<Gfid, (u32, TimeSpec)>,
    new_names: NewNames,
    /// Held during a `syncfs`; true once one has failed. The kernel reports an error to only one of several at a time.
    sync_fs_failed: Arc<Mutex<bool>>,
    /// A sync failed: what the kernel dropped will not be reported twice, so no later sync may succeed.
    latched: bool,
    writebacks: usize,
    is_dropping: bool,
    pub(super) cache: CachePolicy,
    pub(super) commit: Commit,
    barrier: Option<Barrier>,
    pub(super) uses_barrier: bool,
    overlaps: Overlaps<(u64, Res<()>)>,
}

impl DataPath {
    pub(super) fn new(private: &File) -> io::Result<Self> {
        Ok(Self {
            workers: Workers::new()?,
            is_reading_signal: false,
            can_prefetch: true,
            unmarked: None,
            ring: FileRing::new(RING_ENTRIES)?,
            jobs: BTreeMap::new(),
            groups: BTreeMap::new(),
            next: 0,
            done: Vec::new(),
            reaped: Vec::new(),
            writing: BTreeMap::new(),
            new_names: NewNames::default(),
            sync_fs_failed: Arc::default(),
            latched: false,
            writebacks: 0,
            is_dropping: false,
            cache: CachePolicy::default(),
            commit: Commit::default(),
            barrier: Barrier::open(private),
            uses_barrier: false,
            overlaps: Overlaps::new(),
        })
    }

    /// `gfid` got a name in `parent` that an fsync of it has to make durable.
    pub(super) fn named(&mut self, gfid: Gfid, parent: Gfid) {
        self.new_names.add(gfid, parent);
    }

    pub(super) fn forget(&mut self, gfid: Gfid) {
        self.new_names.forget(gfid);
    }

    pub(super) fn is_writing(&self, gfid: Gfid) -> bool {
        self.writing.contains_key(&gfid)
    }

    /// A sync outside of the ring failed.
    pub(super) const fn latch(&mut self) {
        self.latched = true;
    }

    /// Syncs the history file after the write with this counter.
    pub(super) fn sync_history(&mut self, token: u64, file: Arc<File>, counter: u64) {
        self.start(Job::History { token, counter }, FileOp::Fsync { file, data_only: true });
    }

    pub(super) fn pending(&self) -> usize {
        self.jobs.len() + self.done.len()
    }

    pub(super) fn raw_fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }

    fn start(&mut self, job: Job, op: FileOp) {
        self.next += 1;
        self.jobs.insert(self.next, job);
        self.ring.submit(self.next, op);
    }

    /// Starts the writeback of the piece that a write has completed, if it has. `size` is the file size after the write.
    fn write_back(&mut self, file: Arc<File>, offset: u64, len: usize, size: u64) {
        if let Some(end) = cache_policy::completed_window(offset, len, size)
            && self.writebacks < WRITEBACKS_MAX
        {
            self.next += 1;
            if self.ring.start_writeback(self.next, Arc::clone(&file), end - WINDOW_BYTES, WINDOW_BYTES as u32) {
                self.jobs.insert(self.next, Job::Writeback);
                self.writebacks += 1;
                self.drop_behind(file, end);
            }
        }
    }

    fn drop_behind(&mut self, file: Arc<File>, end: u64) {
        if let Some(range) = self.cache.eviction(end).filter(|_| !self.is_dropping) {
            let evict = move || {
                cache_policy::evict(&file, &range);
                Finished::DropBehind
            };
            self.is_dropping = self.start_on_worker(false, evict).is_ok();
        }
    }

    /// False: the job was not taken.
    pub(super) fn start_prefetch(&mut self, job: impl FnOnce() -> Finished + Send + 'static) -> bool {
        self.can_prefetch && self.start_on_worker(false, job).is_ok()
    }

    fn start_on_worker(&mut self, urgent: bool, job: impl FnOnce() -> Finished + Send + 'static) -> io::Result<()> {
        self.workers.submit(urgent, job)?;
        self.read_signal();
        Ok(())
    }

    fn read_signal(&mut self) {
        if self.workers.outstanding() > 0 && !std::mem::replace(&mut self.is_reading_signal, true) {
            self.start(Job::Signal, FileOp::Read { file: self.workers.signal(), offset: 0, len: 8 });
        }
    }

    fn start_syncs(&mut self, group: u64, files: Vec<(Arc<File>, bool)>) {
        // A new file is synced together with its directories. Even for a lone writer, the barrier needs fewer flushes than those fsyncs.
        let is_alone = self.groups.len() == 1 && (files.len() == 1 || self.barrier.is_none() || !self.uses_barrier);
        let fsyncs = files.into_iter().map(|(file, data_only)| (group, file, data_only)).collect();
        let action = self.commit.add(fsyncs, is_alone);
        self.run_commit(action);
    }

    fn run_commit(&mut self, action: Action) {
        match action {
            Action::Write(file) => self.write_out(file),
            Action::Delay(number, delay) => {
                let wait = move || {
                    std::thread::sleep(delay);
                    Finished::CommitDelay(number)
                };
                if self.start_on_worker(true, wait).is_err() {
                    self.expire_commit_delay(number);
                }
            }
            Action::SyncWritten(fsyncs) => {
                let Some(file) = self.barrier.as_ref().filter(|_| self.uses_barrier).and_then(Barrier::place) else {
                    return self.run_commit(Action::Sync(fsyncs));
                };
                let groups = fsyncs.into_iter().map(|(group, ..)| group).collect();
                self.start(Job::Barrier(groups), FileOp::Fsync { file, data_only: false });
            }
            Action::Sync(fsyncs) => {
                fsyncs.into_iter().for_each(|(group, file, data_only)| self.start(Job::Sync { group }, FileOp::Fsync { file, data_only }));
            }
        }
    }

    fn expire_commit_delay(&mut self, number: u64) {
        if let Some(action) = self.commit.expire(number) {
            self.run_commit(action);
        }
    }

    fn write_out(&mut self, file: Arc<File>) {
        self.next += 1;
        if self.ring.write_out(self.next, file) {
            self.jobs.insert(self.next, Job::WriteOut);
        } else {
            // Without io_uring the fsync writes the data.
            self.barrier = None;
            self.written_out(true);
        }
    }

    fn written_out(&mut self, is_ok: bool) {
        self.latched |= !is_ok;
        if let Some(action) = self.commit.written() {
            self.run_commit(action);
        }
    }

    /// A sync of a file has ended, and has latched if it failed. `answer` has its request's token and result.
    fn answer_syncs(&mut self, gfid: Gfid, number: u64, answer: Option<(u64, Res<()>)>) {
        let latched = if self.latched { Err(Errno::EIO) } else { Ok(()) };
        self.done.extend(self.overlaps.end(gfid, number, answer).map(|(token, result)| (token, DataDone::Synced(result.and(latched)))));
    }

    fn sync_ended(&mut self, group: u64, result: Res<()>) {
        let Some(g) = self.groups.get_mut(&group) else { return };
        g.left -= 1;
        if let Err(e) = result {
            g.result = Err(e);
            self.latched = true;
        }
        if g.left == 0
            && let Some(g) = self.groups.remove(&group)
        {
            self.commit.synced(group);
            self.answer_syncs(g.gfid, group, Some((g.token, g.result)));
        }
    }
}

impl DirStore {
    pub(super) fn start_data(&mut self, token: u64, op: DataOp) {
        let refused = match op {
            DataOp::Read { gfid, offset, len } => self.start_read(token, gfid, offset, len).err().map(|e| DataDone::Read(Err(e))),
            DataOp::Write { gfid, offset, data, time } => {
                self.start_write(token, gfid, offset, data, time).err().map(|e| DataDone::Write(Err(e)))
            }
            DataOp::Fsync { gfid, data_only } => self.start_fsync(token, gfid, data_only).err().map(|e| DataDone::Synced(Err(e))),
            DataOp::SyncAll => self.start_sync_all(token).err().map(|e| DataDone::Synced(Err(e))),
        };
        self.data.done.extend(refused.map(|done| (token, done)));
    }

    fn start_read(&mut self, token: u64, gfid: Gfid, offset: u64, len: u32) -> Res<()> {
        if len as usize > PAYLOAD_BYTES_MAX {
            return Err(Errno::EINVAL);
        }
        let file = self.file(gfid)?;
        if len == 0 || i64::try_from(offset).is_err() {
            self.data.done.push((token, DataDone::Read(Ok(Bytes::new()))));
            return Ok(());
        }
        self.data.start(Job::Read { token }, FileOp::Read { file, offset, len });
        Ok(())
    }

    fn start_write(&mut self, token: u64, gfid: Gfid, offset: u64, data: Bytes, time: TimeSpec) -> Res<()> {
        if offset.checked_add(data.len() as u64).is_none_or(|end| i64::try_from(end).is_err()) {
            return Err(Errno::EFBIG);
        }
        let file = self.file(gfid)?;
        if data.is_empty() {
            let attr = sys::attr(gfid, &sys::stat_fd(&file)?);
            self.data.done.push((token, DataDone::Write(Ok(attr))));
            return Ok(());
        }
        self.start_when_marked(vec![Unmarked::Write(WriteOp { token, gfid, file, offset, data }, time)]);
        Ok(())
    }

    /// Starts the operations that the bitmap covers. The others share one sync of it.
    fn start_when_marked(&mut self, mut ops: Vec<Unmarked>) {
        if self.latched {
            return ops.into_iter().for_each(|op| self.refuse(op, Errno::EIO));
        }
        let is_covered = |op: &mut Unmarked| match op {
            Unmarked::Write(write, _) => self.bitmap.covers_data(write.gfid),
            // Not every file system keeps the order of what is synced and what is not.
            Unmarked::Fsync(..) => !self.bitmap.has_notes(),
        };
        for op in ops.extract_if(.., is_covered).collect::<Vec<_>>() {
            self.start_marked(op);
        }
        if let Some(waiting) = &mut self.data.unmarked {
            waiting.append(&mut ops);
        } else if !ops.is_empty() {
            let bucket = |op: &Unmarked| if let Unmarked::Write(write, _) = op { Some(write.gfid.bucket()) } else { None };
            let buckets: Vec<_> = ops.iter().filter_map(bucket).collect();
            match self.in_bitmap(|bitmap| bitmap.begin_mark(&buckets)) {
                Ok(file) => {
                    self.data.unmarked = Some(Vec::new());
                    self.data.start(Job::Mark(ops), FileOp::Fsync { file, data_only: true });
                }
                Err(e) => ops.into_iter().for_each(|op| self.refuse(op, e)),
            }
        }
    }

    fn mark_ended(&mut self, ops: Vec<Unmarked>, result: io::Result<()>) {
        let is_marked = self.in_bitmap(|bitmap| result.map(|()| bitmap.end_mark())).is_ok();
        let mut again = Vec::new();
        for op in ops {
            match op {
                // Notes that were made meanwhile are of later changes.
                Unmarked::Fsync(..) if is_marked => self.start_marked(op),
                // A checkpoint may have cleared a write's bit meanwhile.
                _ => again.push(op),
            }
        }
        again.extend(self.data.unmarked.take().unwrap_or_default());
        self.start_when_marked(again);
    }

    fn start_marked(&mut self, op: Unmarked) {
        match op {
            Unmarked::Write(write, time) => {
                let token = write.token;
                if let Err(e) = self.unsign_and_write(write, time) {
                    self.data.done.push((token, DataDone::Write(Err(e))));
                }
            }
            Unmarked::Fsync(group, files) => self.data.start_syncs(group, files),
        }
    }

    fn refuse(&mut self, op: Unmarked, e: Errno) {
        match op {
            Unmarked::Write(write, _) => self.data.done.push((write.token, DataDone::Write(Err(e)))),
            Unmarked::Fsync(group, files) => files.iter().for_each(|_| self.data.sync_ended(group, Err(e))),
        }
    }

    fn unsign_and_write(&mut self, write: WriteOp, time: TimeSpec) -> Res<()> {
        let must_sync = self.begin_unsign(write.gfid, &write.file)?;
        let writing = self.data.writing.entry(write.gfid).or_default();
        *writing = (writing.0 + 1, writing.1.max(time));
        if must_sync {
            let (file, number) = (Arc::clone(&write.file), self.data.overlaps.begin(write.gfid));
            self.data.start(Job::Unsign(number, write), FileOp::Fsync { file, data_only: false });
        } else {
            self.write(write);
        }
        Ok(())
    }

    fn write(&mut self, write: WriteOp) {
        let Some(direct) = self.data.cache.open_direct(&write.file, write.offset, &write.data) else { return self.write_buffered(write) };
        let op = FileOp::Write { file: Arc::new(direct), offset: write.offset, data: write.data.clone() };
        self.data.start(Job::DirectWrite(write, Instant::now()), op);
    }

    /// A direct write that failed is repeated through the page cache, so a full or failing disk is reported in one way only.
    fn direct_write_ended(&mut self, write: WriteOp, began: Instant, done: &FileDone) {
        let is_complete = matches!(done, FileDone::Write(Ok(len)) if *len == write.data.len());
        self.data.cache.direct_write_ended(began, Instant::now(), is_complete);
        if !is_complete {
            return self.write_buffered(write);
        }
        let written = self.written(write.gfid, &write.file, Ok(write.data.len()));
        self.data.done.push((write.token, DataDone::Write(written.map(|(_, attr)| attr))));
    }

    fn write_buffered(&mut self, WriteOp { token, gfid, file, offset, data }: WriteOp) {
        let (len, job) = (data.len(), Job::Write { token, gfid, file: Arc::clone(&file), offset, len: data.len() });
        if len > AT_ONCE_MAX {
            self.data.start(job, FileOp::Write { file, offset, data });
        } else {
            // The ring would hand it to another thread, since blocks may have to be found for it.
            let written = file.write_at(&data, offset);
            self.job_ended(job, FileDone::Write(written));
        }
    }

    /// Marks a file's bucket dirty, before its data is changed.
    pub(super) fn mark_for_data(&mut self, gfid: Gfid) -> Res<()> {
        self.in_bitmap(|bitmap| bitmap.mark_for_data(gfid))
    }

    /// fsync of the object and, when it got a name since its last one, of the directories that hold the name and
    /// of its bucket's index directory: on file systems with one ordered journal those cost next to nothing more.
    fn start_fsync(&mut self, token: u64, gfid: Gfid, data_only: bool) -> Res<()> {
        if self.data.latched {
            return Err(Errno::EIO);
        }
        if self.data.new_names.has_overflowed() {
            self.find(gfid)?;
            return self.start_sync_all(token);
        }
        let (is_dir, file) = match self.handles.linked_file(gfid) {
            Some((file, _)) => (false, file),
            None => match self.find(gfid)?.0 {
                super::handles::Obj::Dir(dir) => (true, dir),
                super::handles::Obj::Leaf(_) => (false, self.file(gfid)?),
            },
        };
        let above = self.data.new_names.take(gfid);
        let mut files = vec![(file, data_only && above.is_empty() && !is_dir)];
        if is_dir || !above.is_empty() {
            match sys::open_dir(&self.handles.private, bucket_path(gfid.bucket()).as_bytes()) {
                Ok(bucket) => files.push((Arc::new(bucket), false)),
                Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        for parent in above {
            match self.handles.dir(parent) {
                Ok(dir) => files.push((dir, false)),
                // Removed since: so is the name.
                Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        let group = self.data.overlaps.begin(gfid);
        self.data.groups.insert(group, SyncGroup { token, gfid, left: files.len(), result: Ok(()) });
        self.start_when_marked(vec![Unmarked::Fsync(group, files)]);
        Ok(())
    }

    /// `syncfs` may take seconds and io_uring does not have it, so a worker waits for it.
    fn start_sync_all(&mut self, token: u64) -> Res<()> {
        if self.data.latched {
            return Err(Errno::EIO);
        }
        let (root, failed) = (Arc::clone(&self.handles.root), Arc::clone(&self.data.sync_fs_failed));
        let generation = self.data.new_names.next_generation();
        let sync = move || {
            let mut failed = failed.lock().unwrap_or_else(PoisonError::into_inner);
            let result = if *failed { Err(Errno::EIO) } else { sys::sync_fs(&root) };
            *failed = result.is_err();
            Finished::SyncAll { token, generation, result }
        };
        Ok(self.data.start_on_worker(true, sync)?)
    }

    fn workers_signalled(&mut self, read: &FileDone) {
        self.data.is_reading_signal = false;
        // The fallback for a missing io_uring cannot read an eventfd, so the wait happens here.
        if matches!(read, FileDone::Read(Err(e)) if e.kind() == io::ErrorKind::NotSeekable) {
            self.data.can_prefetch = false;
            let _ = (&*self.data.workers.signal()).read(&mut [0; 8]);
        }
        for finished in self.data.workers.take() {
            let (token, result) = match finished {
                Finished::Prefetch { token, outcome } => {
                    self.prefetcher.finished(outcome);
                    (token, Ok(()))
                }
                Finished::SyncAll { token, generation, result } => {
                    self.data.new_names.synced(generation);
                    (token, result)
                }
                Finished::CommitDelay(number) => {
                    self.data.expire_commit_delay(number);
                    continue;
                }
                Finished::DropBehind => {
                    self.data.is_dropping = false;
                    continue;
                }
            };
            self.data.latched |= result.is_err();
            self.data.done.push((token, DataDone::Synced(result)));
        }
        self.data.read_signal();
    }

    pub(super) fn reap_data(&mut self, out: &mut Vec<(u64, DataDone)>) {
        let mut reaped = std::mem::take(&mut self.data.reaped);
        self.data.ring.reap(&mut reaped);
        for (id, done) in reaped.drain(..) {
            let Some(job) = self.data.jobs.remove(&id) else { continue };
            self.job_ended(job, done);
        }
        self.data.reaped = reaped;
        out.append(&mut self.data.done);
    }

    fn job_ended(&mut self, job: Job, done: FileDone) {
        match (job, done) {
            (Job::Read { token }, FileDone::Read(result)) => self.data.done.push((token, DataDone::Read(result.map_err(Errno::from)))),
            (Job::Write { token, gfid, file, offset, len }, FileDone::Write(result)) => {
                let attr = self.written(gfid, &file, result.map_err(Errno::from));
                let attr = attr.and_then(|(written, attr)| {
                    // Within the file nobody could tell where it was cut.
                    let shows = written == len || attr.size == offset + written as u64;
                    if shows { Ok(attr) } else { Err(Errno::ENOSPC) }
                });
                if let Ok(attr) = &attr {
                    self.data.write_back(file, offset, len, attr.size);
                }
                self.data.done.push((token, DataDone::Write(attr)));
            }
            (Job::DirectWrite(write, began), done) => self.direct_write_ended(write, began, &done),
            (Job::WriteOut, done) => self.data.written_out(matches!(done, FileDone::Write(Ok(_)))),
            (Job::Barrier(groups), done) => {
                let result = sync_result(done);
                groups.into_iter().for_each(|group| self.data.sync_ended(group, result));
            }
            (Job::Writeback, _) => self.data.writebacks -= 1,
            (Job::Unsign(number, write), FileDone::Fsync(Ok(()))) => {
                self.data.answer_syncs(write.gfid, number, None);
                self.note_unsigned(write.gfid);
                self.write(write);
            }
            (Job::Unsign(number, write), _) => {
                self.data.latched = true;
                self.data.answer_syncs(write.gfid, number, None);
                self.fail_write(&write, Errno::EIO);
            }
            (Job::Sync { group }, FileDone::Fsync(result)) => self.data.sync_ended(group, result.map_err(Errno::from)),
            (Job::History { token, counter }, FileDone::Fsync(result)) => {
                if result.is_ok() {
                    self.history.synced(counter);
                }
                self.data.done.push((token, DataDone::Synced(result.map_err(Errno::from))));
            }
            (Job::Mark(ops), FileDone::Fsync(result)) => self.mark_ended(ops, result),
            (Job::Signal, read) => self.workers_signalled(&read),
            // The ring answered with another operation's kind: it is broken, and so is the answer.
            (Job::Read { token }, _) => self.data.done.push((token, DataDone::Read(Err(Errno::EIO)))),
            (Job::Write { token, .. }, _) => self.data.done.push((token, DataDone::Write(Err(Errno::EIO)))),
            (Job::Sync { group }, _) => self.data.sync_ended(group, Err(Errno::EIO)),
            (Job::History { token, .. }, _) => self.data.done.push((token, DataDone::Synced(Err(Errno::EIO)))),
            (Job::Mark(ops), _) => self.mark_ended(ops, Err(io::ErrorKind::InvalidData.into())),
        }
    }

    fn fail_write(&mut self, write: &WriteOp, e: Errno) {
        let failed = self.written(write.gfid, &write.file, Err(e));
        self.data.done.push((write.token, DataDone::Write(failed.map(|(_, attr)| attr))));
    }

    /// A write has ended: gives the file the write's time, whatever clock this brick has.
    fn written(&mut self, gfid: Gfid, file: &File, result: Res<usize>) -> Res<(usize, Attr)> {
        // A reader that began while the write was under way may have missed it.
        self.watched.changed(gfid);
        let mut time = None;
        if let Some((in_flight, latest)) = self.data.writing.get_mut(&gfid) {
            *in_flight -= 1;
            time = Some(*latest);
            if *in_flight == 0 {
                self.data.writing.remove(&gfid);
            }
        }
        let written = result?;
        let at = At::Fd(file);
        at.set_times(None, time)?;
        Ok((written, sys::attr(gfid, &at.stat()?)))
    }
}

fn sync_result(done: FileDone) -> Res<()> {
    if let FileDone::Fsync(result) = done { result.map_err(Errno::from) } else { Err(Errno::EIO) }
}

impl std::os::fd::AsFd for DataPath {
    fn as_fd(&self) -> std::os::fd::BorrowedFd<'_> {
        self.ring.as_fd()
    }
}
