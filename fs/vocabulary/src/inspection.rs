//! The queries of the copy engine, as the mover sends them to a group ([`Fop::Inspect`](crate::fop::Fop::Inspect)).

use crate::fop::{Bucket, Gfid};
use serde::{Deserialize, Serialize};

/// The bytes of file data in each counted bucket, and the ranges of buckets (first, last) that are not counted yet.
pub type BucketSizes = (Vec<(Bucket, u64)>, Vec<(u16, u16)>);

/// Files that are kept without a name, each with the directory that last had it, if the primary knows that.
pub type Orphans = Vec<(Gfid, Option<Gfid>)>;

/// A query about one object. Each is the heal call of the same name (FORMAT.md, "heal messages").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum Inspection {
    /// Its attributes, and a checksum of its extended attributes.
    Stat,
    /// All its extended attributes.
    Xattrs,
    /// Checksums of the chunks that hold data between `offset` and `end`.
    Sums { offset: u64, end: u64 },
    /// The ranges between `offset` and `end` that have disk space.
    Allocated { offset: u64, end: u64 },
}
