//! A file holds what its writer's writes leave when each is applied once, in the order in which they were made.

use super::require;
use crate::workload::syscalls::{Descriptor, Mount, Result};

const READ_BYTES: usize = 1 << 20;

/// Reads the file from the primary.
pub fn check(mount: &Mount, file: &Descriptor, expected: &[u8]) -> Result<()> {
    for offset in (0..=expected.len()).step_by(READ_BYTES) {
        let (found, wanted) = (mount.read_at(file, offset as u64, READ_BYTES as u32)?, &expected[offset..]);
        let wanted = &wanted[..wanted.len().min(READ_BYTES)];
        require!(found == wanted, "the {} bytes at {offset} differ from the {} that were written", found.len(), wanted.len());
    }
    Ok(())
}

/// For a writer that no fault may disturb.
pub fn check_result(result: Result<()>) {
    require!(result.is_ok(), "the writer got {result:?}");
}
