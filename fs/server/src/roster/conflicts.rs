//! What has changed since a session was revoked, and which of its deferred changes conflict with that.
//!
//! New names are not tracked, because a deferred creation or rename fails by itself if its name is taken. Nor are new objects, which the
//! session cannot know. When there are too many marks they cover whole buckets, and in the end everything.

use brickraft_brick::replica::changes;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Gfid};
use brickraft_vocabulary::intent::Intent;
use brickraft_vocabulary::leases::{Footprint, Parts};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// Marks of single objects and names. As many may follow for buckets.
const MARKS_MAX: usize = 2048;
/// Marks of one object's ranges, before all of its content counts as changed.
const RANGE_MARKS_MAX: usize = 64;
/// Files whose reads are marked, before all count as read.
const READ_MARKS_MAX: usize = 256;
/// New objects that are told apart from old ones.
const CREATED_MAX: usize = 16_384;

/// Ancestors that are checked for a move.
const DEPTH_MAX: usize = 256;

/// Finds the object behind a name.
pub(crate) type Lookup<'a> = &'a dyn Fn(Gfid, &Bytes) -> Option<Gfid>;

/// Where a revoked session may have deferred changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Watched {
    /// Sorted and disjoint.
    pub buckets: Vec<RangeInclusive<u16>>,
    pub objects: BTreeSet<Gfid>,
}

impl Watched {
    fn has_bucket(&self, Bucket(bucket): Bucket) -> bool {
        self.buckets.get(self.buckets.partition_point(|range| *range.end() < bucket)).is_some_and(|range| range.contains(&bucket))
    }

    fn has(&self, gfid: Gfid) -> bool {
        self.objects.contains(&gfid) || self.has_bucket(gfid.bucket())
    }
}

/// One fact of a [`ChangeSet`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Mark {
    /// These parts were changed.
    Object(Gfid, Parts),
    /// The name was removed or replaced.
    Name(Gfid, Bytes),
    Bucket(Bucket),
    Everything,
    /// The session has delivered the creation of this object, and may have more changes for it.
    Watch(Gfid),
    /// A new file was refused. It may be the copy of one that the session removes next.
    KeepFiles,
    /// Another session has opened or read this file, or any.
    Read(Option<Gfid>),
    /// A new name was refused. It may have been a lock, whose winner relies on the files that it has read.
    LostName,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct ChangeSet {
    watched: Watched,
    /// Each with its number of marks.
    objects: BTreeMap<Gfid, (Parts, usize)>,
    names: BTreeSet<(Gfid, Bytes)>,
    buckets: BTreeSet<Bucket>,
    is_everything: bool,
    keeps_files: bool,
    read: BTreeSet<Option<Gfid>>,
    has_lost_name: bool,
    marks: usize,
    /// Not stored: without it, more is marked than necessary.
    created: BTreeSet<Gfid>,
    /// Objects whose creation the session has delivered since, and which nobody else has changed. Not stored either.
    private: BTreeSet<Gfid>,
}

/// The names that an operation may remove or replace, now or as a later step of its transaction.
fn removed_names(fop: &Fop) -> Vec<(Gfid, Bytes)> {
    let removes = fop.effects().removes_names();
    let locked = Intent::recorded_by(fop).and_then(|intent| intent.slot().map(|slot| (slot.parent, slot.name.clone())));
    fop.names().filter(|_| removes).map(|(dir, name)| (dir, name.clone())).chain(locked).filter(|(dir, _)| !dir.is_per_group()).collect()
}

/// The objects that a deferred change names, each with the parts that it writes.
fn written(fop: &Fop, len: usize) -> impl Iterator<Item = (Gfid, Parts)> {
    let mut footprint = Footprint::new(true, None);
    footprint.add(fop, len, &|_| Some(Err(Errno::ENOENT)));
    footprint.uses.into_iter().filter_map(|(scope, used)| Some((scope.object.filter(|_| used.writes())?, used.write)))
}

