//! Background jobs as `brickraft jobs`, the metrics and the web page show them.

use serde::{Deserialize, Serialize};

/// A job has an end, such as a heal, or is a *service* that runs for as long as its server, brick or volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStatus {
    /// Its kind, such as `rebalance` or `failover`.
    pub name: String,
    pub is_service: bool,
    /// `None` for a job that moves with the leader or the primaries.
    pub server: Option<String>,
    pub volume: Option<String>,
    /// `HOST:/DIR`.
    pub brick: Option<String>,
    /// The directory that it restores or clones to, or takes snapshots of.
    pub path: Option<String>,
    /// `running`, `retrying`, `failing`, or what the job itself says.
    pub state: String,
    pub percent: Option<u64>,
    pub left_s: Option<u64>,
    /// Objects that are done.
    pub objects: Option<u64>,
    /// Bytes that are done.
    pub bytes: Option<u64>,
    /// It stays after a service has recovered.
    pub last_error: Option<JobError>,
}

/// Why an attempt has failed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobError {
    /// It may name files.
    pub text: String,
    /// It is known that only an operator or a repair can remove the cause.
    pub is_permanent: bool,
    /// Only services record it.
    pub age_s: Option<u64>,
    /// Failed attempts in a row, up to this one. Only services count them.
    pub attempts: Option<u64>,
}

impl JobStatus {
    /// The last attempt has succeeded, or is under way.
    pub const RUNNING: &str = "running";
    /// The last attempt has failed.
    pub const RETRYING: &str = "retrying";
    /// The error is permanent, or has lasted. The verdict reports it.
    pub const FAILING: &str = "failing";

    pub fn is_failing(&self) -> bool {
        self.state == Self::FAILING
    }

    /// The brick, the path or the volume that it works on; empty if it has none.
    pub fn subject(&self) -> &str {
        self.brick.as_ref().or(self.path.as_ref()).or(self.volume.as_ref()).map_or("", String::as_str)
    }
}
