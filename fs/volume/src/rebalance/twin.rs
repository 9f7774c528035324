//! Makes one group have of some buckets what another has.

use super::each::{Changes, REQUEST_BYTES_MAX, each};
use super::picture::{Name, Picture};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, SEEK_DATA, SEEK_HOLE, SetAttr, TimeSpec};
use brickraft_vocabulary::steps::{Outcome, STEPS_MAX};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::BTreeMap;

/// Files up to this size are copied several at once, whatever holes they have.
const SMALL_BYTES: u64 = 128 << 10;

/// What was done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Copied {
    pub(super) files: u64,
    pub(super) bytes: u64,
    /// Everything that changed something.
    pub(super) changes: u64,
}

/// What one group has got of another's buckets so far. It had nothing of them before.
pub(super) struct Twin<'a, V> {
    from: &'a V,
    to: &'a V,
    names: BTreeMap<(Gfid, Bytes), Name>,
    /// Where each directory stands.
    stands: BTreeMap<Gfid, Bytes>,
    links: BTreeMap<Gfid, usize>,
    /// When each file was last changed as it was copied.
    copied: BTreeMap<Gfid, TimeSpec>,
    /// Files that have another gfid there.
    others: BTreeMap<Gfid, Gfid>,
    /// Called after each request or few.
    rest: &'a dyn Fn() -> Result<(), Errno>,
}

