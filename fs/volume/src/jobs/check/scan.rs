//! The first look of `volume check`: lists a group, and asks in batches for the counterpart of each pointer and link.

use super::{Checker, Links, Suspects};
use crate::distribute::pointers::Pointer;
use crate::distribute::routing::requests::is_unanswered;
use crate::distribute::stream::stream;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, DirEntry, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::{self, bucket_of_name, far_name, parse_far_name, parse_passing_name};
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::stripe::{StripeOp, is_chunk};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::walk::{LEG_OBJECTS, Walker};
use bytes::Bytes;
use std::collections::BTreeSet;

/// Objects of a leg, and suspects that wait for a second look.
const OBJECTS_MAX: usize = if cfg!(test) { 3 } else { LEG_OBJECTS as usize };
/// Links of directories that share one listing of their parents.
const DIRS_MAX: usize = if cfg!(test) { 2 } else { 1 << 16 };

impl<V: Translator> Checker<'_, V> {
    fn owns(&self, bucket: Bucket) -> bool {
        self.router.home(Gfid::placeholder(bucket)) == self.group
    }

    /// Checks the pointers and striped files of one leg.
    pub(super) fn scan_objects(&mut self, caller: &Caller, walker: &mut Walker) -> Result<(), Errno> {
        let (mut suspects, mut room) = (Suspects::default(), OBJECTS_MAX);
        while room > 0 && !walker.is_done() {
            self.go_on()?;
            let fop = Fop::Objects { first: 0, last: u16::MAX, after: walker.cursor() };
            let (Reply::Objects(mut objects), _) = self.router.group(self.group)?.call_as(caller, &fop, &[])? else {
                return Err(Errno::EIO);
            };
            if objects.is_empty() {
                walker.finish();
            }
            objects.truncate(OBJECTS_MAX);
            room = room.saturating_sub(objects.len());
            objects.iter().for_each(|(gfid, ..)| walker.visit(*gfid));
            let (own, foreign): (Vec<_>, Vec<_>) = objects.into_iter().partition(|(gfid, ..)| self.owns(gfid.bucket()));
            suspects.pointers.extend(self.unlinked_pointers(caller, &own)?.into_iter().map(|pointer| pointer.own));
            let files = own.iter().filter(|(_, kind, _)| *kind == FileKind::File).map(|(gfid, ..)| *gfid).collect();
            self.chunks.striped_among(caller, files)?.into_iter().try_for_each(|file| self.check_head(file))?;
            // Each group has a gate, which is a symbolic link in the first bucket.
            let may_be_gate = |gfid: Gfid, kind| kind == FileKind::Symlink && gfid.bucket() == Gfid::FAR.bucket();
            suspects.leftovers.extend(foreign.into_iter().filter(|(gfid, kind, _)| !may_be_gate(*gfid, *kind)).map(|(gfid, ..)| gfid));
        }
        walker.buckets_total = self.estimate_buckets(walker);
        self.examine(caller, suspects)
    }

    /// Filled buckets are spread evenly over those that the group owns. The cursor's own is no random sample.
    fn estimate_buckets(&self, walker: &Walker) -> u64 {
        let known = self.router.known();
        let owned = known.table.ranges.iter().filter(|range| range.group == self.group);
        let up_to = |last: u16| owned.clone().map(|range| (range.first..=range.last.min(last)).len() as u64).sum::<u64>();
        1 + walker.buckets_visited().saturating_sub(1) * up_to(u16::MAX) / up_to(walker.bucket().0).max(1)
    }

    /// A refusal becomes `None`, and is left to the second look.
    fn ask_each(&self, caller: &Caller, fops: impl Iterator<Item = (Gfid, Fop)>) -> Result<Vec<Option<Reply>>, Errno> {
        let answers = self.router.send_each(caller, fops.map(|(of, fop)| (of, (fop, UNCACHED))).collect());
        answers.into_iter().map(|answer| answer.map(Some).or_else(|e| if is_unanswered(e) { Err(e) } else { Ok(None) })).collect()
    }

    /// The pointers among `objects` that have no link. A directory's link names its parent, of which only the bucket is known here.
    pub(super) fn unlinked_pointers(&self, caller: &Caller, objects: &[(Gfid, FileKind, bool)]) -> Result<Vec<Pointer>, Errno> {
        let pointers = self.pointers.pointers_among(caller, objects)?;
        let lookup = |pointer: &Pointer| match pointer.kind {
            FileKind::Dir => (pointer.to, Fop::Lookup { parent: pointer.to, name: Bytes::from_static(b"..") }),
            _ => (pointer.to, Fop::Lookup { parent: Gfid::FAR, name: far_name(pointer.to, pointer.own) }),
        };
        let is_linked = |pointer: &Pointer, answer: &Option<Reply>| match answer {
            Some(Reply::Pointer { pointer: Gfid::FAR, to: parent, .. }) => parent.bucket() == pointer.own.bucket(),
            Some(Reply::Attr(attr)) => attr.gfid == pointer.to,
            _ => false,
        };
        let answers = self.ask_each(caller, pointers.iter().map(lookup))?;
        Ok(pointers.into_iter().zip(answers).filter(|(pointer, answer)| !is_linked(pointer, answer)).map(|(pointer, _)| pointer).collect())
    }

    /// Checks the group's links. They are listed in one brick's order, so there is no cursor that would outlast a failover.
    pub(super) fn scan_links(&mut self, caller: &Caller) -> Result<(), Errno> {
        let (mut suspects, mut dirs) = (Suspects::default(), BTreeSet::new());
        for page in stream(self.router.group(self.group)?, caller, Gfid::FAR, false) {
            self.go_on()?;
            let mut files = Vec::new();
            for entry in page?.into_iter().filter(|entry| bucket_of_name(Gfid::FAR, &entry.name).is_some_and(|bucket| self.owns(bucket))) {
                match parse_far_name(&entry.name) {
                    _ if is_hidden(entry.gfid) => {}
                    Some((_, parent)) if entry.kind == FileKind::Dir => _ = dirs.insert((parent, entry.gfid)),
                    Some((_, by)) => files.push((by, entry)),
                    None => {
                        // A pointer that never got its place exists, so its link would pass the first look.
                        let link =
                            parse_passing_name(&entry.name).filter(|_| entry.kind != FileKind::Dir).map(|own| far_name(entry.gfid, own));
                        suspects.links.extend(link.into_iter().chain([entry.name]).map(|name| (name, (entry.gfid, entry.kind))));
                    }
                }
            }
            suspects.links.extend(self.unused_file_links(caller, files)?);
            if dirs.len() >= DIRS_MAX {
                suspects.links.extend(self.unused_dir_links(caller, std::mem::take(&mut dirs))?);
            }
            if suspects.links.len() >= OBJECTS_MAX {
                self.examine(caller, std::mem::take(&mut suspects))?;
            }
        }
        suspects.links.extend(self.unused_dir_links(caller, dirs)?);
        self.examine(caller, suspects)
    }

    /// Each link comes with the striped file or the pointer that should use it. A chunk in `lost+found` has a pointer too.
    fn unused_file_links(&self, caller: &Caller, links: Vec<(Gfid, DirEntry)>) -> Result<Links, Errno> {
        let (chunks, mut others): (Vec<_>, Vec<_>) = links.into_iter().partition(|(_, link)| is_chunk(link.gfid));
        let heads = self.ask_each(caller, chunks.iter().map(|(file, _)| (*file, StripeOp::Get.on(*file))))?;
        for ((by, link), head) in chunks.into_iter().zip(heads) {
            if !matches!(head, Some(Reply::Head(head)) if head.layout.chunks().any(|chunk| chunk == link.gfid)) {
                others.push((by, link));
            }
        }
        let texts = self.ask_each(caller, others.iter().map(|&(gfid, _)| (gfid, Fop::ReadLink { gfid })))?;
        let targets =
            texts.into_iter().map(|text| if let Reply::Data(text) = text? { Some(pointer::Pointer::parse(&text)?.to) } else { None });
        let unused = others.into_iter().zip(targets).filter(|((_, link), target)| *target != Some(link.gfid));
        Ok(unused.map(|((_, link), _)| (link.name, (link.gfid, link.kind))).collect())
    }

    /// Takes pairs of a parent and a directory. Only a listing of the parent finds the pointer.
    fn unused_dir_links(&self, caller: &Caller, mut dirs: BTreeSet<(Gfid, Gfid)>) -> Result<Links, Errno> {
        for parent in dirs.iter().map(|(parent, _)| *parent).collect::<BTreeSet<_>>() {
            for page in stream(self.router, caller, parent, false) {
                self.go_on()?;
                if_any(page)?.iter().flatten().for_each(|entry| _ = dirs.remove(&(parent, entry.gfid)));
            }
        }
        Ok(dirs.into_iter().map(|(parent, dir)| (far_name(dir, parent), (dir, FileKind::Dir))).collect())
    }
}