/// The files that a request opens or reads.
fn read_files<'a>(fops: &'a [(&Fop, usize)]) -> impl Iterator<Item = Gfid> + 'a {
    fops.iter().filter_map(|(fop, _)| if let Fop::Open { gfid, .. } | Fop::Read { gfid, .. } = fop { Some(*gfid) } else { None })
}

/// The buckets in which [`ChangeSet::marks_of`] looks. A set that has none of them in its [own](ChangeSet::buckets) is not affected.
pub(super) fn buckets_of(footprint: &Footprint, fops: &[(&Fop, usize)]) -> BTreeSet<Bucket> {
    let dirs = fops.iter().flat_map(|(fop, _)| removed_names(fop)).map(|(dir, _)| dir);
    let objects = footprint.created.iter().map(|(_, new)| *new).chain(dirs).chain(read_files(fops));
    footprint.changes().map(|(scope, _)| scope.bucket).chain(objects.map(|gfid| gfid.bucket())).collect()
}

impl ChangeSet {
    /// The buckets in which requests can affect it.
    pub fn buckets(&self) -> impl Iterator<Item = Bucket> {
        let objects = self.watched.objects.iter().chain(&self.private).map(|gfid| gfid.bucket());
        self.watched.buckets.iter().cloned().flatten().map(Bucket).chain(objects)
    }

    pub fn new(watched: Watched) -> Self {
        Self { watched, ..Self::default() }
    }

    pub const fn is_everything(&self) -> bool {
        self.is_everything
    }

    /// The session creates this object now. So it has no newer change, even if everything else counts as changed.
    pub fn note_private(&mut self, gfid: Gfid) {
        self.private.extend((self.private.len() < CREATED_MAX).then_some(gfid));
    }

    fn has_bucket(&self, bucket: Bucket) -> bool {
        self.is_everything || self.buckets.contains(&bucket)
    }

    fn changed(&self, gfid: Gfid) -> Parts {
        if self.has_bucket(gfid.bucket()) { Parts::ALL } else { self.objects.get(&gfid).map_or(Parts::NONE, |(parts, _)| parts.clone()) }
    }

    fn was_read(&self, file: Option<Gfid>) -> bool {
        self.read.contains(&None) || self.read.contains(&file)
    }

    fn has_name(&self, dir: Gfid, name: &Bytes) -> bool {
        self.has_bucket(dir.bucket()) || self.names.contains(&(dir, name.clone()))
    }

    /// Adds a mark. Returns the one to store, which may cover more, or `None` if it is no news.
    pub fn insert(&mut self, mark: Mark) -> Option<Mark> {
        if let Mark::Object(gfid, _) = &mark {
            self.private.remove(gfid);
        }
        let mark = match mark {
            _ if self.is_everything => return None,
            Mark::Object(gfid, parts) if self.changed(gfid).contains(&parts) => return None,
            Mark::Name(dir, name) if self.has_name(dir, &name) => return None,
            Mark::Bucket(bucket) if self.has_bucket(bucket) => return None,
            Mark::Watch(gfid) if self.watched.has(gfid) => return None,
            Mark::KeepFiles if self.keeps_files => return None,
            Mark::LostName if self.has_lost_name => return None,
            Mark::Read(file) if self.was_read(file) => return None,
            Mark::Read(file) => Mark::Read(file.filter(|_| self.read.len() < READ_MARKS_MAX)),
            _ if self.marks >= 2 * MARKS_MAX => Mark::Everything,
            Mark::Object(gfid, _) | Mark::Name(gfid, _) if self.marks >= MARKS_MAX => Mark::Bucket(gfid.bucket()),
            Mark::Object(gfid, parts) if self.objects.get(&gfid).is_some_and(|(_, count)| *count >= RANGE_MARKS_MAX) => {
                Mark::Object(gfid, parts.with(&Parts::CONTENT))
            }
            mark => mark,
        };
        self.apply(mark.clone());
        Some(mark)
    }

