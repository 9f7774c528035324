//! A ring for the data files of a brick: reads, writes and syncs of any open file.

mod threads;

use super::uring::{Driver, Finished, Work, WriteBuf};
use bytes::Bytes;
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use threads::ThreadRing;

/// An operation on a file.
#[derive(Debug)]
pub enum FileOp {
    /// Reads `len` bytes; fewer only at the end of the file.
    Read {
        /// From where.
        file: Arc<File>,
        /// In bytes.
        offset: u64,
        /// How many bytes.
        len: u32,
    },
    /// Writes `data`, as write(2): less than all of it where the disk is full. Not durable by itself.
    Write {
        /// Where to.
        file: Arc<File>,
        /// In bytes.
        offset: u64,
        /// What.
        data: Bytes,
    },
    /// fsync, or fdatasync with `data_only`.
    Fsync {
        /// Which file or directory.
        file: Arc<File>,
        /// fdatasync.
        data_only: bool,
    },
}

/// The end of a [`FileOp`].
#[derive(Debug)]
pub enum FileDone {
    /// The bytes read.
    Read(io::Result<Bytes>),
    /// How many bytes were written.
    Write(io::Result<usize>),
    /// Durable, or an error that must not be answered by another try.
    Fsync(io::Result<()>),
}

/// Submits at once; polls readable (see [`super::uring::Readiness`] for tokio) when [`Self::reap`] may have something.
/// Where io_uring is forbidden, it writes inside `submit`, and reads and syncs on threads. Dropping it waits for what is in flight.
pub struct FileRing {
    inner: Inner,
    scratch: Vec<Finished>,
}

enum Inner {
    Uring(Box<Driver>),
    Threads(ThreadRing),
}

impl FileRing {
    /// A ring with up to `entries` operations in flight; more are queued.
    ///
    /// # Errors
    /// When neither a ring nor its fallback can be made (descriptors or memory are used up).
    pub fn new(entries: u32) -> io::Result<Self> {
        match Driver::new(entries) {
            Ok(driver) => Ok(Self { inner: Inner::Uring(Box::new(driver)), scratch: Vec::new() }),
            Err(e) => {
                tracing::warn!(error = %e, "io_uring is not available; data files use ordinary system calls");
                Self::without_uring()
            }
        }
    }

    /// The fall-back, for tests and for those who want it.
    ///
    /// # Errors
    /// When no pipe or thread can be made.
    pub fn without_uring() -> io::Result<Self> {
        Ok(Self { inner: Inner::Threads(ThreadRing::new()?), scratch: Vec::new() })
    }

    /// Starts `op`; its end comes out of [`Self::reap`] with `token`.
    pub fn submit(&mut self, token: u64, op: FileOp) {
        match &mut self.inner {
            Inner::Uring(driver) => {
                let work = match op {
                    FileOp::Read { file, offset, len } => Work::Read { file, offset, buf: vec![0; len as usize] },
                    FileOp::Write { file, offset, data } => {
                        Work::Write { file, offset, buf: WriteBuf::Bytes(data), dsync: false, short: true }
                    }
                    FileOp::Fsync { file, data_only } => Work::Fsync { file, data_only },
                };
                // The driver keeps the work queued; a broken ring is reported by its descriptor never
                // getting ready, so say it loudly here.
                if let Err(e) = driver.submit(token, work) {
                    tracing::error!(error = %e, "io_uring_enter failed");
                }
            }
            Inner::Threads(ring) => ring.submit(token, op),
        }
    }

    /// Holds small operations back until [`Self::unplug`], which submits them with one system call. The caller must not wait meanwhile.
    pub fn plug(&mut self) {
        if let Inner::Uring(driver) = &mut self.inner {
            driver.plug();
        }
    }

    /// Returns whether anything was held back. Reads of cached data have ended by then.
    pub fn unplug(&mut self) -> bool {
        let Inner::Uring(driver) = &mut self.inner else { return false };
        driver.unplug().inspect_err(|e| tracing::error!(error = %e, "io_uring_enter failed")).unwrap_or(false)
    }

    /// Starts writing a range's dirty pages to the disk, and ends as [`FileDone::Write`] of no bytes. It is only a hint. False: it was
    /// not taken, because it would block.
    pub fn start_writeback(&mut self, token: u64, file: Arc<File>, offset: u64, len: u32) -> bool {
        self.submit_optional(token, Work::Writeback { file, offset, len, waits: false })
    }

    /// The same for a whole file, but it ends when the pages are written. Its error is not reported again by the next fsync.
    pub fn write_out(&mut self, token: u64, file: Arc<File>) -> bool {
        self.submit_optional(token, Work::Writeback { file, offset: 0, len: 0, waits: true })
    }

    fn submit_optional(&mut self, token: u64, work: Work) -> bool {
        let Inner::Uring(driver) = &mut self.inner else { return false };
        if let Err(e) = driver.submit(token, work) {
            tracing::error!(error = %e, "io_uring_enter failed");
        }
        true
    }

