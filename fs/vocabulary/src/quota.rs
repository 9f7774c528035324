//! What mounts, primaries and the store's leader tell each other about the quotas of [projects](crate::project).
//!
//! Space is handed out in two steps, so that the overshoot does not depend on how fast anybody writes:
//!
//! - Each primary counts its own objects and sends a [`Report`] to the leader. It gets a [`Grant`]: a share of what is left. A writer
//!   waits when that share is used up, and gets `EDQUOT` when nothing is left.
//! - A mount defers changes only against [`CREDIT`] from the primary. Near a limit it gets none, so the write itself fails.
//!
//! Every brick keeps the usage of each bucket and project, and saves it at checkpoints; a rebalance plans from it. After `EDQUOT` a mount
//! has the groups report, and tries again. The versions of snapshots are charged to an id beside their project's, which has no quota.

use crate::fop::{FALLOC_PUNCH_HOLE, Fop, Gfid};
use crate::internal::effects::Change;
use crate::project::ProjectId;
use serde::{Deserialize, Serialize};
use std::ops::{Add, Sub};
use std::time::Duration;

/// What a mount may defer in one project and group before it asks again.
pub const CREDIT: Usage = Usage { bytes: 8 << 20, objects: 1024 };
/// For how long, from when it asked.
pub const CREDIT_TERM: Duration = Duration::from_millis(500);
/// A primary uses a [`Grant`] for this long after it sent its report.
pub const GRANT_TERM: Duration = Duration::from_secs(2);
/// The payload of a [`ProjectOp::Status`](crate::project::ProjectOp::Status) that makes the primary report to the leader before it answers.
/// `EAGAIN`: removed files that nobody has open are still charged to one of the project's limits.
pub const REFRESH: &[u8] = &[1];

/// A limit as the administrator has set it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Changes that would exceed it fail.
    pub hard: u64,
    /// The share of it above which the directory is reported; `None`: the volume's default.
    pub soft_percent: Option<u8>,
}

/// An amount of both resources, or a difference. Its arithmetic saturates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// The space of file data and large extended attributes in one copy.
    pub bytes: i64,
    /// Files, directories and other objects. Hard links count once.
    pub objects: i64,
}

impl Usage {
    /// Nothing.
    pub const ZERO: Self = Self { bytes: 0, objects: 0 };
    /// No limit.
    pub const UNLIMITED: Self = Self { bytes: i64::MAX, objects: i64::MAX };

    /// Only bytes.
    #[must_use]
    pub fn bytes(bytes: u64) -> Self {
        Self { bytes: bytes.try_into().unwrap_or(i64::MAX), objects: 0 }
    }

    /// Combines two amounts, resource by resource.
    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(i64, i64) -> i64) -> Self {
        Self { bytes: combine(self.bytes, other.bytes), objects: combine(self.objects, other.objects) }
    }

    /// Changes both resources.
    #[must_use]
    pub fn map(self, change: impl Fn(i64) -> i64) -> Self {
        self.zip(self, |amount, _| change(amount))
    }

    /// Whether `room` has enough of each resource that this needs.
    #[must_use]
    pub fn fits(self, room: Self) -> bool {
        self.bytes <= room.bytes.max(0) && self.objects <= room.objects.max(0)
    }
}

impl Add for Usage {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        self.zip(other, i64::saturating_add)
    }
}

impl Sub for Usage {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        self.zip(other, i64::saturating_sub)
    }
}

/// The most that an operation with `bytes` of payload can add, and the object whose project pays.
#[must_use]
pub fn growth(fop: &Fop, bytes: usize) -> Option<(Gfid, Usage)> {
    // The byte keeps new files out of a directory that has no space left.
    let Some((gfid, change)) = fop.effects().change() else { return Some((fop.creates()?.0, Usage { bytes: 1, objects: 1 })) };
    let bytes = match change {
        Change::Write(_) | Change::Append => bytes as u64,
        Change::Allocate { len, mode, .. } => (mode & FALLOC_PUNCH_HOLE == 0).then_some(len)?,
        Change::Xattr(name, value) => (name.len() + value?.len()) as u64,
        Change::Attributes(_) | Change::Resize(..) | Change::Layout(_) | Change::Project => return None,
    };
    Some((gfid, Usage::bytes(bytes)))
}

/// What `df` shows of a project: the strictest of its own limits and its ancestors'.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The smallest limit.
    pub limit: Usage,
    /// The least that is left.
    pub left: Usage,
}

/// A primary's request for a [`Grant`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Request {
    /// A project that is being written to.
    pub project: ProjectId,
    /// Its hard limits.
    pub limit: Usage,
    /// What the primary may still use of its last grant, or has promised to mounts.
    pub held: Usage,
    /// What a waiting operation needs in one piece.
    pub needed: Usage,
}

/// What a primary tells the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// Random; identifies the primary's count.
    pub count: u64,
    /// Numbers the reports of that count.
    pub sequence: u64,
    /// `usage` lists all projects. Otherwise it lists those that changed since the last report.
    pub is_full: bool,
    /// The primary has seen all its objects. Until then `usage` is only the change since it began to count.
    pub is_counted: bool,
    /// The group's usage of each project, with that of the projects below it.
    pub usage: Vec<(ProjectId, Usage)>,
    /// They replace the requests of the last report.
    pub requests: Vec<Request>,
}

/// The leader's answer to a [`Request`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// The project.
    pub project: ProjectId,
    /// Its usage apart from what this primary reports.
    pub elsewhere: Usage,
    /// How far the primary may let its own figure grow.
    pub ceiling: Usage,
}
