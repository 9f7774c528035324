//! Executes fsync and syncfs requests.

use super::barrier::Barrier;
use super::commit::{Action, Commit, Fsync};
use super::new_names::{NewNames, Parent};
use super::sync_errors::Overlaps;
use crate::store::DataDone;
use crate::store::dir::namespace::index::{Index, Obj, open_bucket};
use crate::store::dir::queue::{IoQueue, Job::Sync};
use crate::store::dir::sys::{self, Res};
use brickraft_engine::io::ring::FileOp;
use brickraft_vocabulary::fop::{Errno, Gfid, if_any};
use std::collections::BTreeMap;
use std::fs::File;
use std::sync::{Arc, Mutex, PoisonError};

/// An operation in flight.
pub enum Job {
    /// With the requests that it counts for: one, or for the [`Barrier`] that of each fsync which it replaces.
    Fsync(Vec<u64>),
    /// The data of a file in the [`Commit`].
    WriteOut,
    CommitDelay(u64),
    /// With its token, and its generation of [`NewNames`].
    SyncFs(u64, u64),
}

/// A request to sync one object, which can take several fsyncs.
struct Request {
    token: u64,
    gfid: Gfid,
    fsyncs_left: usize,
    result: Res<()>,
}

/// The syncs in flight, and the names that need one.
#[derive(Default)]
pub struct Syncs {
    requests: BTreeMap<u64, Request>,
    new_names: NewNames,
    commit: Commit,
    barrier: Option<Barrier>,
    uses_barrier: bool,
    overlaps: Overlaps<(u64, Res<()>)>,
    /// Held during a `syncfs`; true once one has failed. The kernel reports an error to only one of several at a time.
    sync_fs_failed: Arc<Mutex<bool>>,
    /// A sync has failed. The kernel reports lost writes only once, so no later sync may succeed.
    is_latched: bool,
}

impl Syncs {
    pub(super) fn new(private: &File) -> Self {
        Self { barrier: Barrier::open(private), ..Self::default() }
    }

    pub const fn use_barrier(&mut self, is_on: bool) {
        self.uses_barrier = is_on;
    }

    /// Where changes report the names that a later fsync must cover.
    pub const fn new_names(&mut self) -> &mut NewNames {
        &mut self.new_names
    }

    /// See [`Commit::clusters_next`].
    pub fn clusters_next(&mut self) -> bool {
        self.commit.clusters_next()
    }

    /// A blocking sync has failed.
    pub const fn latch(&mut self) {
        self.is_latched = true;
    }

    pub(super) const fn check_latch(&self) -> Res<()> {
        if self.is_latched { Err(Errno::EIO) } else { Ok(()) }
    }

    /// Registers a request, and returns the fsyncs to [start](Self::start): of the object and, if it has new names, of their directories
    /// and of its bucket in the index. `None`: there were too many new names to track, so the whole brick must be synced.
    pub fn prepare(&mut self, index: &mut Index, token: u64, gfid: Gfid, data_only: bool) -> Res<Option<Vec<Fsync>>> {
        self.check_latch()?;
        if self.new_names.has_overflowed() {
            return index.find(gfid).map(|_| None);
        }
        let (is_dir, file) = match index.linked_file(gfid) {
            Some((file, _)) => (false, file),
            None => match index.find(gfid)?.0 {
                Obj::Dir(dir) => (true, dir),
                Obj::Leaf(_) => (false, index.file(gfid)?),
            },
        };
        let (mut files, parents) = (vec![file], self.new_names.take(gfid));
        let covers_names = is_dir || !parents.is_empty();
        if covers_names {
            files.extend(open_bucket(index.private(), gfid.bucket())?.map(Arc::new));
        }
        for parent in parents {
            // If it has been removed, so has the name.
            files.extend(if_any(match parent {
                Parent::Dir(dir) => index.dir(dir),
                Parent::Shard(shard) => index.far.open_shard(shard),
            })?);
        }
        if gfid == Gfid::FAR {
            // A later request does not take them again, but `overlaps` holds its reply until this one has ended.
            files.extend(index.far.take_unsynced()?);
        }
        let number = self.overlaps.begin(gfid);
        self.requests.insert(number, Request { token, gfid, fsyncs_left: files.len(), result: Ok(()) });
        Ok(Some(files.into_iter().map(|file| (number, file, data_only && !covers_names)).collect()))
    }

