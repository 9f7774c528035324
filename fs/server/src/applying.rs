//! Keeps other sessions away from a tree while an applier restores, clones or receives it.
//!
//! Their connections and leases stay. The applier's changes recall leases like any others, so no mount keeps a stale cache.

use crate::admission::Admission;
use crate::brick::BrickServer;
use crate::sessions::BUCKET_LEASE;
use brickraft_brick::replica::{APPLIER_TIME, ReplicaError, SnapshotView, changes, named_objects};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, TimeSpec, if_any};
use brickraft_vocabulary::intent::{Intent, Part};
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::MarkerState;
use std::time::UNIX_EPOCH;

/// What the appliers of a volume mean for one session. A project includes those nested in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Applying {
    /// The session is one of them.
    pub is_applier: bool,
    /// The projects that it may not use. With the name of a snapshot that holds from its cut on, so the snapshot has all changes.
    pub frozen: Vec<(ProjectId, Option<String>)>,
    /// The projects that were restored, and when, in seconds since 1970.
    pub restored: Vec<(ProjectId, i64)>,
}

/// Whether an operation uses an object of `project`. Its top directory can still be looked up, and what was written can be synced.
fn uses(view: &mut SnapshotView<'_>, fop: &Fop, project: ProjectId) -> Result<bool, Errno> {
    let linked = fop.names().filter(|(dir, _)| *dir == Gfid::FAR).filter_map(|(_, name)| Some(parse_far_name(name)?.0));
    // Nobody could resolve such an intent, and the applier would wait for its locks.
    let locked = Intent::recorded_by(fop).map(|intent| match intent.part {
        Part::Permit(dir) => dir,
        Part::Create(link) => link.object,
        Part::Remove(link) => link.parent,
        Part::Rename { slot, .. } | Part::Lock(slot) if slot.parent != Gfid::FAR => slot.parent,
        Part::Rename { slot, .. } | Part::Lock(slot) => slot.holder.map_or(Gfid::FAR, |holder| holder.gfid),
    });
    let is_stat = matches!(fop, Fop::GetAttr { .. } | Fop::Lookup { parent: Gfid::FAR, .. });
    let is_exempt = |gfid: &Gfid| gfid.is_per_group() || matches!(fop, Fop::Fsync { .. }) || (is_stat && ProjectId::of(*gfid) == project);
    for gfid in named_objects(fop).chain(linked).chain(locked).filter(|gfid| !is_exempt(gfid)) {
        if project == ProjectId::ROOT || if_any(view.label(gfid))?.is_some_and(|label| view.is_within(&[project], label.project)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_snapshot(view: &mut SnapshotView<'_>, name: &str) -> Result<bool, Errno> {
    Ok(view.markers()?.iter().rev().any(|(_, state, marker)| state != MarkerState::Deleted && marker.name == name))
}

impl BrickServer {
    /// A brick that is not the primary leaves the refusal to its core.
    fn refuse_if(&self, error: Errno, applies: impl FnOnce(&mut SnapshotView<'_>) -> Result<bool, Errno>) -> Result<(), ReplicaError> {
        match self.core(|core| core.snapshots().map(|mut view| view.tenure().map(|_| applies(&mut view)))).flatten() {
            None | Some(Some(Ok(false))) => Ok(()),
            Some(None) => Err(ReplicaError::Busy),
            Some(Some(result)) => Err(ReplicaError::Errno(result.err().unwrap_or(error))),
        }
    }

    /// Refuses an operation on a frozen project. The core must get it without a wait in between.
    pub(crate) fn check_frozen(&self, admission: &Admission, fop: &Fop) -> Result<(), ReplicaError> {
        admission.applying().iter().flat_map(|applying| &applying.frozen).try_for_each(|(project, snapshot)| {
            self.refuse_if(Errno::EBUSY, |view| {
                Ok(uses(view, fop, *project)? && snapshot.as_ref().map_or(Ok(true), |name| has_snapshot(view, name))?)
            })
        })
    }

    /// Checks the time of a deferred operation. It refuses a replaced applier, and what a mount that was cut off did before a restore.
    /// A lookup stands in for a change of that name which the mount replays in several steps.
    pub(crate) fn check_time(&self, admission: &Admission, fop: &Fop, time: TimeSpec) -> Result<(), ReplicaError> {
        if time == APPLIER_TIME {
            return if admission.is_applier() { Ok(()) } else { Err(ReplicaError::Errno(Errno::EPERM)) };
        }
        let Some(applying) = admission.applying().filter(|_| time.sec > 0 && (changes(fop) || matches!(fop, Fop::Lookup { .. }))) else {
            return Ok(());
        };
        // The time of the restore is from another server's clock, so a recent change is never refused.
        let recent = brickraft_driver::wall().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(BUCKET_LEASE).as_secs();
        let mut later = applying.restored.iter().filter(|(_, restored)| time.sec < recent.cast_signed().min(*restored));
        later.try_for_each(|(project, _)| self.refuse_if(Errno::ESTALE, |view| uses(view, fop, *project)))
    }
}
