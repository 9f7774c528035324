//! The heal calls that compare and repair blocks.

use super::verify::Block;
use crate::heal::CALL_BYTES_MAX;
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most blocks that one call reads.
pub const WINDOW_BLOCKS: u64 = CALL_BYTES_MAX as u64 / BLOCK_BYTES;

/// A call about one file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BlockCall {
    /// Verifies blocks, and returns a [`Report`].
    Check(Range<u64>),
    /// The same, and the report has their data, whether it matches or not.
    Fetch(Range<u64>),
    Fix(Fix),
}

/// A repair. The file's attributes stay as they are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Fix {
    /// Gives a file of the wrong size this one. The checksums of the blocks below it stay.
    Resize(u64),
    Patch(Vec<Patch>),
    /// These blocks were compared. The regions that they cover whole are no longer in doubt.
    Finish {
        blocks: Range<u64>,
        is_lost: bool,
        has_conflict: bool,
    },
}

/// The repair of one block. It is skipped if the block was written since it was checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Patch {
    pub block: u64,
    pub checked: Block,
    pub sum: u32,
    /// `None`: only the checksum changes.
    pub data: Option<Bytes>,
}

/// What one copy holds in a range of blocks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub size: u64,
    /// The size that it should have instead.
    pub wrong_size: Option<u64>,
    /// False while it has data from before the checksums.
    pub is_covered: bool,
    /// From the start of the range to its end, or the file's.
    pub blocks: Vec<Block>,
    /// The next block after the range that holds data, or should.
    pub next: Option<u64>,
    pub data: Bytes,
}
