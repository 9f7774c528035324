//! What the volume's record says of a rebalance.

use super::times::Mtimes;
use brickraft_driver as driver;
use serde::{Deserialize, Serialize};
use std::time::UNIX_EPOCH;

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

/// A rebalance of a volume. Times are in seconds since 1970.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rebalance {
    /// How it stands.
    pub state: RebalanceState,
    /// The groups that it empties, since they are to be removed.
    #[serde(default)]
    pub emptied: Vec<usize>,
    /// Counts the movers of the volume so far.
    pub term: u64,
    /// The last one's session.
    pub mover: u64,
    /// What is on its way.
    #[serde(default)]
    pub moving: Option<Moving>,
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
        let (term, mover, moving, dividing) = before.map_or((0, 0, None, None), |b| (b.term, b.mover, b.moving, b.dividing.clone()));
        let (files, bytes, buckets, left) = (0, 0, 0, 0);
        Self {
            state: RebalanceState::Running,
            emptied,
            term,
            mover,
            moving,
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
        }
    }

    /// Turns it into a run that salvages the `lost` ranges of buckets, and any that were still to be salvaged. Its mover is replaced.
    pub fn salvage(&mut self, lost: impl IntoIterator<Item = (u16, u16)>) {
        let mut ranges = self.salvage.take().unwrap_or_default();
        ranges.extend(lost);
        *self = Self { term: self.term + 1, salvage: Some(ranges), ..Self::begin(Some(self), Vec::new()) };
    }

    /// It ends now.
    pub fn end(&mut self, state: RebalanceState) {
        (self.state, self.ended, self.why) = (state, Some(now()), None);
    }

    pub(super) fn plan(&mut self, left: u64) {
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
