//! `volume check`: compares the pointers of a volume with the links in `FAR`, while the volume is in use.
//!
//! A scan of all groups yields suspects. An operation in progress looks like a fault for a moment, so each suspect is examined again
//! after a pause, and left alone if an intent names it. Memory grows with the number of pointers.

mod stripes;

use super::Distribute;
use super::chunks::Chunks;
use super::namespace::Namespace;
use super::pointers::{At, Entry, Pointer, Pointers};
use super::routing::Router;
use super::routing::requests::sync;
use crate::check::Findings;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::{Intent, Part, UNCACHED};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{bucket_of_name, far_name, parse_far_name, parse_passing_name};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Between the scan and the second look. Mounts of 0.2.0 record no intents.
const PAUSE: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 2 });

/// What the groups hold.
#[derive(Default)]
struct Scan {
    /// By their own gfids.
    pointers: BTreeMap<Gfid, Pointer>,
    /// The names in `FAR`, with their objects.
    links: BTreeMap<Bytes, (Gfid, FileKind)>,
    /// The striped files, with their chunks.
    heads: Vec<(Gfid, Vec<Gfid>)>,
    /// Objects in a group that does not own their bucket.
    leftovers: Vec<(usize, Gfid)>,
}

/// What a pointer and the link in `FAR` for it have in common. A directory's link names its parent, of which only the bucket is known here.
fn key(object: Gfid, kind: FileKind, by: Gfid) -> (Gfid, Gfid) {
    (object, if kind == FileKind::Dir { Gfid::in_bucket(by.bucket(), [0; 14]) } else { by })
}

impl<V: Translator> Distribute<V> {
    /// `repair`: removes names and links that lead nowhere, and gives names to objects that have none. `go_on` can end it with `EINTR`.
    pub(crate) fn check(&self, repair: bool, go_on: &dyn Fn() -> bool) -> Result<Findings, Errno> {
        let Self { router, chunks, pointers, namespace, .. } = self;
        Checker { router, chunks, pointers, namespace, repair, findings: Findings::default() }.run(go_on)
    }
}

/// One run of the check.
struct Checker<'a, V> {
    router: &'a Router<V>,
    chunks: &'a Chunks<V>,
    pointers: &'a Pointers<V>,
    namespace: &'a Namespace<V>,
    repair: bool,
    findings: Findings,
}

