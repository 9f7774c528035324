//! Keeps seals up to date. The part that changes is marked as unknown first, and recorded afterwards. The file system's journal keeps
//! the three steps in order, so none needs a sync.

use super::digests::compute;
use super::record::{Record, TAIL_BYTES};
use super::versions::VersionCache;
use crate::checksums::layout::new_header;
use crate::store::XATTR_CHECKSUMS;
use crate::store::dir::namespace::far::name_of;
use crate::store::dir::sys::{self, At, Res};
use crate::store::seals::{Digests, FIRST_VERSION, Seal, Stamp, name_hash};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use brickraft_vocabulary::lru::Lru;
use std::fs::File;
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Far more objects than a repair has in flight.
const REWRITES_MAX: usize = 4096;
/// Directories with wrong names that are remembered.
const UNBALANCED_MAX: usize = 4096;

/// As [`name_hash`], for a name's path.
pub fn entry_hash(path: &[u8], gfid: Gfid) -> u64 {
    name_hash(name_of(path), gfid)
}

pub struct Sealer {
    /// New objects get seals.
    pub is_on: bool,
    pub stamp: Stamp,
    pub versions: VersionCache,
    rewrites: Mutex<Lru<Gfid, u64>>,
    unbalanced: Mutex<Lru<Gfid, u64>>,
}

impl Default for Sealer {
    fn default() -> Self {
        let (rewrites, unbalanced) = (Mutex::new(Lru::new(REWRITES_MAX)), Mutex::new(Lru::new(UNBALANCED_MAX)));
        Self { is_on: false, stamp: Stamp::default(), versions: VersionCache::default(), rewrites, unbalanced }
    }
}

impl Sealer {
    /// The objects that a repair is about to create, with their versions. They are unfinished from the start.
    pub fn rewrites(&self) -> MutexGuard<'_, Lru<Gfid, u64>> {
        self.rewrites.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The directories whose names were found to contradict their seals. Their sums are never marked as unknown, since a crash would then
    /// erase the evidence. Each has the hash of a lost name that is about to return, or 0.
    pub fn unbalanced(&self) -> MutexGuard<'_, Lru<Gfid, u64>> {
        self.unbalanced.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// See [`Self::unbalanced`].
    pub fn note_unbalanced(&self, dir: Gfid) {
        let mut unbalanced = self.unbalanced();
        let returning = unbalanced.get(dir).unwrap_or_default();
        unbalanced.put(dir, returning);
    }

    /// Writes a record, and caches its version.
    pub fn write(&self, at: At<'_>, record: &Record) -> Res<()> {
        record.write(at)?;
        record.seal.inspect(|seal| self.versions.put(record.gfid, seal.version));
        Ok(())
    }

    /// Writes a record with the stamp of the present change. A copy that has lost a write keeps its version,
    /// so that it still loses against the others.
    fn write_stamped(&self, at: At<'_>, mut record: Record) -> Res<()> {
        let Some(seal) = &mut record.seal else { return record.write(at) };
        seal.version = match self.stamp {
            _ if self.versions.contradicts(record.gfid, seal.version) => return record.write(at),
            Stamp::Operation(version) => version,
            Stamp::Keep => return record.write(at),
            Stamp::Unknown if seal.is_unfinished => return record.write(at),
            Stamp::Unknown => 0,
        };
        seal.is_unconfirmed = !self.versions.is_confirmed(record.gfid);
        self.write(at, &record)
    }

    pub fn has_lost_write(&self, record: &Record) -> bool {
        record.seal.is_some_and(|seal| self.versions.contradicts(record.gfid, seal.version))
    }

    /// See [`SealCall::TakeVersion`](crate::store::seals::SealCall::TakeVersion).
    pub fn take_version(&self, at: At<'_>, source: Seal) -> Res<()> {
        let Some(record @ Record { seal: Some(own), .. }) = Record::read(at)? else { return Ok(()) };
        let has_other_names = own.names.zip(source.names).is_some_and(|(ours, theirs)| ours != theirs);
        let has_other_attributes = own.digests.zip(source.digests).is_some_and(|(ours, theirs)| ours != theirs);
        let seal = match own.version {
            version if version >= source.version || own.is_unfinished || source.is_unfinished => return Ok(()),
            _ if (own.digests, own.names) == (source.digests, source.names) => source,
            // What the heal has not written, or had compared before, may be from before a lost write.
            0 if (has_other_names || has_other_attributes) && !source.is_unconfirmed => Seal { version: FIRST_VERSION, ..own },
            _ => return Ok(()),
        };
        self.write(at, &Record { seal: Some(seal), ..record })
    }

