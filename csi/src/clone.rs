//! Volumes that start as the copy of a snapshot or of another volume.
//!
//! The servers do the copying, so it outlives the call and the driver. Each call continues with the first step that is not done:
//!
//! 1. Store a [`CloneRecord`]. It stays until the volume is deleted, and tells a deletion to look for what the next two steps leave.
//! 2. If the source is a volume, take a temporary snapshot of it.
//! 3. Run a clone job, whose last step gives the directory its name.
//! 4. Delete the temporary snapshot.
//! 5. Set the quota, and wait until it covers all files.

use crate::busy::Busy;
use crate::id::{self, SnapshotId, VolumeId};
use crate::pb::volume_content_source::Type;
use crate::pool::{Client, OP_TIMEOUT};
use crate::quota::Quotas;
use crate::request::{missing, require};
use crate::snapshots::source_capacity;
use crate::{Pool, catalog, pb};
use brickraft_management::snapshot::{Origin, SnapshotRecord};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};
use tonic::{Code, Result, Status};

/// Starts the name of a temporary snapshot. The driver's other snapshots have no dot in their names.
const TEMPORARY_PREFIX: &str = "clone.";

/// Whether the snapshot only serves to clone a volume.
pub(crate) fn is_temporary(record: &SnapshotRecord) -> bool {
    record.origin == Origin::Csi && record.name.starts_with(TEMPORARY_PREFIX)
}

/// What a volume is copied from.
pub(crate) enum Source<'a> {
    Snapshot(SnapshotId<'a>),
    Volume(VolumeId<'a>),
}

impl<'a> Source<'a> {
    /// The source for a new volume in the pool `target`.
    pub(crate) fn parse(pools: &'a [Pool], source: &pb::VolumeContentSource, target: &Pool) -> Result<Self> {
        let source = match source.r#type.as_ref().ok_or_else(|| missing("a snapshot or a volume in volume_content_source"))? {
            Type::Snapshot(pb::SnapshotSource { snapshot_id }) => {
                require("snapshot_id", snapshot_id)?;
                Self::Snapshot(SnapshotId::parse(pools, snapshot_id)?)
            }
            Type::Volume(pb::VolumeSource { volume_id }) => {
                require("volume_id", volume_id)?;
                Self::Volume(VolumeId::parse(pools, volume_id)?)
            }
        };
        let (Self::Snapshot(SnapshotId { pool, text }) | Self::Volume(VolumeId { pool, text })) = &source;
        if pool.name != target.name {
            let advice = format!("use a StorageClass with the parameter `volume: {}`", pool.name);
            return Err(Status::invalid_argument(format!("copying {text} to another volume is not supported yet; {advice}")));
        }
        Ok(source)
    }

    fn text(&self) -> &str {
        let (Self::Snapshot(SnapshotId { text, .. }) | Self::Volume(VolumeId { text, .. })) = self;
        text
    }
}

/// What a repeated request must know after the source is gone. It is stored beside the volume's directory, where no pod can change it.
struct CloneRecord {
    /// The source's capacity in bytes, or 0 if it is unknown.
    capacity: u64,
    /// The source's id.
    source: String,
}

/// The error code after which a provisioner repeats the call even if its claim was deleted, and so deletes the volume in the end.
/// Only the codes that reject the request itself stay, because they leave nothing behind.
pub(crate) fn retriable(error: Status) -> Status {
    match error.code() {
        Code::InvalidArgument | Code::NotFound | Code::AlreadyExists | Code::OutOfRange | Code::Aborted => error,
        _ => Status::unavailable(error.message()),
    }
}

/// Polls until `pending` returns `None`. After [`OP_TIMEOUT`] it fails with ABORTED and the last text, which shows in the claim's events.
fn wait(pending: impl Fn() -> Result<Option<String>>) -> Result<()> {
    let began = Instant::now();
    while let Some(progress) = pending()? {
        if began.elapsed() > OP_TIMEOUT {
            return Err(Status::aborted(format!("{progress}; retry later")));
        }
        std::thread::sleep(Duration::from_millis(20) + began.elapsed() / 8);
    }
    Ok(())
}

/// The steps for one provisioned volume, whose id the caller has acquired.
pub(crate) struct Cloner<'a> {
    pub(crate) id: &'a VolumeId<'a>,
    pub(crate) quotas: &'a Quotas<'a>,
    pub(crate) client: &'a Client,
    pub(crate) volumes: &'a Busy,
}

