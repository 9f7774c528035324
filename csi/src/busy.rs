//! One operation at a time for each key. A caller that timed out retries while its first call is still running.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use tonic::{Result, Status};

/// The keys that have an operation running.
#[derive(Clone, Debug, Default)]
pub(crate) struct Busy(Arc<Mutex<HashSet<String>>>);

/// Releases its key when dropped.
pub(crate) struct Guard(Busy, String);

impl Busy {
    /// Takes `key`, or fails with ABORTED.
    pub(crate) fn acquire(&self, key: &str) -> Result<Guard> {
        if !self.0.lock().expect("no panic holds it").insert(key.to_owned()) {
            return Err(Status::aborted(format!("another operation on {key} is still running; retry later")));
        }
        Ok(Guard(self.clone(), key.to_owned()))
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.0.lock().expect("no panic holds it").remove(&self.1);
    }
}
