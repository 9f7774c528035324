//! After a replica group was dropped: gives a name in `/lost+found` to each surviving object whose name was stored in that group.

use super::{Ledger, Mover, Trouble};
use crate::config::record::VolumeRecord;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{far_name, parse_far_name};
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

/// Names that are tried for the directory, if users have files called `lost+found` and so on.
const NAMES_MAX: usize = 100;

/// An object's entry in [`Gfid::FAR`].
struct Link {
    object: Gfid,
    kind: FileKind,
    /// A directory's parent; for anything else, the pointer that names it.
    by: Gfid,
}

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Adopts what was named from the `lost` ranges of buckets. It deletes nothing, and can be repeated.
    pub(super) fn salvage(&self, volume: &VolumeRecord, lost: &[(u16, u16)]) -> Result<(), Trouble> {
        let is_lost = |gfid: Gfid| lost.iter().any(|(first, last)| (*first..=*last).contains(&gfid.bucket().0));
        let mut links = Vec::new();
        for group in volume.group_numbers().filter(|_| !lost.is_empty()) {
            for page in pages_as(self.group(group)?, &Caller::process(), Gfid::FAR, false) {
                let page = page?;
                let all = page.iter().filter_map(|e| parse_far_name(&e.name).map(|(object, by)| Link { object, kind: e.kind, by }));
                // A group may still hold leftovers of buckets that have moved away.
                links.extend(
                    all.filter(|link| {
                        is_lost(link.by) && !is_hidden(link.object) && volume.buckets.group_of(link.object.bucket()) == group
                    }),
                );
            }
        }
        let (mut listings, mut found) = (BTreeMap::new(), None);
        for link in links {
            if self.has_name(volume, &link, &mut listings)? {
                continue;
            }
            let dir = match found {
                Some(dir) => dir,
                None => *found.insert(self.lost_and_found(volume)?),
            };
            self.adopt(volume, dir, &link)?;
        }
        for group in volume.group_numbers() {
            self.group(group)?.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[])?;
        }
        Ok(())
    }

    /// Sends `fop` to the group that holds `at`. `None`: `ENOENT`.
    fn call_at(&self, volume: &VolumeRecord, at: Gfid, fop: &Fop) -> Result<Option<Reply>, Trouble> {
        match self.group(volume.buckets.group_of(at.bucket()))?.call_as(&Caller::process(), fop, &[]) {
            Ok((reply, _)) => Ok(Some(reply)),
            Err(Errno::ENOENT) => Ok(None),
            Err(e) => Err(e.into()),
        }
    }

    /// `listings` caches the objects that each parent lists.
    fn has_name(&self, volume: &VolumeRecord, link: &Link, listings: &mut BTreeMap<Gfid, BTreeSet<Gfid>>) -> Result<bool, Trouble> {
        if link.kind != FileKind::Dir {
            return Ok(self.call_at(volume, link.by, &Fop::GetAttr { gfid: link.by })?.is_some());
        }
        // The root directory exists in every group, so only a listing tells.
        if let Entry::Vacant(unknown) = listings.entry(link.by) {
            let listed = unknown.insert(BTreeSet::new());
            for page in pages_as(self.group(volume.buckets.group_of(link.by.bucket()))?, &Caller::process(), link.by, false) {
                match page {
                    Err(Errno::ENOENT) => break,
                    page => listed.extend(page?.iter().map(|entry| entry.gfid)),
                }
            }
        }
        Ok(listings[&link.by].contains(&link.object))
    }

    /// Finds or creates the directory. It is in the root's bucket, so one group creates it and its name.
    fn lost_and_found(&self, volume: &VolumeRecord) -> Result<Gfid, Trouble> {
        let parent = Gfid::ROOT;
        for number in 0..NAMES_MAX {
            let name = Bytes::from(if number == 0 { "lost+found".into() } else { format!("lost+found.{number}") });
            match self.call_at(volume, parent, &Fop::Lookup { parent, name: name.clone() })? {
                Some(Reply::Pointer { to, kind: FileKind::Dir, .. }) if self.call_at(volume, to, &Fop::GetAttr { gfid: to })?.is_some() => {
                    return Ok(to);
                }
                Some(_) => continue,
                None => {}
            }
            let [dir, gfid] = [(); 2].map(|()| Gfid::in_bucket(parent.bucket(), driver::random()));
            let make = Fop::MkDir { parent: Gfid::FAR, name: far_name(dir, parent), gfid: dir, mode: 0o700, uid: 0, gid: 0 };
            self.call_at(volume, dir, &make)?.ok_or(Errno::ENOENT)?;
            self.call_at(volume, parent, &Fop::Point { parent, name, gfid, to: dir, kind: FileKind::Dir })?.ok_or(Errno::ENOENT)?;
            return Ok(dir);
        }
        Err(Errno::EEXIST.into())
    }

    /// The new name first, then the object's entry: until that has changed, the next mover finds the object again.
    fn adopt(&self, volume: &VolumeRecord, dir: Gfid, &Link { object, kind, by }: &Link) -> Result<(), Trouble> {
        let old = far_name(object, by);
        // A file may have lost several names.
        let name = if kind == FileKind::Dir { Bytes::from(object.to_string()) } else { old.clone() };
        let pointer = match self.call_at(volume, dir, &Fop::Lookup { parent: dir, name: name.clone() })? {
            Some(Reply::Pointer { pointer, to, .. }) if to == object => pointer,
            _ => {
                let gfid = Gfid::in_bucket(dir.bucket(), driver::random());
                self.call_at(volume, dir, &Fop::Point { parent: dir, name, gfid, to: object, kind })?.ok_or(Errno::ENOENT)?;
                self.call_at(volume, dir, &Fop::Fsync { gfid: dir, data_only: false })?;
                gfid
            }
        };
        let new_name = far_name(object, if kind == FileKind::Dir { dir } else { pointer });
        self.call_at(volume, object, &Fop::Rename { parent: Gfid::FAR, name: old, new_parent: Gfid::FAR, new_name, flags: 0 }).map(drop)
    }
}
