//! What the volume's record says of a rebalance.

use brickraft_driver as driver;
use brickraft_vocabulary::fop::TimeSpec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

/// By the directories' gfids.
pub(crate) type Mtimes = BTreeMap<String, TimeSpec>;

/// How a rebalance stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RebalanceState {
    /// A mover is at it, or will be.
    Running,
    /// Somebody has stopped it.
    Stopped,
    /// All is where it belongs.
    Completed,
}

/// Buckets on their way, `first..=last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the text above says it")]
pub struct Moving {
    pub first: u16,
    pub last: u16,
    pub from: usize,
    pub to: usize,
}

/// The buckets that one server moves from one group to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lane {
    /// The source group. The server of its primary runs the lane.
    pub from: usize,
    /// The target group.
    pub to: usize,
    /// The buckets, as (first, last).
    pub spans: Vec<(u16, u16)>,
    /// For so long after it was claimed it copies, but changes no bucket's group.
    #[serde(default)]
    pub delay_ms: u64,
    /// The session that has claimed it last; 0: none yet.
    pub mover: u64,
    /// The part that is being copied.
    pub moving: Option<Moving>,
    /// Set when all was tried.
    pub result: Option<LaneResult>,
}

/// How a lane has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneResult {
    /// Buckets that could not move yet.
    pub waits: u64,
    /// Files were open or locked, and their mounts need time to follow them.
    pub holds_files: bool,
}

/// A rebalance of a volume. Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// How it stands.
    pub state: RebalanceState,
    /// The groups that it empties, since they are to be removed.
    #[serde(default)]
    pub emptied: Vec<usize>,
    /// Counts the movers of the volume so far, and those of its lanes.
    pub term: u64,
    /// The session of the volume's mover.
    pub mover: u64,
    /// What is on its way.
    #[serde(default)]
    pub moving: Option<Moving>,
    /// The moves that servers run now.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lanes: Vec<Lane>,
    /// What revoked lanes were copying. One of the two groups has a copy that is to be removed.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub interrupted: Vec<Moving>,
    /// Files that were moved.
    #[serde(default)]
    pub files: u64,
    /// The gfid of a directory whose files are being spread over all groups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dividing: Option<String>,
    /// Files of such directories that stayed, since they were in use or have several names.
    #[serde(default)]
    pub skipped: u64,
    /// Of directories whose names are becoming pointers just now.
    #[serde(default, skip_serializing_if = "Mtimes::is_empty")]
    pub mtimes: Mtimes,
    /// Bytes of the files that were moved.
    #[serde(default)]
    pub bytes: u64,
    /// Buckets that were moved.
    #[serde(default)]
    pub buckets: u64,
    /// Buckets that are still to move.
    #[serde(default)]
    pub left: u64,
    /// When it began.
    pub began: u64,
    /// When it ended.
    #[serde(default)]
    pub ended: Option<u64>,
    /// What it waits for.
    #[serde(default)]
    pub why: Option<String>,
    /// Set while a recovery is finished: the mover rewrites the gates, puts what lost its name with these ranges of buckets into
    /// `/lost+found`, and moves nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salvage: Option<Vec<(u16, u16)>>,
}

/// Now, in seconds since 1970.
fn now() -> u64 {
    driver::wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

impl Rebalance {
    /// One that begins now, after an earlier one of the volume.
    #[must_use]
    pub fn begin(before: Option<&Self>, emptied: Vec<usize>) -> Self {
        let (term, moving, dividing) = before.map_or((0, None, None), |b| (b.term, b.moving, b.dividing.clone()));
        let (files, bytes, buckets, left) = (0, 0, 0, 0);
        let mut next = Self {
            state: RebalanceState::Running,
            emptied,
            term,
            mover: 0,
            moving,
            lanes: before.map(|b| b.lanes.clone()).unwrap_or_default(),
            interrupted: before.map(|b| b.interrupted.clone()).unwrap_or_default(),
            dividing,
            skipped: 0,
            mtimes: Mtimes::new(),
            files,
            bytes,
            buckets,
            left,
            began: now(),
            ended: None,
            why: None,
            salvage: None,
        };
        // They were planned for another target.
        next.revoke_lanes();
        next
    }

    /// Turns it into a run that salvages the `lost` ranges of buckets, and any that were still to be salvaged. Its mover is replaced.
    pub fn salvage(&mut self, lost: impl IntoIterator<Item = (u16, u16)>) {
        let mut ranges = self.salvage.take().unwrap_or_default();
        ranges.extend(lost);
        *self = Self { term: self.term + 1, salvage: Some(ranges), ..Self::begin(Some(self), Vec::new()) };
    }

    /// Takes the lanes away from their servers, which can change the record no more.
    pub fn revoke_lanes(&mut self) {
        self.interrupted.extend(self.lanes.drain(..).filter_map(|lane| lane.moving));
    }

    /// Whether this session is the volume's mover, or that of a lane.
    #[must_use]
    pub fn is_run_by(&self, session: u64) -> bool {
        self.state == RebalanceState::Running && self.has_mover(session)
    }

    /// The same, in any state.
    #[must_use]
    pub fn has_mover(&self, session: u64) -> bool {
        self.mover == session || self.lanes.iter().any(|lane| lane.mover == session)
    }

    /// Records what this session is copying.
    pub(crate) fn set_moving(&mut self, session: u64, moving: Option<Moving>) {
        *self.lanes.iter_mut().find(|lane| lane.mover == session).map_or(&mut self.moving, |lane| &mut lane.moving) = moving;
    }

    /// It ends now.
    pub fn end(&mut self, state: RebalanceState) {
        (self.state, self.ended, self.why) = (state, Some(now()), None);
    }

    pub(crate) fn plan(&mut self, left: u64) {
        self.left = left;
    }

    /// Seconds since its begin, or until its end.
    #[must_use]
    pub fn seconds(&self) -> u64 {
        self.ended.unwrap_or_else(now).saturating_sub(self.began)
    }

    /// Seconds until it ends, if it goes on as it went.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        (self.state == RebalanceState::Running && self.buckets > 0).then(|| self.seconds() * self.left / self.buckets)
    }
}
