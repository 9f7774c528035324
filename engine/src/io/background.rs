//! A log directory for a thread that must keep running when the disk hangs.
//!
//! Writes go through io_uring, or through a worker thread where io_uring is forbidden. [`Io::poll_change`] runs on a thread of its
//! own. The calls that [`Io`] reserves for start-up still block.

use super::disk::DiskIo;
use super::std_io::{DetachedOp, StdIo};
use super::{Completion, DirChange, Io, IoOp};
use rustix::event::{EventfdFlags, eventfd};
use std::io;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::task::Poll;
use std::thread::JoinHandle;

/// See the module's text.
pub struct BackgroundIo {
    dir: PathBuf,
    files: DiskIo,
    /// Does the writes where there is no io_uring.
    worker: Option<Worker>,
    changing: Option<JoinHandle<io::Result<()>>>,
}

/// A thread that runs operations in order.
struct Worker {
    /// Bounded by what the log keeps in flight.
    jobs: mpsc::Sender<(u64, DetachedOp)>,
    completions: mpsc::Receiver<Completion>,
    /// An eventfd that the thread signals after each completion.
    signal: OwnedFd,
    in_flight: usize,
    done: Vec<Completion>,
}

fn worker_gone() -> io::Error {
    io::Error::other("the log's writer thread has ended")
}

impl Worker {
    fn start() -> io::Result<Self> {
        let signal = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let (jobs, queue) = mpsc::channel::<(u64, DetachedOp)>();
        let (finished, completions) = mpsc::channel();
        let wake = signal.try_clone()?;
        std::thread::Builder::new().name("log-writer".into()).spawn(move || {
            for (token, op) in queue {
                if finished.send(op.run(token)).is_err() {
                    return;
                }
                // It fails only when the counter is full, and then the reader is woken anyway.
                #[allow(clippy::host_endian_bytes, reason = "an eventfd takes the kernel's byte order")]
                let _ = rustix::io::write(&wake, &1_u64.to_ne_bytes());
            }
        })?;
        Ok(Self { jobs, completions, signal, in_flight: 0, done: Vec::new() })
    }

    fn reap(&mut self, out: &mut Vec<Completion>) {
        if self.in_flight > 0 {
            // Resets the counter; it fails when that is zero.
            let _ = rustix::io::read(&self.signal, &mut [0_u8; 8]);
        }
        let before = self.done.len();
        self.done.extend(self.completions.try_iter());
        self.in_flight -= self.done.len() - before;
        out.append(&mut self.done);
    }

    fn wait(&mut self) -> io::Result<()> {
        if self.done.is_empty() && self.in_flight > 0 {
            self.done.push(self.completions.recv().map_err(|_| worker_gone())?);
            self.in_flight -= 1;
        }
        Ok(())
    }
}

impl Drop for Worker {
    /// No write may land after the log was opened again.
    fn drop(&mut self) {
        self.completions.iter().take(self.in_flight).for_each(drop);
    }
}

impl Drop for BackgroundIo {
    fn drop(&mut self) {
        if let Some(thread) = self.changing.take() {
            let _ = thread.join();
        }
    }
}

impl BackgroundIo {
    /// Makes `dir` if need be, and opens it as [`DiskIo::open`] does.
    ///
    /// # Errors
    /// When the directory cannot be made or opened, or a thread cannot be started.
    pub fn open(dir: &Path) -> io::Result<Self> {
        Self::over(dir, DiskIo::open(dir)?)
    }

    fn over(dir: &Path, files: DiskIo) -> io::Result<Self> {
        let worker = matches!(files, DiskIo::Std(_)).then(Worker::start).transpose()?;
        Ok(Self { dir: dir.to_owned(), files, worker, changing: None })
    }
}

impl Io for BackgroundIo {
    type File = usize;

