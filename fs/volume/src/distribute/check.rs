//! `volume check`: compares the pointers of a volume with the links in `FAR`, while the volume is in use.
//!
//! A scan of all groups yields suspects. An operation in progress looks like a fault for a moment, so each suspect is examined again
//! after a pause, and left alone if an intent names it. Memory grows with the number of pointers.

use super::look::{At, Entry, Pointer};
use super::requests::{if_any, sync};
use super::transaction::Plan;
use super::{CHANGED, Distribute, unexpected};
use crate::check::Findings;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::intent::{Holder, Intent, Part, Slot, Transaction, UNCACHED};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{self, bucket_of_name, far_name, parse_far_name, parse_passing_name};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Between the scan and the second look. Mounts of 0.2.0 record no intents.
const PAUSE: Duration = Duration::from_secs(if cfg!(test) { 0 } else { 2 });
/// Names that are tried for the directory, if users have files called `lost+found` and so on.
const NAMES_MAX: usize = 100;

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
        let (caller, mut scan, mut findings) = (&Caller::process(), Scan::default(), Findings::default());
        let groups = self.map.known().groups.clone();
        groups.iter().try_for_each(|group| self.scan(caller, *group, &mut scan, go_on))?;
        let link_key = |(name, (object, kind)): (&Bytes, &(Gfid, FileKind))| Some(key(*object, *kind, parse_far_name(name)?.1));
        let staged: BTreeSet<Gfid> = scan.links.keys().filter_map(|name| parse_passing_name(name)).collect();
        scan.pointers.retain(|own, _| !staged.contains(own));
        let linked: BTreeSet<_> = scan.links.iter().filter_map(link_key).collect();
        let named: BTreeSet<_> = scan.pointers.values().map(|p| key(p.to, p.kind, p.own)).collect();
        scan.pointers.retain(|_, p| !linked.contains(&key(p.to, p.kind, p.own)));
        scan.links.retain(|name, link| link_key((name, link)).is_none_or(|key| !named.contains(&key)));
        let seen: BTreeSet<Gfid> = scan.links.values().map(|(object, _)| *object).collect();
        scan.heads.iter().try_for_each(|(file, _)| self.check_head(*file, &seen, repair, &mut findings))?;
        for (file, chunks) in &scan.heads {
            chunks.iter().for_each(|chunk| _ = scan.links.remove(&far_name(*chunk, *file)));
        }
        if scan.pointers.len() + scan.links.len() + scan.leftovers.len() == 0 {
            return Ok(findings);
        }
        thread::sleep(PAUSE);
        let busy = self.in_operations(caller, &groups)?;
        scan.pointers.retain(|_, pointer| !busy.contains(&pointer.to));
        for bucket in scan.pointers.keys().map(|own| own.bucket()).collect::<BTreeSet<_>>() {
            self.check_names(caller, bucket, &scan.pointers, repair, &mut findings)?;
        }
        for (name, &(object, kind)) in &scan.links {
            if !busy.contains(&object) && parse_passing_name(name).is_none_or(|staged| !busy.contains(&staged)) {
                match parse_far_name(name).filter(|_| is_chunk(object)) {
                    Some(chunk) => self.check_chunk(chunk, repair, &mut findings)?,
                    None => self.check_link(caller, (name, object, kind), repair, &mut findings)?,
                }
            }
        }
        for (group, gfid) in scan.leftovers.into_iter().filter(|(group, gfid)| self.home(*gfid) != *group) {
            findings.leftovers += 1;
            findings.example(format!("{gfid} is in group {group}, but belongs to group {}", self.home(gfid)));
        }
        Ok(findings)
    }

    fn scan(&self, caller: &Caller, group: usize, scan: &mut Scan, go_on: &dyn Fn() -> bool) -> Result<(), Errno> {
        let client = self.group(group)?;
        let is_own = |bucket| self.map.known().table.group_of(bucket) == group;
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
            scan.pointers.extend(self.pointers_among(caller, &own)?.into_iter().map(|pointer| (pointer.own, pointer)));
            scan.heads.extend(self.layouts_among(caller, &own)?);
            // Each group has a gate, which is a symbolic link in the first bucket.
            let may_be_gate = |gfid: Gfid, kind| kind == FileKind::Symlink && gfid.bucket() == Gfid::FAR.bucket();
            scan.leftovers.extend(foreign.into_iter().filter(|(gfid, kind, _)| !may_be_gate(*gfid, *kind)).map(|(gfid, ..)| (group, gfid)));
        }
        Err(Errno::EINTR)
    }

    /// Those of the objects that look like pointers. A user's symbolic link can too, so a suspect is looked up by its name later.
    fn pointers_among(&self, caller: &Caller, objects: &[(Gfid, FileKind, bool)]) -> Result<Vec<Pointer>, Errno> {
        let links: Vec<Gfid> = objects.iter().filter(|(_, kind, _)| *kind == FileKind::Symlink).map(|(gfid, ..)| *gfid).collect();
        let texts = self.send_each(caller, links.iter().map(|&gfid| (gfid, (Fop::ReadLink { gfid }, UNCACHED))).collect());
        let mut pointers = Vec::new();
        for (own, text) in links.into_iter().zip(texts) {
            // `EINVAL`: it is no symbolic link.
            if text != Err(Errno::EINVAL)
                && let Some(Reply::Data(text)) = if_any(text)?
            {
                pointers.extend(pointer::Pointer::parse(&text).map(|pointer::Pointer { to, kind }| Pointer { own, to, kind }));
            }
        }
        Ok(pointers)
    }

    /// The objects and pointers that intents name.
    fn in_operations(&self, caller: &Caller, groups: &[usize]) -> Result<BTreeSet<Gfid>, Errno> {
        let mut intents = Vec::new();
        for group in groups {
            for page in pages_as(self.group(*group)?, caller, Gfid::INTENTS, false) {
                let Some(entries) = if_any(page)? else { break };
                intents.extend(entries.into_iter().map(|entry| (entry.gfid, (Fop::ReadLink { gfid: entry.gfid }, UNCACHED))));
            }
        }
        let mut busy = BTreeSet::new();
        for text in self.send_each(caller, intents) {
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

    /// All objects of a bucket.
    pub(super) fn objects_of(&self, caller: &Caller, bucket: Bucket) -> Result<Vec<(Gfid, FileKind, bool)>, Errno> {
        let (mut all, of): (Vec<(Gfid, FileKind, bool)>, _) = (Vec::new(), Gfid::in_bucket(bucket, [0xff; 14]));
        loop {
            let list = Fop::Objects { first: bucket.0, last: bucket.0, after: all.last().map(|(gfid, ..)| *gfid) };
            // The listing passes any gate. The second step fails in a group that the bucket has left.
            let steps = [list.clone(), Fop::GetAttr { gfid: of }].map(Step::plain);
            let page = self.at_home(caller, of, |_, group| match &mut group.compound_as(caller, &steps, &[])[..] {
                [_, Err(Errno::EREMCHG)] => Err(Errno::EREMCHG),
                [first, ..] => std::mem::replace(first, Err(Errno::EIO)),
                [] => Err(Errno::EIO),
            })?;
            match page.0 {
                Reply::Objects(some) if some.is_empty() => return Ok(all),
                Reply::Objects(some) => all.extend(some),
                other => return Err(unexpected(&list, &other)),
            }
        }
    }

    /// Finds the names of the `suspects` in one bucket, and whether they really point to nothing.
    fn check_names(
        &self,
        caller: &Caller,
        bucket: Bucket,
        suspects: &BTreeMap<Gfid, Pointer>,
        repair: bool,
        findings: &mut Findings,
    ) -> Result<(), Errno> {
        let in_bucket = suspects.range(Gfid::in_bucket(bucket, [0; 14])..=Gfid::in_bucket(bucket, [0xff; 14]));
        let objects: BTreeSet<Gfid> = in_bucket.map(|(_, pointer)| pointer.to).collect();
        let dirs = self.objects_of(caller, bucket)?.into_iter().filter(|(_, kind, _)| *kind == FileKind::Dir).map(|(gfid, ..)| gfid);
        for parent in dirs.chain((bucket == Gfid::ROOT.bucket()).then_some(Gfid::ROOT)) {
            let mut names = Vec::new();
            for page in pages_as(self, caller, parent, false) {
                let Some(entries) = if_any(page)? else { break };
                names.extend(entries.into_iter().filter(|entry| objects.contains(&entry.gfid)).map(|entry| entry.name));
            }
            for at in names.iter().map(|name| At { parent, name }) {
                let Some(Entry::Elsewhere(pointer)) = if_any(self.entry(caller, at))? else { continue };
                if if_any(self.stands(caller, pointer, parent))?.is_none() && self.still_points(caller, at, pointer)? {
                    findings.dangling += 1;
                    findings.example(format!("a name in directory {parent} points to {}, which has no link for it", pointer.to));
                    if repair {
                        self.look_for(caller, at)?;
                        findings.repaired += 1;
                    }
                }
            }
        }
        Ok(())
    }

    /// Whether a pointer leads to the name `link` in `FAR`.
    pub(super) fn has_pointer(&self, caller: &Caller, link: &Bytes, kind: FileKind) -> Result<bool, Errno> {
        let Some((object, by)) = parse_far_name(link) else { return Ok(false) };
        // A pointer keeps its gfid when it is renamed within its bucket, whereas a listing could miss it.
        let pointers = match kind {
            FileKind::Dir => self.pointers_among(caller, &self.objects_of(caller, by.bucket())?)?,
            _ => self.pointers_among(caller, &[(by, FileKind::Symlink, false)])?,
        };
        for Pointer { own, .. } in pointers.into_iter().filter(|pointer| pointer.to == object) {
            if self.holder(caller, own, (Gfid::FAR, pointer::passing_name(own)), UNCACHED)? != Some(own) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn check_link(&self, caller: &Caller, link: (&Bytes, Gfid, FileKind), repair: bool, findings: &mut Findings) -> Result<(), Errno> {
        let (name, object, kind) = link;
        let home = Gfid::in_bucket(bucket_of_name(Gfid::FAR, name).ok_or(Errno::EINVAL)?, [0; 14]);
        if self.has_pointer(caller, name, kind)? {
            return Ok(());
        }
        let Some(found) = if_any(self.send(caller, home, (Fop::Lookup { parent: Gfid::FAR, name: name.clone() }, UNCACHED)))? else {
            return Ok(());
        };
        let is_repaired = match &found {
            Reply::Attr(attr) if kind == FileKind::Dir || attr.nlink == 1 => {
                findings.orphans += 1;
                findings.example(format!("{object} has no name"));
                repair && self.adopt(caller, object, kind, name)?
            }
            // The file has other links, or this is a pointer that never got its place.
            _ => {
                findings.links += 1;
                findings.example(format!("{object} has a link that no name uses"));
                repair && self.drop_unused_link(caller, home, name, &found)?
            }
        };
        findings.repaired += u64::from(is_repaired);
        Ok(())
    }

    /// Does nothing if it may have become the file's last link.
    fn drop_unused_link(&self, caller: &Caller, home: Gfid, name: &Bytes, found: &Reply) -> Result<bool, Errno> {
        let own = found.object().ok_or(Errno::EIO)?;
        // The other link must be durable.
        let steps = [sync(Gfid::FAR), (Fop::GetAttr { gfid: own }, UNCACHED)];
        let is_spare = matches!(found, Reply::Pointer { .. })
            || matches!(if_any(self.send_all(caller, home, &steps))?.as_deref(), Some([_, Reply::Attr(attr)]) if attr.nlink > 1);
        Ok(is_spare && if_any(self.send(caller, home, (At { parent: Gfid::FAR, name }.leave(own), UNCACHED)))?.is_some())
    }

    /// Gives the object with the name `link` in `FAR` a name in `/lost+found`. False: it has one by now, or is gone.
    pub(super) fn adopt(&self, caller: &Caller, object: Gfid, kind: FileKind, link: &Bytes) -> Result<bool, Errno> {
        let (dir, is_dir) = (self.lost_and_found(caller)?, kind == FileKind::Dir);
        self.retry(caller, || {
            if self.holder(caller, object, (Gfid::FAR, link.clone()), UNCACHED)? != Some(object) || self.has_pointer(caller, link, kind)? {
                return Ok(false);
            }
            let (id, mut name, mut number) = (Transaction(driver::random()), Bytes::from(object.to_string()), 0);
            // A file may have lost several names.
            while self.look_for(caller, At { parent: dir, name: &name })?.is_some() {
                number += 1;
                name = format!("{object}.{number}").into();
            }
            let new = Pointer::in_dir(dir, id.gfid(dir.bucket(), 0x80), object, kind);
            let holder = Some(Holder { gfid: object, is_dir, next: new.link_by(dir) });
            let slots = vec![
                Slot { parent: dir, name, holder: None, staged: Some(new.own) },
                Slot { parent: Gfid::FAR, name: link.clone(), holder, staged: None },
            ];
            let is_orphan = |_| if self.has_pointer(caller, link, kind)? { Err(CHANGED) } else { Ok(()) };
            self.transact(caller, Plan { id, slots, staged: vec![new] }, is_orphan)?;
            tracing::warn!(%object, "an object without a name was moved to lost+found");
            Ok(true)
        })
    }

    /// Finds or creates the directory.
    fn lost_and_found(&self, caller: &Caller) -> Result<Gfid, Errno> {
        for number in 0..NAMES_MAX {
            let (parent, name) = (Gfid::ROOT, Bytes::from(if number == 0 { "lost+found".into() } else { format!("lost+found.{number}") }));
            let gfid = Gfid::in_bucket(Gfid::directory_bucket(parent, &name), driver::random());
            let at = At { parent, name: &name };
            if self.look_for(caller, at)?.is_none() {
                match self.call_as(caller, &Fop::MkDir { parent, name: name.clone(), gfid, mode: 0o700, uid: 0, gid: 0 }, &[]) {
                    Ok(_) | Err(Errno::EEXIST) => {}
                    Err(e) => return Err(e),
                }
            }
            if let Some(dir) = self.look_for(caller, at)?.filter(|found| found.is_dir()) {
                return Ok(dir.attr.gfid);
            }
        }
        Err(Errno::EEXIST)
    }
}
