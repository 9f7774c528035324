//! The [external sort](crate::internal::sort) with the store's limit and errors.

use super::error::StoreError;
use crate::internal::sort;
use std::io;
use std::path::{Path, PathBuf};

const MEMORY_BYTES_MAX: usize = if cfg!(test) { 8 << 10 } else { 64 << 20 };

fn failed(dir: &Path, cause: &io::Error) -> StoreError {
    let cause = io::Error::new(cause.kind(), format!("{}: {cause}", dir.display()));
    StoreError::Engine { doing: "sort keys in a temporary file", cause: redb4::Error::Io(cause) }
}

/// Collects records.
pub(super) struct Sorter(sort::Sorter, PathBuf);

impl Sorter {
    /// Its temporary file is in `dir`, and has no name.
    pub(super) const fn new(dir: PathBuf) -> Self {
        Self(sort::Sorter::new(MEMORY_BYTES_MAX), dir)
    }

    /// Adds the record that consists of `parts`.
    pub(super) fn push(&mut self, parts: &[&[u8]]) -> Result<(), StoreError> {
        self.0.push(parts, || tempfile::tempfile_in(&self.1)).map_err(|e| failed(&self.1, &e))
    }

    pub(super) fn finish(self) -> Result<Sorted, StoreError> {
        Ok(Sorted(self.0.finish().map_err(|e| failed(&self.1, &e))?, self.1))
    }
}

/// Returns the records in ascending order.
pub(super) struct Sorted(sort::Sorted, PathBuf);

impl Sorted {
    pub(super) fn peek(&self) -> Option<&[u8]> {
        self.0.peek()
    }

    pub(super) fn next(&mut self) -> Result<Option<&[u8]>, StoreError> {
        self.0.pop().map_err(|e| failed(&self.1, &e))
    }
}
