//! What routing and placement need of a volume's record.

use crate::config::record::BucketTable;
use brickraft_vocabulary::level::FormatLevel;

/// In a larger volume a mount opens its session with a group only when it needs it, and `df` asks one server.
pub(crate) const SMALL_VOLUME_GROUPS_MAX: usize = 16;

/// The groups of a volume, as somebody knows them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Known {
    /// Which group has which buckets.
    pub(crate) table: BucketTable,
    /// The numbers of the groups that there are.
    pub(crate) groups: Vec<usize>,
    /// There is one group, and it knows nothing of others.
    pub(crate) is_plain: bool,
    /// A group of which less is free, in percent, gets no new files while others have room.
    pub(crate) keep_free: u64,
    /// See `features.shard-block-size`; `None`: striping is off.
    pub(crate) stripes_from: Option<u64>,
    /// All servers of the volume support it.
    pub(crate) level: FormatLevel,
}
