//! From a name to the object. An entry's gfid counts if its seal or the index confirms it.

use super::Entry;
use super::far::name_of;
use super::index::{DirPlace, Index, leaf_path, open_bucket, parse_name};
use crate::store::dir::seal::reindex::{SEARCHED_MAX, restore_gfid};
use crate::store::dir::seal::{digests, record::Record};
use crate::store::dir::sys::{self, At, Res};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, if_any};
use brickraft_vocabulary::pointer::parse_far_name;
use rustix::fs::Stat;
use std::fs::File;

/// What an entry says about itself.
struct Found {
    record: Record,
    stat: Stat,
    /// Its seal confirms its gfid.
    is_proven: bool,
}

/// The object with this name; `None` if there is none, or a foreign one.
pub fn object(index: &mut Index, entry @ (_, dir, name): Entry<'_>) -> Res<Option<(Gfid, Stat)>> {
    identify(index, entry, sys::stat_opt(dir, name)?)
}

/// As [`object`], for a caller that has the name's `stat` already.
pub fn identify(index: &mut Index, entry: Entry<'_>, stat: Option<Stat>) -> Res<Option<(Gfid, Stat)>> {
    Ok(verify(index, entry, stat)?.map(|found| (found.record.gfid, found.stat)))
}

/// As [`object`], for one that a client gets. `with_attr` it also verifies a file's size.
pub fn shown(index: &mut Index, entry @ (_, dir, name): Entry<'_>, with_attr: bool) -> Res<Option<(Gfid, Stat)>> {
    let Some(Found { record, stat, .. }) = verify(index, entry, sys::stat_opt(dir, name)?)? else { return Ok(None) };
    let (gfid, has_size) = (record.gfid, with_attr && sys::kind(&stat) == FileKind::File);
    // An unreadable header fails the file's reads, not its directory's listing.
    let recorded = if has_size { record.size(At::Path(dir, name)).unwrap_or_default() } else { None };
    if recorded.is_some_and(|size| size != stat.st_size.cast_unsigned()) {
        index.findings.note_resized(gfid);
    }
    Ok(Some((gfid, stat)))
}

/// The gfid in an entry's attribute, for a repair that verifies it by itself.
pub fn claimed_gfid(index: &Index, dir: &File, name: &[u8], stat: Stat) -> Res<Option<Gfid>> {
    Ok(read(index, dir, name, stat)?.map(|found| found.record.gfid))
}

/// A gfid that nothing confirms is left to a repair of the directory. One that is certainly wrong is replaced from the index, or else
/// makes the entry foreign.
fn verify(index: &mut Index, entry @ (parent, dir, name): Entry<'_>, stat: Option<Stat>) -> Res<Option<Found>> {
    let Some(found) = stat.map(|stat| read(index, dir, name, stat)).transpose()?.flatten() else { return Ok(None) };
    let (gfid, stat) = (found.record.gfid, found.stat);
    if found.is_proven || leads_to(index, gfid, entry, &stat) {
        return Ok(Some(found));
    }
    index.findings.note(parent);
    let is_taken = index.find(gfid).is_ok_and(|(_, owner)| !sys::is_same_inode(&owner, &stat));
    if !is_taken && !digests::has_wrong_identity(At::Path(dir, name), &stat)? {
        return Ok(Some(found));
    }
    let Some(indexed) = search_index(index, entry, &stat)? else { return Ok(None) };
    sys::except(Errno::ESTALE, restore_gfid(index, indexed))?;
    Ok(read(index, dir, name, stat)?.filter(|found| found.record.gfid == indexed))
}

/// Whether the index has this gfid for the object that has this name and `stat`.
fn leads_to(index: &Index, gfid: Gfid, (parent, _, name): Entry<'_>, stat: &Stat) -> bool {
    if sys::is_dir(stat) {
        index.places(gfid).is_ok_and(|places| places.contains(&DirPlace::At(parent, name_of(name).to_vec())))
    } else {
        index.leaf(gfid).is_ok_and(|(_, indexed)| sys::is_same_inode(&indexed, stat))
    }
}

/// The gfid that the index has for an entry. A name in `far` contains it, and other objects are created in their directory's bucket.
fn search_index(index: &Index, entry @ (parent, _, name): Entry<'_>, stat: &Stat) -> Res<Option<Gfid>> {
    if let Some((gfid, _)) = parse_far_name(name_of(name)).filter(|_| parent == Gfid::FAR) {
        return Ok(leads_to(index, gfid, entry, stat).then_some(gfid));
    }
    let Some(bucket) = open_bucket(index.private(), parent.bucket())? else { return Ok(None) };
    for indexed in sys::entries(&bucket, 0, sys::LIST_BYTES_MAX).take(SEARCHED_MAX) {
        let name = indexed?.name;
        let gfid = parse_name(&name).filter(|_| name.ends_with(b".dir") == sys::is_dir(stat));
        if gfid.is_some_and(|gfid| leads_to(index, gfid, entry, stat)) {
            return Ok(gfid);
        }
    }
    Ok(None)
}

/// A file whose link in the index was lost gets it back.
fn read(index: &Index, dir: &File, name: &[u8], mut stat: Stat) -> Res<Option<Found>> {
    let at = At::Path(dir, name);
    let Some(record @ Record { gfid, seal, .. }) = if_any(Record::read(at))?.flatten() else { return Ok(None) };
    let is_broken = digests::contradict(&record, at, &stat, false);
    if is_broken || index.sealer.has_lost_write(&record) {
        index.findings.note(gfid);
    }
    if stat.st_nlink == 1 && !sys::is_dir(&stat) {
        stat = match index.in_bucket(gfid, |private| sys::link(dir, name, private, &leaf_path(gfid))) {
            Ok(()) => sys::stat_at(dir, name)?,
            // The index has another object under this gfid: this one is a copy that somebody made.
            Err(Errno::EEXIST) => return Ok(None),
            Err(e) => return Err(e),
        };
    }
    Ok(Some(Found { record, stat, is_proven: !is_broken && seal.is_some_and(|seal| seal.digests.is_some()) }))
}
