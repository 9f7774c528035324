//! Projects: directory trees that have a quota, or to which some clients are confined. The term is XFS's.
//!
//! Every object below a project's directory carries the project's id as a *label*, which it gets when it is created. So a primary can
//! charge a change and check a boundary from the object alone, although its ancestors may be in other groups. Renames and links between
//! projects fail with `EXDEV`, which keeps the labels true. Pointers and intents have no label.

use crate::fop::{Fop, Gfid, NAME_BYTES_MAX};
use crate::quota::{Limit, Usage};
use crate::shared_map::SharedMap;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The extended attribute with the label. The name is short so that it fits into an ext4 inode beside the gfid.
pub const XATTR_LABEL: &[u8] = b"trusted.brickraft-p";
/// Projects of one volume.
pub const PROJECTS_MAX: usize = 20_000;
/// Components of a project's path, and so the nesting of projects.
pub const DEPTH_MAX: usize = 64;
/// Bytes of a project's path.
pub const PATH_BYTES_MAX: usize = 4096;

/// Identifies a project within its volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProjectId(pub u64);

impl ProjectId {
    /// The whole volume. It has the objects without a label, and those whose label is unknown.
    pub const ROOT: Self = Self(0);

    /// The id that a project on this directory has. It is derived, so labels stay valid when a lost record is created again.
    #[must_use]
    pub fn of(dir: Gfid) -> Self {
        if dir == Gfid::ROOT { Self::ROOT } else { Self(xxhash_rust::xxh3::xxh3_64(&dir.0).max(1)) }
    }

    /// The value of [`XATTR_LABEL`], and the payload of an operation that creates an object.
    #[must_use]
    pub fn label(self) -> Bytes {
        if self == Self::ROOT { Bytes::new() } else { Bytes::copy_from_slice(&self.0.to_be_bytes()) }
    }

    /// The inverse of [`ProjectId::label`]: the id that an object with this label is charged to.
    #[must_use]
    pub fn from_label(label: &[u8]) -> Self {
        crate::snapshot::Label::decode(label).account()
    }

    /// The id that is charged for what only this project's snapshots have. It counts against no quota.
    #[must_use]
    pub const fn snapshots(self) -> Self {
        Self(self.0 | (u64::MAX << 32))
    }

    /// Whether it is the result of [`ProjectId::snapshots`].
    #[must_use]
    pub const fn is_snapshots(self) -> bool {
        self.0 == self.snapshots().0
    }
}

/// What [`Fop::Project`] does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProjectOp {
    /// Asks for the object's project: [`Reply::Project`](crate::fop::Reply::Project).
    Get,
    /// Changes the object's label. `EAGAIN`: it is not `from`, or the primary does not know `to`.
    Relabel {
        /// Its present project.
        from: ProjectId,
        /// Its next one.
        to: ProjectId,
    },
    /// On [`Gfid::FAR`]: asks for [`CREDIT`](crate::quota::CREDIT). `EAGAIN`: the project is near a limit.
    Credit(ProjectId),
    /// On [`Gfid::FAR`]: asks for the limits and the usage, as [`Reply::Quota`](crate::fop::Reply::Quota).
    Status(ProjectId),
}

impl ProjectOp {
    /// Whether it changes nothing.
    #[must_use]
    pub const fn is_query(self) -> bool {
        !matches!(self, Self::Relabel { .. })
    }

    /// The operation on this object.
    #[must_use]
    pub const fn on(self, gfid: Gfid) -> Fop {
        Fop::Project { gfid, op: self }
    }
}

/// How far the labels agree with a project's record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// Objects that are older than the project are getting its label.
    Labelling,
    /// All its objects have its label.
    Ready,
    /// It is no longer needed, and its objects are returning to its parent.
    Dissolving,
}

/// A project's record in the coordination store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Project {
    /// Its top directory.
    pub dir: Gfid,
    /// The last known path of that directory.
    pub path: String,
    /// Another directory has that path now.
    pub is_displaced: bool,
    /// The nearest project above it.
    pub parent: ProjectId,
    /// The state of its labels.
    pub phase: Phase,
    /// Its limit on bytes.
    pub bytes: Option<Limit>,
    /// Its limit on files, directories and other objects.
    pub objects: Option<Limit>,
}

