//! The [seals](crate::store::seals) of a brick in a directory.

pub mod digests;
pub mod findings;
mod known_names;
pub mod plain;
mod positions;
pub mod record;
pub mod reindex;
mod rewrite;
pub mod sealer;
mod versions;

use super::DirStore;
use super::namespace::index::{Index, Obj};
use super::namespace::{far, remove, repair};
use super::sys::{self, At, Res};
use crate::heal::STRANGER;
use crate::store::seals::{Evidence, Fingerprint, NameCheck, Seal, SealCall, SealReturn, SealStore, Stamp, name_hash};
use crate::store::{BrickStore, check};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, TimeSpec};
use findings::DirState;
use record::Record;
use rustix::fs::{Advice, Stat, fadvise};
use std::fs::File;

/// A directory with more names, or a larger size, is not listed in one call.
const LISTED_MAX: usize = 1024;
const LISTED_BYTES_MAX: i64 = 64 << 10;

/// `None` unless it is a directory that can be listed in one call.
fn sum_of_names(index: &mut Index, gfid: Gfid, stat: &Stat) -> Res<Option<u64>> {
    let is_small = sys::is_dir(stat) && stat.st_size <= LISTED_BYTES_MAX;
    let listing = is_small.then(|| repair::entries(index, gfid, 0, LISTED_MAX)).transpose()?.filter(|(_, next)| *next == 0);
    Ok(listing.map(|(all, _)| {
        let (known, own) = (index.findings.known(), all.iter().filter(|e| e.gfid != STRANGER));
        own.inspect(|e| known.insert(gfid, &e.name, Some(e.gfid))).fold(0, |sum, e| sum ^ name_hash(&e.name, e.gfid))
    }))
}

fn inspect(index: &mut Index, gfid: Gfid, lists: bool) -> Res<Evidence> {
    let read = |index: &mut Index| index.find(gfid).and_then(|(obj, stat)| Ok((Record::read(obj.at(index.private()))?, obj, stat)));
    let (record, obj, stat) = match read(index) {
        Ok(found) if found.0.as_ref().is_some_and(|record| record.gfid == gfid) => found,
        _ if !gfid.is_top() => reindex::restore_gfid(index, gfid).and_then(|()| read(index))?,
        found => found?,
    };
    let digests = digests::compute(gfid, obj.at(index.private()), &stat, true)?;
    let names = if lists && index.sealer.is_on { sum_of_names(index, gfid, &stat)? } else { None };
    let has_lost_write = record.as_ref().is_some_and(|record| index.sealer.has_lost_write(record));
    let found = Evidence { seal: record.and_then(|record| record.seal), digests, names, has_lost_write };
    if found.has_wrong_names() {
        index.sealer.note_unbalanced(gfid);
    }
    Ok(found)
}

/// Verifies a directory if a lookup has not `found` what was there before.
pub fn check_lookup(index: &mut Index, dir: Gfid, name: &[u8], found: Option<Gfid>) {
    if index.sealer.is_on && index.findings.known().contradicts(dir, name, found) {
        index.findings.known().remove(dir, name);
        index.findings.forget_check(dir);
        if inspect(index, dir, true).is_ok_and(|found| found.has_wrong_names()) {
            index.findings.note(dir);
        }
    }
}

/// `far` had to be created. A brick with seals has had one, so the new one's seal must show that it lacks names. Returns whether it does.
pub fn note_new_far(root: &File, private: &File) -> Res<bool> {
    if Record::read(At::Fd(root))?.is_none_or(|record| record.seal.is_none()) {
        return Ok(false);
    }
    let seal = Some(Seal { names: Some(u64::MAX), ..Seal::default() });
    Record { gfid: Gfid::FAR, seal, header: Some(Vec::new()) }.write(At::Path(private, b"far")).map(|()| true)
}

fn fingerprint(at: At<'_>) -> Option<Fingerprint> {
    let (Record { gfid, seal, .. }, stat) = (Record::read(at).ok()??, at.stat().ok()?);
    let (Seal { version, digests, names, .. }, file) =
        (seal.unwrap_or_default(), Some(sys::attr(gfid, &stat)).filter(|attr| attr.kind == FileKind::File));
    let digests = digests::compute(gfid, at, &stat, digests.is_none_or(digests::has_xattrs)).ok()?;
    let (content, mtime) = (file.as_ref().map(|attr| attr.size).or(names), file.map(|attr| attr.mtime));
    Some(Fingerprint { gfid, version, is_sealed: seal.is_some(), digests, content, mtime })
}

