//! Where a store keeps block checksums. It stores bytes; `crate::checksums` gives them their meaning.

use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::ops::Range;

/// The extended attribute with a file's checksum header. With a longer name, that of a small file would not fit into an ext4 inode.
pub const XATTR_CHECKSUMS: &str = "trusted.brickraft.ck";

/// One of the two places that hold a file's checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SumPart {
    /// Metadata of the file. Its changes become durable in order with all other metadata, including sizes.
    Header,
    /// A sparse file of its own, which is removed with the file. Its content becomes durable in any order.
    Companion,
}

/// Reads regular files and their checksums. Errors are the disk's, or those of opening the file.
#[allow(clippy::missing_errors_doc, reason = "the same for all")]
pub trait SumSource {
    /// The record of [`SumStore::set_generations`]; empty if there is none.
    fn generations(&mut self) -> Bytes;
    /// The file's size, and its header.
    fn header(&mut self, gfid: Gfid) -> Result<(u64, Option<Bytes>), Errno>;
    /// The file's data, up to its end. The access time stays.
    fn read_content(&mut self, gfid: Gfid, offset: u64, len: usize) -> Result<Bytes, Errno>;
    /// The first offset from this one on that is not in a hole of the file.
    fn next_in_content(&mut self, gfid: Gfid, offset: u64) -> Result<Option<u64>, Errno>;
    /// The companion's bytes, up to its end. A missing companion is empty.
    fn read_companion(&mut self, gfid: Gfid, offset: u64, len: usize) -> Result<Bytes, Errno>;
    /// The first offset from this one on that is not in a hole of the companion.
    fn next_in_companion(&mut self, gfid: Gfid, offset: u64) -> Result<Option<u64>, Errno>;
}

/// Changes checksums. They are each brick's own, so no bucket becomes dirty.
#[allow(clippy::missing_errors_doc, reason = "as for SumSource")]
pub trait SumStore: SumSource {
    /// Replaces the brick's record atomically. It is durable on return.
    fn set_generations(&mut self, record: &[u8]) -> Result<(), Errno>;
    /// Sets or removes the header.
    fn set_header(&mut self, gfid: Gfid, header: Option<&[u8]>) -> Result<(), Errno>;
    /// Creates the companion if it is missing.
    fn write_companion(&mut self, gfid: Gfid, offset: u64, bytes: &[u8]) -> Result<(), Errno>;
    /// Makes a range read as zeros, which needs no space. It may reach beyond the end.
    fn clear_companion(&mut self, gfid: Gfid, range: Range<u64>) -> Result<(), Errno>;
    /// A missing one is no error.
    fn remove_companion(&mut self, gfid: Gfid) -> Result<(), Errno>;
    /// Makes a part durable.
    fn sync_part(&mut self, gfid: Gfid, part: SumPart) -> Result<(), Errno>;
    /// The same without waiting: [`BrickStore::reap`](super::BrickStore::reap) returns `token` when it is done.
    fn submit_sync_part(&mut self, token: u64, gfid: Gfid, part: SumPart);
}
