//! What servers ask a group about its objects, in a [`Fop::Inspect`].

use crate::fop::{Fop, Gfid};

/// All of these queries. The released [`Inspection`](crate::inspection::Inspection) cannot grow, so `compat` converts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Inspect {
    /// The object's attributes, and a checksum of its extended attributes.
    Stat,
    /// All its extended attributes.
    Xattrs,
    /// Checksums of the chunks that hold data between `offset` and `end`.
    Sums { offset: u64, end: u64 },
    /// The ranges between `offset` and `end` that have disk space.
    Allocated { offset: u64, end: u64 },
    /// Its signature.
    Signature,
    /// Reports that its content does not match its signature. The primary starts to verify and repair its copy, and answers as for
    /// [`Self::Signature`].
    ReportMismatch,
    /// The group's [`BucketSizes`](crate::inspection::BucketSizes), whatever the object.
    BucketSizes,
    /// The group's [`Orphans`](crate::inspection::Orphans), whatever the object.
    Orphans,
    /// The [queries](crate::snapshot::query) in the payload, whatever the object.
    Snapshots,
}

impl Inspect {
    /// The operation that asks this about an object.
    pub const fn on(self, gfid: Gfid) -> Fop {
        Fop::Inspect { gfid, query: self.encode() }
    }

    /// The object and the query of an operation, if it is one of these.
    pub const fn of(fop: &Fop) -> Option<(Gfid, Self)> {
        if let Fop::Inspect { gfid, query } = *fop { Some((gfid, Self::decode(query))) } else { None }
    }
}