impl Project {
    /// Its hard limits, if it has any.
    #[must_use]
    pub fn limits(&self) -> Option<Usage> {
        let hard = |limit: Option<Limit>| limit.and_then(|limit| limit.hard.try_into().ok()).unwrap_or(i64::MAX);
        self.bytes.or(self.objects).map(|_| Usage { bytes: hard(self.bytes), objects: hard(self.objects) })
    }
}

/// The projects of one volume. A copy shares the records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Projects {
    by_id: SharedMap<ProjectId, Arc<Project>>,
    by_path: SharedMap<Arc<str>, ProjectId>,
    /// How many records name each id as their parent.
    children: SharedMap<ProjectId, usize>,
    /// See [`Projects::unsettled`].
    unsettled: SharedMap<ProjectId, ()>,
}

impl Projects {
    /// Adds, replaces or removes a record.
    pub fn set(&mut self, id: ProjectId, project: Option<Project>) {
        let project = project.map(Arc::new);
        if let Some(old) = self.by_id.set(id, project.clone()) {
            self.children.set(old.parent, self.children.get(&old.parent).map(|count| count - 1).filter(|count| *count > 0));
            if self.at(&old.path) == Some(id) {
                self.by_path.set(old.path.as_str().into(), None);
            }
        }
        self.unsettled.set(id, project.as_ref().filter(|new| new.phase != Phase::Ready || new.limits().is_none()).map(|_| ()));
        if let Some(new) = project {
            self.children.set(new.parent, Some(self.children.get(&new.parent).map_or(1, |count| count + 1)));
            if !new.is_displaced {
                self.by_path.set(new.path.as_str().into(), Some(id));
            }
        }
    }

    /// The number of records.
    #[must_use]
    pub fn count(&self) -> usize {
        self.by_id.count()
    }

    /// The records that may need a background job: those that are not ready, or have no limits.
    pub fn unsettled(&self) -> impl Iterator<Item = (ProjectId, &Project)> {
        self.unsettled.iter().filter_map(|(id, ())| Some((*id, self.get(*id)?)))
    }

    /// Whether a label that `is_used` may have another [ancestry](Self::ancestry) than it had in `old`.
    pub fn changes_ancestry(&self, old: &Self, is_used: impl Fn(ProjectId) -> bool) -> bool {
        let changed = self.by_id.difference(&old.by_id).chain(old.by_id.difference(&self.by_id));
        let mut moved = changed.filter(|id| self.get(**id).map(|new| new.parent) != old.get(**id).map(|old| old.parent));
        moved.any(|id| is_used(*id) || self.children.get(id).is_some())
    }

    /// One record. The root has one only while it has limits.
    #[must_use]
    pub fn get(&self, id: ProjectId) -> Option<&Project> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    /// The project with this normalized path.
    #[must_use]
    pub fn at(&self, path: &str) -> Option<ProjectId> {
        self.by_path.get(path).copied()
    }

    /// The project on this directory, unless it is dissolving.
    #[must_use]
    pub fn on(&self, dir: Gfid) -> Option<ProjectId> {
        Some(ProjectId::of(dir)).filter(|id| self.get(*id).is_some_and(|project| project.dir == dir && project.phase != Phase::Dissolving))
    }

    /// All records.
    pub fn iter(&self) -> impl Iterator<Item = (ProjectId, &Project)> {
        self.by_id.iter().map(|(id, project)| (*id, &**project))
    }

    /// The project of an object with this label.
    #[must_use]
    pub fn resolve(&self, label: ProjectId) -> ProjectId {
        if self.get(label).is_some() { label } else { ProjectId::ROOT }
    }

