//! The limits and schedules of snapshots: their records and requests. Servers before 0.4.0 ignore the records and refuse the requests.

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError};
use crate::records::ClusterView;
use crate::snapshot::SCOPE_SNAPSHOTS_MAX;
use crate::speaker::Speaker;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// Stands for a volume id in the key of the settings that apply to all volumes.
pub const ALL_VOLUMES: &str = "cluster";
/// A schedule that has not run this long after its time counts as failing.
const OVERDUE_S: u64 = 15 * 60;

pub fn config_key(volume_id: &str) -> String {
    format!("snapshot-config/{volume_id}")
}

pub fn schedule_key(volume_id: &str, name: &str) -> String {
    format!("snapshot-schedule/{volume_id}/{name}")
}

/// The [`Limits`] that were set for a volume or for the cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotConfig {
    pub hard_limit: Option<usize>,
    pub soft_percent: Option<usize>,
    pub auto_delete: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub space_limit: Option<SpaceLimit>,
}

/// The space at which a directory's snapshots allow no further one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SpaceLimit {
    #[default]
    Off,
    Bytes(u64),
    /// Of the directory's quota.
    Percent(u32),
}

impl SpaceLimit {
    /// For a directory with this quota in bytes.
    pub fn bytes(self, quota: Option<u64>) -> Option<u64> {
        match self {
            Self::Off => None,
            Self::Bytes(bytes) => Some(bytes),
            Self::Percent(percent) => (u128::from(quota?) * u128::from(percent) / 100).try_into().ok(),
        }
    }
}

impl SnapshotConfig {
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            hard_limit: self.hard_limit.or(other.hard_limit),
            soft_percent: self.soft_percent.or(other.soft_percent),
            auto_delete: self.auto_delete.or(other.auto_delete),
            space_limit: self.space_limit.or(other.space_limit),
        }
    }
}

/// The settings in effect. They apply to each scope: the volume as a whole, or one directory.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Limits {
    pub hard_limit: usize,
    pub soft_percent: usize,
    /// A `create` above the soft limit deletes the oldest snapshot.
    pub auto_delete: bool,
    #[serde(default)]
    pub space_limit: SpaceLimit,
}

impl Limits {
    /// A volume's settings override the cluster's, except that the lower hard limit wins, as in GlusterFS.
    pub fn of(view: &ClusterView, volume_id: &str) -> Self {
        let [own, cluster] = [volume_id, ALL_VOLUMES].map(|id| view.snapshot_configs.get(id).copied().unwrap_or_default());
        Self {
            hard_limit: own.hard_limit.into_iter().chain(cluster.hard_limit).min().unwrap_or(SCOPE_SNAPSHOTS_MAX),
            soft_percent: own.or(cluster).soft_percent.unwrap_or(90),
            auto_delete: own.or(cluster).auto_delete.unwrap_or(false),
            space_limit: own.or(cluster).space_limit.unwrap_or_default(),
        }
    }

    pub fn soft_limit(self) -> usize {
        (self.hard_limit * self.soft_percent / 100).max(1)
    }
}

/// The answer to [`PolicyRequest::SnapshotConfig`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ConfigReport {
    pub cluster: Limits,
    pub volumes: Vec<VolumeLimits>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VolumeLimits {
    pub volume: String,
    #[serde(flatten)]
    pub limits: Limits,
}

/// A schedule's record. Times are seconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Schedule {
    /// Unique within the volume. The names of its snapshots begin with it.
    pub name: String,
    pub volume: String,
    pub volume_id: String,
    /// `/` for the volume.
    pub path: String,
    /// A cron line in UTC, or a word such as `daily`.
    pub when: String,
    pub keep: usize,
    /// The last time slot that has succeeded.
    pub last: Option<u64>,
    /// When it is due.
    pub next: u64,
    /// Why the last attempt has failed.
    pub error: Option<String>,
}

impl Schedule {
    pub fn key(&self) -> String {
        schedule_key(&self.volume_id, &self.name)
    }

    /// What is wrong with it, if its volume is started.
    pub fn problem(&self, now_s: u64) -> Option<&str> {
        self.error.as_deref().or((now_s.saturating_sub(self.next) > OVERDUE_S).then_some("the store's leader has not run it in time"))
    }
}

/// Encoded like an [`Ask`](crate::protocol::Ask). No `volume` means all. The requests about schedules are answered with a list of [`Schedule`]s.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub enum PolicyRequest {
    /// Changes the settings that `set` has.
    SnapshotConfig {
        volume: Option<String>,
        set: SnapshotConfig,
    },
    SnapshotScheduleAdd {
        schedule: Schedule,
    },
    SnapshotScheduleList {
        volume: Option<String>,
    },
    SnapshotScheduleDelete {
        volume: Option<String>,
        name: String,
    },
    /// Answered with a [`SnapshotReport`](crate::snapshot_report::SnapshotReport).
    SnapshotStatus {
        volume: Option<String>,
        with_scopes: bool,
    },
    /// Between servers. Answered with a [`GroupSpace`](crate::snapshot_report::GroupSpace) for each of these bricks that is a primary.
    SnapshotSpace {
        bricks: Vec<u64>,
        with_scopes: bool,
    },
    /// Between servers, about a brick's copy of its volume's quotas, schedules and settings. Servers before 0.5.0 refuse it.
    BrickPolicies {
        path: String,
        volume_id: String,
        call: PolicyCall,
    },
}

/// See [`PolicyRequest::BrickPolicies`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PolicyCall {
    /// 0 without an intact copy.
    Generation,
    Read,
    /// Refused unless its generation is higher.
    Write(String),
}

impl PolicyRequest {
    /// Sends it from a thread that may block.
    pub fn send<T: DeserializeOwned>(&self, speaker: &Speaker, address: &str) -> Result<T, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}
