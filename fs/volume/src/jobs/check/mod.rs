//! `volume check`: compares the pointers of a volume with the links in `FAR`, while the volume is in use.
//!
//! A [`scan`] of a group yields suspects. An operation in progress looks like a fault for a moment, so each suspect is examined again
//! after a pause, and left alone if an intent names it. Each group is checked by itself, leg by leg, in bounded memory.

mod scan;
mod stripes;

use crate::config::check_record::{Findings, GroupCheck, Stage};
use crate::distribute::Distribute;
use crate::distribute::chunks::Chunks;
use crate::distribute::namespace::Namespace;
use crate::distribute::pointers::{At, Entry, Pointer, Pointers};
use crate::distribute::routing::Router;
use crate::distribute::routing::requests::sync;
use crate::distribute::stream::stream;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply, SetAttr, if_any};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::intent::{Intent, Part, UNCACHED};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{bucket_of_name, parse_far_name, parse_passing_name};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Between the scan and the second look. Mounts of 0.2.0 record no intents.
const PAUSE: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 2 });

/// Names in `FAR`, with their objects.
type Links = BTreeMap<Bytes, (Gfid, FileKind)>;

/// What the first look could not account for.
#[derive(Default)]
struct Suspects {
    pointers: Vec<Gfid>,
    links: Links,
    /// Objects whose bucket the group does not own.
    leftovers: Vec<Gfid>,
}

/// `repair`: removes names and links that lead nowhere, and gives names to objects that have none. `go_on` can end it with `EINTR`.
pub(crate) fn check<V: Translator>(groups: &Distribute<V>, repair: bool, go_on: &dyn Fn() -> bool) -> Result<Findings, Errno> {
    let mut parts: Vec<_> = groups.router.known().groups.iter().map(|group| (*group, GroupCheck::default())).collect();
    while let Some((group, part)) = parts.iter_mut().filter(|(_, part)| part.stage != Stage::Done).min_by_key(|(_, part)| part.stage) {
        *part = check_leg(groups, *group, part, repair, go_on)?;
    }
    Ok(parts.into_iter().map(|(_, part)| part.findings).sum())
}

/// Continues the check of one group, and returns its next state. Only one group at a time may repair its [`Stage::Links`].
pub(crate) fn check_leg<V: Translator>(
    groups: &Distribute<V>,
    group: usize,
    from: &GroupCheck,
    repair: bool,
    go_on: &dyn Fn() -> bool,
) -> Result<GroupCheck, Errno> {
    let Distribute { router, chunks, pointers, namespace, .. } = groups;
    let mut checker = Checker { router, chunks, pointers, namespace, group, repair, go_on, findings: from.findings.clone() };
    let (caller, mut walker, began) = (&Caller::process(), from.walker, brickraft_driver::now());
    let stage = match from.stage {
        Stage::Objects => {
            checker.scan_objects(caller, &mut walker).map(|()| if walker.is_done() { Stage::Links } else { Stage::Objects })?
        }
        Stage::Links => checker.scan_links(caller).and_then(|()| checker.confirm_links(caller)).map(|()| Stage::Done)?,
        Stage::Done => Stage::Done,
    };
    walker.elapsed += brickraft_driver::since(began);
    Ok(GroupCheck { stage, findings: checker.findings, walker })
}

/// One leg of the check of a group.
struct Checker<'a, V> {
    router: &'a Router<V>,
    chunks: &'a Chunks<V>,
    pointers: &'a Pointers<V>,
    namespace: &'a Namespace<V>,
    group: usize,
    repair: bool,
    go_on: &'a dyn Fn() -> bool,
    findings: Findings,
}

