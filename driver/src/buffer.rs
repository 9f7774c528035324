//! The process's pool of buffers for large payloads, aligned and in huge pages.
//!
//! malloc returns its free memory to the kernel whenever a stream pauses. Each page of the next payload would then cost a fault.
//! It also reuses a block only within one of its arenas, so the threads of a mount would each keep their own peak.
//! So the pool keeps its memory, until [`release_if_idle`] finds it unused.
//! A brick can also write these buffers with `O_DIRECT`, and each is then one segment of one request to the disk instead of 256.

use crate::memory;
use memmap2::{Advice, MmapMut};
use std::ops::Deref;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// The size of a stream's payloads.
const BUFFER_BYTES: usize = 1 << 20;
/// Buffers of a process: a mount's read-ahead, and what it writes to two groups. Only those that were used take memory.
const BUFFERS_MAX: usize = 128;
const HUGE_PAGE_BYTES: usize = 2 << 20;
/// After this long without use, the pool gives its memory back.
const IDLE_MAX: Duration = Duration::from_secs(3);

struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    /// The last one is used first.
    free: Vec<&'static mut [u8]>,
    /// When a buffer has last returned. `None`: the free ones take no memory.
    used: Option<Instant>,
}

impl Pool {
    /// Its memory is never unmapped. The pool is empty if there is none.
    fn new() -> Self {
        let Ok(memory) = MmapMut::map_anon(BUFFERS_MAX * BUFFER_BYTES + HUGE_PAGE_BYTES) else { return Self(Mutex::default()) };
        // Small pages work too.
        let _ = memory.advise(Advice::HugePage);
        let memory = &mut Box::leak(Box::new(memory))[..];
        let start = memory.as_ptr().align_offset(HUGE_PAGE_BYTES);
        let buffers = memory[start..].as_chunks_mut::<BUFFER_BYTES>().0.iter_mut().take(BUFFERS_MAX);
        Self(Mutex::new(State { free: buffers.rev().map(|buffer| &mut buffer[..]).collect(), used: None }))
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Frees the pages of the free buffers if none was used for `idle`. Returns whether there were any.
    fn release(&self, idle: Duration) -> bool {
        let mut state = self.state();
        let is_due = state.used.take_if(|used| used.elapsed() >= idle).is_some();
        if is_due {
            state.free.iter_mut().for_each(|buffer| memory::discard(buffer));
        }
        is_due
    }
}

static POOL: LazyLock<Pool> = LazyLock::new(Pool::new);

/// Gives back the memory that large transfers have left in the pool and in the heap, once they have ended. To be called periodically.
pub fn release_if_idle() {
    if LazyLock::get(&POOL).is_some_and(|pool| pool.release(IDLE_MAX)) {
        memory::trim_heap();
    }
}

/// Bytes in a buffer of the pool, or else on the heap.
#[derive(Debug, Default)]
pub struct Buffer {
    /// The memory, and how much of it is used. It returns to the pool when this is dropped.
    pooled: Option<(&'static mut [u8], usize)>,
    heap: Vec<u8>,
}

impl Buffer {
    /// A pooled buffer of `len` bytes with old content, which the caller must overwrite. `None`: all are in use, or more than an eighth
    /// would be wasted, which flow control does not count.
    #[must_use]
    pub fn take(len: usize) -> Option<Self> {
        let memory = (BUFFER_BYTES / 8 * 7..=BUFFER_BYTES).contains(&len).then(|| POOL.state().free.pop())??;
        Some(Self { pooled: Some((memory, len)), heap: Vec::new() })
    }

    /// Like [`Buffer::take`], but falls back to the heap.
    #[must_use]
    pub fn for_overwrite(len: usize) -> Self {
        Self::take(len).unwrap_or_else(|| Self { pooled: None, heap: vec![0; len] })
    }

    /// A copy of `parts`, one after the other.
    #[must_use]
    pub fn concat(parts: &[&[u8]]) -> Self {
        let Some(mut buffer) = Self::take(parts.iter().map(|part| part.len()).sum()) else {
            return Self { pooled: None, heap: parts.concat() };
        };
        buffer.pooled.iter_mut().for_each(|(_, len)| *len = 0);
        parts.iter().for_each(|part| buffer.extend_from_slice(part));
        buffer
    }

    /// Appends `data`.
    pub fn extend_from_slice(&mut self, data: &[u8]) {
        match &mut self.pooled {
            Some((memory, len)) if *len + data.len() <= memory.len() => {
                memory[*len..][..data.len()].copy_from_slice(data);
                *len += data.len();
            }
            Some(_) => *self = Self::concat(&[self, data]),
            None => self.heap.extend_from_slice(data),
        }
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.pooled.as_ref().map_or(&self.heap, |(memory, len)| &memory[..*len])
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        self.pooled.as_mut().map_or(&mut self.heap, |(memory, len)| &mut memory[..*len])
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some((memory, _)) = self.pooled.take() {
            let mut pool = POOL.state();
            pool.free.push(memory);
            pool.used = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One test, because the process has one pool.
    #[test]
    fn the_pool_is_bounded_and_its_buffers_are_aligned_and_return() {
        let data: Vec<u8> = (0..BUFFER_BYTES + 1).map(|n| (n % 251) as u8).collect();
        let mut grown = Buffer::concat(&[&data[..7], &data[7..BUFFER_BYTES - 1]]);
        for (end, is_pooled) in [(BUFFER_BYTES, true), (BUFFER_BYTES + 1, false)] {
            grown.extend_from_slice(&data[end - 1..end]);
            assert!(*grown == data[..end] && grown.pooled.is_some() == is_pooled);
        }
        for _ in 0..2 {
            let buffers: Vec<Buffer> = std::iter::from_fn(|| Buffer::take(BUFFER_BYTES - 1)).collect();
            assert_eq!(buffers.len(), BUFFERS_MAX);
            assert!(buffers.iter().all(|buffer| buffer.as_ptr().addr().is_multiple_of(BUFFER_BYTES)));
            assert!(*Buffer::concat(&[&data[1..]]) == data[1..]);
            assert_eq!(Buffer::for_overwrite(BUFFER_BYTES).len(), BUFFER_BYTES);
        }
        assert!(Buffer::take(BUFFER_BYTES / 2).is_none());

        let [held, freed] = [(); 2].map(|()| Buffer::concat(&[&data[1..]]));
        drop(freed);
        assert_eq!([Duration::MAX, Duration::ZERO, Duration::ZERO].map(|idle| POOL.release(idle)), [false, true, false]);
        assert!(*held == data[1..], "a buffer in use keeps its content");
        assert!(Buffer::for_overwrite(BUFFER_BYTES).iter().all(|byte| *byte == 0), "a free one has lost its pages");
    }
}
