//! What a group has of some neighbouring buckets.

use super::each::{attributes, each};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::{POINTER_ID, far_name, parse_far_name};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// What a name stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Name {
    /// It stands in [`Gfid::FAR`], as all directories do.
    Dir(Gfid),
    File(Gfid),
    Pointer {
        own: Gfid,
        to: Gfid,
        kind: FileKind,
    },
}

impl Name {
    /// What the group knows it by.
    pub(super) const fn own(self) -> Gfid {
        match self {
            Self::Dir(gfid) | Self::File(gfid) | Self::Pointer { own: gfid, .. } => gfid,
        }
    }
}

/// A name that is no pointer, though its object is in another bucket, or a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Stray {
    pub(super) dir: Gfid,
    pub(super) name: Bytes,
    pub(super) object: Gfid,
    pub(super) kind: FileKind,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Picture {
    /// All but pointers; whether somebody has it open.
    pub(super) objects: BTreeMap<Gfid, (Attr, bool)>,
    /// By directory and name.
    pub(super) names: BTreeMap<(Gfid, Bytes), Name>,
    pub(super) strays: Vec<Stray>,
    /// There are names of its files or directories that were not found.
    pub(super) is_torn: bool,
}

/// The links of files in [`Gfid::FAR`]: of each file the pointers that they are counted for.
pub(super) type FarLinks = BTreeMap<Gfid, Vec<Gfid>>;

pub(super) fn far_links<V: Translator>(group: &V) -> Result<FarLinks, Errno> {
    let mut links = FarLinks::new();
    for page in pages_as(group, &Caller::process(), Gfid::FAR, false) {
        for (file, by) in page?.iter().filter(|e| e.kind != FileKind::Dir).filter_map(|e| parse_far_name(&e.name)) {
            links.entry(file).or_default().push(by);
        }
    }
    Ok(links)
}

/// The objects of `span`, without the root directory.
pub(super) fn objects<V: Translator>(group: &V, span: Span, most: usize) -> Result<Vec<(Gfid, FileKind, bool)>, Errno> {
    let (mut all, mut after) = (Vec::new(), None);
    while all.len() < most {
        match group.call_as(&Caller::process(), &Fop::Objects { first: span.first, last: span.last, after }, &[])?.0 {
            Reply::Objects(some) if some.is_empty() => break,
            Reply::Objects(some) => all.extend(some),
            _ => return Err(Errno::EIO),
        }
        after = all.last().map(|(gfid, ..)| *gfid);
    }
    Ok(all)
}

/// The directories of `span`, without the root.
pub(super) fn dirs<V: Translator>(group: &V, span: Span) -> Result<Vec<Gfid>, Errno> {
    let all = objects(group, span, usize::MAX)?;
    Ok(all.into_iter().filter(|(_, kind, _)| *kind == FileKind::Dir).map(|(gfid, ..)| gfid).collect())
}

/// The objects from `first` to `last`, of one bucket, that somebody has open.
pub(super) fn open<V: Translator>(group: &V, first: Gfid, last: Gfid) -> Result<BTreeSet<Gfid>, Errno> {
    let (bucket, mut open) = (first.bucket().0, BTreeSet::new());
    let mut after = Some(Gfid((u128::from_be_bytes(first.0).saturating_sub(1)).to_be_bytes()));
    while after.is_some_and(|after| after < last) {
        let Reply::Objects(some) = group.call_as(&Caller::process(), &Fop::Objects { first: bucket, last: bucket, after }, &[])?.0 else {
            return Err(Errno::EIO);
        };
        after = some.last().map(|(gfid, ..)| *gfid);
        open.extend(some.into_iter().filter(|(.., open)| *open).map(|(gfid, ..)| gfid));
    }
    Ok(open)
}

