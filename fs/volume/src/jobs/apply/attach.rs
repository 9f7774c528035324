//! Creates names at the target, and the objects that it lacks.
//!
//! Creating an object again under the same name succeeds. So the name that has created a file also has it filled when a batch is repeated,
//! and its other links copy nothing.

use super::cursor::{Base, Fill, Listing};
use super::target::{Name, Target, derive, lookup, name_error, rename};
use super::walk::{Names, Run};
use super::{ApplyError, Plan, Res};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, RENAME_NOREPLACE, Reply};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::snapshot::Object;
use brickraft_vocabulary::snapshot::layout::revive;
use brickraft_vocabulary::stripe::is_chunk;
use bytes::Bytes;
use std::collections::BTreeSet;

/// A name to create.
struct Link {
    name: Name,
    gfid: Gfid,
    kind: FileKind,
    /// The gfid of the pointer, if the name has to be one.
    pointer: Option<Gfid>,
    /// The object, unless the target is known to have it.
    new: Option<Object>,
}

impl Link {
    fn new(target: &Target, plan: Plan, name: Name, (gfid, kind): (Gfid, FileKind), new: Option<Object>) -> Self {
        // A user may have renamed the pointer that another plan made for this name.
        let salt = [&gfid.0[..], &plan.cuts().start.0.to_be_bytes(), &plan.cuts().end.0.to_be_bytes()].concat();
        let is_pointer = target.needs_pointers && name.0 != Gfid::FAR && name.0.bucket() != gfid.bucket();
        Self { pointer: is_pointer.then(|| derive(&name, &salt)), name, gfid, kind, new }
    }

    /// The object's name in its own group.
    fn home(&self) -> Name {
        let by = self.pointer.map(|pointer| if self.kind == FileKind::Dir { self.name.0 } else { pointer });
        by.map_or_else(|| self.name.clone(), |by| (Gfid::FAR, far_name(self.gfid, by)))
    }

    /// The operation to try after so many have failed.
    fn attempt(&self, target: &Target, failed: usize) -> Option<(Fop, Bytes)> {
        let (gfid, (parent, name)) = (self.gfid, self.home());
        let fop = match (&self.new, self.kind, failed) {
            (None, _, 0) => rename(target.parking(gfid), (parent, name), RENAME_NOREPLACE),
            (None, FileKind::Dir, 1) => lookup((parent, name)),
            // An interrupted applier has removed only its pointer.
            (None, FileKind::Dir, 2) => rename((Gfid::FAR, far_name(gfid, self.name.0)), (parent, name), RENAME_NOREPLACE),
            (Some(_), FileKind::Dir, 1) => return None,
            // It has other names, or is an orphan. An orphan can be retired or destroyed at any time, so those cases come later. The
            // last attempt is for a file that another name of this batch has brought back.
            (_, _, 1 | 4) => Fop::Link { gfid, parent, name },
            (Some(_), _, 2) => revive(gfid, parent, name),
            (Some(object), _, 0 | 3) => return Some((create(gfid, object, (parent, name)), object.label.project.label())),
            _ => return None,
        };
        Some((fop, Bytes::new()))
    }
}

fn create(gfid: Gfid, object: &Object, (parent, name): Name) -> Fop {
    let (Attr { kind, rdev, uid, gid, .. }, mode) = (object.attr.clone(), object.attr.mode & 0o777);
    match kind {
        FileKind::File => Fop::Create { parent, name, gfid, mode, uid, gid, open: false },
        FileKind::Dir => Fop::MkDir { parent, name, gfid, mode, uid, gid },
        FileKind::Symlink => Fop::Symlink { parent, name, gfid, target: object.target.clone(), uid, gid },
        _ => Fop::MkNod { parent, name, gfid, kind, mode, rdev, uid, gid },
    }
}

