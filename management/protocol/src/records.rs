//! What the cluster remembers of itself: the values in the coordination store's system key space, as JSON.
//!
//! | key | value |
//! |---|---|
//! | `node/<id>` | [`NodeRecord`] |
//! | `standby/<id>` | [`StandbyRecord`] |
//! | `pool/settings` | racks, spares and maintenance |
//! | `volume/<name>` | [`VolumeRecord`] |
//! | `brick/<id>` | [`BrickRecord`] |
//! | `group/<volume>/<number>` | [`GroupConfig`] |
//! | `authority/cluster` | [`AuthorityRecord`] |
//! | `identity/<id>` | [`IdentityRecord`] |
//! | `credential/<name>` | [`CredentialRecord`] |
//! | `confinement/<credential>` | [`ConfinementRecord`] |
//! | `migration/<volume>` | [`MigrationRecord`] |
//! | `project/<volume id>/<id>` | [`Project`](brickraft_vocabulary::project::Project) |
//! | `snapshot/<volume id>/<cut>` | [`SnapshotRecord`](crate::snapshot::SnapshotRecord) |
//! | `geo/<volume id>` | one side of a geo-replication session |
//! | `snapshot-job/<id>`, `snapshot-cursor/<id>` | a restore or clone ([`Job`]), and its position |
//! | `snapshot-config/<volume id>`, `snapshot-schedule/<volume id>/<name>` | the limits and schedules of snapshots |
//! | `walk/<volume id>/<job>` | the position of a check or a labelling |
//! | `writer/<volume id>/<path>`, `evicted/<volume id>` | the single writer of a directory, and the sessions of evicted ones |
//!
//! Ids are written as 16 hexadecimal digits.
//!
//! The members' key-value store has two key spaces with revisions of their own. etcd clients reach the user's only, so
//! `etcdctl del --prefix ""` cannot delete a volume, and the cluster's own writes do not move the revisions that clients
//! see.
//!
//! A volume has 65,536 buckets, and its record a table that says which replica group has which (`fs/volume/src/config/buckets/mod.rs`).

#[doc(hidden)]
pub mod encoding;

use crate::migration::MigrationRecord;
use crate::pool::{POOL_KEY, PoolRecord};
use crate::snapshot::Snapshots;
use crate::snapshot_job::Job;
use crate::snapshot_policy::{Schedule, SnapshotConfig};
use crate::writer::Evicted;
use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_engine::types::NodeId;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::UnsupportedLevel;
use brickraft_vocabulary::project::{ProjectConfig, ProjectId, Projects};
use brickraft_vocabulary::shared_map::SharedMap;
use brickraft_vocabulary::snapshot::Cut;
pub use brickraft_volume::record::{BucketRange, BucketTable, VolumeRecord, VolumeStatus};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

/// A server of the trusted pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its member id in the coordination store.
    pub id: NodeId,
    /// The name that it was probed by, or its own.
    pub host: String,
    /// Where its management and brick port answers, `host:port`.
    pub address: String,
}

/// Marks a learner that is to be promoted when the pool lacks a voter.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StandbyRecord {}

/// A brick.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrickRecord {
    /// Random, never reused.
    pub id: BrickId,
    /// Its volume's name.
    pub volume: String,
    /// Its group in the volume.
    pub group: usize,
    /// The server that holds it.
    pub node: NodeId,
    /// The server's name as given at creation.
    pub host: String,
    /// The directory.
    pub path: String,
    /// It was allowed to lie on the root file system (`force`).
    pub on_root: bool,
    /// It stands still for work on its disk (`volume reset-brick ... start`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reset: bool,
}

/// `HOST:/DIR`.
impl fmt::Display for BrickRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.path)
    }
}

/// The cluster's own authority, by which its servers and credentials prove who they are (`node/security/authority.rs`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorityRecord {
    /// Counts the authorities that there have been.
    pub generation: u64,
    /// Servers believe only certificates, and strangers change nothing.
    pub secure: bool,
    /// Those that are trusted; the last one signs.
    pub authorities: Vec<Authority>,
}

/// One authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authority {
    /// Its number.
    pub generation: u64,
    /// Its common name.
    pub name: String,
    /// Its certificate, in PEM.
    pub certificate: String,
    /// The same, signed by the authority before it.
    pub bridge: Option<String>,
    /// Its key, sealed, in hexadecimal digits.
    pub key: String,
}

/// What a server has of the authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdentityRecord {
    /// The authority that has signed its certificate.
    pub generation: u64,
}

/// A credential that is good.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CredentialRecord {
    /// The serial number of its certificate.
    pub serial: String,
    /// It may ask and mount, and change nothing of the cluster.
    pub read_only: bool,
    /// The authority that has signed it.
    pub generation: u64,
    /// When it was made, in seconds since 1970.
    pub made: u64,
}

