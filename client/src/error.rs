//! Errors that name the operation and the path.

use brickraft_vocabulary::fop::Errno;
use std::io;
use std::path::Path;

pub(crate) type Result<T> = std::result::Result<T, Errno>;

#[derive(Debug, thiserror::Error)]
#[error("{operation}: {errno}")]
struct Failure {
    operation: String,
    errno: Errno,
}

/// The Linux error number of a failed operation. [`io::Error::raw_os_error`] has none for an error that also names a path.
#[must_use]
pub fn errno(error: &io::Error) -> Option<i32> {
    error.raw_os_error().or_else(|| Some(error.get_ref()?.downcast_ref::<Failure>()?.errno.0))
}

pub(crate) trait Context<T>: Sized {
    fn describe(self, operation: impl FnOnce() -> String) -> io::Result<T>;

    fn at(self, action: &str, path: &Path) -> io::Result<T> {
        self.describe(|| format!("{action} {path:?}"))
    }

    fn between(self, action: &str, from: &Path, to: &Path) -> io::Result<T> {
        self.describe(|| format!("{action} {from:?} to {to:?}"))
    }
}

impl<T> Context<T> for Result<T> {
    fn describe(self, operation: impl FnOnce() -> String) -> io::Result<T> {
        self.map_err(|errno| io::Error::new(io::Error::from_raw_os_error(errno.0).kind(), Failure { operation: operation(), errno }))
    }
}

pub(crate) const fn ensure(condition: bool, errno: Errno) -> Result<()> {
    if condition { Ok(()) } else { Err(errno) }
}

/// How often an operation starts over because other clients have replaced its object or changed its owner.
const ATTEMPTS_MAX: usize = 64;

/// Repeats `attempt` while it fails with `ESTALE`.
pub(crate) fn retry_stale<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    (0..ATTEMPTS_MAX).map(|_| attempt()).find(|result| !matches!(result, Err(Errno::ESTALE))).unwrap_or(Err(Errno::ESTALE))
}

/// For an object that was just looked up: if it is gone, its name may lead to another one.
pub(crate) fn stale_if_gone(errno: Errno) -> Errno {
    if errno == Errno::ENOENT { Errno::ESTALE } else { errno }
}