/// Returns the objects that have to be filled. `is_ordered`: no pointer may outlast a power cut without its object's link.
fn link_all(target: &mut Target, links: &[Link], is_ordered: bool) -> Res<Vec<(FileKind, Fill)>> {
    let (mut pending, mut failed, mut unfilled) = (Vec::from_iter(links.iter().map(|link| (link, Errno::ENOENT))), 0, Vec::new());
    while !pending.is_empty() {
        let attempt = |(link, e): &(&Link, Errno)| link.attempt(target, failed).ok_or_else(|| name_error(link.name.0, &link.name.1, *e));
        let attempts = pending.iter().map(attempt).collect::<Res<Vec<_>>>()?;
        for ((link, earlier), (fop, result)) in std::mem::take(&mut pending).into_iter().zip(target.execute(attempts)) {
            let base = match (fop, result) {
                (_, Err(Errno::ENOENT)) => Err(earlier),
                (_, Err(Errno::EEXIST)) => Err(Errno::EEXIST),
                // A full disk refuses the create, but a retired file can still be revived. A failover depends on that.
                (Fop::Create { .. }, Err(Errno::ENOSPC)) => Err(Errno::ENOSPC),
                (_, Err(e)) => return Err(name_error(link.name.0, &link.name.1, e)),
                (Fop::Lookup { .. }, Ok(found)) if found.object() != Some(link.gfid) => Err(Errno::EEXIST),
                (Fop::Link { .. }, Ok(Reply::Attr(attr))) if attr.nlink > 1 && !is_chunk(link.gfid) => Ok(None),
                (_, Ok(Reply::Attr(attr))) if attr.size == 0 => Ok(Some(Base::Empty)),
                (_, Ok(_)) => Ok(Some(Base::Unknown)),
            };
            match base {
                Ok(base) => unfilled.extend(base.filter(|_| link.new.is_some()).map(|base| (link.kind, Fill::new(link.gfid, base)))),
                Err(e) => pending.push((link, e)),
            }
        }
        failed += 1;
    }
    if is_ordered && links.iter().any(|link| link.pointer.is_some()) {
        target.sync_far()?;
    }
    let point = |Link { name: (parent, name), gfid, kind, pointer, .. }: &Link| {
        Some(Fop::Point { parent: *parent, name: name.clone(), gfid: (*pointer)?, to: *gfid, kind: *kind })
    };
    target.run(links.iter().filter_map(point)).map(|()| unfilled)
}

/// Creates `names`, and adds the work on their new objects to the cursor. The target has the objects in `kept`.
pub(super) fn attach(run: &mut Run<'_>, names: Names, kept: &BTreeSet<Gfid>) -> Res {
    let new: Vec<Gfid> = names.values().map(|(gfid, _)| *gfid).filter(|gfid| !kept.contains(gfid)).collect();
    let (mut objects, mut links) = (run.source.describe(run.plan.to, &new)?.into_iter(), Vec::new());
    for (name, object) in names {
        let what = || format!("read \"{}\" in directory {} of the snapshot", name.1.escape_ascii(), run.source.map(name.0));
        let new = (!kept.contains(&object.0)).then(|| objects.next().flatten().ok_or_else(|| ApplyError::Failed(what(), Errno::ENOENT)));
        match new.transpose() {
            // An undo has no alternative, so a chunk or an object that was already lost stays lost.
            Err(e) if run.plan.is_undo() => tracing::warn!("skipping what the snapshot has lost: {e}"),
            new => links.push(Link::new(run.target, run.plan, name, object, new?)),
        }
    }
    for (kind, fill) in link_all(run.target, &links, run.plan.is_from_live())? {
        match kind {
            FileKind::Dir => run.cursor.dirs.push(Listing::new(fill.gfid, true)),
            FileKind::File if run.plan.is_in_place && !run.source.copies.contains(&fill.gfid) => {
                run.cursor.fills.push(Fill { base: Base::Known, ..fill })
            }
            _ => run.cursor.fills.push(fill),
        }
    }
    Ok(())
}

/// Gives the parked top directory of a copy its name.
pub(super) fn publish(target: &mut Target, plan: Plan, name: Name) -> Res {
    link_all(target, &[Link::new(target, plan, name, (plan.root, FileKind::Dir), None)], true).map(drop)
}

pub(super) fn is_published(target: &mut Target, plan: Plan, name: Name) -> Res<bool> {
    let link = Link::new(target, plan, name, (plan.root, FileKind::Dir), None);
    let found = target.run_if_any([target.parking(plan.root), link.home()].map(lookup))?;
    Ok(found[0].is_none() && (found[1].is_none() || !target.has(link.pointer)?.contains(&false)))
}
