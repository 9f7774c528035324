//! Saves the round trips of permission checks in directories that several mounts are changing.
//!
//! The mount has a lease on the permissions of such a directory, but not on its times. So the kernel may cache none of its attributes,
//! and sends up to two GETATTRs for each name that is created or removed there. They look like those of stat(2), which must be exact.
//! Only the caller's kernel stack tells them apart. Where that does not show a permission check, the cost is only the round trip.

use super::filesystem::Asker;
use super::kernel_stack::KernelStack;
use super::sharded::Sharded;
use brickraft_vocabulary::wire::LEASE;
use fuser::INodeNo;
use std::time::Instant;

/// Directories that are remembered in each part of the table.
const SHARD_DIRS_MAX: usize = 16;

/// The directories whose exact attributes came without a lease, each with the time of that reply.
#[derive(Default)]
pub(super) struct ContendedDirs(Sharded<Instant>);

impl ContendedDirs {
    /// The exact attributes of a directory were fetched.
    pub(super) fn note(&self, ino: INodeNo, is_leased: bool) {
        let mut dirs = self.0.of(ino.0);
        dirs.retain(|dir, asked| *dir != ino.0 && asked.elapsed() < LEASE);
        if !is_leased && dirs.len() < SHARD_DIRS_MAX {
            dirs.insert(ino.0, Instant::now());
        }
    }

    /// Whether a GETATTR needs only the permissions. Once in each lease period the answer is no, so that the mount gets a lease again
    /// when the other mounts have finished.
    pub(super) fn checks_permissions(&self, asker: Asker, ino: INodeNo) -> bool {
        let is_contended = self.0.of(ino.0).get(&ino.0).is_some_and(|asked| asked.elapsed() < LEASE);
        is_contended && KernelStack::of(asker.pid).is_some_and(|stack| stack.checks_permissions())
    }
}