impl<V: Translator> Checker<'_, V> {
    fn run(mut self, go_on: &dyn Fn() -> bool) -> Result<Findings, Errno> {
        let (caller, mut scan) = (&Caller::process(), Scan::default());
        let groups = self.router.known().groups.clone();
        groups.iter().try_for_each(|group| self.scan(caller, *group, &mut scan, go_on))?;
        let link_key = |(name, (object, kind)): (&Bytes, &(Gfid, FileKind))| Some(key(*object, *kind, parse_far_name(name)?.1));
        let staged: BTreeSet<Gfid> = scan.links.keys().filter_map(|name| parse_passing_name(name)).collect();
        scan.pointers.retain(|own, _| !staged.contains(own));
        let linked: BTreeSet<_> = scan.links.iter().filter_map(link_key).collect();
        let named: BTreeSet<_> = scan.pointers.values().map(|p| key(p.to, p.kind, p.own)).collect();
        scan.pointers.retain(|_, p| !linked.contains(&key(p.to, p.kind, p.own)));
        scan.links.retain(|name, link| link_key((name, link)).is_none_or(|key| !named.contains(&key)));
        let seen: BTreeSet<Gfid> = scan.links.values().map(|(object, _)| *object).collect();
        scan.heads.iter().try_for_each(|(file, _)| self.check_head(*file, &seen))?;
        for (file, chunks) in &scan.heads {
            chunks.iter().for_each(|chunk| _ = scan.links.remove(&far_name(*chunk, *file)));
        }
        if scan.pointers.len() + scan.links.len() + scan.leftovers.len() == 0 {
            return Ok(self.findings);
        }
        thread::sleep(PAUSE);
        let busy = self.in_operations(caller, &groups)?;
        scan.pointers.retain(|_, pointer| !busy.contains(&pointer.to));
        for bucket in scan.pointers.keys().map(|own| own.bucket()).collect::<BTreeSet<_>>() {
            self.check_names(caller, bucket, &scan.pointers)?;
        }
        for (name, &(object, kind)) in &scan.links {
            if !busy.contains(&object) && parse_passing_name(name).is_none_or(|staged| !busy.contains(&staged)) {
                match parse_far_name(name).filter(|_| is_chunk(object)) {
                    Some(chunk) => self.check_chunk(chunk)?,
                    None => self.check_link(caller, (name, object, kind))?,
                }
            }
        }
        for (group, gfid) in scan.leftovers.into_iter().filter(|(group, gfid)| self.router.home(*gfid) != *group) {
            self.findings.leftovers += 1;
            self.findings.example(format!("{gfid} is in group {group}, but belongs to group {}", self.router.home(gfid)));
        }
        Ok(self.findings)
    }

    fn scan(&self, caller: &Caller, group: usize, scan: &mut Scan, go_on: &dyn Fn() -> bool) -> Result<(), Errno> {
        let client = self.router.group(group)?;
        let is_own = |bucket| self.router.known().table.group_of(bucket) == group;
        for page in pages_as(client, caller, Gfid::FAR, false) {
            let own = page?.into_iter().filter(|entry| bucket_of_name(Gfid::FAR, &entry.name).is_some_and(is_own));
            scan.links.extend(own.map(|entry| (entry.name, (entry.gfid, entry.kind))));
        }
        let mut after = None;
        while go_on() {
            let fop = Fop::Objects { first: 0, last: u16::MAX, after };
            let (Reply::Objects(objects), _) = client.call_as(caller, &fop, &[])? else { return Err(Errno::EIO) };
            let Some((last, ..)) = objects.last() else { return Ok(()) };
            after = Some(*last);
            let (own, foreign): (Vec<_>, Vec<_>) = objects.into_iter().partition(|(gfid, ..)| is_own(gfid.bucket()));
            scan.pointers.extend(self.pointers.pointers_among(caller, &own)?.into_iter().map(|pointer| (pointer.own, pointer)));
            scan.heads.extend(self.layouts_among(caller, &own)?);
            // Each group has a gate, which is a symbolic link in the first bucket.
            let may_be_gate = |gfid: Gfid, kind| kind == FileKind::Symlink && gfid.bucket() == Gfid::FAR.bucket();
            scan.leftovers.extend(foreign.into_iter().filter(|(gfid, kind, _)| !may_be_gate(*gfid, *kind)).map(|(gfid, ..)| (group, gfid)));
        }
        Err(Errno::EINTR)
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

    /// Finds the names of the `suspects` in one bucket, and whether they really point to nothing.
    fn check_names(&mut self, caller: &Caller, bucket: Bucket, suspects: &BTreeMap<Gfid, Pointer>) -> Result<(), Errno> {
        let in_bucket = suspects.range(Gfid::in_bucket(bucket, [0; 14])..=Gfid::in_bucket(bucket, [0xff; 14]));
        let objects: BTreeSet<Gfid> = in_bucket.map(|(_, pointer)| pointer.to).collect();
        let dirs = self.router.objects_of(caller, bucket)?.into_iter().filter(|(_, kind, _)| *kind == FileKind::Dir).map(|(gfid, ..)| gfid);
        for parent in dirs.chain((bucket == Gfid::ROOT.bucket()).then_some(Gfid::ROOT)) {
            let mut names = Vec::new();
            for page in pages_as(self.router, caller, parent, false) {
                let Some(entries) = if_any(page)? else { break };
                names.extend(entries.into_iter().filter(|entry| objects.contains(&entry.gfid)).map(|entry| entry.name));
            }
            for at in names.iter().map(|name| At { parent, name }) {
                let Some(Entry::Elsewhere(pointer)) = if_any(self.pointers.entry(caller, at))? else { continue };
                if if_any(self.pointers.stands(caller, pointer, parent))?.is_none() && self.pointers.still_points(caller, at, pointer)? {
                    self.findings.dangling += 1;
                    self.findings.example(format!("a name in directory {parent} points to {}, which has no link for it", pointer.to));
                    if self.repair {
                        self.namespace.look_for(caller, at)?;
                        self.findings.repaired += 1;
                    }
                }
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
