//! Changes the names at a move's target. It asks the target what is there, so its memory does not grow with the number of files.

use super::each::{Batch, attributes, each, find_all, try_all};
use super::listing::{Key, is_stray, objects};
use super::scan::{Found, lookup};
use crate::distribute::intents_directory;
use brickraft_vocabulary::acl::XATTR_DEFAULT;
use brickraft_vocabulary::changes::Entry;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// Names, with what they stand for at the source.
pub(super) type Names = BTreeMap<Key, Option<Entry>>;

/// An empty object that was created at the target.
pub(super) struct Created {
    pub(super) entry: Entry,
    /// It has certainly inherited no ACL.
    pub(super) is_blank: bool,
}

/// The target's copy of the buckets.
pub(super) struct Tree<'a, V> {
    from: &'a V,
    to: &'a V,
    /// Its names in `FAR` and `INTENTS`.
    pub(super) tops: BTreeSet<Key>,
    /// Objects that have lost their last name. A directory stays here while the scan has not reached its new parent.
    parked: BTreeSet<Gfid>,
    /// What the target had in these buckets before, which is usually at most its gate. None of it may pass for a copy.
    leftovers: BTreeSet<Gfid>,
}

/// The name in `FAR` that an object has while it is between two others.
fn parking(gfid: Gfid) -> Key {
    (Gfid::FAR, far_name(gfid, Gfid::FAR))
}

/// The name in `FAR` that an open file without names has at the target, until the mover has opened it there.
pub(super) fn stand_in(gfid: Gfid) -> Key {
    (Gfid::FAR, far_name(gfid, Gfid::INTENTS))
}

fn rename((parent, name): Key, (new_parent, new_name): Key) -> Fop {
    Fop::Rename { parent, name, new_parent, new_name, flags: 0 }
}

pub(super) fn leave((parent, name): Key, gfid: Gfid) -> Fop {
    Fop::Leave { parent, name, gfid }
}

impl<'a, V: Translator> Tree<'a, V> {
    pub(super) fn new(from: &'a V, to: &'a V, span: Span) -> Result<Self, Errno> {
        let leftovers = objects(to, span, usize::MAX)?.into_iter().map(|(gfid, ..)| gfid).collect();
        Ok(Self { from, to, tops: BTreeSet::new(), parked: BTreeSet::new(), leftovers })
    }

    pub(super) fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Removes the names that differ, and returns those to create. An object that would lose its last name is parked instead.
    pub(super) fn detach(&mut self, names: &Names) -> Result<Vec<(Key, Entry)>, Errno> {
        let (mut batch, mut new, mut links) = (Batch::new(self.to), Vec::new(), BTreeMap::new());
        for ((key, wanted), reply) in names.iter().zip(find_all(self.to, names.keys().map(lookup))?) {
            let found = reply.map(|reply| Found::new(key.clone(), reply)).transpose()?;
            if found.as_ref().map(|found| found.entry) == *wanted {
                continue;
            }
            new.extend(wanted.map(|entry| (key.clone(), entry)));
            let Some(Found { key, entry, attr }) = found else { continue };
            self.tops.remove(&key);
            let is_last = attr.is_some_and(|attr| {
                let left: &mut u32 = links.entry(entry.gfid).or_insert(attr.nlink);
                *left = left.saturating_sub(1);
                *left == 0 || entry.is_dir()
            });
            self.parked.extend(is_last.then_some(entry.gfid));
            batch.push(if is_last { rename(key, parking(entry.gfid)) } else { leave(key, entry.gfid) })?;
        }
        batch.send().map(|()| new)
    }

    /// Creates names, each after its directory. It skips those whose directory is missing, because that is scanned once it is created.
    ///
    /// # Errors
    /// `EXDEV`: a name must become a pointer first.
    pub(super) fn attach(&mut self, new: Vec<(Key, Entry)>) -> Result<Vec<Created>, Errno> {
        if new.iter().any(|(key, entry)| is_stray(key, *entry)) {
            return Err(Errno::EXDEV);
        }
        let special = self.special_files(&new)?;
        let mut by_parent: BTreeMap<Gfid, Vec<(Bytes, Entry)>> = BTreeMap::new();
        new.into_iter().for_each(|((parent, name), entry)| by_parent.entry(parent).or_default().push((name, entry)));
        let mut changes = Vec::from_iter(by_parent.contains_key(&Gfid::INTENTS).then(|| (intents_directory(), None)));
        let mut ready = self.existing_dirs(by_parent.keys().copied())?;
        while let Some((parent, is_blank)) = ready.pop() {
            for (name, entry @ Entry { gfid, kind, to }) in by_parent.remove(&parent).unwrap_or_default() {
                let (key, (mode, uid, gid)) = ((parent, name.clone()), (0o700, 0, 0));
                let was_parked = self.parked.remove(&gfid);
                let fop = match (to, kind, special.get(&gfid)) {
                    (Some(to), ..) => Fop::Point { parent, name, gfid, to, kind },
                    _ if was_parked => rename(parking(gfid), key.clone()),
                    (_, FileKind::Dir, _) => Fop::MkDir { parent, name, gfid, mode, uid, gid },
                    (_, FileKind::File, _) => Fop::Create { parent, name, gfid, mode, uid, gid, open: false },
                    (_, FileKind::Symlink, Some((_, target))) => Fop::Symlink { parent, name, gfid, target: target.clone(), uid, gid },
                    (.., Some((attr, _))) => Fop::MkNod { parent, name, gfid, kind, mode, rdev: attr.rdev, uid, gid },
                    // It is gone by now, so the log has the removal of this name.
                    (.., None) => continue,
                };
                self.tops.extend(parent.is_per_group().then_some(key));
                ready.extend((entry.is_dir() && !was_parked).then_some((gfid, is_blank)));
                changes.push((fop, (to.is_none() && !was_parked).then_some(Created { entry, is_blank })));
            }
        }
        self.create_or_link(changes)
    }

