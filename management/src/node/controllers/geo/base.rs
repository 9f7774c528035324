//! After a restore of the store, a session names snapshots that were deleted since, and the bricks have later ones.

use super::side::Side;
use crate::geo::{Point, Position, Round, Session};
use crate::records::ClusterView;
use crate::snapshot::{Origin, SnapshotRecord, SnapshotState};
use anyhow::Result;

pub fn point(SnapshotRecord { name, cut, id, created, .. }: SnapshotRecord) -> Point {
    Point { name, cut, id: Some(id), time: created.cast_unsigned() }
}

/// Whether the session names a snapshot that no longer exists.
pub fn is_lost(side: &Side, view: &ClusterView, point: Option<&Point>) -> bool {
    let all = view.snapshots_of(&side.volume_id);
    point.is_some_and(|point| all.get(point.cut).is_none_or(|record| record.state != SnapshotState::Ready))
}

/// The snapshots that sessions have taken, oldest first.
pub fn candidates(side: &Side, view: &ClusterView) -> Vec<Point> {
    view.snapshots_of(&side.volume_id).ready().into_iter().filter(|record| record.origin == Origin::Geo).cloned().map(point).collect()
}

/// Whether a target's bricks have received a round that its record does not know.
pub fn is_outdated(side: &Side, view: &ClusterView, session: &Session) -> bool {
    let Some(base) = &session.base else { return false };
    // The snapshot of a round that was given up late is newer than the base too.
    let is_unknown = |newest: Point| newest.cut > base.cut && !session.holds(&newest.name) && session.last_applied != Some(newest.name);
    let is_ending_round = session.round.as_ref().is_some_and(|round| round.is_applied);
    is_lost(side, view, Some(base)) || (!is_ending_round && candidates(side, view).pop().is_some_and(is_unknown))
}

/// A target continues from the last round that its bricks have. They may also have a part of the next one.
pub async fn replace_at_target(side: &Side, view: &ClusterView) -> Result<()> {
    let (lost, newest) = (side.session(view)?.base.clone(), candidates(side, view).pop());
    let replace = |session: &mut Session| match &newest {
        _ if session.base != lost => {}
        Some(newest) => {
            (session.base, session.previous, session.attempt) = (Some(newest.clone()), None, session.attempt + 1);
            session.round = Some(Round { is_abandoned: true, ..Round::default() });
            // The record is from before the first round, which has decided where the files go.
            session.is_incomplete |= lost.as_ref().is_some_and(|lost| lost.id.is_none());
        }
        None => session.is_incomplete = true,
    };
    side.update(&replace).await.map(drop)
}

/// A source continues from the target's base if it has that snapshot, and gives up a round whose snapshot is gone.
pub async fn agree_at_source(side: &Side, known: Session, theirs: &Position) -> Result<Session> {
    let view = side.cx.cluster.view();
    let common = candidates(side, &view).into_iter().find(|point| point.id == theirs.base && point.id != known.base_id());
    let later = common.filter(|common| known.base.as_ref().is_none_or(|base| base.cut < common.cut));
    let stale = known.round.as_ref().map(|round| &round.snapshot).filter(|point| point.id.is_some() && is_lost(side, &view, Some(point)));
    if later.is_none() && stale.is_none() {
        return Ok(known);
    }
    side.update(&|session| {
        if session.base == known.base {
            session.base = later.clone().or(session.base.take());
            session.abandon_round();
        }
    })
    .await
}
