//! Counts the kernel's requests and their latencies, with atomics only.

use super::Connection;
use super::filesystem::Res;
use super::wire::opcode::*;
use brickraft_engine::histogram::{Histogram, HistogramView};
use brickraft_vocabulary::caller::ELSEWHERE;
use brickraft_vocabulary::translator::PendingRead;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// The operations that users see, each with its opcodes.
const OPERATIONS: &[(&str, &[u32])] = &[
    ("lookup", &[LOOKUP]),
    ("getattr", &[GETATTR]),
    ("read", &[READ]),
    ("write", &[WRITE]),
    ("open", &[OPEN]),
    ("flush", &[FLUSH]),
    ("release", &[RELEASE, RELEASEDIR]),
    ("getxattr", &[GETXATTR]),
    ("create", &[CREATE, TMPFILE, MKNOD]),
    ("setattr", &[SETATTR]),
    ("fsync", &[FSYNC, FSYNCDIR, SYNCFS]),
    ("lock", &[GETLK, SETLK, SETLKW]),
    ("opendir", &[OPENDIR]),
    ("readdir", &[READDIR, READDIRPLUS]),
    ("unlink", &[UNLINK]),
    ("rename", &[RENAME, RENAME2]),
    ("mkdir", &[MKDIR]),
    ("rmdir", &[RMDIR]),
    ("link", &[LINK]),
    ("symlink", &[SYMLINK]),
    ("readlink", &[READLINK]),
    ("setxattr", &[SETXATTR]),
    ("listxattr", &[LISTXATTR]),
    ("removexattr", &[REMOVEXATTR]),
    ("statfs", &[STATFS]),
    ("fallocate", &[FALLOCATE]),
    ("lseek", &[LSEEK]),
    ("copy_file_range", &[COPY_FILE_RANGE]),
    ("ioctl", &[IOCTL]),
];

/// The latencies and the number of errors of each of [`OPERATIONS`].
#[derive(Debug)]
pub(super) struct Counters([(Histogram, AtomicU64); OPERATIONS.len()]);

impl Default for Counters {
    fn default() -> Self {
        Self(std::array::from_fn(|_| (Histogram::of_operations(), AtomicU64::new(0))))
    }
}

impl Counters {
    /// Counts a request, unless it is to be served again by another thread.
    pub(super) fn record<T>(&self, opcode: u32, began: Instant, result: &Res<T>) {
        if !matches!(result, Err(ELSEWHERE))
            && let Some((_, (latencies, errors))) = OPERATIONS.iter().zip(&self.0).find(|((_, opcodes), _)| opcodes.contains(&opcode))
        {
            latencies.record(began.elapsed());
            if result.is_err() {
                errors.fetch_add(1, Relaxed);
            }
        }
    }

    /// Counts a read when it completes.
    pub(super) fn timed(self: &Arc<Self>, read: Box<dyn PendingRead>) -> Box<dyn PendingRead> {
        Box::new(TimedRead { read, counters: Arc::clone(self), began: Instant::now() })
    }
}

struct TimedRead {
    read: Box<dyn PendingRead>,
    counters: Arc<Counters>,
    began: Instant,
}

impl PendingRead for TimedRead {
    fn buffer(&mut self) -> &mut [u8] {
        self.read.buffer()
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        self.counters.record(READ, self.began, &len.ok_or(ELSEWHERE));
        self.read.complete(len);
    }
}

impl Connection {
    /// For each kind of request that this process has answered: its name, its latencies, and how many failed.
    pub fn operations(&self) -> impl Iterator<Item = (&'static str, HistogramView, u64)> {
        let all = OPERATIONS.iter().zip(&self.dispatcher.counters.0);
        all.map(|((name, _), (latencies, errors))| (*name, latencies.view(), errors.load(Relaxed))).filter(|(_, view, _)| view.count > 0)
    }
}