impl Cloner<'_> {
    /// Creates the volume unless it exists, and returns its capacity.
    pub(crate) fn create(&self, source: &Source<'_>, sizes: &RangeInclusive<u64>) -> Result<u64> {
        if self.record()?.is_none() && !self.client.exists(self.id)? {
            self.begin(source, *sizes.end())?;
        }
        let record = self.record()?.filter(|record| record.source == source.text() && record.capacity <= *sizes.end());
        let record = record.ok_or_else(|| Status::already_exists(format!("{} exists with another source or capacity", self.id.text)))?;
        // In this order, because the job may finish between the two.
        if self.quotas.catalog().unfinished_job(self.id)?.is_none() && !self.client.exists(self.id)? {
            let started = self.start(source);
            if started.as_ref().is_err_and(|e| e.code() == Code::NotFound) {
                self.discard()?;
            }
            started?;
        }
        self.finish()?;
        let job = self.quotas.catalog().last_job(self.id)?;
        let why = job.as_ref().and_then(|job| job.error.as_ref()).map(|error| format!(" ({error})")).unwrap_or_default();
        if !self.client.exists(self.id)? {
            return Err(Status::aborted(format!("the copy to {} was cancelled{why}; a retry starts it again", self.id.text)));
        }
        // A pod would read zeros in the gaps.
        if job.is_some_and(|job| !job.damaged.is_empty()) {
            return Err(Status::unavailable(format!("the copy to {} is incomplete{why}; use another source", self.id.text)));
        }
        let bytes = self.quotas.provision(self.id, &(record.capacity.max(*sizes.start())..=*sizes.end()))?;
        // Until then, renames within the volume can fail, and a confined credential cannot mount it.
        wait(|| Ok(self.quotas.is_counting(self.id.path())?.then(|| format!("the files of {} are being counted", self.id.text))))?;
        Ok(bytes)
    }

    /// Stops the copy, if the volume is a clone, and removes everything but its directory.
    pub(crate) fn discard(&self) -> Result<()> {
        if self.client.clone_record(self.id)?.is_none() {
            return Ok(());
        }
        if self.quotas.catalog().unfinished_job(self.id)?.is_some() {
            self.quotas.catalog().cancel_clone(self.id)?;
        }
        self.finish()?;
        self.client.remove_clone_record(self.id)
    }

    fn record(&self) -> Result<Option<CloneRecord>> {
        let Some(text) = self.client.clone_record(self.id)? else { return Ok(None) };
        let record = text.split_once(' ').and_then(|(bytes, id)| Some(CloneRecord { capacity: bytes.parse().ok()?, source: id.into() }));
        record.map(Some).ok_or_else(|| Status::internal(format!("the source of {} is recorded as {text:?}, not as BYTES ID", self.id.text)))
    }

    /// Checks the source, and stores the record unless there is one.
    fn begin(&self, source: &Source<'_>, bytes_max: u64) -> Result<()> {
        let capacity = match source {
            Source::Snapshot(id) => catalog::capacity(&self.snapshot(id)?),
            Source::Volume(id) => source_capacity(self.quotas, self.client, id)?,
        };
        let source = source.text();
        if capacity > bytes_max {
            return Err(Status::out_of_range(format!("{source} has {capacity} bytes, and its copy cannot be smaller")));
        }
        self.quotas.require_snapshots()?;
        self.client.create_clone_record(self.id, &format!("{capacity} {source}"))
    }

    /// Fails with NOT_FOUND if the source was deleted after the record was stored.
    fn start(&self, source: &Source<'_>) -> Result<()> {
        let (catalog, temporary) = (self.quotas.catalog(), self.temporary_name());
        let snapshot = match source {
            Source::Snapshot(id) => self.snapshot(id)?,
            Source::Volume(id) => match catalog.find(&temporary)?.filter(|found| catalog::source_id(found) == id.text) {
                Some(snapshot) => snapshot,
                None => {
                    let _busy = self.volumes.acquire(&id.text)?;
                    catalog.create(&temporary, id, source_capacity(self.quotas, self.client, id)?)?
                }
            },
        };
        catalog.start_clone(&snapshot.name, self.id)
    }

    /// Waits for the end of the job, and deletes the temporary snapshot.
    fn finish(&self) -> Result<()> {
        let catalog = self.quotas.catalog();
        wait(|| {
            Ok(catalog.unfinished_job(self.id)?.map(|job| {
                let error = job.error.map(|error| format!(", delayed by: {error}")).unwrap_or_default();
                format!("the copy to {} is at {} objects and {} bytes{error}", self.id.text, job.progress.objects, job.progress.bytes)
            }))
        })?;
        catalog.delete(&self.temporary_name())
    }

    fn snapshot(&self, id: &SnapshotId<'_>) -> Result<SnapshotRecord> {
        let found = self.quotas.catalog().find(id.name())?.filter(|record| !is_temporary(record));
        found.ok_or_else(|| Status::not_found(format!("the snapshot {} does not exist", id.text)))
    }

    fn temporary_name(&self) -> String {
        format!("{TEMPORARY_PREFIX}{}", id::provisioned_name(&self.id.text).unwrap_or_default())
    }
}
