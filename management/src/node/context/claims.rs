//! What follows from the [claims](brickraft_volume::apply::claims) of appliers on a volume.

use crate::records::{ClusterView, VolumeRecord};
use crate::snapshot::{Origin, SnapshotRecord};
use crate::snapshot_job::{Job, JobKind, JobState, SAFETY_PREFIX};
use anyhow::{Result, bail, ensure};
use brickraft_server::Applying;
use brickraft_vocabulary::project::ProjectId;
use brickraft_volume::apply::{WHOLE_VOLUME, claims};

/// Whether a part of the volume may be half applied. Checks and rebalances wait then.
pub fn is_claimed(volume: &VolumeRecord) -> bool {
    claims(volume).next().is_some()
}

/// The restores that have begun to write to the volume.
fn restores<'a>(view: &'a ClusterView, volume: &VolumeRecord) -> impl Iterator<Item = &'a Job> {
    claims(volume).filter_map(|(claim, _)| view.snapshot_jobs.get(claim.rsplit_once('-')?.1)).filter(|job| job.kind == JobKind::Restore)
}

/// What the bricks have to enforce on a session.
pub fn applying(view: &ClusterView, volume: &VolumeRecord, session: u64) -> Applying {
    let mut applying = Applying::default();
    applying.is_applier = session != 0 && claims(volume).any(|(_, applier)| applier == session);
    if !applying.is_applier {
        applying
            .frozen
            .extend(restores(view, volume).map(|job| (job.project, job.safety.clone().filter(|_| job.state != JobState::Forced))));
        applying.frozen.extend(volume.workers.get(WHOLE_VOLUME).map(|_| (ProjectId::ROOT, None)));
        let jobs = view.snapshot_jobs.values().filter(|job| job.target_id == volume.id);
        applying.restored.extend(jobs.filter_map(|job| Some((job.project, job.restored?.cast_signed()))));
    }
    applying
}

/// Refuses a snapshot that could contain a half-applied tree. The clone of a directory is harmless, since no path leads to it yet.
pub fn check_snapshot(view: &ClusterView, volume: &VolumeRecord, snapshot: &SnapshotRecord) -> Result<()> {
    let name = &volume.name;
    ensure!(
        !volume.workers.contains_key(WHOLE_VOLUME),
        "volume {name} is receiving a clone or a round of geo-replication; try again later"
    );
    let (projects, own) = (view.projects_of(&volume.id), ProjectId::of(snapshot.dir));
    let is_within = |inner, outer| projects.ancestry(inner).any(|id| id == outer);
    for job in restores(view, volume).filter(|job| job.safety.as_ref() != Some(&snapshot.name)) {
        if is_within(job.project, own) || is_within(own, job.project) {
            bail!("{job} is running; try again when it has ended (brickraft volume snapshot jobs {} --wait)", job.target);
        }
    }
    Ok(())
}

/// Refuses the safety snapshot of a restore that has ended: its request can outlive a cancellation.
pub fn check_is_wanted(view: &ClusterView, volume: &VolumeRecord, SnapshotRecord { name, origin, .. }: &SnapshotRecord) -> Result<()> {
    let is_safety = *origin == Origin::Restore && name.starts_with(SAFETY_PREFIX);
    ensure!(!is_safety || restores(view, volume).any(|job| job.safety.as_ref() == Some(name)), "the restore that needed {name} has ended");
    Ok(())
}

/// Whether geo-replication is applying or undoing a round. Snapshots wait for the end of that.
pub fn is_receiving(view: &ClusterView, name: &str) -> bool {
    view.volumes.get(name).is_some_and(|volume| volume.received_cut().is_some() && volume.workers.contains_key(WHOLE_VOLUME))
}

/// Refuses while a restore or a clone may still write to the volume.
pub fn check_no_jobs(view: &ClusterView, VolumeRecord { id, name, .. }: &VolumeRecord) -> Result<()> {
    let is_idle = view.snapshot_jobs.values().all(|job| job.target_id != *id || job.is_finished());
    ensure!(is_idle, "a restore or a clone is writing to volume {name} (brickraft volume snapshot jobs)");
    Ok(())
}