    /// Adds a stored mark as it is.
    pub fn apply(&mut self, mark: Mark) {
        self.marks += usize::from(!matches!(mark, Mark::Read(_)));
        match mark {
            Mark::Object(gfid, parts) => {
                let (known, count) = self.objects.entry(gfid).or_default();
                (*known, *count) = (parts.with(known), *count + 1);
            }
            Mark::Name(dir, name) => _ = self.names.insert((dir, name)),
            Mark::Bucket(bucket) => _ = self.buckets.insert(bucket),
            Mark::Everything => *self = Self { is_everything: true, ..Self::default() },
            Mark::KeepFiles => self.keeps_files = true,
            Mark::LostName => self.has_lost_name = true,
            Mark::Read(file) => _ = self.read.insert(file),
            Mark::Watch(gfid) => _ = self.watched.objects.insert(gfid),
        }
    }

    /// The marks for a request of another session.
    pub fn marks_of(&mut self, footprint: &Footprint, fops: &[(&Fop, usize)], lookup: Lookup<'_>) -> Vec<Mark> {
        // No deferred change overwrites a project's label.
        let mut changing = fops.iter().filter(|(fop, _)| changes(fop)).peekable();
        if changing.peek().is_some() && changing.all(|(fop, _)| matches!(fop, Fop::Project { .. })) {
            return Vec::new();
        }
        for (scope, _) in footprint.changes() {
            match scope.object {
                Some(gfid) => _ = self.private.remove(&gfid),
                None => self.private.retain(|gfid| gfid.bucket() != scope.bucket),
            }
        }
        if self.created.len() >= CREATED_MAX {
            self.created.clear();
        }
        self.created.extend(footprint.created.iter().map(|(_, new)| *new).filter(|new| self.watched.has(*new)));
        let is_old = |gfid| !self.created.contains(&gfid);
        let has_any = |bucket| self.watched.has_bucket(bucket) || self.watched.objects.iter().any(|gfid| gfid.bucket() == bucket);
        // The footprint has all of a renamed file, but its content is the same.
        let renamed = match fops.iter().filter(|(fop, _)| changes(fop)).collect::<Vec<_>>()[..] {
            [(Fop::Rename { parent, name, .. }, _)] if self.watched != Watched::default() => lookup(*parent, name),
            _ => None,
        };
        let objects = footprint.changes().filter_map(|(scope, parts)| match scope.object {
            Some(gfid) => (self.watched.has(gfid) && is_old(gfid))
                .then(|| Mark::Object(gfid, if renamed == Some(gfid) { Parts::LINKS } else { parts.clone() })),
            None => has_any(scope.bucket).then_some(Mark::Bucket(scope.bucket)),
        });
        let names = fops.iter().flat_map(|(fop, _)| removed_names(fop));
        let names = names.filter(|(dir, name)| self.watched.has(*dir) && lookup(*dir, name).is_some_and(is_old));
        let read = read_files(fops).filter(|gfid| self.watched.has(*gfid) && is_old(*gfid)).map(|gfid| Mark::Read(Some(gfid)));
        objects.chain(names.map(|(dir, name)| Mark::Name(dir, name))).chain(read).collect()
    }