    /// Sends the changes. An object that turns out to exist already gets a hard link.
    fn create_or_link(&self, changes: Vec<(Fop, Option<Created>)>) -> Result<Vec<Created>, Errno> {
        let results = try_all(self.to, changes.iter().map(|(fop, _)| fop.clone()));
        let (mut created, mut links) = (Vec::new(), Vec::new());
        for ((fop, new), result) in changes.into_iter().zip(results) {
            match (result, new) {
                (Ok(_), new) => created.extend(new),
                (Err(Errno::EEXIST), Some(Created { entry, .. })) if !entry.is_dir() && !self.leftovers.contains(&entry.gfid) => {
                    links.extend(fop.names().map(|(parent, name)| Fop::Link { gfid: entry.gfid, parent, name: name.clone() }));
                }
                (Err(e), _) => return Err(e),
            }
        }
        for result in try_all(self.to, links) {
            // A file that had no other name is an orphan from an earlier move.
            if !matches!(result?, Reply::Attr(attr) if attr.nlink > 1) {
                return Err(Errno::EEXIST);
            }
        }
        Ok(created)
    }

    /// Removes and returns the parked objects, except directories that still have names.
    pub(super) fn remove_parked(&mut self) -> Result<Vec<Gfid>, Errno> {
        let (results, mut removed) = (try_all(self.to, self.parked.iter().map(|&gfid| leave(parking(gfid), gfid))), Vec::new());
        for (gfid, result) in std::mem::take(&mut self.parked).into_iter().zip(results) {
            match result {
                Err(Errno::ENOTEMPTY) => _ = self.parked.insert(gfid),
                other => removed.push(other.map(|_| gfid)?),
            }
        }
        Ok(removed)
    }

    /// Those of `dirs` that the target has, each with whether it lacks a default ACL.
    fn existing_dirs(&self, dirs: impl Iterator<Item = Gfid>) -> Result<Vec<(Gfid, bool)>, Errno> {
        let (per_group, dirs): (Vec<Gfid>, _) = dirs.partition(|dir| dir.is_per_group());
        let mut existing: Vec<_> = per_group.into_iter().map(|dir| (dir, true)).collect();
        let acls = try_all(self.to, dirs.iter().map(|&gfid| Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_DEFAULT) }));
        for (dir, acl) in dirs.into_iter().zip(acls) {
            match acl {
                Ok(_) | Err(Errno::ENODATA | Errno::EOPNOTSUPP) => existing.push((dir, acl.is_err())),
                Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(existing)
    }

    /// The attributes and texts of new symbolic links and special files, which cannot be set after their creation.
    fn special_files(&self, new: &[(Key, Entry)]) -> Result<BTreeMap<Gfid, (Attr, Bytes)>, Errno> {
        let is_special = |entry: &&Entry| entry.to.is_none() && !matches!(entry.kind, FileKind::File | FileKind::Dir);
        let questions: Vec<Fop> =
            new.iter().map(|(_, entry)| entry).filter(is_special).map(|entry| Fop::GetAttr { gfid: entry.gfid }).collect();
        let (links, others): (Vec<Attr>, _) =
            attributes(self.from, &questions)?.into_iter().flatten().partition(|a| a.kind == FileKind::Symlink);
        let mut all: BTreeMap<_, _> = others.into_iter().map(|attr| (attr.gfid, (attr, Bytes::new()))).collect();
        let questions: Vec<Fop> = links.iter().map(|attr| Fop::ReadLink { gfid: attr.gfid }).collect();
        for (attr, outcome) in links.into_iter().zip(each(self.from, &questions)) {
            match outcome {
                Ok((Reply::Data(text), _)) => drop(all.insert(attr.gfid, (attr, text))),
                Err(Errno::ENOENT) => {}
                other => return other.and(Err(Errno::EIO)),
            }
        }
        Ok(all)
    }
}
