//! Makes a volume's records and markers agree, while none of its snapshots is being taken.
//!
//! After a crash the markers are behind the records. After the store was lost or restored they are ahead, and the records follow them.

use super::groups::{Groups, Primary};
use super::records::{self, current_view, from_marker, in_state, to_marker};
use crate::node::context::{BATCH_MAX, exists};
use crate::snapshot::{SnapshotRecord, SnapshotState, Snapshots};
use anyhow::{Result, ensure};
use brickraft_server::{SnapshotCall, SnapshotReport};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::{Cut, MarkerState};
use futures_util::future::join_all;
use std::collections::{BTreeMap, BTreeSet};

/// The state of each cut's most advanced marker.
type Marks = BTreeMap<Cut, MarkerState>;

/// The state that a record should have, given the most advanced marker of all groups.
///
/// A command succeeds only after all groups have durable ready marks. So a cut that is ready nowhere was abandoned.
const fn next_state(record: Option<SnapshotState>, mark: Option<MarkerState>) -> Option<SnapshotState> {
    match (record, mark) {
        (None, None | Some(MarkerState::Deleted)) => None,
        (None | Some(SnapshotState::Creating), Some(MarkerState::Ready))
        | (Some(SnapshotState::Ready), Some(MarkerState::Pending | MarkerState::Ready)) => Some(SnapshotState::Ready),
        _ => Some(SnapshotState::Deleting),
    }
}

/// A brick from a backup has markers of snapshots that were deleted since, in which the other groups would show later files.
/// A store that has `recorded` a later cut has known them.
fn delete_leftovers(marks: &mut Marks, recorded: &BTreeSet<Cut>, is_partial: impl Fn(Cut) -> bool) {
    let known = marks.range_mut(..recorded.last().copied().unwrap_or_default());
    known.filter(|(cut, _)| !recorded.contains(cut) && is_partial(**cut)).for_each(|(_, state)| *state = MarkerState::Deleted);
}

/// Records and markers agree.
pub struct Agreement {
    /// The highest cut that was ever used.
    pub highest: Cut,
    /// Deleted snapshots still have markers or records to remove.
    pub is_trimming: bool,
    /// See [`SnapshotReport::unknown_labels`].
    pub unknown_labels: BTreeSet<ProjectId>,
}

/// `None`: records were changed, and it has to run again. `must_sync`: an earlier run may have left changes that are not durable.
pub(super) async fn run(groups: &Groups<'_>, must_sync: bool) -> Result<Option<Agreement>> {
    let snapshots = groups.view.snapshots_of(&groups.volume.id);
    let reports = join_all(groups.primaries.iter().map(|primary| groups.call(primary, SnapshotCall::List(Vec::new())))).await;
    let (is_complete, mut marks) = (reports.iter().all(Result::is_ok), Marks::new());
    for state in [MarkerState::Pending, MarkerState::Ready, MarkerState::Deleted] {
        marks.extend(reports.iter().flatten().flat_map(|report| &report.cuts[state as usize]).map(|cut| (*cut, state)));
    }
    let is_partial = |cut| reports.iter().flatten().any(|report| report.state(cut).is_none());
    delete_leftovers(&mut marks, &snapshots.all().map(|record| record.cut).collect(), is_partial);
    if is_complete && update_records(groups, &snapshots, &marks).await? {
        return Ok(None);
    }
    marks.retain(|_, state| *state != MarkerState::Pending || is_complete);
    for record in snapshots.all() {
        match record.state {
            SnapshotState::Deleting => _ = marks.insert(record.cut, MarkerState::Deleted),
            _ => _ = marks.entry(record.cut).and_modify(|state| *state = MarkerState::Ready.max(*state)),
        }
    }
    // While a group is down, the others hear only of snapshots that are ready or deleted somewhere.
    let update = async |(primary, report): (&Primary, Result<SnapshotReport>)| {
        let report = report?;
        update_markers(groups, primary, &report, (&snapshots, &marks), must_sync && is_complete).await.map(|()| report)
    };
    let reports = join_all(groups.primaries.iter().zip(reports).map(update)).await.into_iter().collect::<Result<Vec<_>>>()?;
    // The highest marker stays, so that no cut is used twice.
    let highest = marks.keys().next_back().copied().unwrap_or_default();
    marks.retain(|cut, state| *state == MarkerState::Deleted && (*cut != highest || snapshots.get(*cut).is_some()));
    forget(groups, marks.keys().copied().filter(|cut| is_trimmed(&reports, *cut)).collect()).await?;
    let unknown_labels = reports.into_iter().flat_map(|report| report.unknown_labels).collect();
    Ok(Some(Agreement { highest, is_trimming: !marks.is_empty(), unknown_labels }))
}

