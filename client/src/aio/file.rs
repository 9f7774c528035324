//! Open files whose operations are futures.

use super::FileStream;
use super::locks::{self, Turns};
use super::pool::Pool;
use crate::file::{Extent, try_lock_result};
use crate::{LockKind, Metadata};
use brickraft_vocabulary::fop::{LockHow, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::translator::PendingRead;
use std::fs::{Permissions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::oneshot;

/// The asynchronous form of [`crate::File`]. Buffers are passed by value, and calls may overlap. A drop closes it in the background.
///
/// For tokio's I/O traits, call [`Self::into_stream`].
#[derive(Debug)]
pub struct File {
    /// `None` once it is closed.
    blocking: Option<Arc<crate::File>>,
    pool: Arc<Pool>,
    lock_turns: Turns,
}

struct SubmittedRead {
    buffer: Vec<u8>,
    done: oneshot::Sender<(Vec<u8>, Option<usize>)>,
}

impl PendingRead for SubmittedRead {
    fn buffer(&mut self) -> &mut [u8] {
        &mut self.buffer
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        // The future may have been dropped.
        let _ = self.done.send((self.buffer, len));
    }
}

/// The part of `buffer` that `read` fills.
pub(super) fn filled(mut buffer: Vec<u8>, read: impl FnOnce(&mut [u8]) -> io::Result<usize>) -> io::Result<Vec<u8>> {
    let count = read(&mut buffer)?;
    buffer.truncate(count);
    Ok(buffer)
}

impl File {
    pub(super) fn new(blocking: crate::File, pool: Arc<Pool>) -> Self {
        Self { blocking: Some(Arc::new(blocking)), pool, lock_turns: Turns::default() }
    }

    pub(super) fn pool(&self) -> &Pool {
        &self.pool
    }

    pub(super) fn blocking(&self) -> &Arc<crate::File> {
        self.blocking.as_ref().expect("closing consumes the file")
    }

    async fn run<T: Send + 'static>(&self, call: impl FnOnce(&crate::File) -> io::Result<T> + Send + 'static) -> io::Result<T> {
        let file = Arc::clone(self.blocking());
        self.pool.run(move || call(&file)).await
    }

    /// The same file with tokio's I/O traits. It keeps its position and its locks.
    #[must_use]
    pub fn into_stream(self) -> FileStream {
        FileStream::new(self)
    }

    /// Reads `len` bytes at `offset`, but at most 1 MiB. It returns less only at the end of the file.
    pub async fn read_at(&self, len: usize, offset: u64) -> io::Result<Vec<u8>> {
        if len == 0 {
            return Ok(Vec::new());
        }
        let (done, result) = oneshot::channel();
        self.blocking().submit_read(offset, Box::new(SubmittedRead { buffer: vec![0; len.min(PAYLOAD_BYTES_MAX)], done }))?;
        match result.await.map_err(io::Error::other)? {
            (buffer, Some(count)) => filled(buffer, |_| Ok(count)),
            (buffer, None) => self.run(move |file| filled(buffer, |buffer| file.read_at(buffer, offset))).await,
        }
    }

    /// The same at the file's position, which it advances.
    pub async fn read(&self, len: usize) -> io::Result<Vec<u8>> {
        self.run(move |mut file| filled(vec![0; len.min(PAYLOAD_BYTES_MAX)], |buffer| file.read(buffer))).await
    }

    /// Writes all of `data` at `offset`.
    pub async fn write_all_at(&self, data: impl AsRef<[u8]> + Send + 'static, offset: u64) -> io::Result<()> {
        self.run(move |file| file.write_all_at(data.as_ref(), offset)).await
    }

    /// The same at the file's position, which it advances.
    pub async fn write_all(&self, data: impl AsRef<[u8]> + Send + 'static) -> io::Result<()> {
        self.run(move |mut file| file.write_all(data.as_ref())).await
    }

    /// Moves the file's position, and returns it.
    pub async fn seek(&self, to: SeekFrom) -> io::Result<u64> {
        self.run(move |mut file| file.seek(to)).await
    }

    /// See [`crate::File::copy_range`].
    pub async fn copy_range(&self, offset: u64, target: &Self, target_offset: u64, len: u64) -> io::Result<u64> {
        let target = Arc::clone(target.blocking());
        self.run(move |file| file.copy_range(offset, &target, target_offset, len)).await
    }

    offload! { File:
        fn metadata() -> Metadata;
        fn set_len(; size: u64) -> ();
        fn set_permissions(; permissions: Permissions) -> ();
        fn set_times(; accessed: Option<SystemTime>, modified: Option<SystemTime>) -> ();
        fn sync_all() -> ();
        fn sync_data() -> ();
    }

    /// See [`crate::File::unlock`].
    pub async fn unlock(&self) -> io::Result<()> {
        let turn = self.lock_turns.take(None).await;
        self.run(move |file| file.unlock().map(|()| drop(turn))).await
    }

    /// See [`crate::File::unlock_range`].
    pub async fn unlock_range(&self, range: Range<u64>) -> io::Result<()> {
        let turn = self.lock_turns.take(Some(range.clone())).await;
        self.run(move |file| file.unlock_range(range).map(|()| drop(turn))).await
    }

    async fn request_lock(&self, extent: Extent, kind: LockKind, how: LockHow) -> io::Result<bool> {
        locks::request(&self.pool, (self.blocking(), &self.lock_turns), extent, kind, how).await
    }

    async fn wait_for_lock(&self, extent: Extent, kind: LockKind) -> io::Result<()> {
        let mut is_granted = self.request_lock(extent.clone(), kind, LockHow::Try).await?;
        while !is_granted {
            is_granted = self.request_lock(extent.clone(), kind, LockHow::Wait).await?;
        }
        Ok(())
    }

    /// See [`crate::File::lock`].
    ///
    /// If the future of this or another locking call is dropped, the file's locks return to what they were, in the background. Only a
    /// cancelled downgrade stays, if somebody else has got a shared lock meanwhile. Calls on overlapping ranges of one `File` take
    /// turns, so poll or drop one while you await the next.
    pub async fn lock(&self) -> io::Result<()> {
        self.wait_for_lock(None, LockKind::Exclusive).await
    }

    /// See [`crate::File::lock_shared`].
    pub async fn lock_shared(&self) -> io::Result<()> {
        self.wait_for_lock(None, LockKind::Shared).await
    }

    /// See [`crate::File::lock_range`].
    pub async fn lock_range(&self, range: Range<u64>, kind: LockKind) -> io::Result<()> {
        self.wait_for_lock(Some(range), kind).await
    }

    /// See [`crate::File::try_lock`].
    pub async fn try_lock(&self) -> Result<(), TryLockError> {
        try_lock_result(self.request_lock(None, LockKind::Exclusive, LockHow::Try).await)
    }

    /// See [`crate::File::try_lock_shared`].
    pub async fn try_lock_shared(&self) -> Result<(), TryLockError> {
        try_lock_result(self.request_lock(None, LockKind::Shared, LockHow::Try).await)
    }

    /// See [`crate::File::try_lock_range`].
    pub async fn try_lock_range(&self, range: Range<u64>, kind: LockKind) -> Result<(), TryLockError> {
        try_lock_result(self.request_lock(Some(range), kind, LockHow::Try).await)
    }

    /// See [`crate::File::close`]. It waits for cancelled locking calls. If another cancelled call is still
    /// running, the file is closed when that ends.
    pub async fn close(mut self) -> io::Result<()> {
        for extent in [None, Some(0..u64::MAX)] {
            self.lock_turns.take(extent).await;
        }
        let file = self.blocking.take();
        self.pool.run(move || file.and_then(Arc::into_inner).map_or(Ok(()), crate::File::close)).await
    }
}

impl Drop for File {
    fn drop(&mut self) {
        if let Some(file) = self.blocking.take() {
            // The thread that opened the file still exists, so this cannot fail.
            let _ = self.pool.spawn(Box::new(move || drop(file)));
        }
    }
}
