//! A pool's snapshots and clone jobs, through management requests.

use crate::id::VolumeId;
use crate::pool::Pool;
use brickraft_management::protocol::{AskError, UNKNOWN_REQUEST};
use brickraft_management::snapshot::{NewSnapshot, Origin, SnapshotRecord, SnapshotRequest};
use brickraft_management::snapshot_job::{Job, JobRequest};
use brickraft_management::speaker::Speaker;
use tonic::{Result, Status};

/// A snapshot's description is this and the capacity of its source in bytes, which must outlive the source's quota.
const CAPACITY_PREFIX: &str = "capacity=";
/// Part of the servers' refusal of one snapshot too many. Refusals carry no type.
const LIMIT_REACHED: &str = "reached the limit of";

/// The capacity of the snapshot's source when it was taken, or 0 if that is unknown.
pub(crate) fn capacity(record: &SnapshotRecord) -> u64 {
    record.description.strip_prefix(CAPACITY_PREFIX).and_then(|bytes| bytes.parse().ok()).unwrap_or(0)
}

/// The volume id of the snapshot's source.
pub(crate) fn source_id(record: &SnapshotRecord) -> String {
    format!("{}{}", record.volume, record.path.trim_end_matches('/'))
}

/// Sends requests to one server of a pool. Each of them can be repeated.
pub(crate) struct Catalog<'a> {
    pub(crate) pool: &'a Pool,
    pub(crate) speaker: &'a Speaker,
    pub(crate) server: &'a str,
}

impl Catalog<'_> {
    /// The ready snapshots, or only the one with this name. Servers before 0.4.0 have none.
    pub(crate) fn list(&self, name: Option<&str>) -> Result<Vec<SnapshotRecord>> {
        let request = SnapshotRequest::SnapshotList { volume: Some(self.pool.name.clone()), name: name.map(str::to_owned) };
        match request.send(self.speaker, self.server) {
            Err(AskError::Refused(why)) if why.ends_with(UNKNOWN_REQUEST) => Ok(Vec::new()),
            listed => listed.map_err(|e| self.pool.unavailable(&[e])),
        }
    }

    pub(crate) fn find(&self, name: &str) -> Result<Option<SnapshotRecord>> {
        Ok(self.list(Some(name))?.pop())
    }

    /// Returns when the snapshot is durable.
    pub(crate) fn create(&self, name: &str, source: &VolumeId<'_>, capacity: u64) -> Result<SnapshotRecord> {
        let mut snapshot = NewSnapshot::new(name, source.absolute_path(), Origin::Csi);
        snapshot.description = format!("{CAPACITY_PREFIX}{capacity}");
        let created = self.send(&SnapshotRequest::SnapshotCreate { volume: self.pool.name.clone(), snapshot })?.pop();
        created.ok_or_else(|| Status::unavailable(format!("the server did not return the snapshot {name}")))
    }

    pub(crate) fn delete(&self, name: &str) -> Result<()> {
        self.send(&SnapshotRequest::SnapshotDelete { volume: self.pool.name.clone(), names: vec![name.to_owned()] }).map(drop)
    }

    /// The servers copy in the background. The directory `target` appears when the copy is complete and durable.
    pub(crate) fn start_clone(&self, name: &str, target: &VolumeId<'_>) -> Result<()> {
        let (volume, name, target) = (self.pool.name.clone(), name.to_owned(), target.text.clone());
        self.send_job(&JobRequest::SnapshotClone { volume, name, target }).map(drop)
    }

    /// The job stays unfinished until it has removed what it copied.
    pub(crate) fn cancel_clone(&self, target: &VolumeId<'_>) -> Result<()> {
        self.send_job(&JobRequest::SnapshotCancel { target: target.text.clone() }).map(drop)
    }

    pub(crate) fn last_job(&self, target: &VolumeId<'_>) -> Result<Option<Job>> {
        Ok(self.send_job(&JobRequest::SnapshotJobs { target: Some(target.text.clone()) })?.pop())
    }

    pub(crate) fn unfinished_job(&self, target: &VolumeId<'_>) -> Result<Option<Job>> {
        Ok(self.last_job(target)?.filter(|job| !job.is_finished()))
    }

    fn send(&self, request: &SnapshotRequest) -> Result<Vec<SnapshotRecord>> {
        request.send(self.speaker, self.server).map_err(|e| match e {
            AskError::Refused(why) if why.contains(LIMIT_REACHED) => Status::resource_exhausted(why),
            e => self.pool.unavailable(&[e]),
        })
    }

    fn send_job(&self, request: &JobRequest) -> Result<Vec<Job>> {
        request.send(self.speaker, self.server).map_err(|e| self.pool.unavailable(&[e]))
    }
}
