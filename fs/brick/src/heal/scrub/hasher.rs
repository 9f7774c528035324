//! Reads and sums files on a thread of its own, hosted by tokio-uring: reads that miss the page cache would hold up a brick's
//! thread. This is an edge: it has a thread and a clock, and the caller decides what to do with the sums.
//! Where io_uring is forbidden, the reads run on tokio's blocking threads.

use super::content::ContentSum;
use crate::checksums::sums_of;
use crate::heal::CHUNK_BYTES;
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::task::{LocalSet, spawn_blocking, spawn_local};
use tokio::time::Instant;
use tokio_uring::buf::BoundedBuf;

/// Most files that wait to be read, or are.
const JOBS_MAX: usize = 64;
/// Bytes in one read.
const READ_BYTES: usize = 4 * CHUNK_BYTES as usize;
/// The same for block checksums. The kernel evicts only whole folios, which can have 2 MiB.
const BLOCKS_READ_BYTES: u64 = 4 << 20;

/// How a file is read.
#[derive(Clone, Copy, Debug)]
pub struct Reading {
    /// Bytes a second, at most.
    pub rate: u64,
    /// Make it durable first.
    pub sync: bool,
}

/// Starts on the thread, and is told whether that has a ring.
type Job = Box<dyn FnOnce(bool) + Send>;

/// The thread. It ends when the last handle is dropped, after the files that it is at.
#[derive(Clone)]
pub struct Hasher(mpsc::Sender<Job>);

impl Hasher {
    /// Starts the thread.
    ///
    /// # Errors
    /// No thread can be had.
    pub fn start() -> io::Result<Self> {
        // Not `tokio_uring::start`, which panics where the kernel has no ring for us.
        Self::start_on(|| tokio_uring::Runtime::new(&tokio_uring::builder()).ok())
    }

    fn start_on(ring: fn() -> Option<tokio_uring::Runtime>) -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel(JOBS_MAX);
        std::thread::Builder::new().name("brickraft-scrub".into()).spawn(move || serve(ring(), queue))?;
        Ok(Self(jobs))
    }

    /// The sum of a file's content ([`ContentSum`]) and the number of bytes read. Size and mtime must be looked at before and
    /// after. What the disk has counts, so the page cache is emptied of the file before, and after for the sake of others.
    ///
    /// # Errors
    /// The disk's.
    pub async fn hash(&self, file: File, reading: Reading) -> io::Result<(u128, u64)> {
        self.run(file, move |file| hash(file, reading)).await
    }

    /// The checksums of the next 4 MiB of blocks from `first` on, as the disk has them. They are `NO_SUM` if it cannot read them.
    ///
    /// # Errors
    /// Any other failure.
    pub async fn block_sums(&self, file: File, first: u64) -> io::Result<Vec<u32>> {
        self.run(file, move |file| block_sums(file, first * BLOCK_BYTES)).await
    }

    async fn run<T: Send + 'static, F: Future<Output = io::Result<T>> + 'static>(
        &self,
        file: File,
        work: impl FnOnce(Reader) -> F + Send + 'static,
    ) -> io::Result<T> {
        let gone = || io::Error::other("the scrub's reader thread has stopped");
        let (answer, answered) = oneshot::channel();
        let job = move |has_ring| match Reader::new(file, has_ring) {
            Ok(reader) => drop(spawn_local(async move { drop(answer.send(work(reader).await)) })),
            Err(e) => drop(answer.send(Err(e))),
        };
        self.0.send(Box::new(job)).await.map_err(|_| gone())?;
        answered.await.map_err(|_| gone())?
    }
}

fn serve(ring: Option<tokio_uring::Runtime>, mut queue: mpsc::Receiver<Job>) -> io::Result<()> {
    let jobs = async {
        while let Some(job) = queue.recv().await {
            job(ring.is_some());
        }
    };
    match &ring {
        Some(runtime) => runtime.block_on(jobs),
        None => LocalSet::new().block_on(&tokio::runtime::Builder::new_current_thread().enable_time().build()?, jobs),
    }
    Ok(())
}

/// A file whose reads do not block the thread.
struct Reader {
    file: Arc<File>,
    on_ring: Option<tokio_uring::fs::File>,
}

