//! The queries of the copy engine, as the mover sends them to a group ([`Fop::Inspect`](crate::fop::Fop::Inspect)).

use serde::{Deserialize, Serialize};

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
