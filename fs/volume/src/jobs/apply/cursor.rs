//! The work that an applier has found and not done yet. It does the newest work first, so the lists grow only with the depth of the tree.

use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::query;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;

/// Files whose gaps a cursor lists.
const GAPS_MAX: usize = 100;

/// Spans the parts of a file or chunk that the source could not read. There the target has kept what it had.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    pub(super) gfid: Gfid,
    pub(super) bytes: Range<u64>,
}

/// What an applier has done so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Progress {
    /// Names that were removed or created.
    pub names: u64,
    /// Files, directories and other objects that were created or updated.
    pub objects: u64,
    /// Bytes that were read from the source.
    pub bytes: u64,
    /// An estimate of the share that is done. There is one from about 10 s after the start until the end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub percent: Option<u64>,
    /// The same for the seconds that are left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left_s: Option<u64>,
}

/// The position of an applier in one [`Plan`](super::Plan). The default is the start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The work before it.
    pub progress: Progress,
    /// The projects whose objects have got another label.
    pub relabelled: BTreeSet<ProjectId>,
    /// The work of the whole plan, in the unit of `estimate`.
    #[serde(default)]
    pub(super) total: Option<u64>,
    pub(super) pass: Pass,
    /// From here on this pass has not asked for changed buckets yet.
    pub(super) next_bucket: Option<Bucket>,
    pub(super) buckets: Vec<(Bucket, Option<query::Cursor>)>,
    pub(super) dirs: Vec<Listing>,
    pub(super) fills: Vec<Fill>,
    /// Objects that the target lacked although the first state has them, since no path led to them then.
    pub(super) absent: BTreeSet<Gfid>,
    /// Directories that have stayed parked, since no path leads to them in the second state. An unfinished clone is one.
    pub(super) strays: BTreeSet<Gfid>,
    /// Those of the directories and fills above that are [copies](super::scope).
    #[serde(default)]
    pub(super) copies: BTreeSet<Gfid>,
    #[serde(default)]
    gaps: Vec<Gap>,
    #[serde(default)]
    has_unlisted_gaps: bool,
    /// The gaps that an earlier plan has left.
    #[serde(default)]
    pub(super) retries: Vec<Gap>,
}

impl Cursor {
    /// The start of a plan that also tries to fill the gaps of an earlier one.
    #[must_use]
    pub fn retrying(gaps: Vec<Gap>) -> Self {
        Self { retries: gaps, ..Self::default() }
    }

    /// What could not be copied so far, in the first 100 files.
    #[must_use]
    pub fn gaps(&self) -> &[Gap] {
        &self.gaps
    }

    /// Whether further files have gaps. Only the log names those.
    #[must_use]
    pub const fn has_unlisted_gaps(&self) -> bool {
        self.has_unlisted_gaps
    }

    pub(super) fn add_gap(&mut self, gap: Gap) {
        tracing::warn!(gfid = %gap.gfid, bytes = ?gap.bytes, "skipping data that the snapshot cannot read");
        if let Some(Gap { bytes, .. }) = self.gaps.iter_mut().find(|known| known.gfid == gap.gfid) {
            *bytes = bytes.start.min(gap.bytes.start)..bytes.end.max(gap.bytes.end);
        } else if self.gaps.len() < GAPS_MAX {
            self.gaps.push(gap);
        } else {
            self.has_unlisted_gaps = true;
        }
    }

    /// Whether the plan was carried out.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.pass == Pass::Done
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Pass {
    #[default]
    Start,
    Detach,
    Attach,
    Update,
    Done,
}

/// A directory with names to remove or create.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Listing {
    pub dir: Gfid,
    /// Only one of the two states has it, so all its names differ.
    pub is_whole: bool,
    pub at: Option<query::Cursor>,
}

impl Listing {
    pub const fn new(dir: Gfid, is_whole: bool) -> Self {
        Self { dir, is_whole, at: None }
    }
}

/// What an object contains at the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Base {
    Empty,
    Unknown,
    /// The source can tell which ranges differ.
    Known,
}

/// An object that needs its content and attributes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Fill {
    pub gfid: Gfid,
    pub base: Base,
    /// The content before this offset is complete; `None`: nothing was done yet.
    pub offset: Option<u64>,
}

impl Fill {
    pub const fn new(gfid: Gfid, base: Base) -> Self {
        Self { gfid, base, offset: None }
    }
}
