//! The heal calls that compare and repair blocks. [`HealCall`] cannot get new variants, so they travel as calls that are invalid otherwise.

use super::verify::Block;
use crate::heal::{CALL_BYTES_MAX, HealCall, HealReturn};
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Most blocks that one call reads.
pub const WINDOW_BLOCKS: u64 = CALL_BYTES_MAX as u64 / BLOCK_BYTES;
const FIX_NAME: &[u8] = b"trusted.brickraft.blocks";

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

impl Report {
    pub fn encode(&self) -> HealReturn {
        HealReturn::Data { extents: vec![(0, postcard::to_allocvec(self).expect("plain data").into())] }
    }

    pub fn decode(answer: &HealReturn) -> Option<Self> {
        let HealReturn::Data { extents } = answer else { return None };
        postcard::from_bytes(&extents.first()?.1).ok()
    }
}

impl BlockCall {
    pub fn encode(&self, gfid: Gfid) -> HealCall {
        let sums =
            |blocks: &Range<u64>, kind| HealCall::Sums { gfid, offset: blocks.start * BLOCK_BYTES + kind, end: blocks.end * BLOCK_BYTES };
        match self {
            Self::Check(blocks) => sums(blocks, 1),
            Self::Fetch(blocks) => sums(blocks, 2),
            Self::Fix(fix) => {
                let value = Some(postcard::to_allocvec(fix).expect("plain data").into());
                HealCall::SetXattr { gfid, name: Bytes::from_static(FIX_NAME), value }
            }
        }
    }

    /// `None` for any other call.
    pub fn decode(call: &HealCall) -> Option<(Gfid, Self)> {
        match *call {
            HealCall::Sums { gfid, offset, end } => {
                let blocks = offset / BLOCK_BYTES..(end / BLOCK_BYTES).min(offset / BLOCK_BYTES + WINDOW_BLOCKS);
                match offset % BLOCK_BYTES {
                    1 => Some((gfid, Self::Check(blocks))),
                    2 => Some((gfid, Self::Fetch(blocks))),
                    _ => None,
                }
            }
            HealCall::SetXattr { gfid, ref name, value: Some(ref value) } if name == FIX_NAME => {
                Some((gfid, Self::Fix(postcard::from_bytes(value).ok()?)))
            }
            _ => None,
        }
    }
}