    pub fn start(&mut self, queue: &mut IoQueue, fsyncs: Vec<Fsync>) {
        // A new file is synced together with its directories. Even for a lone writer, the barrier needs fewer flushes than those fsyncs.
        let is_alone = self.requests.len() == 1 && (fsyncs.len() == 1 || self.barrier.is_none() || !self.uses_barrier);
        let action = self.commit.add(fsyncs, is_alone);
        self.run(queue, action);
    }

    /// `syncfs` may take seconds and io_uring does not have it, so a worker waits for it.
    pub fn sync_all(&mut self, queue: &mut IoQueue, root: Arc<File>, token: u64) -> Res<()> {
        self.check_latch()?;
        let (failed, generation) = (Arc::clone(&self.sync_fs_failed), self.new_names.next_generation());
        Ok(queue.spawn(true, move || {
            let mut failed = failed.lock().unwrap_or_else(PoisonError::into_inner);
            let result = if *failed { Err(Errno::EIO) } else { sys::sync_fs(&root) };
            *failed = result.is_err();
            (Sync(Job::SyncFs(token, generation)), result)
        })?)
    }

    fn run(&mut self, queue: &mut IoQueue, action: Action) {
        match action {
            Action::Write(file) => {
                if !queue.try_submit(Sync(Job::WriteOut), |ring, id| ring.write_out(id, file)) {
                    // Without io_uring the fsync writes the data.
                    self.barrier = None;
                    self.complete(queue, Job::WriteOut, Ok(()));
                }
            }
            Action::Delay(number, delay) => {
                let wait = move || {
                    std::thread::sleep(delay);
                    (Sync(Job::CommitDelay(number)), Ok(()))
                };
                if queue.spawn(true, wait).is_err() {
                    self.complete(queue, Job::CommitDelay(number), Ok(()));
                }
            }
            Action::SyncWritten(fsyncs) => {
                let barrier = self.barrier.as_ref().filter(|_| self.uses_barrier);
                let Some(file) = barrier.and_then(Barrier::place) else { return self.run(queue, Action::Sync(fsyncs)) };
                let requests = fsyncs.into_iter().map(|(request, ..)| request).collect();
                queue.submit(Sync(Job::Fsync(requests)), FileOp::Fsync { file, data_only: false });
            }
            Action::Sync(fsyncs) => {
                for (request, file, data_only) in fsyncs {
                    queue.submit(Sync(Job::Fsync(vec![request])), FileOp::Fsync { file, data_only });
                }
            }
        }
    }

    pub fn complete(&mut self, queue: &mut IoQueue, job: Job, result: Res<()>) {
        self.is_latched |= result.is_err();
        match job {
            Job::Fsync(requests) => requests.into_iter().for_each(|request| self.fsync_ended(queue, request, result)),
            Job::WriteOut => self.commit.written().into_iter().for_each(|action| self.run(queue, action)),
            Job::CommitDelay(number) => self.commit.expire(number).into_iter().for_each(|action| self.run(queue, action)),
            Job::SyncFs(token, generation) => {
                self.new_names.synced(generation);
                queue.reply(token, DataDone::Synced(result));
            }
        }
    }

    /// One fsync of a request has ended, or cannot start.
    pub fn fsync_ended(&mut self, queue: &mut IoQueue, number: u64, result: Res<()>) {
        let Some(request) = self.requests.get_mut(&number) else { return };
        self.is_latched |= result.is_err();
        request.result = result.and(request.result);
        request.fsyncs_left -= 1;
        if let Request { fsyncs_left: 0, token, gfid, result } = *request {
            self.requests.remove(&number);
            self.commit.synced(number);
            self.reply(queue, gfid, number, Some((token, result)));
        }
    }

    /// Registers an fsync that no request has asked for, because it may take a request's error. Returns its number.
    pub fn begin_internal(&mut self, gfid: Gfid) -> u64 {
        self.overlaps.begin(gfid)
    }

    pub fn end_internal(&mut self, queue: &mut IoQueue, gfid: Gfid, number: u64, is_ok: bool) {
        self.is_latched |= !is_ok;
        self.reply(queue, gfid, number, None);
    }

    /// Sends the replies that are final now that this sync has ended. `own` has its request's token and result.
    fn reply(&mut self, queue: &mut IoQueue, gfid: Gfid, number: u64, own: Option<(u64, Res<()>)>) {
        let latch = self.check_latch();
        self.overlaps.end(gfid, number, own).for_each(|(token, result)| queue.reply(token, DataDone::Synced(result.and(latch))));
    }
}
