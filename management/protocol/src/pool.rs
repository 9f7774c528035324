//! Racks, spares and maintenance: their record, requests and reports. Servers before 0.4.0 ignore the record and refuse the requests.

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError};
use crate::speaker::Speaker;
use brickraft_brick::replica::BrickId;
use brickraft_engine::types::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;

/// The key of the [`PoolRecord`].
pub const POOL_KEY: &str = "pool/settings";

/// A spare's directory is marked as an empty brick of this volume ID. So no release uses it for anything else, and a missing disk shows.
/// As the volume of [`Ask::BrickDetail`](crate::protocol::Ask::BrickDetail), it selects a server's spares.
pub const SPARE_VOLUME: &str = "00000000000000000000000000000001";

/// All settings are one record, so that a replacement commits only if none has changed since it was planned.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolRecord {
    /// The servers that are not listed share one unnamed rack.
    pub racks: BTreeMap<NodeId, String>,
    /// When each server's maintenance ends, in seconds since 1970.
    pub maintenance: BTreeMap<NodeId, u64>,
    pub spares: Vec<Spare>,
    pub delays: Delays,
    /// The latest automatic changes as text, oldest first.
    pub history: Vec<String>,
}

impl PoolRecord {
    pub fn rack(&self, node: NodeId) -> Option<&str> {
        self.racks.get(&node).map(String::as_str)
    }

    pub fn is_in_maintenance(&self, node: NodeId, now_s: u64) -> bool {
        self.maintenance.get(&node).is_some_and(|end_s| now_s < *end_s)
    }
}

/// How long a fault must last before the pool acts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delays {
    pub failed_disk_s: u64,
    pub silent_server_s: u64,
    /// `None`: silent voters are never detached.
    pub detach_voter_s: Option<u64>,
}

impl Default for Delays {
    fn default() -> Self {
        Self { failed_disk_s: 5 * 60, silent_server_s: 30 * 60, detach_voter_s: None }
    }
}

/// An empty directory that can replace a lost brick.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spare {
    /// The ID that it will have as a brick.
    pub id: BrickId,
    pub node: NodeId,
    pub host: String,
    pub path: String,
    /// It was allowed on the root file system.
    pub on_root: bool,
    /// The ID of the volume that its directory may already belong to.
    pub reserved_for: Option<String>,
    /// Why an attempt to use it failed.
    pub error: Option<String>,
    /// Why its server cannot find it just now.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fault: Option<String>,
}

/// `HOST:/DIR`.
impl fmt::Display for Spare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.path)
    }
}

/// Encoded like an [`Ask`](crate::protocol::Ask). `SpareList` is answered by a [`PoolReport`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub enum PoolRequest {
    PeerSetRack { host: String, rack: Option<String> },
    PeerMaintenance { host: String, seconds: u64 },
    PoolSet { option: String, seconds: u64 },
    SpareAdd { spare: String, force: bool },
    SpareRemove { spare: String },
    SpareList,
}

impl PoolRequest {
    /// Sends it from a thread that may block.
    pub fn send(&self, speaker: &Speaker, address: &str) -> Result<Value, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}

/// The field `pool` in the answer to [`Ask::Survey`](crate::protocol::Ask::Survey), once the pool has a [`PoolRecord`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PoolReport {
    /// The hosts in each rack.
    pub racks: BTreeMap<String, Vec<String>>,
    pub spares: Vec<SpareStatus>,
    pub delays: Delays,
    /// See [`PoolRecord::history`].
    pub history: Vec<String>,
    /// The disk, the server and the rack whose loss would cost most.
    pub losses: Vec<Loss>,
    /// What will be replaced, and what prevents that.
    pub notes: Vec<String>,
}

/// One line of `pool spare list`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SpareStatus {
    /// `HOST:/DIR`.
    pub name: String,
    pub rack: Option<String>,
    pub state: String,
}

/// What one more failure would cost.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Loss {
    /// `disk`, `server` or `rack`.
    pub kind: String,
    pub name: String,
    /// The store would have no majority.
    pub loses_majority: bool,
    /// The fewest good copies that an affected replica group would keep; `None` if no group is affected.
    pub copies_left: Option<usize>,
    /// The volumes with such a group.
    pub volumes: Vec<String>,
}
