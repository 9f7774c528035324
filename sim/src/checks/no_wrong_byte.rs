//! While one copy of a block is good, a read of it succeeds and returns what was written.

use super::require;
use crate::workload::syscalls::Result;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;

/// Each byte must be the expected one, or the one that writes without an fsync have used.
pub fn check(gfid: Gfid, read: &Result<Bytes>, expected: &[u8], unsynced: Option<u8>) {
    require!(read.as_ref().is_ok_and(|data| data.len() == expected.len()), "a read of {gfid} gave {:?}", read.as_ref().map(Bytes::len));
    let wrong = read.iter().flatten().zip(expected).position(|(found, expected)| found != expected && Some(*found) != unsynced);
    require!(wrong.is_none(), "a read of {gfid} has a wrong byte at {wrong:?}");
}
