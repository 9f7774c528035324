//! Saves, reads and trims the versions of [snapshots](brickraft_vocabulary::snapshot), at the primary.
//!
//! All of it consists of ordinary requests to the replication core. Three rules make that safe:
//!
//! 1. **The core gets a change only after the old state is on all in-sync bricks.** Records need no sync, since the file system's journal
//!    keeps their order. Blocks are synced, then their bits in the map, and only then overwritten. So neither a power cut nor the heal
//!    of a takeover can leave a change without its version.
//! 2. **Saving is always harmless.** What is not saved yet has not changed since the cut. So each record and block is true by itself,
//!    even if the change is then refused or the save is interrupted.
//! 3. **Versions are added before they are removed**, and never renamed.
//!
//! | module | does |
//! |---|---|
//! | `needs`, `preserve` | what a change destroys; holds it back until that is saved |
//! | `save`, `blocks`, `map` | write a version's record and names, and its data |
//! | `history`, `diff`, `queries` | read an object at a cut; list changes; answer clients |
//! | `coverage`, `pins` | which snapshots have a directory; which ones mounts still read |
//! | `control`, `barrier`, `writers` | answer the coordinator; bring the group and its mounts to rest for a cut |
//! | `markers`, `trim` | change the list of snapshots; remove the versions of deleted ones |
//! | `job`, `locks` | talk to the core; keep jobs on one object apart |
//!
//! A deleted file is *retired*, not copied. Saving and trimming confirm each failed lookup of a version with a second brick.

mod barrier;
mod blocks;
mod control;
mod coverage;
mod diff;
mod history;
mod job;
mod locks;
mod map;
mod markers;
mod needs;
mod pins;
mod preserve;
mod queries;
mod save;
#[cfg(test)]
mod tests;
mod trim;
mod writers;

pub use barrier::Stage;
pub use control::{SnapshotCall, SnapshotReport};
pub(crate) use preserve::Change;
pub(crate) use trim::run as trim;

use brickraft_brick::replica::{ReplicaError, Tenure};
use brickraft_vocabulary::fop::{Bucket, Errno};
use brickraft_vocabulary::snapshot::Cut;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;
use tokio::sync::watch;

/// [`ReplicaError::Errno`] is final; other errors mean that the request is to be retried.
type Res<T = ()> = Result<T, ReplicaError>;

const fn error(errno: Errno) -> ReplicaError {
    ReplicaError::Errno(errno)
}

/// Turns one error into `None`.
fn except<T>(errno: Errno, result: Res<T>) -> Res<Option<T>> {
    result.map(Some).or_else(|e| if e == error(errno) { Ok(None) } else { Err(e) })
}

/// A server's state.
#[derive(Default)]
pub(crate) struct SnapshotState {
    /// While it is true, the core gets no changes from clients.
    is_held: watch::Sender<bool>,
    pub barrier: watch::Sender<Option<barrier::Barrier>>,
    pub writers: writers::Writers,
    locks: locks::ObjectLocks,
    coverage: coverage::Coverage,
    pins: pins::Pins,
    lookups: Cell<u8>,
    /// The version of the index in which the last trim has left nothing to do.
    trimmed_index: Cell<Option<u64>>,
    /// See [`job::Job::confirm`].
    confirmed: RefCell<BTreeMap<Bucket, Instant>>,
    saved: RefCell<needs::Saved>,
    /// The deleted snapshots of which no version is left.
    trimmed: RefCell<(Tenure, BTreeSet<Cut>)>,
}
