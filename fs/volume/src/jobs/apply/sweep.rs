//! Clears `FAR` of what an interrupted applier has left. No name leads there, so no diff finds it.

use super::detach::{doomed_dirs, unlink};
use super::source::Reader;
use super::target::{leave, lookup};
use super::walk::{Names, Run};
use super::{ApplyError, Res};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, FileKind, Gfid};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::stripe::is_chunk;
use std::collections::BTreeSet;

/// An entry of `FAR`, with the two gfids of its name.
type FarEntry = (DirEntry, Gfid, Gfid);

/// Removes the objects that the plan's final state lacks, and parks those whose link it does not need. It touches only objects for which
/// `are_ours` says so.
pub(super) fn sweep(run: &mut Run<'_>, are_ours: impl Fn(&Reader, &[Gfid]) -> Res<Vec<bool>>) -> Res {
    each_page(run, |run, page| {
        let pointers = page.into_iter().filter(|(entry, named, by)| entry.gfid != *named && *by == run.target.tag);
        let names: Vec<_> = pointers.map(|(entry, ..)| (Gfid::FAR, entry.name)).collect();
        let found = run.target.run_if_any(names.iter().cloned().map(lookup))?;
        run.target.run(names.into_iter().zip(found).filter_map(|(name, found)| Some(leave(name, found?.object()?))))
    })?;
    each_page(run, |run, page| {
        let ours = are_ours(&run.source, &Vec::from_iter(page.iter().map(|(entry, ..)| entry.gfid)))?;
        let links = page.into_iter().zip(ours).filter(|((entry, named, _), is_ours)| *is_ours && entry.gfid == *named);
        sweep_links(run, links.map(|(link, _)| link).collect())
    })
}

fn sweep_links(run: &mut Run<'_>, links: Vec<FarEntry>) -> Res {
    let wanted = run.source.describe(run.plan.to, &Vec::from_iter(links.iter().map(|(entry, ..)| entry.gfid)))?;
    let has_pointer = run.target.has(links.iter().map(|(.., by)| *by))?;
    let (mut stale, mut kept) = (Names::new(), BTreeSet::new());
    for (((entry, gfid, by), wanted), has_pointer) in links.into_iter().zip(wanted).zip(has_pointer) {
        let is_used = match &wanted {
            None => false,
            Some(_) if by == run.target.tag || is_chunk(gfid) => true,
            Some(dir) if entry.kind == FileKind::Dir => dir.parent == Some(by),
            Some(_) => has_pointer,
        };
        kept.extend(wanted.map(|_| gfid));
        stale.extend((!is_used).then_some(((Gfid::FAR, entry.name), (gfid, entry.kind))));
    }
    unlink(run.target, &stale, &kept)?;
    run.cursor.dirs.extend(doomed_dirs(&stale, &kept));
    Ok(())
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