fn reseal(index: &mut Index, gfid: Gfid, expected: Option<Seal>, mut seal: Seal) -> Res<()> {
    let (obj, stat) = index.find(gfid)?;
    let private = std::sync::Arc::clone(index.private());
    let at = obj.at(&private);
    let record = Record::read(at)?.unwrap_or(Record { gfid, seal: None, header: None });
    if !index.sealer.is_on || record.seal != expected {
        return Err(if index.sealer.is_on { Errno::ESTALE } else { Errno::EOPNOTSUPP });
    }
    seal.digests = Some(seal.digests.map_or_else(|| digests::compute(gfid, at, &stat, true), Ok)?);
    seal.names.take_if(|_| !sys::is_dir(&stat));
    index.sealer.write(at, &Record { gfid, seal: Some(seal), ..record })?;
    if seal.names != expected.and_then(|seal| seal.names) {
        index.sealer.unbalanced().remove(gfid);
    }
    if expected.is_none() && sys::kind(&stat) == FileKind::File {
        // A short header moves into the record, which then fits into the inode again.
        index.sealer.stamp = Stamp::Keep;
        index.sealer.set_header(at, &record::read_header(at)?.unwrap_or_default())?;
    }
    Ok(())
}

impl SealStore for DirStore {
    fn enable(&mut self) {
        if std::mem::replace(&mut self.index.sealer.is_on, true) {
            return;
        }
        // These exist before the level is known. If they have names, the scrub seals them.
        for gfid in [Gfid::ROOT, Gfid::FAR] {
            if let Ok(Evidence { seal: None, names: names @ Some(0), .. }) = inspect(&mut self.index, gfid, true)
                && self.meta.synced_epoch == 0
            {
                let _ = reseal(&mut self.index, gfid, None, Seal { names, ..Seal::default() });
            }
        }
    }

    fn note_applied(&mut self, seq: u64) {
        if self.index.sealer.is_on && seq != 0 {
            positions::advance(self.index.private(), seq);
        }
    }

    fn touch(&mut self, gfid: Gfid) -> Res<()> {
        let file = self.index.file(gfid)?;
        self.index.sealer.touch(At::Fd(&file))
    }

    fn stamp(&mut self) -> &mut Stamp {
        &mut self.index.sealer.stamp
    }

    fn is_confirmed(&mut self, gfid: Gfid) -> bool {
        self.index.sealer.versions.is_confirmed(gfid)
    }

    fn fingerprint(&mut self, gfid: Gfid, name: &[u8]) -> Option<Fingerprint> {
        let index = &mut self.index;
        if name.is_empty() {
            let (obj, _) = index.find_hinted(gfid).or_else(|| index.find(gfid).ok())?;
            return fingerprint(obj.at(index.private()));
        }
        check::name(gfid, name).ok()?;
        fingerprint(At::Path(&*index.hinted_dir(gfid).ok()?, &index.far.path(gfid, name).ok()?))
    }

    fn sum_of_names(&mut self, gfid: Gfid) -> Option<u64> {
        let (_, stat) = self.index.find_hinted(gfid).or_else(|| self.index.find(gfid).ok())?;
        sum_of_names(&mut self.index, gfid, &stat).ok()?
    }

    fn confirm(&mut self, copy: &Fingerprint) {
        if copy.is_sealed {
            self.index.sealer.versions.confirm(copy.gfid, copy.version);
        }
    }

    fn take_resized(&mut self) -> Vec<Gfid> {
        std::mem::take(&mut self.index.findings.resized)
    }

    fn take_restored(&mut self) -> bool {
        std::mem::take(&mut self.index.findings.has_restored)
    }