/// The only directory that a credential may use.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConfinementRecord {
    /// The volume's name.
    pub volume: String,
    /// The directory's path in it.
    pub path: String,
}

/// The key of a credential's [`ConfinementRecord`].
#[must_use]
pub fn confinement_key(credential: &str) -> String {
    format!("confinement/{credential}")
}

/// The key of a project's record.
#[must_use]
pub fn project_key(volume_id: &str, id: ProjectId) -> String {
    format!("project/{volume_id}/{:016x}", id.0)
}

/// The key of the authority's record.
pub const AUTHORITY_KEY: &str = "authority/cluster";

/// The key of what a server has of the authority.
#[must_use]
pub fn identity_key(id: NodeId) -> String {
    format!("identity/{:016x}", id.0)
}

/// The key of a credential's record.
#[must_use]
pub fn credential_key(name: &str) -> String {
    format!("credential/{name}")
}

/// The key of a server's record.
#[must_use]
pub fn node_key(id: NodeId) -> String {
    format!("node/{:016x}", id.0)
}

/// The key of a server's [`StandbyRecord`].
#[must_use]
pub fn standby_key(id: NodeId) -> String {
    format!("standby/{:016x}", id.0)
}

/// The key of a volume's record.
#[must_use]
pub fn volume_key(name: &str) -> String {
    format!("volume/{name}")
}

/// The key of a brick's record.
#[must_use]
pub fn brick_key(id: BrickId) -> String {
    format!("brick/{id:016x}")
}

/// The key of a replica group's configuration.
#[must_use]
pub fn group_key(volume: &str, group: usize) -> String {
    format!("group/{volume}/{group}")
}

/// The position of a long job.
#[doc(hidden)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalkRecord {
    /// Tells one run of the job from the next.
    pub run: u64,
    /// Only the job reads it.
    pub state: serde_json::Value,
}

/// All records, as one member last saw them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// The servers.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Those that wait for a vacancy among the voters.
    pub standbys: BTreeMap<NodeId, StandbyRecord>,
    /// The volumes by name.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// The bricks.
    pub bricks: BTreeMap<BrickId, BrickRecord>,
    /// The group configurations by key.
    pub groups: BTreeMap<String, GroupConfig>,
    /// The cluster's own authority, under [`AUTHORITY_KEY`] if there is one.
    pub authority: BTreeMap<String, AuthorityRecord>,
    /// What each server has of it.
    pub identities: BTreeMap<NodeId, IdentityRecord>,
    /// The credentials by name.
    pub credentials: BTreeMap<String, CredentialRecord>,
    /// Those that are limited to a directory.
    pub confinements: BTreeMap<String, ConfinementRecord>,
    /// The migrations by volume name.
    pub migrations: BTreeMap<String, MigrationRecord>,
    /// The projects by volume id. No entry is empty.
    pub projects: BTreeMap<String, Arc<Projects>>,
    /// The snapshots by volume id. No entry is empty.
    pub snapshots: BTreeMap<String, Arc<Snapshots>>,
    /// The restores and clones by id.
    pub snapshot_jobs: BTreeMap<String, Job>,
    /// The volumes whose format level is too new for this program, by name. They are not in `volumes`.
    #[doc(hidden)]
    pub unsupported: BTreeMap<String, UnsupportedLevel>,
    /// Racks, spares and maintenance.
    #[doc(hidden)]
    pub pool: PoolRecord,
    /// The settings for snapshots by volume id.
    #[doc(hidden)]
    pub snapshot_configs: BTreeMap<String, SnapshotConfig>,
    /// By key.
    schedules: SharedMap<String, Schedule>,
    /// The positions of long jobs by key.
    #[doc(hidden)]
    pub walks: BTreeMap<String, WalkRecord>,
    /// The geo-replication sessions by volume id.
    #[doc(hidden)]
    pub geo: BTreeMap<String, crate::geo::Session>,
    /// The evicted writers by volume id.
    #[doc(hidden)]
    pub evicted: BTreeMap<String, Evicted>,
    /// By volume id.
    policy_versions: BTreeMap<String, PolicyVersion>,
    /// When each record that could be read was last changed, by key.
    revisions: SharedMap<String, u64>,
    /// When a record other than a group's configuration, a project, a snapshot, a position or a writer was last written.
    #[doc(hidden)]
    pub layout_revision: u64,
}

/// What the view needs of that record.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
struct PolicyVersion {
    generation: u64,
}

impl ClusterView {
    /// The newest generation of a volume's options, quotas and schedules that may be on its bricks.
    #[doc(hidden)]
    #[must_use]
    pub fn policy_generation(&self, volume_id: &str) -> u64 {
        self.policy_versions.get(volume_id).map_or(0, |version| version.generation)
    }

