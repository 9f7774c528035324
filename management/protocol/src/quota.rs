//! The requests and answers of `volume quota` ([`Ask::VolumeQuota`](crate::protocol::Ask::VolumeQuota)).
//!
//! Each request can be repeated, and is answered with a list of [`Quota`]s. Paths are absolute within the volume.

pub use brickraft_vocabulary::quota::Limit;
use serde::{Deserialize, Serialize};

/// The largest limit.
pub const LIMIT_MAX: u64 = 1 << 62;

/// What a limit applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Resource {
    /// The space of file data.
    Bytes,
    /// Files, directories and other objects.
    Objects,
}

/// A request. All but the first two are refused while `features.quota` is off.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum QuotaCommand {
    /// Turns `features.quota` on.
    Enable,
    /// Removes all limits, and turns it off.
    Disable,
    /// Sets a limit on a directory that exists, and answers with its quota.
    Set { path: String, resource: Resource, limit: Limit },
    /// Removes a limit, also of a directory that is gone. Answers with the quota as it was, or with none if there was no such limit.
    Remove { path: String, resource: Resource },
    /// Answers with the quotas of those `paths` that have one; without paths, with all. They are sorted by path.
    List { paths: Vec<String> },
}

/// One limit of a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gauge {
    /// The hard limit.
    pub hard: u64,
    /// The soft limit as a share of it.
    pub soft_percent: u8,
    /// The usage as of the groups' last reports.
    pub used: u64,
}

impl Gauge {
    /// The soft limit.
    #[must_use]
    pub fn soft(self) -> u64 {
        (u128::from(self.hard) * u128::from(self.soft_percent) / 100).try_into().unwrap_or(u64::MAX)
    }

    /// Whether the soft limit is exceeded, or the hard one reached.
    #[must_use]
    pub fn is_near(self) -> bool {
        self.used > self.soft() || self.used >= self.hard
    }
}

/// A directory with limits.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quota {
    /// The id of its project. The metrics of a secured cluster show it instead of the path.
    pub id: u64,
    /// Its last known path.
    pub path: String,
    /// Its limit on bytes.
    pub bytes: Option<Gauge>,
    /// Its limit on objects.
    pub objects: Option<Gauge>,
    /// The usage may be too low, because its objects are being labelled, or a group is down or counting.
    pub is_counting: bool,
}

impl Quota {
    /// One of its limits.
    #[must_use]
    pub const fn gauge(&self, resource: Resource) -> Option<Gauge> {
        match resource {
            Resource::Bytes => self.bytes,
            Resource::Objects => self.objects,
        }
    }

    /// The largest share of a hard limit that is used, in percent.
    #[must_use]
    pub fn percent(&self) -> u128 {
        self.bytes.iter().chain(&self.objects).map(|gauge| u128::from(gauge.used) * 100 / u128::from(gauge.hard.max(1))).max().unwrap_or(0)
    }
}

/// A [`Quota`] as the servers send it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct QuotaDetail {
    /// The limits and the usage.
    #[serde(flatten)]
    pub quota: Quota,
    /// The first objects in its directory that it does not cover, each as its path and the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub uncovered: Vec<String>,
}

impl QuotaDetail {
    /// Combines the two.
    #[must_use]
    pub const fn new(quota: Quota, uncovered: Vec<String>) -> Self {
        Self { quota, uncovered }
    }
}

/// The directories of a volume that are above a soft limit, for `status` and the metrics.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NearLimit {
    /// The volume.
    pub volume: String,
    /// How many there are.
    pub count: u64,
    /// The fullest of them.
    pub fullest: Vec<Quota>,
}