impl Reader {
    fn new(file: File, has_ring: bool) -> io::Result<Self> {
        let on_ring = has_ring.then(|| file.try_clone()).transpose()?.map(tokio_uring::fs::File::from_std);
        Ok(Self { file: Arc::new(file), on_ring })
    }

    async fn sync_data(&self) -> io::Result<()> {
        match (&self.on_ring, Arc::clone(&self.file)) {
            (Some(file), _) => file.sync_data().await,
            (None, file) => spawn_blocking(move || file.sync_data()).await?,
        }
    }

    /// Fills `buffer`, or shortens it at the end of the file.
    async fn read(&self, mut buffer: Vec<u8>, offset: u64) -> io::Result<Vec<u8>> {
        let mut filled = 0;
        while filled < buffer.len() {
            let (rest, at) = (filled..buffer.len(), offset + filled as u64);
            let read;
            (read, buffer) = match (&self.on_ring, Arc::clone(&self.file)) {
                (Some(file), _) => {
                    let (read, slice) = file.read_at(buffer.slice(rest), at).await;
                    (read, slice.into_inner())
                }
                (None, file) => spawn_blocking(move || (file.read_at(&mut buffer[rest], at), buffer)).await?,
            };
            match read? {
                0 => buffer.truncate(filled),
                n => filled += n,
            }
        }
        Ok(buffer)
    }
}

async fn block_sums(reader: Reader, offset: u64) -> io::Result<Vec<u32>> {
    let len = reader.file.metadata()?.len().saturating_sub(offset).min(BLOCKS_READ_BYTES);
    let evict = || fadvise(&reader.file, offset, NonZeroU64::new(BLOCKS_READ_BYTES), Advice::DontNeed);
    // What the kernel read ahead would be evicted unused.
    fadvise(&reader.file, 0, None, Advice::Random).and_then(|()| evict())?;
    let read = reader.read(vec![0; len as usize], offset).await;
    evict()?;
    match read {
        Err(e) if rustix::io::Errno::from_io_error(&e) == Some(rustix::io::Errno::IO) => {
            Ok(vec![NO_SUM; len.div_ceil(BLOCK_BYTES) as usize])
        }
        Ok(data) if data.len() < len as usize => Err(io::ErrorKind::UnexpectedEof.into()),
        read => read.map(|data| sums_of(&data, len.div_ceil(BLOCK_BYTES))),
    }
}

async fn hash(reader: Reader, reading: Reading) -> io::Result<(u128, u64)> {
    if reading.sync {
        reader.sync_data().await?;
    }
    fadvise(&reader.file, 0, None, Advice::DontNeed)?;
    let (mut sum, mut at, mut buffer) = (ContentSum::default(), 0u64, vec![0; READ_BYTES]);
    let began = Instant::now();
    loop {
        buffer = reader.read(buffer, at).await?;
        sum.bytes(at, &buffer);
        at += buffer.len() as u64;
        if buffer.len() < READ_BYTES {
            break;
        }
        tokio::time::sleep_until(began + Duration::from_secs_f64(at as f64 / reading.rate.max(1) as f64)).await;
    }
    fadvise(&reader.file, 0, None, Advice::DontNeed)?;
    Ok((sum.finish(), at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;

    #[tokio::test]
    async fn a_file_is_summed_at_the_rate_that_is_allowed() {
        let mut file = tempfile::tempfile().expect("make a temporary file");
        let data: Vec<u8> = (0..READ_BYTES + 300_000).map(|i| (i / 200_000) as u8).collect();
        file.write_all(&data).expect("write it");
        let mut sum = ContentSum::default();
        sum.bytes(0, &data);
        let (expected, open) = ((sum.finish(), data.len() as u64), || file.try_clone().expect("duplicate it"));
        for hasher in [Hasher::start(), Hasher::start_on(|| None)] {
            let (hasher, began) = (hasher.expect("start the thread"), Instant::now());
            assert_eq!(hasher.hash(open(), Reading { rate: 4 * READ_BYTES as u64, sync: true }).await.expect("hash"), expected);
            assert!(began.elapsed() >= Duration::from_millis(240), "a quarter of a second for the first read");
            let sums = hasher.block_sums(open(), READ_BYTES as u64 / BLOCK_BYTES).await.expect("read");
            assert_eq!(sums, sums_of(&data[READ_BYTES..], 300_000_u64.div_ceil(BLOCK_BYTES)));
        }
    }
}