    /// Takes one change in. What cannot be read is logged and left out: an older binary must not stumble
    /// over a newer one's records.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>, revision: u64) {
        let Ok(key) = std::str::from_utf8(key) else { return };
        let Some((kind, rest)) = key.split_once('/') else { return };
        let taken = match kind {
            "node" => set(&mut self.nodes, hex(rest).map(NodeId), key, value),
            "standby" => set(&mut self.standbys, hex(rest).map(NodeId), key, value),
            "pool" => key == POOL_KEY && self.set_pool(value),
            "volume" => self.set_volume(rest, key, value),
            "authority" => set(&mut self.authority, Some(key.to_owned()), key, value),
            "identity" => set(&mut self.identities, hex(rest).map(NodeId), key, value),
            "credential" => set(&mut self.credentials, Some(rest.to_owned()), key, value),
            "confinement" => set(&mut self.confinements, Some(rest.to_owned()), key, value),
            "migration" => set(&mut self.migrations, Some(rest.to_owned()), key, value),
            "project" => rest.split_once('/').is_some_and(|(volume, id)| self.set_project(volume, hex(id).map(ProjectId), key, value)),
            "snapshot" => {
                rest.split_once('/').is_some_and(|(volume, cut)| self.set_snapshot(volume, cut.parse().ok().map(Cut), key, value))
            }
            "snapshot-job" => set(&mut self.snapshot_jobs, Some(rest.to_owned()), key, value),
            "walk" => set(&mut self.walks, Some(key.to_owned()), key, value),
            "geo" => set(&mut self.geo, Some(rest.to_owned()), key, value),
            "evicted" => set(&mut self.evicted, Some(rest.to_owned()), key, value),
            "policy-version" => set(&mut self.policy_versions, Some(rest.to_owned()), key, value),
            "snapshot-config" => set(&mut self.snapshot_configs, Some(rest.to_owned()), key, value),
            "snapshot-schedule" => self.set_schedule(key, value),
            "brick" => set(&mut self.bricks, hex(rest), key, value),
            "group" => set(&mut self.groups, Some(key.to_owned()), key, value),
            _ => false,
        };
        if !matches!(kind, "group" | "project" | "geo" | "walk" | "writer" | "evicted") && !kind.starts_with("snapshot") {
            self.layout_revision = self.layout_revision.max(revision);
        }
        // What could not be read keeps its old revision here, so that nobody puts an older record in its place.
        match value {
            Some(_) if taken => drop(self.revisions.set(key.to_owned(), Some(revision))),
            Some(_) => {}
            None => drop(self.revisions.set(key.to_owned(), None)),
        }
    }

    fn set_pool(&mut self, value: Option<&[u8]>) -> bool {
        let mut read = BTreeMap::new();
        let is_readable = set(&mut read, Some(()), POOL_KEY, value);
        self.pool = read.remove(&()).unwrap_or_default();
        is_readable
    }

    fn set_volume(&mut self, name: &str, key: &str, value: Option<&[u8]>) -> bool {
        if let Some(Err(too_new)) = value.and_then(encoding::envelope_level) {
            self.volumes.remove(name);
            self.unsupported.insert(name.to_owned(), too_new);
            return false;
        }
        self.unsupported.remove(name);
        set(&mut self.volumes, Some(name.to_owned()), key, value)
    }

    /// Fails if the volume exists with a format level that is too new for this program.
    #[doc(hidden)]
    pub fn check_supported(&self, name: &str) -> anyhow::Result<()> {
        self.unsupported.get(name).map_or(Ok(()), |too_new| Err(anyhow::anyhow!("Volume {name}: {too_new}")))
    }

    fn set_project(&mut self, volume: &str, id: Option<ProjectId>, key: &str, value: Option<&[u8]>) -> bool {
        let mut read = BTreeMap::new();
        let Some(id) = id.filter(|_| set(&mut read, id, key, value)) else { return false };
        Arc::make_mut(self.projects.entry(volume.to_owned()).or_default()).set(id, read.remove(&id));
        self.projects.retain(|_, projects| projects.count() > 0);
        true
    }

    fn set_snapshot(&mut self, volume: &str, cut: Option<Cut>, key: &str, value: Option<&[u8]>) -> bool {
        let mut read = BTreeMap::new();
        let Some(cut) = cut.filter(|_| set(&mut read, cut, key, value)) else { return false };
        Arc::make_mut(self.snapshots.entry(volume.to_owned()).or_default()).set(cut, read.remove(&cut));
        self.snapshots.retain(|_, snapshots| snapshots.all().next().is_some());
        true
    }

    fn set_schedule(&mut self, key: &str, value: Option<&[u8]>) -> bool {
        let mut read = BTreeMap::new();
        let is_readable = set(&mut read, Some(()), key, value);
        self.schedules.set(key.to_owned(), read.remove(&()));
        is_readable
    }

    /// The snapshot schedules of all volumes, in no particular order.
    #[doc(hidden)]
    pub fn schedules(&self) -> impl Iterator<Item = &Schedule> {
        self.schedules.iter().map(|(_, schedule)| schedule)
    }

    /// The snapshots of the volume with this id.
    #[must_use]
    pub fn snapshots_of(&self, volume_id: &str) -> Arc<Snapshots> {
        self.snapshots.get(volume_id).cloned().unwrap_or_default()
    }

    /// The projects of the volume with this id.
    #[must_use]
    pub fn projects_of(&self, volume_id: &str) -> Arc<Projects> {
        self.projects.get(volume_id).cloned().unwrap_or_default()
    }

    /// What a volume's bricks need to know of them; `None`: it has neither projects nor quotas.
    #[must_use]
    pub fn project_config(&self, name: &str) -> Option<ProjectConfig> {
        let volume = self.volumes.get(name)?;
        let (enforces_limits, recount) = (volume.options().has_quotas(), volume.check.as_ref().map_or(0, |check| check.number));
        let has_projects = enforces_limits || self.projects.contains_key(&volume.id);
        has_projects.then(|| ProjectConfig { projects: self.projects_of(&volume.id), enforces_limits, recount })
    }

    /// The store's revision at which a record was last changed, as a compare-and-swap needs it; 0: there is none.
    #[must_use]
    pub fn revision(&self, key: &str) -> u64 {
        self.revisions.get(key).copied().unwrap_or(0)
    }

    /// The cluster's own authority.
    #[must_use]
    pub fn authority(&self) -> Option<&AuthorityRecord> {
        self.authority.get(AUTHORITY_KEY)
    }

    /// The configuration of a volume's group.
    #[must_use]
    pub fn group(&self, volume: &str, group: usize) -> Option<&GroupConfig> {
        self.groups.get(&group_key(volume, group))
    }

    /// The configuration of the group that has a volume's root directory.
    #[must_use]
    pub fn root_group(&self, volume: &str) -> Option<&GroupConfig> {
        self.group(volume, self.volumes.get(volume)?.buckets.group_of(Gfid::ROOT.bucket()))
    }

    /// The servers that hold these bricks.
    #[must_use]
    pub fn servers_of(&self, bricks: impl IntoIterator<Item = BrickId>) -> BTreeSet<NodeId> {
        bricks.into_iter().filter_map(|brick| Some(self.bricks.get(&brick)?.node)).collect()
    }

    /// Where a brick answers, `host:port`.
    #[must_use]
    pub fn brick_address(&self, brick: BrickId) -> Option<&str> {
        let brick = self.bricks.get(&brick)?;
        self.nodes.get(&brick.node).map(|n| n.address.as_str())
    }
}

