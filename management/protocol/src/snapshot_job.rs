//! The records and requests of `volume snapshot restore`, `clone` and `diff`.

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError};
use crate::snapshot::SnapshotRecord;
use crate::speaker::Speaker;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::project::{ProjectId, split_source};
use brickraft_volume::apply::WHOLE_VOLUME;
pub use brickraft_volume::apply::{Difference, Progress};
use serde::{Deserialize, Serialize};

/// Begins the name of a restore's [safety snapshot](Job::safety).
pub const SAFETY_PREFIX: &str = "before-restore-";

/// What a job does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum JobKind {
    /// It returns a volume or directory to a snapshot.
    Restore,
    /// It copies a snapshot to a new volume or directory.
    Clone,
}

/// A job is retried until it is done or cancelled. It cancels itself if its error is permanent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum JobState {
    /// It runs, or waits for its turn.
    Running,
    /// A restore deletes its safety snapshot, and continues without it.
    Forced,
    /// It is undoing its work.
    Cancelling,
    /// The target is complete and durable.
    Done,
    /// Its work was undone, unless it was forced.
    Cancelled,
}

/// A restore or a clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Job {
    /// Random, 32 hexadecimal digits.
    pub id: String,
    /// What it does.
    pub kind: JobKind,
    /// The volume that has the snapshot.
    pub volume: String,
    /// The snapshot's name.
    pub snapshot: String,
    /// `VOLUME[/DIRECTORY]`.
    pub target: String,
    /// The ID of that volume.
    pub target_id: String,
    /// The directory that is restored, or that gets the clone.
    pub dir: Gfid,
    /// The project of that directory.
    pub project: ProjectId,
    /// The target's volume was started only for this job.
    pub stops_volume: bool,
    /// The snapshot of the state before a restore, unless the restore was forced.
    pub safety: Option<String>,
    /// How far it is.
    pub state: JobState,
    /// What it has done.
    pub progress: Progress,
    /// Why its last attempt has stopped.
    pub error: Option<String>,
    /// That error stays until an operator or a repair removes its cause.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_error_permanent: bool,
    /// Why it has cancelled itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The first files of which a finished job could not copy everything, because the snapshot is damaged. Then `error` names them too.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub damaged: Vec<String>,
    /// When it first found a disk full with so many bytes of progress, in seconds since 1970.
    #[doc(hidden)]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_since: Option<(u64, u64)>,
    /// The store has lost track of it, so it may or may not have been completed. It is not continued, and it shows in `status` until
    /// the target has another job or the operator cancels it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_in_doubt: bool,
    /// When it was requested, in seconds since 1970.
    pub started: u64,
    /// When it ended.
    pub finished: Option<u64>,
    /// When this job or an earlier one last restored the target. The bricks refuse changes that a mount has deferred before.
    pub restored: Option<u64>,
}

impl Job {
    /// A job on the root of a started volume.
    #[doc(hidden)]
    #[must_use]
    pub fn new(kind: JobKind, snapshot: &SnapshotRecord, (target, target_id): (String, String), (id, started): (u128, u64)) -> Self {
        Self {
            id: format!("{id:032x}"),
            kind,
            volume: snapshot.volume.clone(),
            snapshot: snapshot.name.clone(),
            target,
            target_id,
            dir: Gfid::ROOT,
            project: ProjectId::ROOT,
            stops_volume: false,
            safety: (kind == JobKind::Restore).then(|| format!("{SAFETY_PREFIX}{:012x}", id >> 80)),
            state: JobState::Running,
            progress: Progress::default(),
            error: None,
            is_error_permanent: false,
            reason: None,
            full_since: None,
            damaged: Vec::new(),
            is_in_doubt: false,
            started,
            finished: None,
            restored: None,
        }
    }

    /// The same job in doubt, without anything that changes while it runs.
    #[doc(hidden)]
    #[must_use]
    pub fn in_doubt(&self) -> Self {
        Self {
            state: JobState::Cancelling,
            progress: Progress::default(),
            error: None,
            is_error_permanent: false,
            reason: None,
            full_since: None,
            finished: None,
            // The volume may be in use by now.
            stops_volume: false,
            is_in_doubt: true,
            ..self.clone()
        }
    }

    /// Whether it is done or cancelled.
    #[must_use]
    pub const fn is_finished(&self) -> bool {
        matches!(self.state, JobState::Done | JobState::Cancelled)
    }

    /// The name of the volume that it writes to.
    #[must_use]
    pub fn target_volume(&self) -> &str {
        split_source(&self.target).0
    }

    /// Whether it fills a new volume.
    #[must_use]
    pub fn creates_volume(&self) -> bool {
        self.kind == JobKind::Clone && !self.target.contains('/')
    }

    /// The key of its record.
    #[must_use]
    pub fn key(&self) -> String {
        format!("snapshot-job/{}", self.id)
    }

    /// The name of its [claim](brickraft_volume::apply::claims) on the target's volume.
    #[must_use]
    pub fn claim(&self) -> String {
        if self.creates_volume() { WHOLE_VOLUME.to_owned() } else { format!("{WHOLE_VOLUME}-{}", self.id) }
    }
}

/// As the holds on its snapshots name it.
impl std::fmt::Display for Job {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the {} {}", if self.kind == JobKind::Restore { "restore of" } else { "clone to" }, self.target)
    }
}

/// Encoded like an [`Ask`](crate::protocol::Ask). Each is answered at once with a list of [`Job`]s. A target has at most one job.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum JobRequest {
    /// Starts a restore, unless the same one is running.
    SnapshotRestore { volume: String, name: String },
    /// Makes the unfinished restore of this snapshot [`JobState::Forced`].
    SnapshotForceRestore { volume: String, name: String },
    /// Starts a clone to a new `VOLUME` or a new `VOLUME/DIRECTORY`, unless the same one is running.
    SnapshotClone { volume: String, name: String, target: String },
    /// The job of a target, or all unfinished and recent jobs.
    SnapshotJobs { target: Option<String> },
    /// Starts to cancel the job of a target, unless that is finished.
    SnapshotCancel { target: String },
}

/// Answered with a [`DiffPage`]. All requests of a diff go to one server.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum DiffRequest {
    /// Starts to compare a snapshot with a later one, or with the present.
    SnapshotDiff { volume: String, name: String, other: Option<String> },
    /// Continues with [`DiffPage::next`].
    SnapshotDiffPage { token: u64 },
}

/// A part of a diff. It may be empty although more follow.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DiffPage {
    /// In no particular order.
    pub differences: Vec<Difference>,
    /// The token for the next page, which is valid once.
    pub next: Option<u64>,
}

impl JobRequest {
    /// Sends it from a thread that may block.
    ///
    /// # Errors
    /// The server's refusal, or that it cannot be reached.
    pub fn send(&self, speaker: &Speaker, address: &str) -> Result<Vec<Job>, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}

impl DiffRequest {
    /// Sends it from a thread that may block.
    ///
    /// # Errors
    /// The server's refusal, or that it cannot be reached.
    pub fn send(&self, speaker: &Speaker, address: &str) -> Result<DiffPage, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}
