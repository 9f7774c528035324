//! All that a heal can ask of a brick, apart from the [calls about seals](crate::store::seals::SealCall), which have their own tag and
//! answers. [`crate::compat`] has the encodings.

use super::calls::HealCall;
use super::repair_call::RepairCall;
use crate::checksums::calls::{BlockCall, Fix};
use brickraft_vocabulary::fop::Gfid;

/// What a received [`HealCall`] means.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request<'a> {
    /// Compares or copies objects. That enum is released, so it cannot grow. Each call of a `Batch` is a request again.
    Basic(&'a HealCall),
    /// Compares or repairs blocks of a file with checksums.
    Blocks(Gfid, BlockCall),
    /// Repairs a file that does not match its signature.
    Repair(RepairCall<'a>),
    /// Stores the position from which a full heal or a scrub would resume.
    StoreCursor(&'a [u8]),
}

impl Request<'_> {
    /// Whether it may change anything that a mount could see.
    pub fn changes_content(&self) -> bool {
        match self {
            Self::Basic(HealCall::Batch(calls)) => calls.iter().any(|call| Request::decode(call).changes_content()),
            Self::Basic(call) => !call.is_query() && !matches!(call, HealCall::Sign { .. }),
            Self::Blocks(_, call) => matches!(call, BlockCall::Fix(Fix::Resize(_))),
            Self::Repair(_) | Self::StoreCursor(_) => true,
        }
    }

    /// The file in which it repairs data. That can fill or make holes, and so change what the file is charged.
    pub fn patched_file(&self) -> Option<Gfid> {
        match self {
            Self::Blocks(gfid, BlockCall::Fix(Fix::Patch(patches))) if patches.iter().any(|patch| patch.data.is_some()) => Some(*gfid),
            Self::Repair(RepairCall { gfid, .. }) => Some(*gfid),
            _ => None,
        }
    }

    /// The file whose data or size it changes.
    pub fn rewritten_file(&self) -> Option<Gfid> {
        match *self {
            Self::Basic(HealCall::Batch(calls)) => calls.iter().find_map(|call| Request::decode(call).rewritten_file()),
            Self::Basic(&(HealCall::Write { gfid, .. } | HealCall::Truncate { gfid, .. }))
            | Self::Blocks(gfid, BlockCall::Fix(_))
            | Self::Repair(RepairCall { gfid, .. }) => Some(gfid),
            Self::Basic(_) | Self::Blocks(..) | Self::StoreCursor(_) => None,
        }
    }
}