fn hex(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok()
}

/// False: it cannot be read.
fn set<K: Ord, V: serde::de::DeserializeOwned>(map: &mut BTreeMap<K, V>, id: Option<K>, key: &str, value: Option<&[u8]>) -> bool {
    let Some(id) = id else { return false };
    match value.map(encoding::decode) {
        None => drop(map.remove(&id)),
        Some(Ok(v)) => drop(map.insert(id, v)),
        Some(Err(e)) => {
            tracing::warn!(key, %e, "cluster store: unreadable record");
            return false;
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_release_reads_one_group_and_refuses_several() {
        #[derive(Deserialize, Debug)]
        struct First {
            ranges: Vec<BucketRange>,
        }
        let text = |groups| serde_json::to_string(&BucketTable::equal(groups)).expect("plain data");
        assert_eq!(serde_json::from_str::<First>(&text(1)).expect("one group").ranges.len(), 1);
        assert!(serde_json::from_str::<First>(&text(2)).is_err());
        for groups in [1, 2, 5] {
            assert_eq!(serde_json::from_str::<BucketTable>(&text(groups)).expect("this release"), BucketTable::equal(groups));
        }
    }

    #[test]
    fn a_record_of_a_later_release_is_left_alone() {
        let key = group_key("rep", 0);
        let config = serde_json::to_vec(&GroupConfig::initial(&[1], BTreeMap::new())).expect("plain data");
        let mut view = ClusterView::default();
        view.apply(key.as_bytes(), Some(&config), 5);
        view.apply(key.as_bytes(), Some(b"{}"), 6);
        assert_eq!((view.group("rep", 0).map(|g| g.epoch), view.revision(&key)), (Some(1), 5), "a compare-and-swap by it fails");
        view.apply(key.as_bytes(), None, 7);
        assert_eq!((view.group("rep", 0), view.revision(&key)), (None, 0));
    }
}