    fn is_broken(&mut self, gfid: Gfid, is_thorough: bool) -> bool {
        let index = &mut self.index;
        let check = |index: &Index, at: At<'_>, stat: &Stat| {
            let record = Record::read(at).ok()?;
            let is_broken = record.as_ref().map_or(!gfid.is_top(), |r| {
                r.gfid != gfid || index.sealer.has_lost_write(r) || digests::contradict(r, at, stat, is_thorough)
            });
            Some((is_broken, record.and_then(|record| record.seal?.names)))
        };
        if !index.sealer.is_on {
            return false;
        }
        if let Some((file, stat)) = &index.linked_file(gfid) {
            return check(index, At::Fd(file), stat).is_some_and(|(is_broken, _)| is_broken);
        }
        let Ok((obj, stat)) = index.find_hinted(gfid).map_or_else(|| index.find(gfid), Ok) else { return false };
        match (check(index, obj.at(index.private()), &stat), &obj) {
            // Its descriptor would answer another brick's comparison, although the index has lost it.
            (_, Obj::Dir(dir)) if is_thorough && repair::stat(index, gfid).err() == Some(Errno::ENOENT) => {
                let _ = reindex::restore_open_dir(index, dir);
                true
            }
            (Some((false, Some(1..))), Obj::Dir(dir)) => is_thorough && far::entries(gfid, dir, 0, 0).next().is_none(),
            (found, _) => found.is_some_and(|(is_broken, _)| is_broken),
        }
    }

    fn check_names(&mut self, gfid: Gfid) -> NameCheck {
        let Some(state) = DirState::of(&mut self.index, gfid) else { return NameCheck::Passed };
        if self.index.sealer.versions.contradicts(gfid, state.version()) {
            return NameCheck::Wrong;
        }
        let check = self.index.findings.recall(gfid, state).unwrap_or_else(|| match inspect(&mut self.index, gfid, true) {
            Ok(found) if found.has_wrong_names() => NameCheck::Wrong,
            Ok(Evidence { names: None, .. }) => NameCheck::TooMany,
            _ => NameCheck::Passed,
        });
        self.index.findings.remember(gfid, state, check);
        check
    }

    fn has_unchecked_names(&mut self, gfid: Gfid) -> bool {
        DirState::of(&mut self.index, gfid).is_some_and(|state| {
            self.index.findings.recall(gfid, state) != Some(NameCheck::Passed)
                || self.index.sealer.versions.contradicts(gfid, state.version())
        })
    }

    fn take_broken(&mut self) -> Vec<Gfid> {
        self.index.findings.take()
    }

    fn execute(&mut self, call: &SealCall) -> Res<SealReturn> {
        match *call {
            SealCall::Inspect { gfid, lists } => return inspect(&mut self.index, gfid, lists).map(SealReturn::Evidence),
            SealCall::Reseal { gfid, expected, seal } => reseal(&mut self.index, gfid, expected, seal)?,
            SealCall::Retain { ref gfids, retention } => gfids.iter().for_each(|gfid| self.index.held.announce(*gfid, retention)),
            SealCall::Save { gfid, ref path, retention, offset, ref range } => {
                let file = if let (Obj::Dir(dir), _) = self.index.find(gfid)? { dir } else { self.index.file(gfid)? };
                let next = self.index.held.save((gfid, &file), (path.as_bytes(), retention), offset, range)?;
                return Ok(next.map_or(SealReturn::Done, SealReturn::Next));
            }
            SealCall::HasApplied { seq } => return Ok(SealReturn::Answer(positions::contains(self.index.private(), seq))),
            SealCall::RecordedSize { gfid } => {
                let file = self.index.file(gfid)?;
                return Record::read(At::Fd(&file))?.map_or(Ok(None), |record| record.size(At::Fd(&file))).map(SealReturn::Size);
            }
            SealCall::TakeVersion { gfid, source } => {
                let (obj, _) = self.index.find(gfid)?;
                self.index.sealer.take_version(obj.at(self.index.private()), source)?;
                return Ok(SealReturn::Answer(self.is_broken(gfid, false)));
            }
            SealCall::BeginRewrite { gfid, version } => rewrite::begin(&mut self.index, gfid, version)?,
            SealCall::FinishRewrite { gfid } => rewrite::finish(self, gfid)?,
            SealCall::NoteWrongNames { gfid } => self.index.sealer.note_unbalanced(gfid),
            SealCall::ExpectName { dir, hash } => self.index.sealer.unbalanced().put(dir, hash),
            SealCall::NoteLostWrite { gfid, version } => self.index.sealer.versions.put(gfid, version),
            SealCall::SyncHeld => self.index.held.sync()?,
            SealCall::Reindex { parent, ref name, gfid } => {
                self.mark_dirty(gfid.bucket())?;
                return reindex::restore_confirmed(&mut self.index, parent, name, gfid).map(SealReturn::Answer);
            }
            SealCall::Disown { gfid } => {
                let (path, _) = self.index.leaf(gfid)?;
                self.mark_dirty(gfid.bucket())?;
                self.index.held.take(gfid, &path)?;
                remove::forget(&mut self.index, &mut self.durability, gfid);
            }
            SealCall::Evict { gfid } => {
                self.index.forget(gfid);
                for file in self.index.companions.get(gfid)?.into_iter().chain([self.index.file(gfid)?]) {
                    fadvise(&file, 0, None, Advice::DontNeed)?;
                }
            }
        }
        Ok(SealReturn::Done)
    }

    fn expire_held(&mut self, now: TimeSpec) -> Option<String> {
        self.index.held.expire(now.sec);
        self.index.held.report(self.index.path())
    }
}