    /// Appends what has ended to `out`. Never blocks.
    pub fn reap(&mut self, out: &mut Vec<(u64, FileDone)>) {
        match &mut self.inner {
            Inner::Uring(driver) => {
                if let Err(e) = driver.reap(&mut self.scratch) {
                    tracing::error!(error = %e, "io_uring_enter failed");
                }
                out.extend(self.scratch.drain(..).map(|(token, result, work)| (token, file_done(result, work))));
            }
            Inner::Threads(ring) => ring.reap(out),
        }
    }

    /// Blocks until [`Self::reap`] has something; returns at once when nothing is pending.
    ///
    /// # Errors
    /// When the ring is broken.
    pub fn wait(&mut self) -> io::Result<()> {
        match &mut self.inner {
            Inner::Uring(driver) => driver.wait(),
            Inner::Threads(ring) => ring.wait(),
        }
    }

    /// Operations submitted and not reaped yet.
    #[must_use]
    pub fn pending(&self) -> usize {
        match &self.inner {
            Inner::Uring(driver) => driver.pending(),
            Inner::Threads(ring) => ring.pending(),
        }
    }
}

impl AsRawFd for FileRing {
    fn as_raw_fd(&self) -> RawFd {
        self.as_fd().as_raw_fd()
    }
}

impl AsFd for FileRing {
    fn as_fd(&self) -> BorrowedFd<'_> {
        match &self.inner {
            Inner::Uring(driver) => driver.as_fd(),
            Inner::Threads(ring) => ring.as_fd(),
        }
    }
}

fn file_done(result: io::Result<usize>, work: Work) -> FileDone {
    match work {
        Work::Read { buf, .. } => FileDone::Read(result.map(|_| Bytes::from(buf))),
        Work::Write { .. } | Work::Writeback { .. } => FileDone::Write(result),
        Work::Fsync { .. } => FileDone::Fsync(result.map(|_| ())),
    }
}

fn run_now(op: FileOp) -> FileDone {
    match op {
        FileOp::Read { file, offset, len } => {
            let mut buf = vec![0; len as usize];
            let read = match read_full(&file, offset, &mut buf) {
                // io_uring ignores the offset for an eventfd too.
                Err(e) if e.kind() == io::ErrorKind::NotSeekable => (&*file).read_exact(&mut buf).map(|()| buf.len()),
                read => read,
            };
            FileDone::Read(read.map(|n| {
                buf.truncate(n);
                Bytes::from(buf)
            }))
        }
        FileOp::Write { file, offset, data } => FileDone::Write(write_some(&file, offset, &data)),
        FileOp::Fsync { file, data_only } => FileDone::Fsync(if data_only { file.sync_data() } else { file.sync_all() }),
    }
}