/// What an operation asked for, if its object is there.
fn answer(outcome: Outcome) -> Result<Option<Reply>, Errno> {
    match outcome {
        Ok((reply, _)) => Ok(Some(reply)),
        Err(Errno::ENOENT | Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
        Err(e) => Err(e),
    }
}

impl<'a, V: Translator> Twin<'a, V> {
    pub(super) fn new(from: &'a V, to: &'a V, rest: &'a dyn Fn() -> Result<(), Errno>) -> Self {
        let (names, stands, links, copied) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        Self { from, to, names, stands, links, copied, others: BTreeMap::new(), rest }
    }

    /// For files alone, that are there already, each under another gfid.
    pub(super) fn of_others(from: &'a V, to: &'a V, others: BTreeMap<Gfid, Gfid>, rest: &'a dyn Fn() -> Result<(), Errno>) -> Self {
        Self { others, ..Self::new(from, to, rest) }
    }

    /// What a file is called there.
    fn there(&self, gfid: Gfid) -> Gfid {
        self.others.get(&gfid).copied().unwrap_or(gfid)
    }

    /// Takes over what has changed since the last call.
    pub(super) fn follow(&mut self, now: &Picture) -> Result<Copied, Errno> {
        let changes = self.make_dirs(now)? + self.make_names(now)? + self.remove_names(now)?;
        let changed = |(gfid, (attr, _)): &(&Gfid, &(Attr, bool))| self.is_there(**gfid) && self.copied.get(gfid) != Some(&attr.ctime);
        let all: Vec<Attr> = now.objects.iter().filter(changed).map(|(_, (attr, _))| attr.clone()).collect();
        let (dirs, files): (Vec<&Attr>, Vec<&Attr>) = all.iter().partition(|attr| attr.kind == FileKind::Dir);
        let mut done = self.copy(&files)?;
        // After their names, which set their times.
        for dirs in dirs.chunks(STEPS_MAX) {
            self.dress(dirs)?;
            self.copied.extend(dirs.iter().map(|attr| (attr.gfid, attr.ctime)));
        }
        done.changes = changes + all.len() as u64;
        Ok(done)
    }

    fn is_there(&self, gfid: Gfid) -> bool {
        gfid == Gfid::ROOT || self.links.contains_key(&gfid) || self.stands.contains_key(&gfid)
    }

    fn make_dirs(&mut self, now: &Picture) -> Result<u64, Errno> {
        let mut changes = Changes::new(self.to);
        for ((_, name), dir) in &now.names {
            let Name::Dir(gfid) = *dir else { continue };
            let (parent, new) = (Gfid::FAR, name.clone());
            match self.stands.insert(gfid, name.clone()) {
                Some(old) if old == *name => {}
                Some(old) => changes.push(Fop::Rename { parent, name: old, new_parent: parent, new_name: new, flags: 0 })?,
                None => changes.push(Fop::MkDir { parent, name: new, gfid, mode: 0o700, uid: 0, gid: 0 })?,
            }
        }
        changes.send()?;
        Ok(changes.sent)
    }

    fn make_names(&mut self, now: &Picture) -> Result<u64, Errno> {
        let texts = self.texts(now)?;
        let mut changes = Changes::new(self.to);
        for (key, wanted) in &now.names {
            let (parent, name) = key.clone();
            // A directory that was on its way when we looked comes the next time.
            let has_parent = parent == Gfid::FAR || self.is_there(parent);
            if matches!(wanted, Name::Dir(_)) || self.names.get(key) == Some(wanted) || !has_parent {
                continue;
            }
            if let Some(old) = self.names.remove(key) {
                self.unlink(&mut changes, (parent, name.clone()), old)?;
            }
            match *wanted {
                Name::Pointer { own, to, kind } => changes.push(Fop::Point { parent, name, gfid: own, to, kind })?,
                Name::File(gfid) if self.links.contains_key(&gfid) => changes.push(Fop::Link { gfid, parent, name })?,
                Name::File(gfid) => {
                    // It went while we looked.
                    let Some((attr, _)) = now.objects.get(&gfid) else { continue };
                    let &Attr { kind, rdev, uid, gid, .. } = attr;
                    changes.push(match kind {
                        FileKind::File => Fop::Create { parent, name, gfid, mode: 0o600, uid, gid, open: false },
                        FileKind::Symlink => match texts.get(&gfid) {
                            Some(target) => Fop::Symlink { parent, name, gfid, target: target.clone(), uid, gid },
                            None => continue,
                        },
                        _ => Fop::MkNod { parent, name, gfid, kind, mode: 0o600, rdev, uid, gid },
                    })?;
                }
                Name::Dir(_) => {}
            }
            if let Name::File(gfid) = wanted {
                *self.links.entry(*gfid).or_default() += 1;
            }
            self.names.insert(key.clone(), *wanted);
        }
        changes.send()?;
        Ok(changes.sent)
    }

    /// The texts of symbolic links that are to be made.
    fn texts(&self, now: &Picture) -> Result<BTreeMap<Gfid, Bytes>, Errno> {
        let new = |(gfid, (attr, _)): &(&Gfid, &(Attr, bool))| attr.kind == FileKind::Symlink && !self.links.contains_key(gfid);
        let links: Vec<Gfid> = now.objects.iter().filter(new).map(|(gfid, _)| *gfid).collect();
        let questions: Vec<Fop> = links.iter().map(|gfid| Fop::ReadLink { gfid: *gfid }).collect();
        let mut texts = BTreeMap::new();
        for (outcome, gfid) in each(self.from, &questions).into_iter().zip(links) {
            if let Some(Reply::Data(text)) = answer(outcome)? {
                texts.insert(gfid, text);
            }
        }
        Ok(texts)
    }

    fn unlink(&mut self, changes: &mut Changes<'_, V>, (parent, name): (Gfid, Bytes), old: Name) -> Result<(), Errno> {
        if let Name::File(gfid) = old {
            let links = self.links.entry(gfid).or_default();
            *links = links.saturating_sub(1);
            if *links == 0 {
                self.links.remove(&gfid);
                self.copied.remove(&gfid);
            }
        }
        changes.push(Fop::Leave { parent, name, gfid: old.own() })
    }

    fn remove_names(&mut self, now: &Picture) -> Result<u64, Errno> {
        let mut changes = Changes::new(self.to);
        let gone: Vec<_> =
            self.names.iter().filter(|(key, _)| !now.names.contains_key(key)).map(|(key, old)| (key.clone(), *old)).collect();
        for (key, old) in gone {
            self.names.remove(&key);
            self.unlink(&mut changes, key, old)?;
        }
        for (gfid, name) in std::mem::take(&mut self.stands) {
            if now.objects.contains_key(&gfid) {
                self.stands.insert(gfid, name);
            } else {
                changes.push(Fop::Leave { parent: Gfid::FAR, name, gfid })?;
            }
        }
        changes.send()?;
        Ok(changes.sent)
    }

    /// Copies files that are there by name.
    pub(super) fn copy(&mut self, files: &[&Attr]) -> Result<Copied, Errno> {
        let is_small = |attr: &&Attr| attr.kind != FileKind::File || attr.size <= SMALL_BYTES;
        let (small, large): (Vec<&Attr>, Vec<&Attr>) = files.iter().copied().partition(|attr| is_small(attr));
        let mut done = Copied::default();
        for files in small.chunks(STEPS_MAX) {
            done.bytes += self.copy_small(files)?;
            done.files += files.len() as u64;
            (self.rest)()?;
        }
        for file in large {
            done.bytes += self.copy_large(file)?;
            done.files += 1;
        }
        Ok(done)
    }

    fn copy_small(&mut self, files: &[&Attr]) -> Result<u64, Errno> {
        let filled: Vec<&&Attr> = files.iter().filter(|attr| attr.kind == FileKind::File && attr.size > 0).collect();
        let read = |attr: &&&Attr| Fop::Read { gfid: attr.gfid, offset: 0, len: u32::try_from(attr.size).unwrap_or(u32::MAX) };
        let data = each(self.from, &filled.iter().map(read).collect::<Vec<_>>());
        let (mut changes, mut bytes) = (Changes::new(self.to), 0);
        for attr in files.iter().filter(|attr| attr.kind == FileKind::File && self.copied.contains_key(&attr.gfid)) {
            changes.push(cut(self.there(attr.gfid), 0))?;
        }
        for (outcome, attr) in data.into_iter().zip(filled) {
            match outcome {
                Ok((_, data)) => {
                    bytes += data.len() as u64;
                    changes.push_with(Fop::Write { gfid: self.there(attr.gfid), offset: 0 }, &data)?;
                }
                // It went meanwhile, which shows the next time.
                Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        changes.send()?;
        self.dress(files)?;
        self.copied.extend(files.iter().map(|attr| (attr.gfid, attr.ctime)));
        Ok(bytes)
    }

    fn copy_large(&mut self, file: &Attr) -> Result<u64, Errno> {
        let (gfid, there, mut at, mut copied) = (file.gfid, self.there(file.gfid), 0, 0);
        if self.copied.contains_key(&gfid) {
            self.to.call_as(&Caller::process(), &cut(there, 0), &[])?;
        }
        let seek = |offset, whence| match self.from.call_as(&Caller::process(), &Fop::Lseek { gfid, offset, whence }, &[]) {
            Ok((Reply::Offset(at), _)) => Ok(Some(at)),
            Err(Errno::ENXIO | Errno::ENOENT) => Ok(None),
            Ok(_) => Err(Errno::EIO),
            Err(e) => Err(e),
        };
        while let Some(start) = seek(at, SEEK_DATA)? {
            let end = seek(start, SEEK_HOLE)?.unwrap_or(file.size);
            at = start;
            while at < end {
                let len = (end - at).min(REQUEST_BYTES_MAX as u64) as u32;
                let (_, data) = self.from.call_as(&Caller::process(), &Fop::Read { gfid, offset: at, len }, &[])?;
                if data.is_empty() {
                    break;
                }
                self.to.call_as(&Caller::process(), &Fop::Write { gfid: there, offset: at }, &data)?;
                at += data.len() as u64;
                copied += data.len() as u64;
                (self.rest)()?;
            }
            at = at.max(end);
        }
        self.to.call_as(&Caller::process(), &cut(there, file.size), &[])?;
        self.dress(&[file])?;
        self.copied.insert(gfid, file.ctime);
        Ok(copied)
    }

    /// Owner, mode, extended attributes and times.
    fn dress(&self, objects: &[&Attr]) -> Result<(), Errno> {
        let lists = |group, name: &dyn Fn(Gfid) -> Gfid| {
            let questions: Vec<Fop> = objects.iter().map(|attr| Fop::ListXattr { gfid: name(attr.gfid) }).collect();
            each(group, &questions).into_iter().map(names).collect::<Result<Vec<_>, Errno>>()
        };
        let (wanted, there) = (lists(self.from, &|gfid| gfid)?, lists(self.to, &|gfid| self.there(gfid))?);
        let pairs: Vec<(Gfid, &Bytes)> =
            objects.iter().zip(&wanted).flat_map(|(attr, names)| names.iter().map(|name| (attr.gfid, name))).collect();
        let questions: Vec<Fop> = pairs.iter().map(|(gfid, name)| Fop::GetXattr { gfid: *gfid, name: (*name).clone() }).collect();
        let values = each(self.from, &questions);
        let mut changes = Changes::new(self.to);
        for attr in objects {
            let mode = (attr.kind != FileKind::Symlink).then_some(attr.mode);
            let set = SetAttr { mode, uid: Some(attr.uid), gid: Some(attr.gid), ..SetAttr::default() };
            changes.push(Fop::SetAttr { gfid: self.there(attr.gfid), set })?;
        }
        for ((attr, wanted), there) in objects.iter().zip(&wanted).zip(there) {
            for name in there.into_iter().filter(|name| !wanted.contains(name)) {
                changes.push(Fop::RemoveXattr { gfid: self.there(attr.gfid), name })?;
            }
        }
        for (outcome, (gfid, name)) in values.into_iter().zip(pairs) {
            if let Some(Reply::Data(value)) = answer(outcome)? {
                changes.push(Fop::SetXattr { gfid: self.there(gfid), name: name.clone(), value, flags: 0 })?;
            }
        }
        for attr in objects {
            let set = SetAttr { atime: Some(attr.atime), mtime: Some(attr.mtime), ..SetAttr::default() };
            changes.push(Fop::SetAttr { gfid: self.there(attr.gfid), set })?;
        }
        changes.send()
    }
}

fn cut(gfid: Gfid, size: u64) -> Fop {
    Fop::SetAttr { gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } }
}

fn names(outcome: Outcome) -> Result<Vec<Bytes>, Errno> {
    Ok(match answer(outcome)? {
        Some(Reply::Data(list)) => list.split(|b| *b == 0).filter(|name| !name.is_empty()).map(Bytes::copy_from_slice).collect(),
        _ => Vec::new(),
    })
}
