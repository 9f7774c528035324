//! The released API takes the backends of redb 4, and returns its errors.

use redb::BackendError;
use std::ops::Bound;

/// A caller's backend.
#[derive(Debug)]
pub(super) struct Backend<B>(pub B);

impl<B: redb4::StorageBackend> redb::StorageBackend for Backend<B> {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.0.len()?)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.0.read(offset, out)?)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        Ok(self.0.set_len(len)?)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(self.0.sync_data()?)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.0.write(offset, data)?)
    }

    fn close(&self) -> Result<(), BackendError> {
        Ok(self.0.close()?)
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_range(start, end).map_err(backend_error)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_shared_range(start, end).map_err(backend_error)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_range(start, end).map_err(backend_error)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_shared_range(start, end).map_err(backend_error)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.unlock_range(start, end).map_err(backend_error)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.query_lock_range(start, end).map_err(backend_error)
    }
}

fn backend_error(error: redb4::BackendError) -> BackendError {
    match error {
        redb4::BackendError::Unsupported => BackendError::Unsupported,
        other => BackendError::Io(other.into()),
    }
}

/// The cause in a [`StoreError::Engine`](super::StoreError::Engine).
pub(super) fn released_error(error: impl Into<redb::Error>) -> redb4::Error {
    match error.into() {
        redb::Error::Io(cause) => redb4::Error::Io(cause),
        redb::Error::Corrupted(what) => redb4::Error::Corrupted(what),
        redb::Error::PreviousIo => redb4::Error::PreviousIo,
        redb::Error::DatabaseClosed => redb4::Error::DatabaseClosed,
        redb::Error::ValueTooLarge(len) => redb4::Error::ValueTooLarge(len),
        redb::Error::TableDoesNotExist(name) => redb4::Error::TableDoesNotExist(name),
        redb::Error::LockPoisoned(place) => redb4::Error::LockPoisoned(place),
        other => redb4::Error::Backend(other.to_string().into()),
    }
}
