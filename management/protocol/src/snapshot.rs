//! The records and requests of `volume snapshot`. Servers before 0.4.0 refuse the requests as unknown.
//!
//! A name is unique within its volume, whatever the scope: `.snaps` lists the snapshots of all enclosing scopes side by side.

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError};
use crate::speaker::Speaker;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::shared_map::SharedMap;
use brickraft_vocabulary::snapshot::Cut;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Part of the refusal after which the command waits, and asks again.
pub const STILL_LABELLING: &str = "are still being labelled for its first snapshot";
/// The default limit on the snapshots of one directory, or of the volume as a whole.
pub const SCOPE_SNAPSHOTS_MAX: usize = 256;
/// The snapshots of all scopes of a volume.
pub const VOLUME_SNAPSHOTS_MAX: usize = 10_000;
/// By so many [internal](Origin::is_internal) snapshots may exceed that.
pub const INTERNAL_SNAPSHOTS_MAX: usize = 256;
/// Bytes of a description.
pub const DESCRIPTION_BYTES_MAX: usize = 1024;

/// What took a snapshot.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Origin {
    /// `volume snapshot create`.
    #[default]
    User,
    /// A schedule.
    Schedule,
    /// A restore, so that it can be undone.
    Restore,
    /// Geo-replication.
    Geo,
    /// The Kubernetes driver.
    Csi,
}

impl Origin {
    /// Whether its snapshots are exempt from the limit of their scope.
    #[must_use]
    pub const fn is_internal(self) -> bool {
        matches!(self, Self::Restore | Self::Geo)
    }
}

/// Users see only ready snapshots.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum SnapshotState {
    /// Its cut is reserved.
    #[default]
    Creating,
    /// It is durable in all groups.
    Ready,
    /// Its name is free again. The record stays until all groups have freed its space.
    Deleting,
}

/// A snapshot.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotRecord {
    /// Unique among the volume's snapshots that are not deleted.
    pub name: String,
    /// The volume's name.
    pub volume: String,
    /// Its UUID. A geo-replicated snapshot has the same at both sites.
    pub id: String,
    /// Its number in the volume.
    pub cut: Cut,
    /// The path that its directory had when it was taken; `/` for the volume.
    pub path: String,
    /// That directory, which identifies the scope.
    pub dir: Gfid,
    /// The directory's project and those nested in it, sorted. Empty for the volume.
    pub projects: Vec<ProjectId>,
    /// In seconds since 1970.
    pub created: i64,
    /// Free text.
    pub description: String,
    /// What took it.
    pub origin: Origin,
    /// What keeps it from being deleted, such as "clone new-volume".
    pub holds: BTreeSet<String>,
    /// Whether it can be used.
    pub state: SnapshotState,
}

impl SnapshotRecord {
    /// The first record of a snapshot. `created` and `id` apply unless `new` has its own.
    #[doc(hidden)]
    #[must_use]
    pub fn new(volume: &str, new: NewSnapshot, cut: Cut, (id, created): (String, i64)) -> Self {
        Self {
            name: new.name,
            volume: volume.to_owned(),
            id: new.id.unwrap_or(id),
            cut,
            path: new.path,
            dir: new.dir.unwrap_or(Gfid::ROOT),
            projects: Vec::new(),
            created: new.created.unwrap_or(created),
            description: new.description,
            origin: new.origin,
            holds: new.hold.into_iter().collect(),
            state: SnapshotState::Creating,
        }
    }
}

/// The key of a snapshot's record.
#[must_use]
pub fn snapshot_key(volume_id: &str, cut: Cut) -> String {
    format!("snapshot/{volume_id}/{}", cut.0)
}

/// The snapshots of one volume. A copy shares the records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Snapshots {
    by_cut: SharedMap<Cut, Arc<SnapshotRecord>>,
    /// How many records list each project.
    projects: SharedMap<ProjectId, usize>,
}

impl Snapshots {
    /// Adds, replaces or removes a record.
    pub fn set(&mut self, cut: Cut, record: Option<SnapshotRecord>) {
        for project in record.iter().flat_map(|new| &new.projects) {
            self.projects.set(*project, Some(self.projects.get(project).map_or(1, |count| count + 1)));
        }
        for project in self.by_cut.set(cut, record.map(Arc::new)).iter().flat_map(|old| &old.projects) {
            self.projects.set(*project, self.projects.get(project).map(|count| count - 1).filter(|count| *count > 0));
        }
    }

    /// The records in all states, in no particular order.
    pub fn all(&self) -> impl Iterator<Item = &SnapshotRecord> {
        self.by_cut.iter().map(|(_, record)| &**record)
    }

    /// The ready snapshots, oldest first.
    #[must_use]
    pub fn ready(&self) -> Vec<&SnapshotRecord> {
        let mut ready: Vec<_> = self.all().filter(|record| record.state == SnapshotState::Ready).collect();
        ready.sort_unstable_by_key(|record| record.cut);
        ready
    }

    /// The record of a cut, in any state.
    #[must_use]
    pub fn get(&self, cut: Cut) -> Option<&SnapshotRecord> {
        self.by_cut.get(&cut).map(Arc::as_ref)
    }

    /// The ready snapshot with this name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&SnapshotRecord> {
        self.all().find(|record| record.state == SnapshotState::Ready && record.name == name)
    }

    /// Whether the snapshot of a directory lists this project.
    #[must_use]
    pub fn needs_project(&self, project: ProjectId) -> bool {
        self.projects.get(&project).is_some()
    }
}

/// A snapshot to take.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct NewSnapshot {
    /// Up to 255 letters, digits, `-`, `_` and `.`.
    pub name: String,
    /// An absolute path within the volume.
    pub path: String,
    /// The directory of an existing project. If it is given, `path` is not looked up.
    pub dir: Option<Gfid>,
    /// Free text.
    pub description: String,
    /// What takes it.
    pub origin: Origin,
    /// Its UUID, instead of a random one.
    pub id: Option<String>,
    /// Its time, instead of the present.
    pub created: Option<i64>,
    /// A hold that it has from the start.
    pub hold: Option<String>,
    /// Fail if the name exists. Otherwise a snapshot with the same name, path and origin (and UUID, if one is given) is the answer.
    pub is_exclusive: bool,
}

impl NewSnapshot {
    /// A snapshot of the directory `path`; `/` is the volume.
    #[must_use]
    pub fn new(name: &str, path: &str, origin: Origin) -> Self {
        Self { name: name.to_owned(), path: path.to_owned(), origin, ..Self::default() }
    }
}

/// Encoded like an [`Ask`](crate::protocol::Ask). Each is answered with a list of [`SnapshotRecord`]s.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum SnapshotRequest {
    /// Takes a snapshot, and answers with it once it is durable.
    SnapshotCreate { volume: String, snapshot: NewSnapshot },
    /// The ready snapshots of one volume or of all, by volume and then oldest first. An unknown name gives an empty list.
    SnapshotList { volume: Option<String>, name: Option<String> },
    /// Deletes snapshots, and answers with those that existed. It is refused if one of them has a hold.
    SnapshotDelete { volume: String, names: Vec<String> },
}

impl SnapshotRequest {
    /// Sends it from a thread that may block.
    ///
    /// # Errors
    /// The server's refusal, or that it cannot be reached.
    pub fn send(&self, speaker: &Speaker, address: &str) -> Result<Vec<SnapshotRecord>, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}
