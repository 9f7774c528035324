//! Keeps the restore of a directory within it.
//!
//! Users cannot move objects out of a directory that has snapshots, but the restore of a larger tree can. Such an object belongs to its new
//! place. The directory gets a *copy* of its old state instead, whose gfid is derived so that a repeated step finds it again.

use super::Res;
use super::source::Derivation;
use super::target::lookup;
use super::walk::{Names, Run};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::project::{ProjectId, XATTR_LABEL};
use brickraft_vocabulary::snapshot::Label;
use std::collections::BTreeSet;

#[derive(Debug)]
pub(super) struct Scope {
    /// The labels of the objects that the restore may change.
    pub projects: BTreeSet<ProjectId>,
    pub derivation: Derivation,
}

/// Makes those of `names` whose objects are elsewhere now stand for copies. The directory has the objects in `kept`.
pub(super) fn substitute_copies(run: &mut Run<'_>, names: &mut Names, kept: &BTreeSet<Gfid>) -> Res {
    let Some(scope) = run.source.scope.clone() else { return Ok(()) };
    let new = Vec::from_iter(names.values().map(|(gfid, _)| *gfid).filter(|gfid| !kept.contains(gfid)));
    let labels = run.target.try_all(new.iter().map(|&gfid| Fop::GetXattr { gfid, name: XATTR_LABEL.into() }));
    let mut moved = BTreeSet::new();
    for (gfid, label) in new.iter().zip(labels) {
        let project = match label {
            Ok(Reply::Data(label)) => Label::decode(&label).project,
            Ok(_) | Err(Errno::ENODATA) => ProjectId::ROOT,
            Err(Errno::ENOENT) => continue,
            Err(e) => return Err(super::ApplyError::Failed(format!("read the label of object {gfid}"), e)),
        };
        moved.extend((!scope.projects.contains(&project)).then_some(*gfid));
    }
    // An earlier attempt may have revived a file, and not corrected its label yet.
    let doubtful = Vec::from_iter(names.iter().filter(|(_, (gfid, _))| moved.contains(gfid)));
    for ((_, (gfid, _)), found) in doubtful.iter().zip(run.target.run_if_any(doubtful.iter().map(|(name, _)| lookup((*name).clone())))?) {
        if found.and_then(|found| if let Reply::Pointer { to, .. } = found { Some(to) } else { found.object() }) == Some(*gfid) {
            moved.remove(gfid);
        }
    }
    // The original may have been deleted since an earlier attempt made the copy.
    let has_copy = run.target.has(new.iter().map(|gfid| scope.derivation.map(*gfid)))?;
    moved.extend(new.iter().zip(has_copy).filter(|(_, has)| *has).map(|(gfid, _)| *gfid));
    for (gfid, _) in names.values_mut().filter(|(gfid, _)| moved.contains(gfid)) {
        *gfid = scope.derivation.map(*gfid);
        run.source.add_copy(*gfid);
        // Projects that were nested in a copy have stayed with the original.
        run.cursor.relabelled.insert(scope.derivation.project);
    }
    Ok(())
}
