//! The Controller service's calls on snapshots. A CSI snapshot is the snapshot of a directory, and outlives that directory.

use crate::id::{self, SnapshotId, VolumeId};
use crate::pool::Client;
use crate::quota::Quotas;
use crate::request::{Page, SIDECAR_PREFIX, Secret, require};
use crate::{Driver, catalog, clone, pb, signed};
use brickraft_management::snapshot::{Origin, SnapshotRecord};
use tonic::{Result, Status};

/// The capacity of a volume that is about to be snapshotted; 0 for a static volume without a quota.
pub(crate) fn source_capacity(quotas: &Quotas<'_>, client: &Client, source: &VolumeId<'_>) -> Result<u64> {
    client.require(source)?;
    match quotas.get(source.absolute_path())? {
        None if id::provisioned_name(&source.text).is_some() => {
            Err(Status::not_found(format!("{} has no quota, so it is being created or deleted", source.text)))
        }
        bytes => Ok(bytes.unwrap_or(0)),
    }
}

fn describe(record: &SnapshotRecord) -> pb::Snapshot {
    pb::Snapshot {
        size_bytes: signed(catalog::capacity(record)),
        snapshot_id: SnapshotId::format(&record.volume, &record.name),
        source_volume_id: catalog::source_id(record),
        creation_time: Some(pb::Timestamp { seconds: record.created }),
        ready_to_use: true,
    }
}

impl Driver {
    pub(crate) fn create_snapshot(&self, request: pb::CreateSnapshotRequest) -> Result<pb::CreateSnapshotResponse> {
        require("name", &request.name)?;
        require("source_volume_id", &request.source_volume_id)?;
        if let Some(key) = request.parameters.keys().find(|key| !key.starts_with(SIDECAR_PREFIX)) {
            return Err(Status::invalid_argument(format!("unknown parameter {key:?}; remove it from the VolumeSnapshotClass")));
        }
        let source = VolumeId::parse(&self.config.pools, &request.source_volume_id)?;
        let id = SnapshotId::for_name(source.pool, &request.name);
        let secret = Secret::parse(&request.secrets)?;
        let _busy = (self.volumes.acquire(&id.text)?, self.volumes.acquire(&source.text)?);
        let quotas = Quotas::connect(id.pool, self.credential(&secret))?;
        let record = match quotas.catalog().find(id.name())? {
            Some(record) if record.origin == Origin::Csi && catalog::source_id(&record) == source.text => record,
            Some(_) => {
                return Err(Status::already_exists(format!("{} exists, and is not the driver's snapshot of {}", id.text, source.text)));
            }
            None => {
                quotas.require_snapshots()?;
                let capacity = source_capacity(&quotas, &Client::open(id.pool, self.credential(&secret))?, &source)?;
                quotas.catalog().create(id.name(), &source, capacity)?
            }
        };
        Ok(pb::CreateSnapshotResponse { snapshot: Some(describe(&record)) })
    }

    pub(crate) fn delete_snapshot(&self, request: pb::DeleteSnapshotRequest) -> Result<pb::Empty> {
        require("snapshot_id", &request.snapshot_id)?;
        let id = match SnapshotId::parse(&self.config.pools, &request.snapshot_id) {
            Ok(id) => id,
            // Its pool was taken out of the configuration. Success would leave the data behind unnoticed.
            Err(e) if request.snapshot_id.contains(SnapshotId::SEPARATOR) => return Err(Status::failed_precondition(e.message())),
            Err(_) => return Ok(pb::Empty {}),
        };
        let secret = Secret::parse(&request.secrets)?;
        let _busy = self.volumes.acquire(&id.text)?;
        let quotas = Quotas::connect(id.pool, self.credential(&secret))?;
        let Some(record) = quotas.catalog().find(id.name())? else { return Ok(pb::Empty {}) };
        if record.origin != Origin::Csi {
            return Err(Status::invalid_argument(format!("the driver did not create {}; delete it by hand", id.text)));
        }
        if let Some(holder) = record.holds.first() {
            return Err(Status::failed_precondition(format!("{} is in use ({holder}); retry later", id.text)));
        }
        quotas.catalog().delete(id.name())?;
        Ok(pb::Empty {})
    }

    /// Also lists the snapshots that commands and schedules took, so that they can be imported.
    pub(crate) fn list_snapshots(&self, request: pb::ListSnapshotsRequest) -> Result<pb::ListSnapshotsResponse> {
        let page = Page::parse(request.max_entries, &request.starting_token)?;
        let secret = Secret::parse(&request.secrets)?;
        let mut snapshots = Vec::new();
        for pool in &self.config.pools {
            // A pool that the filters exclude is not asked, because it may be down or need another credential.
            let only = std::slice::from_ref(pool);
            let id = (!request.snapshot_id.is_empty()).then(|| SnapshotId::parse(only, &request.snapshot_id));
            let source = (!request.source_volume_id.is_empty()).then(|| VolumeId::parse(only, &request.source_volume_id));
            let (Ok(id), Ok(source)) = (id.transpose(), source.transpose()) else { continue };
            let records = Quotas::connect(pool, self.credential(&secret))?.catalog().list(id.as_ref().map(SnapshotId::name))?;
            let listed = records.iter().filter(|record| !clone::is_temporary(record)).map(describe);
            snapshots.extend(listed.filter(|snapshot| source.as_ref().is_none_or(|source| source.text == snapshot.source_volume_id)));
        }
        let next_token = page.select(&mut snapshots, |snapshot| &snapshot.snapshot_id);
        let entries = snapshots.into_iter().map(|snapshot| pb::SnapshotEntry { snapshot: Some(snapshot) }).collect();
        Ok(pb::ListSnapshotsResponse { entries, next_token })
    }
}