impl<V: Translator> Checker<'_, V> {
    fn go_on(&self) -> Result<(), Errno> {
        (self.go_on)().then_some(()).ok_or(Errno::EINTR)
    }

    /// A `FAR` that has lost a name on all copies is reported until it is confirmed, which no user can do through a mount.
    /// The check has now reported or repaired what that name belonged to.
    fn confirm_links(&self, caller: &Caller) -> Result<(), Errno> {
        let (group, gfid) = (self.router.group(self.group)?, Gfid::FAR);
        if self.repair && group.call_as(caller, &Fop::Inspect { gfid, query: Inspection::Stat }, &[]).err() == Some(Errno::EIO) {
            group.call_as(caller, &Fop::SetAttr { gfid, set: SetAttr { mode: Some(0o700), ..SetAttr::default() } }, &[])?;
        }
        Ok(())
    }

    /// The second look.
    fn examine(&mut self, caller: &Caller, suspects: Suspects) -> Result<(), Errno> {
        if suspects.pointers.len() + suspects.links.len() + suspects.leftovers.len() == 0 {
            return Ok(());
        }
        thread::sleep(PAUSE);
        let (group, groups) = (self.group, self.router.known().groups.clone());
        let busy = self.in_operations(caller, &groups)?;
        // Finding a pointer's name takes a pass over its bucket, so those that have settled are dropped first.
        let again: Vec<_> = suspects.pointers.into_iter().map(|own| (own, FileKind::Symlink, false)).collect();
        let mut pointers = self.unlinked_pointers(caller, &again)?;
        pointers.retain(|pointer| !busy.contains(&pointer.to));
        pointers.chunk_by(|a, b| a.own.bucket() == b.own.bucket()).try_for_each(|pointers| self.check_names(caller, pointers))?;
        for (name, &(object, kind)) in &suspects.links {
            self.go_on()?;
            if !busy.contains(&object) && parse_passing_name(name).is_none_or(|staged| !busy.contains(&staged)) {
                match parse_far_name(name).filter(|_| is_chunk(object)) {
                    Some(chunk) => self.check_chunk(chunk)?,
                    None => self.check_link(caller, (name, object, kind))?,
                }
            }
        }
        for gfid in suspects.leftovers.into_iter().filter(|gfid| self.router.home(*gfid) != group) {
            self.findings.leftovers += 1;
            self.findings.example(format!("{gfid} is in group {group}, but belongs to group {}", self.router.home(gfid)));
        }
        Ok(())
    }

    /// The objects and pointers that intents name.
    fn in_operations(&self, caller: &Caller, groups: &[usize]) -> Result<BTreeSet<Gfid>, Errno> {
        let mut intents = Vec::new();
        for group in groups {
            for page in pages_as(self.router.group(*group)?, caller, Gfid::INTENTS, false) {
                let Some(entries) = if_any(page)? else { break };
                intents.extend(entries.into_iter().map(|entry| (entry.gfid, (Fop::ReadLink { gfid: entry.gfid }, UNCACHED))));
            }
        }
        let mut busy = BTreeSet::new();
        for text in self.router.send_each(caller, intents) {
            let Some(Reply::Data(text)) = if_any(text)? else { continue };
            match Intent::parse(&text).map(|intent| intent.part) {
                Some(Part::Create(link) | Part::Remove(link)) => busy.extend([link.object]),
                Some(Part::Rename { slot, .. } | Part::Lock(slot)) => {
                    busy.extend(slot.holder.map(|h| h.gfid).into_iter().chain(slot.staged))
                }
                Some(Part::Permit(_)) | None => {}
            }
        }
        Ok(busy)
    }

    /// Finds the names of the `suspects`, which are in one bucket and in ascending order.
    fn check_names(&mut self, caller: &Caller, suspects: &[Pointer]) -> Result<(), Errno> {
        let (bucket, objects) = (suspects[0].own.bucket(), suspects.iter().map(|pointer| pointer.to).collect::<BTreeSet<_>>());
        let root = (bucket == Gfid::ROOT.bucket()).then(|| Ok(vec![(Gfid::ROOT, FileKind::Dir, false)]));
        for page in self.router.object_pages(caller, bucket).chain(root) {
            self.go_on()?;
            for (parent, ..) in page?.into_iter().filter(|(_, kind, _)| *kind == FileKind::Dir) {
                let mut names = Vec::new();
                for entries in stream(self.router, caller, parent, false) {
                    names.extend(
                        if_any(entries)?.into_iter().flatten().filter(|entry| objects.contains(&entry.gfid)).map(|entry| entry.name),
                    );
                }
                names.iter().try_for_each(|name| self.check_name(caller, At { parent, name }, suspects))?;
            }
        }
        Ok(())
    }

    /// Reports a name that is one of the `suspects`, and really points to nothing.
    fn check_name(&mut self, caller: &Caller, at: At<'_>, suspects: &[Pointer]) -> Result<(), Errno> {
        if let Some(Entry::Elsewhere(pointer)) = if_any(self.pointers.entry(caller, at))?
            && suspects.binary_search_by_key(&pointer.own, |suspect| suspect.own).is_ok()
            && if_any(self.pointers.stands(caller, pointer, at.parent))?.is_none()
            && self.pointers.still_points(caller, at, pointer)?
        {
            self.findings.dangling += 1;
            self.findings.example(format!("a name in directory {} points to {}, which has no link for it", at.parent, pointer.to));
            if self.repair {
                self.namespace.look_for(caller, at)?;
                self.findings.repaired += 1;
            }
        }
        Ok(())
    }

    fn check_link(&mut self, caller: &Caller, link: (&Bytes, Gfid, FileKind)) -> Result<(), Errno> {
        let (name, object, kind) = link;
        let home = Gfid::in_bucket(bucket_of_name(Gfid::FAR, name).ok_or(Errno::EINVAL)?, [0; 14]);
        if self.pointers.has_pointer(caller, name, kind)? {
            return Ok(());
        }
        let Some(found) = if_any(self.router.send(caller, home, (Fop::Lookup { parent: Gfid::FAR, name: name.clone() }, UNCACHED)))? else {
            return Ok(());
        };
        let is_repaired = match &found {
            Reply::Attr(attr) if kind == FileKind::Dir || attr.nlink == 1 => {
                self.findings.orphans += 1;
                self.findings.example(format!("{object} has no name"));
                self.repair && self.namespace.adopt(caller, object, kind, name)?
            }
            // The file has other links, or this is a pointer that never got its place.
            _ => {
                self.findings.links += 1;
                self.findings.example(format!("{object} has a link that no name uses"));
                self.repair && self.drop_unused_link(caller, home, name, &found)?
            }
        };
        self.findings.repaired += u64::from(is_repaired);
        Ok(())
    }

    /// Does nothing if it may have become the file's last link.
    fn drop_unused_link(&self, caller: &Caller, home: Gfid, name: &Bytes, found: &Reply) -> Result<bool, Errno> {
        let own = found.object().ok_or(Errno::EIO)?;
        // The other link must be durable.
        let steps = [sync(Gfid::FAR), (Fop::GetAttr { gfid: own }, UNCACHED)];
        let is_spare = matches!(found, Reply::Pointer { .. })
            || matches!(if_any(self.router.send_all(caller, home, &steps))?.as_deref(), Some([_, Reply::Attr(attr)]) if attr.nlink > 1);
        Ok(is_spare && if_any(self.router.send(caller, home, (At { parent: Gfid::FAR, name }.leave(own), UNCACHED)))?.is_some())
    }
}
