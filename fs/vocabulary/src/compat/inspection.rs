//! Each newer [`Inspect`] is a `Sums` of an empty range, at an offset that earlier releases refuse with `EINVAL`.

use crate::inspection::Inspection;
use crate::internal::inspect::Inspect;

impl Inspection {
    /// The group's [`BucketSizes`](crate::inspection::BucketSizes), whatever the object.
    pub const SIZES: Self = Self::Sums { offset: u64::MAX, end: 31 };
    /// The group's [`Orphans`](crate::inspection::Orphans), whatever the object.
    pub const ORPHANS: Self = Self::Sums { offset: u64::MAX, end: 30 };
    /// The [queries](crate::snapshot::query) in the payload, whatever the object.
    pub const SNAPSHOTS: Self = Self::Sums { offset: u64::MAX, end: 40 };
    /// Its signature.
    pub const SIGNATURE: Self = Self::Sums { offset: u64::MAX, end: 0 };
    /// Has the primary verify and repair its copy, and answer as for [`Self::SIGNATURE`].
    pub const REPAIR: Self = Self::Sums { offset: u64::MAX, end: 1 };
}

impl Inspect {
    pub(crate) const fn encode(self) -> Inspection {
        match self {
            Self::Stat => Inspection::Stat,
            Self::Xattrs => Inspection::Xattrs,
            Self::Sums { offset, end } => Inspection::Sums { offset, end },
            Self::Allocated { offset, end } => Inspection::Allocated { offset, end },
            Self::Signature => Inspection::SIGNATURE,
            Self::ReportMismatch => Inspection::REPAIR,
            Self::BucketSizes => Inspection::SIZES,
            Self::Orphans => Inspection::ORPHANS,
            Self::Snapshots => Inspection::SNAPSHOTS,
        }
    }

    /// What a received query means.
    pub const fn decode(query: Inspection) -> Self {
        match query {
            Inspection::SIGNATURE => Self::Signature,
            Inspection::REPAIR => Self::ReportMismatch,
            Inspection::SIZES => Self::BucketSizes,
            Inspection::ORPHANS => Self::Orphans,
            Inspection::SNAPSHOTS => Self::Snapshots,
            Inspection::Stat => Self::Stat,
            Inspection::Xattrs => Self::Xattrs,
            Inspection::Sums { offset, end } => Self::Sums { offset, end },
            Inspection::Allocated { offset, end } => Self::Allocated { offset, end },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_query_has_the_encoding_of_the_releases() {
        let newer = [
            (Inspect::Signature, 0),
            (Inspect::ReportMismatch, 1),
            (Inspect::Orphans, 30),
            (Inspect::BucketSizes, 31),
            (Inspect::Snapshots, 40),
        ];
        let older = [
            (Inspect::Stat, Inspection::Stat),
            (Inspect::Xattrs, Inspection::Xattrs),
            (Inspect::Sums { offset: 0, end: 31 }, Inspection::Sums { offset: 0, end: 31 }),
            (Inspect::Allocated { offset: 1, end: 2 }, Inspection::Allocated { offset: 1, end: 2 }),
        ];
        for (query, encoded) in newer.map(|(query, end)| (query, Inspection::Sums { offset: u64::MAX, end })).into_iter().chain(older) {
            assert_eq!((query.encode(), Inspect::decode(encoded)), (encoded, query));
        }
    }
}
