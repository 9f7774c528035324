//! Snapshots of a volume or of a project, from format level 4.
//!
//! A snapshot is a number, its [`Cut`], which every group records in a [`Marker`]. Before an object first changes after a cut, its primary
//! saves the old state as a *version*. Versions are hidden objects in the same bucket ([`layout`]), so replication, checksums, heal and
//! rebalance treat them like any others.
//!
//! **To read at a cut**, take each attribute, name or block from the oldest version at or after the cut that has it, and otherwise from
//! the live object. The versions between two cuts are also their difference. Primaries answer both ([`query`]).
//!
//! A snapshot is *logical*: a name stands for its object, whether or not it was a pointer, and `FAR` is not part of it.

pub mod layout;
pub mod query;
pub mod record;

use crate::fop::{Attr, Errno, Gfid};
use crate::project::ProjectId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The snapshot does not exist, or was deleted.
pub const NO_SNAPSHOT: Errno = Errno::ESTALE;
/// The payload of a `Busy` response to a change whose old data is still being saved. The client's timeout starts again.
pub const STILL_SAVING: &[u8] = b"saving";

/// Identifies a snapshot within its volume. Cuts count from 1, later snapshots have higher ones, and none is used twice.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Cut(pub u32);

impl Cut {
    /// The present state, which is later than every snapshot.
    pub const LIVE: Self = Self(u32::MAX >> 1);
}

/// A group's record of a snapshot. It never changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Marker {
    /// The name that users see.
    pub name: String,
    /// When it was taken, in seconds since 1970.
    pub created: i64,
    /// The project and those nested in it at that time, sorted. Empty: the whole volume.
    pub projects: Vec<ProjectId>,
    /// What else `volume recover` needs to rebuild the snapshot's record. Bricks do not interpret it.
    pub details: Bytes,
}

impl Marker {
    /// Whether the snapshot has the objects of this project.
    #[must_use]
    pub fn covers(&self, project: ProjectId) -> bool {
        self.projects.is_empty() || self.projects.binary_search(&project).is_ok()
    }
}

/// A marker's state only advances. It is stored as the owner of the marker's link, so it can change on a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MarkerState {
    /// Versions are saved, but the snapshot may not be durable in all groups.
    Pending = 0,
    /// Users can see it.
    Ready = 1,
    /// Its versions are being removed, or merged into older snapshots.
    Deleted = 2,
}

impl MarkerState {
    /// The state of a marker whose link has this owner.
    #[must_use]
    pub fn of(uid: u32) -> Self {
        [Self::Ready, Self::Deleted].into_iter().find(|state| *state as u32 == uid).unwrap_or(Self::Pending)
    }
}

/// The whole value of [`XATTR_LABEL`](crate::project::XATTR_LABEL).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Label {
    /// The object's project.
    pub project: ProjectId,
    /// The newest snapshot when the object was created. Only later ones can have it.
    pub born: Cut,
    /// The file was deleted, and is kept for snapshots.
    pub is_retired: bool,
}

impl Label {
    /// Anything else than the result of [`Self::encode`] counts as no label.
    #[must_use]
    pub fn decode(value: &[u8]) -> Self {
        let Some((project, rest)) = value.split_first_chunk().filter(|(_, rest)| matches!(rest.len(), 0 | 4)) else {
            return Self::default();
        };
        let rest = rest.try_into().map_or(0, u32::from_be_bytes);
        Self { project: ProjectId(u64::from_be_bytes(*project)), born: Cut(rest & Cut::LIVE.0), is_retired: rest > Cut::LIVE.0 }
    }

    /// The id that is charged for the object.
    #[must_use]
    pub const fn account(self) -> ProjectId {
        if self.is_retired { self.project.snapshots() } else { self.project }
    }

    /// At most 12 bytes, which fit into an ext4 inode of 256 bytes beside the gfid.
    #[must_use]
    pub fn encode(self) -> Bytes {
        match self.born.0 | (u32::from(self.is_retired) << 31) {
            0 => self.project.label(),
            rest => [&self.project.0.to_be_bytes()[..], &rest.to_be_bytes()].concat().into(),
        }
    }
}

/// An object at one moment, without its names and data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Object {
    /// Its attributes. The link count is 0 if it had no name.
    pub attr: Attr,
    /// Its label.
    pub label: Label,
    /// The parent of a directory.
    pub parent: Option<Gfid>,
    /// The text of a symbolic link.
    pub target: Bytes,
    /// Its other extended attributes, including the layout of a striped file.
    pub xattrs: Vec<(Bytes, Bytes)>,
}

impl Object {
    /// The value of one extended attribute.
    #[must_use]
    pub fn xattr(&self, name: &[u8]) -> Option<&Bytes> {
        self.xattrs.iter().find(|(other, _)| other == name).map(|(_, value)| value)
    }
}
