//! Changes the group's list of snapshots. Each change is on all in-sync bricks when it returns, and durable with the group's next sync.

use super::job::{Job, mkdir};
use super::{Res, error};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::{MARKERS, MARKERS_NAME, cut_name};
use brickraft_vocabulary::snapshot::{Cut, Marker, MarkerState, record};

/// Adds pending markers. Either changes are held and the core is drained, or the group has no buckets yet.
pub(super) async fn add(job: &Job, markers: &[(Cut, Marker)]) -> Res {
    let label = ProjectId::ROOT.snapshots().label();
    let mut batch = Vec::from_iter((!job.exists(MARKERS).await?).then(|| (mkdir(Gfid::FAR, MARKERS_NAME.into(), MARKERS), label.clone())));
    for (cut, marker) in markers {
        job.add_record(&mut batch, (MARKERS, &cut_name(*cut)), &postcard::to_allocvec(marker).expect("plain data"), &label).await?;
    }
    job.change(batch).await
}

/// Advances a marker's state. `ENOENT`: the group has no such marker.
pub(super) async fn advance(job: &Job, cut: Cut, state: MarkerState) -> Res {
    let _lock = job.lock(MARKERS).await;
    let gfid = job.find(MARKERS, cut_name(cut)).await?.ok_or(error(Errno::ENOENT))?;
    let is_behind = job.markers(|markers| markers.state(cut) < Some(state))?;
    job.apply(is_behind.then(|| Fop::SetAttr { gfid, set: SetAttr { uid: Some(state as u32), ..SetAttr::default() } })).await
}

/// Removes the marker of a deleted snapshot of which no group has a version. The highest one stays, so that no cut is used twice.
pub(super) async fn forget(job: &Job, cut: Cut) -> Res {
    let _lock = job.lock(MARKERS).await;
    let value = job.markers(|markers| {
        let found = markers.iter().rev().skip(1).find(|(other, state, _)| (*other, *state) == (cut, MarkerState::Deleted));
        found.map(|(.., marker)| postcard::to_allocvec(marker).expect("plain data"))
    })?;
    job.apply(value.iter().flat_map(|value| record::encode(&cut_name(cut), value)).map(|(name, _)| Fop::Unlink { parent: MARKERS, name }))
        .await
}