/// Returns whether any record had to change.
async fn update_records(groups: &Groups<'_>, snapshots: &Snapshots, marks: &Marks) -> Result<bool> {
    let next = |old: Option<SnapshotState>, cut| next_state(old, marks.get(&cut).copied()).filter(|new| Some(*new) != old);
    let mut changed: Vec<_> = snapshots.all().filter_map(|record| Some(in_state(record, next(Some(record.state), record.cut)?))).collect();
    let unknown: Vec<Cut> = marks.keys().copied().filter(|cut| snapshots.get(*cut).is_none() && next(None, *cut).is_some()).collect();
    for cuts in unknown.chunks(BATCH_MAX / 4) {
        let mut markers: Vec<_> =
            groups.call_all(&SnapshotCall::List(cuts.into())).await?.into_iter().flat_map(|report| report.markers).collect();
        // An intact copy comes before a damaged one.
        markers.sort_by_key(|(cut, marker)| (*cut, marker.details.is_empty()));
        markers.dedup_by_key(|(cut, _)| *cut);
        let found = markers.into_iter().map(|marker| from_marker(groups.volume, marker));
        changed.extend(found.filter_map(|record| Some(in_state(&record, next(None, record.cut)?))));
    }
    for SnapshotRecord { volume, name, state, .. } in &changed {
        tracing::info!(volume, name, ?state, "updating a snapshot's record from the bricks");
    }
    ensure!(records::commit(groups.cx, groups.view, groups.volume, &changed).await?, records::CONFLICT);
    Ok(!changed.is_empty() || !unknown.is_empty())
}

/// Brings one group's markers to the `wanted` states, durably. Deletions come first, since they need no space.
async fn update_markers(
    groups: &Groups<'_>,
    primary: &Primary,
    report: &SnapshotReport,
    (snapshots, wanted): (&Snapshots, &Marks),
    must_sync: bool,
) -> Result<()> {
    let (mut deleted, mut published, mut copied) = (Vec::new(), Vec::new(), Vec::new());
    for (&cut, &state) in wanted {
        match report.state(cut) {
            Some(present) if present >= state => {}
            _ if state == MarkerState::Deleted => deleted.push(cut),
            Some(_) => published.push(cut),
            None => copied.extend(snapshots.get(cut).cloned()),
        }
    }
    let mut calls = Vec::from_iter((!deleted.is_empty()).then_some(SnapshotCall::Delete(deleted)));
    calls.extend((!published.is_empty()).then_some(SnapshotCall::Publish(published)));
    calls.extend(records::batches(&copied).map(|batch| SnapshotCall::Copy(batch.iter().map(to_marker).collect())));
    calls.extend((!calls.is_empty() || (must_sync && !wanted.is_empty())).then_some(SnapshotCall::Sync));
    for call in calls {
        groups.call(primary, call).await?;
    }
    // The copy fails if another brick of the group still had the markers.
    if !copied.is_empty() && groups.volume.buckets.ranges.iter().any(|range| range.group == primary.group) {
        let (volume, group, first) = (&groups.volume.name, primary.group, &copied[0].name);
        tracing::warn!(volume, group, "the group has lost data: snapshot {first} and later ones show its files as they are now");
    }
    Ok(())
}

fn is_trimmed(reports: &[SnapshotReport], cut: Cut) -> bool {
    reports.iter().all(|report| report.state(cut) == Some(MarkerState::Deleted) && report.untrimmed.binary_search(&cut).is_err())
}

/// Removes the markers and records of snapshots that all groups have reported as trimmed.
async fn forget(groups: &Groups<'_>, mut cuts: Vec<Cut>) -> Result<()> {
    if cuts.is_empty() {
        return Ok(());
    }
    // No power cut may bring back a version or a ready mark.
    groups.call_all(&SnapshotCall::Sync).await?;
    // A bucket may have moved to a group that had reported, from one that had not. Its new group says so the second time.
    let reports = groups.call_all(&SnapshotCall::List(Vec::new())).await?;
    cuts.retain(|cut| is_trimmed(&reports, *cut));
    if exists(&*current_view(groups.cx).await?, &groups.volume.name)?.buckets == groups.volume.buckets {
        groups.call_all(&SnapshotCall::Forget(cuts.clone())).await?;
        records::remove(groups.cx, groups.view, &groups.volume.id, &cuts).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use SnapshotState::{Creating, Deleting, Ready};

    #[test]
    fn an_old_store_neither_deletes_a_ready_snapshot_nor_revives_a_deleted_one() {
        for record in [None, Some(Creating), Some(Ready)] {
            assert_eq!(next_state(record, Some(MarkerState::Ready)), Some(Ready));
            assert_eq!([Some(MarkerState::Deleted), None].map(|mark| next_state(record, mark)), [record.map(|_| Deleting); 2]);
        }
    }

    #[test]
    fn a_marker_that_only_an_old_brick_has_is_deleted_unless_the_store_is_older_still() {
        let mut marks = Marks::from_iter((1..=5).map(|cut| (Cut(cut), MarkerState::Ready)));
        delete_leftovers(&mut marks, &[Cut(1), Cut(4)].into(), |cut| cut != Cut(3));
        marks.retain(|_, state| *state == MarkerState::Deleted);
        assert_eq!(Vec::from_iter(marks.into_keys()), [Cut(2)]);
    }

    #[test]
    fn after_a_crash_only_a_committed_cut_survives() {
        let next = [Creating, Ready, Deleting].map(|record| next_state(Some(record), Some(MarkerState::Pending)));
        assert_eq!(next, [Deleting, Ready, Deleting].map(Some));
    }
}
