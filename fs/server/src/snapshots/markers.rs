//! Changes the group's list of snapshots. Each change is on all in-sync bricks when it returns, and durable with the group's next sync.

use super::Res;
use super::job::{Job, mkdir};
use brickraft_brick::replica::ReplicaError;
use brickraft_vocabulary::fop::{Fop, Gfid, SetAttr};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::{MARKERS, MARKERS_NAME, cut_name};
use brickraft_vocabulary::snapshot::{Cut, Marker, MarkerState, record};
use std::collections::BTreeSet;

/// Adds markers. Unless they are deleted ones, either changes are held and the core is drained, or the group has no buckets yet.
pub(super) async fn add(job: &Job, markers: &[(Cut, Marker)], state: MarkerState) -> Res {
    let label = ProjectId::ROOT.snapshots().label();
    let mut batch = Vec::new();
    if !job.exists(MARKERS).await? {
        job.confirm_absent(MARKERS).await?;
        batch.push((mkdir(Gfid::FAR, MARKERS_NAME.into(), MARKERS), label.clone()));
    }
    for (cut, marker) in markers {
        job.add_record(&mut batch, (MARKERS, &cut_name(*cut)), &postcard::to_vec(marker).expect("plain data"), &label).await?;
        if let Some((Fop::Symlink { uid, .. }, _)) = batch.last_mut() {
            *uid = state as u32;
        }
    }
    job.change(batch).await
}

/// Has the core look for markers that this brick lacks. It asks a second brick, and after a restart it waits for one.
/// If only this disk has lost them, their repair ends the job.
pub(super) async fn confirm_missing(job: &Job, markers: &[(Cut, Marker)]) -> Res {
    for (cut, _) in markers {
        if let Err(ReplicaError::Busy) = job.call(Fop::Lookup { parent: MARKERS, name: cut_name(*cut) }).await {
            return Err(ReplicaError::Busy);
        }
    }
    Ok(())
}

/// Advances the state of markers, and returns the cuts that have none.
pub(super) async fn advance(job: &Job, cuts: &[Cut], state: MarkerState) -> Res<Vec<Cut>> {
    let (_lock, mut changes, mut unknown) = (job.lock(MARKERS).await, Vec::new(), Vec::new());
    for &cut in cuts {
        match job.find(MARKERS, cut_name(cut)).await? {
            Some(_) if job.markers(|markers| markers.state(cut) >= Some(state))? => {}
            Some(gfid) => changes.push(Fop::SetAttr { gfid, set: SetAttr { uid: Some(state as u32), ..SetAttr::default() } }),
            None => unknown.push(cut),
        }
    }
    job.apply(changes).await.map(|()| unknown)
}

/// Removes the markers of deleted snapshots of which no group has a version. The highest one stays, so that no cut is used twice.
pub(super) async fn forget(job: &Job, cuts: &BTreeSet<Cut>) -> Res {
    let _lock = job.lock(MARKERS).await;
    let links: Vec<_> = job.markers(|markers| {
        let found = markers.iter().rev().skip(1).filter(|(cut, state, _)| *state == MarkerState::Deleted && cuts.contains(cut));
        found.flat_map(|(cut, _, marker)| record::encode(&cut_name(cut), &postcard::to_vec(marker).expect("plain data"))).collect()
    })?;
    job.apply(links.into_iter().map(|(name, _)| Fop::Unlink { parent: MARKERS, name })).await
}
