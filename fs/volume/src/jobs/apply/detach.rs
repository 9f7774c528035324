//! Removes names at the target.

use super::Res;
use super::cursor::Listing;
use super::target::{Name, Target, derive, leave, lookup, rename};
use super::walk::{Names, Run};
use brickraft_vocabulary::fop::{FileKind, Fop, Gfid, Reply, SetAttr};
use brickraft_vocabulary::pointer::far_name;
use std::collections::BTreeSet;

/// Where the pointer with this name waits until its object's link is gone.
fn aside(target: &Target, name: &Name) -> Name {
    target.parking(derive(name, &[]))
}

/// Removes those of `names` that still exist, and parks the objects in `kept`.
///
/// A pointer goes in three steps, each of which is durable before the next. It leaves its directory first, so that an undo sees a changed
/// name. It is removed last, because the name of the object's link contains its gfid.
pub(super) fn detach(run: &mut Run<'_>, names: Names, kept: &BTreeSet<Gfid>) -> Res {
    let (target, mut links, mut moves, mut others) = (&mut *run.target, Names::new(), Vec::new(), Vec::new());
    for ((name, &object), found) in names.iter().zip(target.run_if_any(names.keys().cloned().map(lookup))?) {
        match found {
            Some(Reply::Attr(attr)) if attr.gfid == object.0 => _ = links.insert(name.clone(), object),
            found => {
                let is_pointer = matches!(found, Some(Reply::Pointer { to, .. }) if to == object.0);
                moves.extend(is_pointer.then(|| rename(name.clone(), aside(target, name), 0)));
                others.push((name.0, aside(target, name)));
            }
        }
    }
    target.run(moves)?;
    let (found, mut pointers) = (target.run_if_any(others.iter().map(|(_, aside)| lookup(aside.clone())))?, Vec::new());
    for ((dir, aside), found) in others.into_iter().zip(found) {
        if let Some(Reply::Pointer { pointer, to, kind }) = found {
            links.insert((Gfid::FAR, far_name(to, if kind == FileKind::Dir { dir } else { pointer })), (to, kind));
            pointers.push(leave(aside, pointer));
        }
    }
    let sync = |target: &Target| if pointers.is_empty() { Ok(()) } else { target.sync_far() };
    sync(target)?;
    unlink(target, &links, kept)?;
    sync(target)?;
    run.cursor.dirs.extend(doomed_dirs(&names, kept));
    target.run(pointers)
}

/// Removes names that are no pointers. All directories are parked, so they can be emptied and removed in any order.
pub(super) fn unlink(target: &mut Target, links: &Names, kept: &BTreeSet<Gfid>) -> Res {
    let parked = links.iter().filter(|(_, (gfid, kind))| *kind == FileKind::Dir || kept.contains(gfid));
    target.run_if_any(parked.map(|(name, (gfid, _))| rename(name.clone(), target.parking(*gfid), 0)).collect::<Vec<_>>())?;
    // Renaming a second link of a parked file does nothing.
    let files = links.iter().filter(|(_, (_, kind))| *kind != FileKind::Dir);
    target.run_if_any(files.map(|(name, (gfid, _))| leave(name.clone(), *gfid))).map(drop)
}

/// Removes chunks, each given with its file. The files get a new change time first, or an undo would not look for the chunks.
pub(super) fn remove_chunks(target: &mut Target, chunks: &[(Gfid, Gfid)]) -> Res {
    if chunks.is_empty() {
        return Ok(());
    }
    let heads = BTreeSet::from_iter(chunks.iter().map(|(_, head)| *head));
    target.run_if_any(heads.into_iter().map(|gfid| Fop::SetAttr { gfid, set: SetAttr::default() }))?;
    target.sync()?;
    target.run_if_any(chunks.iter().map(|&(chunk, head)| leave((Gfid::FAR, far_name(chunk, head)), chunk)))?;
    target.sync_far()
}

/// The directories that have to be emptied and removed.
pub(super) fn doomed_dirs(names: &Names, kept: &BTreeSet<Gfid>) -> impl Iterator<Item = Listing> {
    names.values().filter(|(gfid, kind)| *kind == FileKind::Dir && !kept.contains(gfid)).map(|(dir, _)| Listing::new(*dir, true))
}