impl Picture {
    /// Looks at what is there. Where clients change it meanwhile, it may be torn.
    pub(super) fn read<V: Translator>(group: &V, span: Span, far: &FarLinks) -> Result<Self, Errno> {
        let mut this = Self::default();
        let mut known = objects(group, span, usize::MAX)?;
        if span.has(Gfid::ROOT.bucket()) {
            known.push((Gfid::ROOT, FileKind::Dir, false));
        }
        let questions: Vec<Fop> = known.iter().map(|(gfid, ..)| Fop::GetAttr { gfid: *gfid }).collect();
        for (attr, (gfid, _, open)) in attributes(group, &questions)?.into_iter().zip(&known) {
            let is_link = |a: &Attr| a.kind == FileKind::Symlink && (a.uid, a.gid) == (POINTER_ID, POINTER_ID);
            if let Some(attr) = attr.filter(|a| !is_link(a)) {
                this.objects.insert(*gfid, (attr, *open));
            }
        }
        let dirs: Vec<Gfid> = this.objects.iter().filter(|(_, (a, _))| a.kind == FileKind::Dir).map(|(gfid, _)| *gfid).collect();
        this.stands(group, &dirs)?;
        for dir in &dirs {
            this.enter(group, *dir)?;
        }
        this.link(group, far)?;
        let lacks = |name: &Name| matches!(name, Name::File(gfid) if !this.objects.contains_key(gfid));
        this.is_torn |= this.names.values().any(lacks);
        Ok(this)
    }

    /// Finds out where the directories stand.
    fn stands<V: Translator>(&mut self, group: &V, dirs: &[Gfid]) -> Result<(), Errno> {
        let dirs: Vec<Gfid> = dirs.iter().copied().filter(|dir| *dir != Gfid::ROOT).collect();
        let above: Vec<Fop> = dirs.iter().map(|dir| Fop::Lookup { parent: *dir, name: Bytes::from_static(b"..") }).collect();
        for (outcome, dir) in each(group, &above).into_iter().zip(dirs) {
            match outcome {
                Ok((Reply::Pointer { pointer: Gfid::FAR, to, .. }, _)) => {
                    self.names.insert((Gfid::FAR, far_name(dir, to)), Name::Dir(dir));
                }
                // Under its name in its parent, where it is a stray; or gone.
                Ok(_) | Err(Errno::ENOENT) => self.is_torn = true,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    fn enter<V: Translator>(&mut self, group: &V, dir: Gfid) -> Result<(), Errno> {
        let mut pointers = Vec::new();
        for page in pages_as(group, &Caller::process(), dir, true) {
            let entries = match page {
                Err(Errno::ENOENT) => {
                    self.is_torn = true;
                    break;
                }
                page => page?,
            };
            for entry in entries {
                let (name, object, kind) = (entry.name, entry.gfid, entry.kind);
                if entry.attr.is_none() {
                    pointers.push(name);
                } else if kind == FileKind::Dir || object.bucket() != dir.bucket() {
                    self.strays.push(Stray { dir, name, object, kind });
                } else {
                    self.names.insert((dir, name), Name::File(object));
                }
            }
        }
        let questions: Vec<Fop> = pointers.iter().map(|name| Fop::Lookup { parent: dir, name: name.clone() }).collect();
        for (outcome, name) in each(group, &questions).into_iter().zip(pointers) {
            match outcome {
                Ok((Reply::Pointer { pointer: own, to, kind }, _)) => {
                    self.names.insert((dir, name), Name::Pointer { own, to, kind });
                }
                Ok(_) | Err(Errno::ENOENT) => self.is_torn = true,
                Err(e) => return Err(e),
            }
        }
        Ok(())
    }

    /// Finds the links of files in `FAR`, which nothing but their number tells of.
    fn link<V: Translator>(&mut self, group: &V, far: &FarLinks) -> Result<(), Errno> {
        let mut links: BTreeMap<Gfid, u32> = BTreeMap::new();
        for name in self.names.values() {
            if let Name::File(gfid) = name {
                *links.entry(*gfid).or_default() += 1;
            }
        }
        let files = self.objects.iter().filter(|(_, (a, _))| a.kind != FileKind::Dir);
        let more: Vec<(Gfid, u32)> =
            files.map(|(gfid, (a, _))| (*gfid, a.nlink - a.nlink.min(links.get(gfid).copied().unwrap_or(0)))).filter(|m| m.1 > 0).collect();
        for (file, wanted) in more {
            let names: Vec<Bytes> = far.get(&file).into_iter().flatten().map(|by| far_name(file, *by)).collect();
            let questions: Vec<Fop> = names.iter().map(|name| Fop::Lookup { parent: Gfid::FAR, name: name.clone() }).collect();
            let found = attributes(group, &questions)?;
            let there: Vec<_> = names.into_iter().zip(found).filter(|(_, found)| found.is_some()).map(|(name, _)| name).collect();
            self.is_torn |= there.len() != wanted as usize;
            self.names.extend(there.into_iter().map(|name| ((Gfid::FAR, name), Name::File(file))));
        }
        Ok(())
    }
}