    fn list(&mut self) -> io::Result<Vec<String>> {
        self.files.list()
    }
    fn open(&mut self, name: &str, create: bool) -> io::Result<usize> {
        Io::open(&mut self.files, name, create)
    }
    fn close(&mut self, file: usize) {
        self.files.close(file);
    }
    fn len(&mut self, file: usize) -> io::Result<u64> {
        self.files.len(file)
    }
    fn read_at(&mut self, file: usize, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        self.files.read_at(file, offset, buf)
    }
    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(from, to)
    }
    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.files.remove(name)
    }

    fn poll_change(&mut self, change: &DirChange) -> Poll<io::Result<()>> {
        if let Some(thread) = self.changing.take_if(|thread| thread.is_finished()) {
            return Poll::Ready(thread.join().unwrap_or_else(|_| Err(worker_gone())));
        }
        if self.changing.is_none() {
            let (dir, change) = (self.dir.clone(), change.clone());
            let run = move || match StdIo::open(&dir)?.poll_change(&change) {
                Poll::Ready(result) => result,
                Poll::Pending => unreachable!("StdIo blocks"),
            };
            self.changing = Some(std::thread::Builder::new().name("log-files".into()).spawn(run)?);
        }
        Poll::Pending
    }

    fn submit(&mut self, token: u64, op: IoOp<usize>) -> io::Result<()> {
        let (Some(worker), DiskIo::Std(files)) = (&mut self.worker, &self.files) else { return self.files.submit(token, op) };
        worker.jobs.send((token, files.detach(op))).map_err(|_| worker_gone())?;
        worker.in_flight += 1;
        Ok(())
    }

    fn reap(&mut self, out: &mut Vec<Completion>) -> io::Result<()> {
        let Some(worker) = &mut self.worker else { return self.files.reap(out) };
        worker.reap(out);
        Ok(())
    }

    fn wait(&mut self) -> io::Result<()> {
        match &mut self.worker {
            Some(worker) => worker.wait(),
            None => self.files.wait(),
        }
    }

    fn readiness(&self) -> Option<BorrowedFd<'_>> {
        self.worker.as_ref().map(|worker| worker.signal.as_fd()).or_else(|| self.files.readiness())
    }

    fn describe(&self) -> String {
        self.files.describe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::conformance;
    use crate::types::{Entry, EntryKind, GroupId, Index, Term};
    use crate::wal::{LogBatch, SnapshotMark, Wal, WalConfig};

    fn without_uring(dir: &Path) -> BackgroundIo {
        BackgroundIo::over(dir, DiskIo::Std(Box::new(StdIo::open(dir).unwrap()))).unwrap()
    }

    const WAYS: [fn(&Path) -> BackgroundIo; 2] = [|dir| BackgroundIo::open(dir).unwrap(), without_uring];

    #[test]
    fn conforms_with_and_without_io_uring() {
        for open in WAYS {
            conformance::check(&mut open(tempfile::tempdir().unwrap().path()));
        }
    }

    #[test]
    fn a_log_creates_recycles_and_removes_segments_in_the_background() {
        for open in WAYS {
            let dir = tempfile::tempdir().unwrap();
            let config = WalConfig { segment_bytes: 64 << 10, log_id: 7, ..WalConfig::default() };
            let (mut wal, _) = Wal::recover(open(dir.path()), config.clone()).unwrap();
            for i in 1..=100 {
                let entry = Entry { term: Term(1), index: Index(i), kind: EntryKind::Normal, data: vec![1; 8000].into() };
                let snapshot = (i % 40 == 0).then(|| SnapshotMark { index: Index(i - 1), term: Term(1) });
                wal.append(GroupId(1), LogBatch { hard_state: None, entries: &[entry], snapshot }).unwrap();
                wal.flush().unwrap();
            }
            drop(wal);
            assert!(std::fs::read_dir(dir.path()).unwrap().count() < 10);
            let (_, recovered) = Wal::recover(open(dir.path()), config).unwrap();
            assert_eq!(recovered.groups[&GroupId(1)].entries.last().map(|e| e.index), Some(Index(100)));
        }
    }
}
