//! Reuses the buffers of large payloads.
//!
//! malloc returns its free memory to the kernel whenever a stream pauses. Each page of the next payload would then cost a fault.

use std::sync::{Mutex, MutexGuard, PoisonError};

/// The size of a stream's payloads.
const BUFFER_BYTES: usize = 1 << 20;
/// Free buffers that a process keeps: the windows of two streams.
const FREE_MAX: usize = 16;

fn free() -> MutexGuard<'static, Vec<Vec<u8>>> {
    static FREE: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());
    FREE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A buffer that returns to the pool when it is dropped.
pub(crate) struct Buffer(pub(crate) Vec<u8>);

impl Buffer {
    /// An empty buffer for `len` bytes. It wastes at most an eighth, because flow control counts only the content.
    pub(crate) fn new(len: usize) -> Self {
        if !(BUFFER_BYTES / 8 * 7..=BUFFER_BYTES).contains(&len) {
            return Self(Vec::with_capacity(len));
        }
        let reused = free().pop();
        Self(reused.unwrap_or_else(|| Vec::with_capacity(BUFFER_BYTES)))
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if let Some(mut free) = (self.0.capacity() == BUFFER_BYTES).then(free).filter(|free| free.len() < FREE_MAX) {
            self.0.clear();
            free.push(std::mem::take(&mut self.0));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pool_is_bounded_and_shows_no_old_content() {
        for _ in 0..2 {
            let mut buffers: Vec<Buffer> = (0..2 * FREE_MAX).map(|_| Buffer::new(BUFFER_BYTES - 1)).collect();
            assert!(buffers.iter().all(|buffer| buffer.0.is_empty()));
            buffers.iter_mut().for_each(|buffer| buffer.0.push(1));
            drop(buffers);
            // Other tests may take some meanwhile.
            assert!((1..=FREE_MAX).contains(&free().len()));
        }
        assert!(Buffer::new(BUFFER_BYTES / 2).0.capacity() < BUFFER_BYTES);
    }
}