    /// Gives its gfid to a new object, which has no names and no extended attributes yet.
    pub fn create(&self, gfid: Gfid, at: At<'_>) -> Res<()> {
        if !self.is_on {
            return Record { gfid, seal: None, header: None }.write(at);
        }
        let (version, is_unfinished) = match self.stamp {
            Stamp::Operation(version) => (version, false),
            Stamp::Keep | Stamp::Unknown => self.rewrites().get(gfid).map_or((0, false), |version| (version, true)),
        };
        let stat = at.stat()?;
        let (digests, names) = (Some(compute(gfid, at, &stat, false)?), sys::is_dir(&stat).then_some(0));
        let header = Some(if sys::kind(&stat) == FileKind::File { new_header() } else { Vec::new() });
        self.write(at, &Record { gfid, seal: Some(Seal { version, is_unconfirmed: false, is_unfinished, digests, names }), header })?;
        self.versions.confirm(gfid, version);
        Ok(())
    }

    /// Runs a change of a directory's names. `difference` is the sum of those that it adds and removes if it succeeds.
    pub fn change_names<T>(&self, dir: &File, difference: u64, change: impl FnOnce() -> Res<T>) -> Res<T> {
        let at = At::Fd(dir);
        let Some(record @ Record { seal: Some(seal), .. }) = Record::read(at)? else { return change() };
        let returning = self.unbalanced().get(record.gfid);
        if returning.is_none() {
            Record { seal: Some(Seal { names: None, ..seal }), ..record.clone() }.write(at)?;
        }
        let result = change();
        if returning == Some(difference) && result.is_ok() {
            // The sum and the version cover this name already.
            self.unbalanced().put(record.gfid, 0);
            return result;
        }
        self.finish(at, record, result.is_ok().then(|| Seal { names: seal.names.map(|sum| sum ^ difference), ..seal }));
        result
    }

    /// The same for a rename. The two directories may be the same.
    pub fn move_names<T>(&self, [from, to]: [(Gfid, &File, u64); 2], change: impl FnOnce() -> Res<T>) -> Res<T> {
        if from.0 == to.0 {
            self.change_names(from.1, from.2 ^ to.2, change)
        } else {
            self.change_names(from.1, from.2, || self.change_names(to.1, to.2, change))
        }
    }

    /// Runs a change of the mode, the owner or extended attributes.
    pub fn change_attributes<T>(&self, at: At<'_>, change: impl FnOnce() -> Res<T>) -> Res<T> {
        let Some(record @ Record { gfid, seal: Some(seal), .. }) = Record::read(at)? else { return change() };
        let actual = || compute(gfid, at, &at.stat()?, true);
        let before = actual()?;
        Record { seal: Some(Seal { digests: None, ..seal }), ..record.clone() }.write(at)?;
        let (result, after) = (change(), actual()?);
        let digests = seal.digests.map(|recorded| {
            // A change that restores what is recorded has repaired it.
            let next =
                |part: fn(Digests) -> u32| part(recorded) ^ if part(after) == part(recorded) { 0 } else { part(before) ^ part(after) };
            Digests { rights: next(|d| d.rights), xattrs: next(|d| d.xattrs), layout: next(|d| d.layout), ..recorded }
        });
        self.finish(at, record, (before != after).then_some(Seal { digests, ..seal }));
        result
    }

    /// Records the `changed` seal, or else the old one again. If that fails, the part stays unknown.
    fn finish(&self, at: At<'_>, old: Record, changed: Option<Seal>) {
        let _ = if changed.is_some() { self.write_stamped(at, Record { seal: changed, ..old }) } else { old.write(at) };
    }

    pub fn touch(&self, at: At<'_>) -> Res<()> {
        Record::read(at)?.filter(|record| record.seal.is_some()).map_or(Ok(()), |record| self.write_stamped(at, record))
    }

    /// Stores a file's checksum header, which changes with its size. An empty one is none.
    pub fn set_header(&self, at: At<'_>, header: &[u8]) -> Res<()> {
        let set_apart = |header: &[u8]| match header {
            [] => sys::except(Errno::ENODATA, at.remove_xattr(XATTR_CHECKSUMS.as_bytes())).map(drop),
            _ => at.set_xattr(XATTR_CHECKSUMS.as_bytes(), header, 0),
        };
        let Some(Record { gfid, seal: Some(seal), header: old }) = Record::read(at)? else { return set_apart(header) };
        let fits = header.len() <= TAIL_BYTES;
        if !fits {
            set_apart(header)?;
        }
        self.write_stamped(at, Record { gfid, seal: Some(seal), header: fits.then(|| header.to_vec()) })?;
        if fits && old.is_none() { set_apart(&[]) } else { Ok(()) }
    }
}
