//! Clears `FAR` of what an interrupted applier has left. No name leads there, so no diff finds it.
//!
//! A sweep can itself be interrupted, and followed by an undo to another snapshot. That finds its work through changed directories and
//! files. So a link that a pointer leads to is removed with its name, by `detach`, and a chunk only after its file has changed.

use super::comparison::list;
use super::detach::{doomed_dirs, remove_chunks, unlink};
use super::source::Reader;
use super::target::{leave, lookup};
use super::walk::{Names, Run};
use super::{ApplyError, Res};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, FileKind, Gfid};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::stripe::is_chunk;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// An entry of `FAR`, with the two gfids of its name.
type FarEntry = (DirEntry, Gfid, Gfid);

/// The subdirectories of the target's directories that a sweep has listed.
type Subdirectories = BTreeMap<Gfid, BTreeSet<Gfid>>;

/// Removes the objects that the plan's final state lacks, and parks those whose link it does not need. It touches only objects for which
/// `are_ours` says so.
pub(super) fn sweep(run: &mut Run<'_>, are_ours: impl Fn(&Reader, &[Gfid]) -> Res<Vec<bool>>) -> Res {
    each_page(run, |run, page| {
        let pointers = page.into_iter().filter(|(entry, named, by)| entry.gfid != *named && *by == run.target.tag);
        let names: Vec<_> = pointers.map(|(entry, ..)| (Gfid::FAR, entry.name)).collect();
        let found = run.target.run_if_any(names.iter().cloned().map(lookup))?;
        run.target.run(names.into_iter().zip(found).filter_map(|(name, found)| Some(leave(name, found?.object()?))))
    })?;
    let mut listed = Subdirectories::new();
    each_page(run, |run, page| {
        let ours = are_ours(&run.source, &Vec::from_iter(page.iter().map(|(entry, ..)| entry.gfid)))?;
        let links = page.into_iter().zip(ours).filter(|((entry, named, _), is_ours)| *is_ours && entry.gfid == *named);
        sweep_links(run, &mut listed, links.map(|(link, _)| link).collect())
    })
}

fn sweep_links(run: &mut Run<'_>, listed: &mut Subdirectories, links: Vec<FarEntry>) -> Res {
    let wanted = run.source.describe(run.plan.to, &Vec::from_iter(links.iter().map(|(entry, ..)| entry.gfid)))?;
    let has_holder = run.target.has(links.iter().map(|(.., by)| *by))?;
    let (mut stale, mut kept, mut chunks) = (Names::new(), BTreeSet::new(), Vec::new());
    // A chunk's link is named after its file, a directory's after its parent, and any other after its pointer.
    for (((entry, gfid, by), wanted), has_holder) in links.into_iter().zip(wanted).zip(has_holder) {
        if is_chunk(gfid) {
            chunks.extend(wanted.is_none().then_some((gfid, by)));
            continue;
        }
        let stays = match &wanted {
            Some(_) if by == run.target.tag => true,
            _ if entry.kind != FileKind::Dir => has_holder,
            Some(dir) if dir.parent == Some(by) => true,
            _ => has_holder && subdirectories(run, listed, by)?.contains(&gfid),
        };
        kept.extend(wanted.map(|_| gfid));
        stale.extend((!stays).then_some(((Gfid::FAR, entry.name), (gfid, entry.kind))));
    }
    remove_chunks(run.target, &chunks)?;
    unlink(run.target, &stale, &kept)?;
    run.cursor.dirs.extend(doomed_dirs(&stale, &kept));
    Ok(())
}

fn subdirectories<'a>(run: &Run<'_>, listed: &'a mut Subdirectories, dir: Gfid) -> Res<&'a BTreeSet<Gfid>> {
    Ok(match listed.entry(dir) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(new) => {
            let names = list(&*run.target.client, Cut::LIVE, &[dir]).map_err(|e| ApplyError::Failed(format!("list directory {dir}"), e))?;
            let targets = names.into_iter().flatten().flat_map(BTreeMap::into_values);
            new.insert(targets.filter(|(_, kind)| *kind == FileKind::Dir).map(|(gfid, _)| gfid).collect())
        }
    })
}

fn each_page(run: &mut Run<'_>, mut work: impl FnMut(&mut Run<'_>, Vec<FarEntry>) -> Res) -> Res {
    let (client, caller) = (run.target.client.clone(), Caller::process());
    for group in run.target.groups() {
        let failed = |e| ApplyError::Failed(format!("list the links of group {group}"), e);
        for page in pages_as(client.groups.router.group(group).map_err(failed)?, &caller, Gfid::FAR, false) {
            let parsed =
                page.map_err(failed)?.into_iter().filter_map(|entry| parse_far_name(&entry.name).map(|(named, by)| (entry, named, by)));
            work(run, parsed.filter(|(_, named, _)| !is_hidden(*named) && run.target.home(*named) == group).collect())?;
            run.drain()?;
        }
    }
    Ok(())
}
