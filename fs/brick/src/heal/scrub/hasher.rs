//! Reads and sums files on a thread of its own, hosted by tokio-uring: reads that miss the page cache would hold up a brick's
//! thread. This is an edge: it has a thread and a clock, and the caller decides what to do with the sums.

use super::content::ContentSum;
use crate::checksums::sums_of;
use crate::heal::CHUNK_BYTES;
use brickraft_vocabulary::checksum::{BLOCK_BYTES, NO_SUM};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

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
type Job = Box<dyn FnOnce(io::Result<()>) + Send>;

/// The thread. It ends when the last handle is dropped, after the files that it is at.
#[derive(Clone)]
pub struct Hasher(mpsc::Sender<Job>);

impl Hasher {
    /// Starts the thread.
    ///
    /// # Errors
    /// No thread can be had. Where io_uring is forbidden, every file is answered with that error.
    pub fn start() -> io::Result<Self> {
        let (jobs, queue) = mpsc::channel(JOBS_MAX);
        std::thread::Builder::new().name("brickraft-scrub".into()).spawn(move || serve(queue))?;
        Ok(Self(jobs))
    }

    /// The sum of a file's content ([`ContentSum`]) and the number of bytes read. Size and mtime must be looked at before and
    /// after. What the disk has counts, so the page cache is emptied of the file before, and after for the sake of others.
    ///
    /// # Errors
    /// The disk's.
    pub async fn hash(&self, file: File, reading: Reading) -> io::Result<(u128, u64)> {
        self.run(move || hash(file, reading)).await
    }

    /// The checksums of the next 4 MiB of blocks from `first` on, as the disk has them. They are `NO_SUM` if it cannot read them.
    ///
    /// # Errors
    /// Any other failure.
    pub async fn block_sums(&self, file: File, first: u64) -> io::Result<Vec<u32>> {
        self.run(move || block_sums(file, first * BLOCK_BYTES)).await
    }

    async fn run<T: Send + 'static, F: Future<Output = io::Result<T>> + 'static>(
        &self,
        work: impl FnOnce() -> F + Send + 'static,
    ) -> io::Result<T> {
        let gone = || io::Error::other("the scrub's reader thread has stopped");
        let (answer, answered) = oneshot::channel();
        let job = move |ring| match ring {
            Ok(()) => drop(tokio_uring::spawn(async move { drop(answer.send(work().await)) })),
            Err(e) => drop(answer.send(Err(e))),
        };
        self.0.send(Box::new(job)).await.map_err(|_| gone())?;
        answered.await.map_err(|_| gone())?
    }
}

fn serve(mut queue: mpsc::Receiver<Job>) {
    // Not `tokio_uring::start`, which panics where the kernel has no ring for us.
    let runtime = match tokio_uring::Runtime::new(&tokio_uring::builder()) {
        Ok(runtime) => runtime,
        Err(e) => {
            while let Some(job) = queue.blocking_recv() {
                job(Err(io::Error::new(e.kind(), format!("cannot set up io_uring for the scrub: {e}"))));
            }
            return;
        }
    };
    runtime.block_on(async move {
        while let Some(job) = queue.recv().await {
            job(Ok(()));
        }
    });
}

async fn block_sums(file: File, offset: u64) -> io::Result<Vec<u32>> {
    let len = file.metadata()?.len().saturating_sub(offset).min(BLOCKS_READ_BYTES);
    let (cached, file) = (file.try_clone()?, tokio_uring::fs::File::from_std(file));
    let evict = || fadvise(&cached, offset, NonZeroU64::new(BLOCKS_READ_BYTES), Advice::DontNeed);
    // What the kernel read ahead would be evicted unused.
    fadvise(&cached, 0, None, Advice::Random).and_then(|()| evict())?;
    let (read, data) = file.read_exact_at(Vec::with_capacity(len as usize), offset).await;
    evict()?;
    file.close().await?;
    match read {
        Err(e) if rustix::io::Errno::from_io_error(&e) == Some(rustix::io::Errno::IO) => {
            Ok(vec![NO_SUM; len.div_ceil(BLOCK_BYTES) as usize])
        }
        read => read.map(|()| sums_of(&data, len.div_ceil(BLOCK_BYTES))),
    }
}

async fn hash(file: File, reading: Reading) -> io::Result<(u128, u64)> {
    let cached = file.try_clone()?;
    let file = tokio_uring::fs::File::from_std(file);
    if reading.sync {
        file.sync_data().await?;
    }
    fadvise(&cached, 0, None, Advice::DontNeed)?;
    let (mut sum, mut at, mut buffer) = (ContentSum::default(), 0u64, vec![0; READ_BYTES]);
    let began = Instant::now();
    let size = loop {
        // Short reads are filled up, so that chunks stay whole.
        let mut filled = 0;
        let ended = loop {
            let rest = buffer.split_off(filled);
            let (read, rest) = file.read_at(rest, at + filled as u64).await;
            buffer.extend_from_slice(&rest);
            match read? {
                0 => break true,
                n => filled += n,
            }
            if filled == READ_BYTES {
                break false;
            }
        };
        sum.bytes(at, &buffer[..filled]);
        at += filled as u64;
        if ended {
            break at;
        }
        tokio::time::sleep_until(began + Duration::from_secs_f64(at as f64 / reading.rate.max(1) as f64)).await;
    };
    fadvise(&cached, 0, None, Advice::DontNeed)?;
    file.close().await?;
    Ok((sum.finish(), size))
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
        let hasher = Hasher::start().expect("start the thread");
        let began = Instant::now();
        match hasher.hash(file, Reading { rate: 4 * READ_BYTES as u64, sync: true }).await {
            Ok(result) => {
                assert_eq!(result, (sum.finish(), data.len() as u64));
                assert!(began.elapsed() >= Duration::from_millis(240), "a quarter of a second for the first read");
            }
            Err(e) => assert!(e.to_string().contains("ring"), "{e}"), // a sandbox without io_uring
        }
    }
}