/// Writes until all is written or nothing more can be; an error counts when nothing was.
fn write_some(file: &File, offset: u64, data: &[u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < data.len() {
        match file.write_at(&data[done..], offset + done as u64) {
            Ok(0) if done == 0 => return Err(io::ErrorKind::WriteZero.into()),
            Ok(0) => break,
            Ok(n) => done += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(_) if done > 0 => break,
            Err(e) => return Err(e),
        }
    }
    Ok(done)
}

/// Reads until `buf` is full or the file ends.
pub(super) fn read_full(file: &File, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], offset + done as u64) {
            Ok(0) => break,
            Ok(n) => done += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(done)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(ring: &mut FileRing) -> Vec<(u64, FileDone)> {
        let mut out = Vec::new();
        while ring.pending() > 0 {
            ring.wait().unwrap();
            ring.reap(&mut out);
        }
        out.sort_by_key(|(token, _)| *token);
        out
    }

    fn exercise(mut ring: FileRing) {
        let file = Arc::new(tempfile::tempfile().unwrap());
        // More than the ring has entries: the rest is queued, nothing is refused.
        for i in 0..40_u64 {
            let data = Bytes::from(vec![u8::try_from(i).unwrap(); 1000]);
            ring.submit(i, FileOp::Write { file: file.clone(), offset: i * 1000, data });
        }
        for (_, done) in drain(&mut ring) {
            assert!(matches!(done, FileDone::Write(Ok(1000))));
        }
        ring.submit(1, FileOp::Fsync { file: file.clone(), data_only: true });
        ring.submit(2, FileOp::Read { file: file.clone(), offset: 39_500, len: 4096 });
        ring.submit(3, FileOp::Read { file: file.clone(), offset: 7_500, len: 1000 });
        ring.submit(4, FileOp::Read { file, offset: 99_999, len: 10 });
        let done = drain(&mut ring);
        assert!(matches!(&done[0].1, FileDone::Fsync(Ok(()))));
        assert!(matches!(&done[1].1, FileDone::Read(Ok(b)) if b.len() == 500), "short only at the end of the file");
        assert!(matches!(&done[2].1, FileDone::Read(Ok(b)) if b[..500] == [7; 500] && b[500..] == [8; 500]));
        assert!(matches!(&done[3].1, FileDone::Read(Ok(b)) if b.is_empty()));
    }

    #[test]
    fn ring_reads_back_what_it_wrote() {
        exercise(FileRing::new(8).unwrap());
    }

    #[test]
    fn a_plug_holds_back_small_operations_only() {
        let (mut ring, file) = (FileRing::new(8).unwrap(), Arc::new(tempfile::tempfile().unwrap()));
        let write = |len: usize| FileOp::Write { file: file.clone(), offset: 0, data: vec![1; len].into() };
        let mut done = Vec::new();
        ring.plug();
        ring.submit(1, write(10));
        ring.reap(&mut done);
        assert!(matches!(ring.inner, Inner::Threads(_)) || (done.is_empty() && file.metadata().unwrap().len() == 0 && ring.unplug()));
        ring.plug();
        ring.submit(2, write(1 << 20));
        assert!(!ring.unplug());
        assert_eq!(done.len() + drain(&mut ring).len(), 2);
    }

    #[test]
    fn fall_back_reads_back_what_it_wrote() {
        exercise(FileRing::without_uring().unwrap());
    }

    #[test]
    fn operations_that_wait_hold_up_no_other() {
        use rustix::event::{EventfdFlags, eventfd};
        for mut ring in [FileRing::new(8).unwrap(), FileRing::without_uring().unwrap()] {
            let events = [(); 4].map(|()| Arc::new(File::from(eventfd(0, EventfdFlags::CLOEXEC).unwrap())));
            events.iter().for_each(|event| ring.submit(1, FileOp::Read { file: event.clone(), offset: 0, len: 8 }));
            ring.submit(2, FileOp::Fsync { file: Arc::new(tempfile::tempfile().unwrap()), data_only: false });
            let mut first = Vec::new();
            ring.wait().unwrap();
            ring.reap(&mut first);
            events.iter().for_each(|event| assert_eq!(rustix::io::write(event, &[1; 8]), Ok(8)));
            assert!(matches!(first[..], [(2, FileDone::Fsync(Ok(())))]), "{first:?}");
            assert_eq!(drain(&mut ring).iter().filter(|(_, done)| matches!(done, FileDone::Read(Ok(b)) if b[..] == [1; 8])).count(), 4);
        }
    }

    #[test]
    fn errors_come_back_as_errors() {
        for mut ring in [FileRing::new(8).unwrap(), FileRing::without_uring().unwrap()] {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("f");
            std::fs::write(&path, b"x").unwrap();
            let file = Arc::new(File::open(&path).unwrap());
            ring.submit(9, FileOp::Write { file, offset: 0, data: Bytes::from_static(b"y") });
            assert!(matches!(drain(&mut ring).as_slice(), [(9, FileDone::Write(Err(_)))]));
        }
    }

    /// The limit of a process on the size of its files stands for a disk that has no more room.
    #[test]
    fn a_write_that_is_cut_short_answers_with_what_was_written() {
        for mut ring in [FileRing::new(8).unwrap(), FileRing::without_uring().unwrap()] {
            let file = Arc::new(tempfile::tempfile().unwrap());
            let end = largest_file(&file);
            let data = Bytes::from(vec![7; 3 << 12]);
            ring.submit(1, FileOp::Write { file: file.clone(), offset: end - (2 << 12), data: data.clone() });
            assert!(matches!(drain(&mut ring).as_slice(), [(1, FileDone::Write(Ok(n)))] if *n == 2 << 12));
            ring.submit(2, FileOp::Write { file, offset: end, data });
            assert!(matches!(drain(&mut ring).as_slice(), [(2, FileDone::Write(Err(_)))]));
        }
    }

    /// Where the file system lets no file grow any further.
    fn largest_file(file: &File) -> u64 {
        let (mut fits, mut fails) = (0, i64::MAX as u64);
        while fails - fits > 1 {
            let middle = fits + (fails - fits) / 2;
            if file.set_len(middle).is_ok() { fits = middle } else { fails = middle }
        }
        file.set_len(0).unwrap();
        fits
    }

    #[test]
    fn dropping_waits_for_what_is_in_flight() {
        let file = Arc::new(tempfile::tempfile().unwrap());
        let mut ring = FileRing::new(8).unwrap();
        for i in 0..8 {
            ring.submit(i, FileOp::Write { file: file.clone(), offset: i << 20, data: Bytes::from(vec![1; 1 << 20]) });
        }
        drop(ring);
        assert_eq!(file.metadata().unwrap().len(), 8 << 20);
    }

    #[tokio::test]
    async fn is_ready_for_tokio() {
        for mut ring in [FileRing::new(8).unwrap(), FileRing::without_uring().unwrap()] {
            let readiness = crate::io::uring::Readiness::new(&ring).unwrap();
            let file = Arc::new(tempfile::tempfile().unwrap());
            for round in 0..20 {
                ring.submit(round, FileOp::Write { file: file.clone(), offset: 0, data: Bytes::from_static(b"abc") });
                ring.submit(round, FileOp::Fsync { file: file.clone(), data_only: false });
                let mut out = Vec::new();
                while out.len() < 2 {
                    readiness.ready().await.unwrap();
                    ring.reap(&mut out);
                }
            }
        }
    }
}
