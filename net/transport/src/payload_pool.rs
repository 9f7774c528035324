//! Reusable buffers for large payloads, aligned and in huge pages.
//!
//! malloc returns its free memory to the kernel whenever a stream pauses. Each page of the next payload would then cost a fault.
//! A brick can also write these buffers with `O_DIRECT`, and each is then one segment of one request to the disk instead of 256.

use memmap2::{Advice, MmapMut};
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

/// The size of a stream's payloads.
const BUFFER_BYTES: usize = 1 << 20;
/// Buffers of a process: the windows of four streams. Only those that were used take memory.
const BUFFERS_MAX: usize = 32;
const HUGE_PAGE_BYTES: usize = 2 << 20;

/// The free buffers. The last one is used first.
struct Pool(Mutex<Vec<&'static mut [u8]>>);

impl Pool {
    /// Its memory is never unmapped. The pool is empty if there is none.
    fn new() -> Self {
        let Ok(memory) = MmapMut::map_anon(BUFFERS_MAX * BUFFER_BYTES + HUGE_PAGE_BYTES) else { return Self(Mutex::default()) };
        // Small pages work too.
        let _ = memory.advise(Advice::HugePage);
        let memory = &mut Box::leak(Box::new(memory))[..];
        let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
        Self(Mutex::new(memory[start..].chunks_exact_mut(BUFFER_BYTES).take(BUFFERS_MAX).rev().collect()))
    }

    fn free(&self) -> MutexGuard<'_, Vec<&'static mut [u8]>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take(&'static self, len: usize) -> Option<Buffer> {
        self.free().pop().map(|memory| Buffer { pool: self, memory, len })
    }
}

/// A buffer that returns to its pool when it is dropped.
pub(crate) struct Buffer {
    pool: &'static Pool,
    memory: &'static mut [u8],
    len: usize,
}

impl Buffer {
    /// A buffer of `len` bytes with old content, all of which the caller must overwrite. `None`: all are in use, or more than an eighth
    /// would be wasted, which flow control does not count.
    pub(crate) fn take(len: usize) -> Option<Self> {
        static POOL: LazyLock<Pool> = LazyLock::new(Pool::new);
        (BUFFER_BYTES / 8 * 7..=BUFFER_BYTES).contains(&len).then(|| POOL.take(len))?
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.memory[..self.len]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.pool.free().push(std::mem::take(&mut self.memory));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::frame::{FrameReader, encode};

    #[test]
    fn the_pool_is_bounded_and_its_buffers_are_aligned_and_return() {
        let pool: &Pool = Box::leak(Box::new(Pool::new()));
        for _ in 0..2 {
            let buffers: Vec<Buffer> = std::iter::from_fn(|| pool.take(BUFFER_BYTES - 1)).collect();
            assert_eq!(buffers.len(), BUFFERS_MAX);
            assert!(buffers.iter().all(|buffer| buffer.as_ref().as_ptr().addr().is_multiple_of(BUFFER_BYTES)));
        }
        assert!(Buffer::take(BUFFER_BYTES / 2).is_none());
    }

    #[tokio::test]
    async fn payloads_show_no_old_content_and_arrive_when_the_pool_is_empty() {
        let (payload, mut held) = (|n: usize| vec![n as u8; BUFFER_BYTES - n], Vec::new());
        for n in 0..BUFFERS_MAX + 2 {
            let sent = [&encode(1, b"head", payload(n).len())[..], &payload(n)].concat();
            assert!(FrameReader::new(&sent[..sent.len() - 1]).next().await.is_err());
            held.push(FrameReader::new(&sent[..]).next().await.expect("read").expect("a frame").payload);
        }
        assert!(held.iter().enumerate().all(|(n, received)| *received == payload(n)));
    }
}
