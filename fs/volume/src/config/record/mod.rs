//! What is written down of a volume: its record in the coordination store, and what a mount is told of it. Both are JSON.

mod geo;
mod level;

pub use geo::{GEO_KEY, GeoState};
pub use level::LEVEL_KEY;

use crate::config::buckets::BUCKETS;
use crate::config::check_record::Check;
pub use crate::config::rebalance::Rebalance;
use brickraft_vocabulary::fop::Bucket;
use brickraft_vocabulary::group::{BrickId, GroupConfig};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Whether clients may use a volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "GlusterFS's own words")]
pub enum VolumeStatus {
    Created,
    Started,
    Stopped,
}

impl std::fmt::Display for VolumeStatus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Debug::fmt(self, f)
    }
}

/// A volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Random, 32 hexadecimal digits; stamped on every brick.
    pub id: String,
    /// Its name.
    pub name: String,
    /// Copies of every file.
    pub replica: usize,
    /// Whether clients may use it.
    pub status: VolumeStatus,
    /// The bricks of each replica group, in the order in which they were named. None: the group was taken away, and its number is free.
    pub groups: Vec<Vec<BrickId>>,
    /// Which group holds which buckets.
    pub buckets: BucketTable,
    /// The options that were set, by name, and the format level under [`LEVEL_KEY`].
    #[serde(flatten, with = "level")]
    pub options: BTreeMap<String, String>,
    /// All names of objects in other buckets are pointers, so that each bucket can move to another group by itself. Volumes of one group begin without.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub apart: bool,
    /// The last time that data was moved between groups, or is now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rebalance: Option<Rebalance>,
    /// The last `volume check`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub check: Option<Check>,
    /// The sessions of the servers' own clients ([`crate::jobs::maintenance`]), by their jobs. The options for mounts do not apply to them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub workers: BTreeMap<String, u64>,
}

/// Replica groups of one volume at most: each mount and each change of the record knows all of them.
pub const GROUPS_MAX: usize = 1024;

impl VolumeRecord {
    /// The numbers of the groups that there are.
    pub fn group_numbers(&self) -> impl Iterator<Item = usize> {
        (0..self.groups.len()).filter(|group| !self.groups[*group].is_empty())
    }

    /// Whether programs that know one group alone see all of it.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.groups.len() == 1 && !self.apart
    }
}

/// Bucket -> replica group. Every bucket is in exactly one range.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Written", into = "Written")]
pub struct BucketTable {
    /// Grows with each change, and when geo-replication makes the volume read-only or writable.
    pub version: u64,
    /// Ranges of buckets, ascending and without gaps, each with its group.
    pub ranges: Vec<BucketRange>,
}

/// Buckets `first..=last` live in group `group`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the text above says it")]
pub struct BucketRange {
    pub first: u16,
    pub last: u16,
    pub group: usize,
}

/// A table as it is written. Ranges of several groups have a name that the first release does not know: it refuses the volume
/// then, instead of showing what the first group has.
#[derive(Serialize, Deserialize)]
struct Written {
    version: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ranges: Vec<BucketRange>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    shares: Vec<BucketRange>,
}

impl From<Written> for BucketTable {
    fn from(w: Written) -> Self {
        Self { version: w.version, ranges: if w.shares.is_empty() { w.ranges } else { w.shares } }
    }
}

impl From<BucketTable> for Written {
    fn from(table: BucketTable) -> Self {
        let BucketTable { version, ranges } = table;
        let one = ranges.iter().all(|range| range.group == 0);
        if one { Self { version, ranges, shares: Vec::new() } } else { Self { version, ranges: Vec::new(), shares: ranges } }
    }
}

impl BucketTable {
    /// Equal shares for so many groups, one at least.
    #[must_use]
    pub fn equal(groups: usize) -> Self {
        Self::for_weights(&vec![1; groups.clamp(1, BUCKETS)]).unwrap_or_else(|_| Self::single())
    }

    /// All buckets in group 0.
    #[must_use]
    pub fn single() -> Self {
        Self { version: 1, ranges: vec![BucketRange { first: 0, last: u16::MAX, group: 0 }] }
    }

    /// The group that holds `bucket`, in O(log ranges); group 0 where the table has a gap, which [`Self::check`] finds.
    #[must_use]
    pub fn group_of(&self, bucket: Bucket) -> usize {
        let at = self.ranges.partition_point(|range| range.last < bucket.0);
        self.ranges.get(at).map_or(0, |range| range.group)
    }
}

/// All that a mount must know.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeView {
    /// The volume.
    pub volume: VolumeRecord,
    /// The configuration of each group.
    pub groups: Vec<GroupConfig>,
    /// Where each brick answers.
    pub bricks: BTreeMap<BrickId, String>,
    /// All servers, to ask when this one is gone.
    pub servers: Vec<String>,
}

impl VolumeView {
    /// A hash of all but the servers. A server's heartbeats carry it, so a mount need not fetch a view that it already has.
    #[doc(hidden)]
    #[must_use]
    pub fn digest(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(&serde_json::to_vec(&(&self.volume, &self.groups, &self.bricks)).expect("plain data"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_have_equal_shares_of_all_buckets() {
        assert_eq!(BucketTable::equal(1), BucketTable::single());
        for groups in [2, 3, 7, 256, GROUPS_MAX] {
            let table = BucketTable::equal(groups);
            let mut next = 0;
            for (group, range) in table.ranges.iter().enumerate() {
                assert_eq!((usize::from(range.first), range.group), (next, group));
                next = usize::from(range.last) + 1;
                assert!((next - usize::from(range.first)).abs_diff(65_536 / groups) <= 1);
            }
            assert_eq!(next, 65_536);
        }
    }
}
