//! Clears `FAR` of what an interrupted applier has left. No name leads there, so no diff finds it.

use super::cursor::Listing;
use super::detach::{doomed_dirs, unlink};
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

/// The links that a sweep may take away.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Links {
    All,
    /// Not chunks, nor links that a pointer leads to. An undo finds those only if their file or the pointer's directory has changed.
    Unreferenced,
}

/// Removes the objects that the plan's final state lacks, and parks those whose link it does not need. It touches only objects for which
/// `are_ours` says so.
pub(super) fn sweep(run: &mut Run<'_>, which: Links, are_ours: impl Fn(&Reader, &[Gfid]) -> Res<Vec<bool>>) -> Res {
    each_page(run, |run, page| {
        let pointers = page.into_iter().filter(|(entry, named, by)| entry.gfid != *named && *by == run.target.tag);
        let names: Vec<_> = pointers.map(|(entry, ..)| (Gfid::FAR, entry.name)).collect();
        let found = run.target.run_if_any(names.iter().cloned().map(lookup))?;
        run.target.run(names.into_iter().zip(found).filter_map(|(name, found)| Some(leave(name, found?.object()?))))
    })?;
    each_page(run, |run, page| {
        let ours = are_ours(&run.source, &Vec::from_iter(page.iter().map(|(entry, ..)| entry.gfid)))?;
        let links = page.into_iter().zip(ours).filter(|((entry, named, _), is_ours)| *is_ours && entry.gfid == *named);
        sweep_links(run, which, links.map(|(link, _)| link).collect())
    })
}

fn sweep_links(run: &mut Run<'_>, which: Links, links: Vec<FarEntry>) -> Res {
    let wanted = run.source.describe(run.plan.to, &Vec::from_iter(links.iter().map(|(entry, ..)| entry.gfid)))?;
    let has_pointer = run.target.has(links.iter().map(|(.., by)| *by))?;
    let (mut stale, mut kept, mut listed) = (Names::new(), BTreeSet::new(), BTreeMap::new());
    for (((entry, gfid, by), wanted), has_pointer) in links.into_iter().zip(wanted).zip(has_pointer) {
        let is_used = match &wanted {
            None => false,
            Some(_) if by == run.target.tag || is_chunk(gfid) => true,
            Some(dir) if entry.kind == FileKind::Dir => dir.parent == Some(by),
            Some(_) => has_pointer,
        };
        let mut is_referenced = || match entry.kind {
            _ if is_chunk(gfid) => Ok(true),
            FileKind::Dir if has_pointer => Ok(match listed.entry(by) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => new.insert(live_subdirectories(&run.source, by)?),
            }
            .contains(&gfid)),
            _ => Res::Ok(has_pointer),
        };
        let stays = is_used || (which == Links::Unreferenced && is_referenced()?);
        kept.extend(wanted.map(|_| gfid));
        stale.extend((!stays).then_some(((Gfid::FAR, entry.name), (gfid, entry.kind))));
    }
    unlink(run.target, &stale, &kept)?;
    run.cursor.dirs.extend(doomed_dirs(&stale, &kept));
    Ok(())
}

fn live_subdirectories(source: &Reader, dir: Gfid) -> Res<BTreeSet<Gfid>> {
    let (mut found, mut next) = (BTreeSet::new(), Some(Listing::new(dir, true)));
    while let Some(listing) = next {
        let (page, at) = source.names(Cut::LIVE, None, &[listing])?.pop().flatten().unwrap_or_default();
        found.extend(page.into_iter().filter(|(_, (_, kind))| *kind == FileKind::Dir).map(|(_, (gfid, _))| gfid));
        next = at.map(|_| Listing { at, ..listing });
    }
    Ok(found)
}

fn each_page(run: &mut Run<'_>, work: impl Fn(&mut Run<'_>, Vec<FarEntry>) -> Res) -> Res {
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