    /// That project and those above it, up to the root. The space of snapshots is in none.
    pub fn ancestry(&self, label: ProjectId) -> impl Iterator<Item = ProjectId> {
        let parent = |id: &ProjectId| (*id != ProjectId::ROOT).then(|| self.get(*id).map_or(ProjectId::ROOT, |p| self.resolve(p.parent)));
        std::iter::successors(Some(self.resolve(label)).filter(|id| *id == label || !label.is_snapshots()), parent).take(DEPTH_MAX + 1)
    }
}

/// What a brick needs to know of a volume that has projects or quotas.
#[derive(Clone, Debug, Default)]
pub struct ProjectConfig {
    /// The records.
    pub projects: Arc<Projects>,
    /// `features.quota`.
    pub enforces_limits: bool,
    /// When it changes, the primaries count all objects again.
    pub recount: u64,
}

impl ProjectConfig {
    /// The hard limits that apply to an object with this label.
    pub fn limits(&self, label: ProjectId) -> impl Iterator<Item = (ProjectId, Usage)> {
        self.projects.ancestry(label).filter(|_| self.enforces_limits).filter_map(|id| Some((id, self.projects.get(id)?.limits()?)))
    }
}

/// The names in a path.
pub fn components(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|name| !name.is_empty() && *name != ".")
}

/// A path within a volume in the form `/a/b`.
///
/// # Errors
/// What is wrong with it.
pub fn normalize(path: &str) -> Result<String, String> {
    let names: Vec<&str> = components(path).collect();
    if path.len() > PATH_BYTES_MAX || names.len() > DEPTH_MAX || names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(format!(
            "the path is too long: the limits are {PATH_BYTES_MAX} bytes, {DEPTH_MAX} levels and {NAME_BYTES_MAX} bytes per name"
        ));
    }
    if !path.starts_with('/') || names.contains(&"..") || path.chars().any(char::is_control) {
        return Err(format!("{path:?} must be an absolute path within the volume, such as /data, without .. or control characters"));
    }
    Ok(format!("/{}", names.join("/")))
}

/// The part of `path` below `dir`; `None` if it lies elsewhere. Both are normalized.
#[must_use]
pub fn below<'a>(path: &'a str, dir: &str) -> Option<&'a str> {
    path.strip_prefix(dir.trim_end_matches('/')).filter(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Splits `VOLUME/DIRECTORY` before the first slash. The directory of a bare name is `/`.
#[must_use]
pub fn split_source(source: &str) -> (&str, &str) {
    source.find('/').map_or((source, "/"), |slash| source.split_at(slash))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized_and_compared_by_component() {
        assert_eq!(["/", "//a/./b c/"].map(|path| normalize(path).unwrap()), ["/", "/a/b c"]);
        for bad in ["", "a", "/a/../b", "/a\n", &"/a".repeat(DEPTH_MAX + 1), &format!("/{}", "x".repeat(256))] {
            assert!(normalize(bad).is_err(), "{bad:?}");
        }
        assert_eq!(["/a", "/a/b", "/ab", "/"].map(|path| below(path, "/a")), [Some(""), Some("/b"), None, None]);
        assert_eq!(below("/a", "/"), Some("/a"));
    }

    #[test]
    fn only_records_that_move_a_used_label_change_its_ancestry() {
        let with = |old: &Projects, id: u64, parent: Option<u64>| {
            let (mut new, dir, path, phase) = (old.clone(), Gfid::ROOT, format!("/{id}"), Phase::Ready);
            let record = |parent| Project { dir, path, is_displaced: false, parent, phase, bytes: None, objects: None };
            new.set(ProjectId(id), parent.map(ProjectId).map(record));
            new
        };
        // 2 lies in 1, whose parent 5 has no record. Neither has 3.
        let old = with(&with(&Projects::default(), 1, Some(5)), 2, Some(1));
        let changes = |id, parent| with(&old, id, parent).changes_ancestry(&old, |label| [2, 3].contains(&label.0));
        assert!(!changes(4, Some(1)) && !changes(2, Some(1)));
        assert!(changes(3, Some(0)) && changes(5, Some(0)) && changes(1, Some(0)) && changes(1, None) && changes(2, None));
    }
}