    /// Whether a deferred operation with `len` bytes of data would destroy a newer change.
    ///
    /// A replay that needs several requests first asks with a lookup for each name, and a `GetAttr` for each object.
    pub fn conflicts(&self, fop: &Fop, len: usize, lookup: Lookup<'_>) -> bool {
        let overlaps =
            |gfid, parts: &Parts| (self.has_lost_name && self.was_read(Some(gfid))) || !self.changed(gfid).within(parts).is_empty();
        let is_changed = |gfid| overlaps(gfid, &Parts::ALL);
        // Whoever has moved a directory relies on what was in it.
        let has_moved = |dir| {
            let above = |dir: &Gfid| (!dir.is_top()).then(|| lookup(*dir, &"..".into()))?;
            std::iter::successors(Some(dir), above)
                .take(DEPTH_MAX)
                .filter_map(|dir| self.objects.get(&dir))
                .any(|(parts, _)| parts.contains(&Parts::LINKS))
        };
        let has_changed_name =
            || fop.names().any(|(dir, name)| self.has_name(dir, name) || has_moved(dir) || lookup(dir, name).is_some_and(is_changed));
        let is_private = |gfid| self.is_everything && self.private.contains(&gfid);
        match *fop {
            Fop::Write { gfid, .. } | Fop::Append { gfid } | Fop::SetAttr { gfid, .. } | Fop::Leave { gfid, .. } if is_private(gfid) => {
                false
            }
            Fop::Rename { parent, ref name, new_parent, ref new_name, .. }
                if lookup(parent, name).is_some_and(is_private) && lookup(new_parent, new_name).is_none_or(is_private) =>
            {
                false
            }
            _ if fop.creates().is_some() => fop.names().any(|(dir, name)| self.names.contains(&(dir, name.clone()))),
            Fop::Leave { gfid, .. } => self.keeps_files || is_changed(gfid) || has_changed_name(),
            Fop::Rename { .. } | Fop::Lookup { .. } => has_changed_name(),
            Fop::GetAttr { gfid } => is_changed(gfid),
            Fop::SetAttr { gfid, ref set } if set.size.is_none() && set.mtime.is_none() => overlaps(gfid, &Parts::PERMISSIONS),
            // Writers of different ranges share the attributes. The data of a commit is checked at its chunk.
            Fop::Write { .. } => written(fop, len).any(|(gfid, parts)| overlaps(gfid, &parts.within(&Parts::CONTENT))),
            Fop::Stripe { gfid, ref op } => !op.is_query() && overlaps(gfid, &Parts::LAYOUT),
            _ => written(fop, len).any(|(gfid, parts)| overlaps(gfid, &parts)),
        }
    }

    /// Whether a deferred change has failed with this error because of newer changes.
    pub fn explains(&self, fop: &Fop, error: Errno) -> bool {
        let is_removed = || written(fop, 1).any(|(gfid, _)| self.changed(gfid).contains(&Parts::LINKS));
        matches!(error, Errno::EEXIST | Errno::ENOTEMPTY) || (matches!(error, Errno::ENOENT | Errno::ESTALE) && is_removed())
    }
}

