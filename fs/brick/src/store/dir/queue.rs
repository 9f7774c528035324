//! A brick's asynchronous I/O: its ring, and its workers, whose results the ring announces too.

use super::sys::Res;
use super::workers::Workers;
use super::{data, durability::sync, prefetch::Prefetched};
use crate::store::DataDone;
use brickraft_engine::io::ring::{FileDone, FileOp, FileRing};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

const RING_ENTRIES: u32 = 256;
/// The ring's id for the read of the workers' signal. One is in flight whenever they have a job.
const SIGNAL: u64 = 0;

/// What an operation belongs to.
pub enum Job {
    Data(data::Job),
    Sync(sync::Job),
    History { token: u64, counter: u64 },
    Companion { token: u64 },
    Prefetch { token: u64, outcome: Prefetched, then: Option<data::Preparation> },
}

/// What an operation has transferred.
#[derive(Default)]
pub struct Transfer {
    pub read: Bytes,
    pub written: usize,
}

/// The operations in flight, and the replies that the store's caller has not taken yet.
pub struct IoQueue {
    /// Dropped before the ring: that ends the read of their signal, which the ring waits for.
    workers: Workers<(Job, Res<()>)>,
    is_reading_signal: bool,
    ring: FileRing,
    jobs: BTreeMap<u64, Job>,
    last_id: u64,
    reaped: Vec<(u64, FileDone)>,
    replies: Vec<(u64, DataDone)>,
}

impl IoQueue {
    pub fn new() -> io::Result<Self> {
        let (workers, ring) = (Workers::new()?, FileRing::new(RING_ENTRIES)?);
        let (jobs, reaped, replies) = Default::default();
        Ok(Self { workers, is_reading_signal: false, ring, jobs, last_id: SIGNAL, reaped, replies })
    }

    pub fn submit(&mut self, job: Job, op: FileOp) {
        self.last_id += 1;
        self.jobs.insert(self.last_id, job);
        self.ring.submit(self.last_id, op);
    }

    /// See [`FileRing::plug`].
    pub fn plug(&mut self) {
        self.ring.plug();
    }

    pub fn unplug(&mut self) -> bool {
        self.ring.unplug()
    }

    /// Submits an operation that the ring may refuse. `submit` gets its id, and returns whether it was taken.
    pub fn try_submit(&mut self, job: Job, submit: impl FnOnce(&mut FileRing, u64) -> bool) -> bool {
        self.last_id += 1;
        let is_taken = submit(&mut self.ring, self.last_id);
        self.jobs.extend(is_taken.then_some((self.last_id, job)));
        is_taken
    }

    /// Runs a blocking call on a worker; see [`Workers::submit`].
    pub fn spawn(&mut self, urgent: bool, work: impl FnOnce() -> (Job, Res<()>) + Send + 'static) -> io::Result<()> {
        self.workers.submit(urgent, work).map(|()| self.read_signal())
    }

    /// False: the work was not taken.
    pub fn spawn_prefetch(&mut self, work: impl FnOnce() -> Job + Send + 'static) -> bool {
        self.spawn(false, || (work(), Ok(()))).is_ok()
    }

    fn read_signal(&mut self) {
        if self.workers.outstanding() > 0 && !std::mem::replace(&mut self.is_reading_signal, true) {
            self.ring.submit(SIGNAL, FileOp::Read { file: self.workers.signal(), offset: 0, len: 8 });
        }
    }

    pub fn reply(&mut self, token: u64, done: DataDone) {
        self.replies.push((token, done));
    }

    /// Passes each operation that has ended to `complete`, then moves all replies to `out`.
    pub fn reap(&mut self, out: &mut Vec<(u64, DataDone)>, mut complete: impl FnMut(&mut Self, Job, Res<Transfer>)) {
        let mut reaped = std::mem::take(&mut self.reaped);
        self.ring.reap(&mut reaped);
        for (id, done) in reaped.drain(..) {
            let result = match done {
                FileDone::Read(result) => result.map(|read| Transfer { read, written: 0 }),
                FileDone::Write(result) => result.map(|written| Transfer { read: Bytes::new(), written }),
                FileDone::Fsync(result) => result.map(|()| Transfer::default()),
            };
            if let Some(job) = self.jobs.remove(&id) {
                complete(self, job, result.map_err(Into::into));
            } else if id == SIGNAL {
                self.is_reading_signal = false;
                self.workers.take().into_iter().for_each(|(job, result)| complete(self, job, result.map(|()| Transfer::default())));
                self.read_signal();
            }
        }
        self.reaped = reaped;
        out.append(&mut self.replies);
    }

    pub fn pending(&self) -> usize {
        self.jobs.len() + usize::from(self.is_reading_signal) + self.replies.len()
    }

    /// Readable when [`Self::reap`] has something.
    pub fn ready_fd(&self) -> BorrowedFd<'_> {
        self.ring.as_fd()
    }
}