/// The marks that make the dependents of a refused change conflict too.
pub(super) fn dependents(fop: &Fop) -> Vec<Mark> {
    let objects = written(fop, 1).map(|(gfid, _)| gfid).filter(|gfid| fop.names().all(|(dir, _)| dir != *gfid));
    let copies = matches!(fop, Fop::Create { .. }).then_some(Mark::KeepFiles);
    objects
        .map(|gfid| Mark::Object(gfid, Parts::ALL))
        .chain(copies)
        .chain(fop.creates().map(|_| Mark::LostName))
        .chain(fop.names().map(|(dir, name)| Mark::Name(dir, name.clone())))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::{FileKind, Reply};
    use brickraft_vocabulary::project::ProjectOp;

    const DIR: Gfid = Gfid([3; 16]);
    const FILE: Gfid = Gfid([4; 16]);

    fn lookup(_: Gfid, name: &Bytes) -> Option<Gfid> {
        (name == "file").then_some(FILE).or((name == "dir").then_some(DIR))
    }

    fn after(changes: impl IntoIterator<Item = Fop>) -> ChangeSet {
        let mut set = ChangeSet::new(Watched { buckets: vec![0..=u16::MAX; 1], ..Watched::default() });
        for fop in changes {
            let mut footprint = Footprint::default();
            footprint.add(&fop, 10, &|query| {
                let to = query.names().find_map(|(dir, name)| lookup(dir, name));
                Some(to.map(|to| Reply::Pointer { pointer: to, to, kind: FileKind::File }).ok_or(Errno::ENOENT))
            });
            set.marks_of(&footprint, &[(&fop, 10)], &lookup).into_iter().for_each(|mark| drop(set.insert(mark)));
        }
        set
    }

    fn rename(to: &'static str) -> Fop {
        Fop::Rename { parent: DIR, name: "new".into(), new_parent: DIR, new_name: to.into(), flags: 0 }
    }

    fn create(gfid: Gfid) -> Fop {
        Fop::Create { parent: DIR, name: "new".into(), gfid, mode: 0, uid: 0, gid: 0, open: false }
    }

    #[test]
    fn only_what_would_destroy_a_newer_change_conflicts() {
        let write = |offset| Fop::Write { gfid: FILE, offset };
        let late = [write(5), write(10), rename("file"), Fop::Leave { parent: DIR, name: "file".into(), gfid: FILE }, rename("other")];
        let conflicts = |newer: Fop| late.each_ref().map(|fop| after([newer.clone()]).conflicts(fop, 10, &lookup));
        assert_eq!(conflicts(write(0)), [true, false, true, true, false]);
        assert_eq!(conflicts(rename("file")), [true, true, true, true, false]);
        assert_eq!(conflicts(create(Gfid([5; 16]))), [false; 5]);
        assert_eq!(conflicts(ProjectOp::Relabel { from: Default::default(), to: Default::default() }.on(FILE)), [false; 5]);
        let moved =
            |parent, name: &'static str| Fop::Rename { parent, name: name.into(), new_parent: parent, new_name: "old".into(), flags: 0 };
        assert_eq!(conflicts(moved(DIR, "file")), [false, false, true, true, false]);
        assert_eq!(conflicts(moved(Gfid::ROOT, "dir")), [false, false, true, true, true]);
    }

    #[test]
    fn the_dependents_of_a_refused_creation_conflict() {
        let (mut set, new) = (after([]), Gfid([5; 16]));
        dependents(&create(new)).into_iter().for_each(|mark| drop(set.insert(mark)));
        let late = [
            Fop::Append { gfid: new },
            rename("other"),
            Fop::Append { gfid: FILE },
            Fop::Leave { parent: DIR, name: "file".into(), gfid: FILE },
        ];
        assert_eq!(late.map(|fop| set.conflicts(&fop, 1, &lookup)), [true, true, false, true]);
    }

    #[test]
    fn what_the_winner_of_a_name_has_read_conflicts() {
        let mut set = after([Fop::Open { gfid: FILE, flags: 0 }]);
        let conflicts =
            |set: &ChangeSet| [rename("file"), Fop::Append { gfid: FILE }, rename("other")].map(|fop| set.conflicts(&fop, 1, &lookup));
        assert_eq!(conflicts(&set), [false; 3]);
        let lock = Fop::MkDir { parent: DIR, name: "lock".into(), gfid: Gfid([5; 16]), mode: 0, uid: 0, gid: 0 };
        dependents(&lock).into_iter().for_each(|mark| drop(set.insert(mark)));
        assert_eq!(conflicts(&set), [true, true, false]);
    }

    #[test]
    fn new_files_arrive_although_everything_counts_as_changed() {
        let (mut set, mut footprint, append) = (after([]), Footprint::default(), Fop::Append { gfid: FILE });
        let publish = |to: &'static str| Fop::Rename { parent: DIR, name: "file".into(), new_parent: DIR, new_name: to.into(), flags: 0 };
        let conflicts = |set: &ChangeSet| [&append, &publish("free"), &publish("dir")].map(|fop| set.conflicts(fop, 1, &lookup));
        set.insert(Mark::Everything);
        set.note_private(FILE);
        assert_eq!(conflicts(&set), [false, false, true]);
        footprint.add(&append, 1, &|_| None);
        set.marks_of(&footprint, &[(&append, 1)], &lookup);
        assert_eq!(conflicts(&set), [true; 3]);
    }

    #[test]
    fn too_many_changes_of_old_objects_make_everything_conflict() {
        let files = || (0..3 * MARKS_MAX as u16).map(|n| Gfid::in_bucket(Bucket(n), [9; 14]));
        let is_conflict = |set: ChangeSet| set.conflicts(&Fop::Append { gfid: FILE }, 1, &lookup);
        assert!(!is_conflict(after(files().flat_map(|gfid| [create(gfid), Fop::Append { gfid }]))));
        assert!(is_conflict(after(files().map(|gfid| Fop::Append { gfid }))));
    }
}
