//! The index and the seals both say which object has a gfid, so each can restore the other.

use super::digests;
use super::record::{BROKEN, Record};
use crate::heal::STRANGER;
use crate::store::dir::namespace::index::{DirPlace, Index, leaf_path, open_bucket, parse_name};
use crate::store::dir::namespace::{Entry, far::name_of, foreign::has_objects, repair};
use crate::store::dir::sys::{self, At, Res};
use crate::store::{XATTR_GFID, check};
use brickraft_vocabulary::fop::{Errno, Gfid, if_any};
use std::fs::File;

/// Entries of a bucket that are searched for a damaged name.
pub const SEARCHED_MAX: usize = 1 << 16;
/// The sweep removes it after the rebuild.
const REBUILD_REQUEST: &[u8] = b"tmp/reindex";

/// The gfid in an object's record, if its seal confirms that.
fn sealed_gfid(at: At<'_>) -> Res<Option<Gfid>> {
    let (record, stat) = (Record::read(at)?, at.stat()?);
    let is_whole =
        |record: &Record| record.seal.is_some_and(|seal| seal.digests.is_some()) && !digests::contradict(record, at, &stat, false);
    Ok(record.filter(is_whole).map(|record| record.gfid))
}

/// An index entry whose name is damaged would count as one of the file's names. It is no gfid any more, or differs from this one in a byte.
fn remove_misnamed_link(index: &Index, gfid: Gfid) -> Res<()> {
    let (bucket, (_, stat)) = (open_bucket(index.private(), gfid.bucket())?.ok_or(Errno::ENOENT)?, index.leaf(gfid)?);
    for entry in sys::entries(&bucket, 0, sys::LIST_BYTES_MAX).take(SEARCHED_MAX) {
        let name = entry?.name;
        let is_similar = |other: Gfid| other.0.iter().zip(gfid.0).filter(|(a, b)| *a != b).count() == 1;
        if parse_name(&name).is_none_or(is_similar) && sys::is_same_inode(&sys::stat_at(&bucket, &name)?, &stat) {
            return sys::unlink(&bucket, &name);
        }
    }
    Ok(())
}

/// Enters a sealed object that the index has lost. Returns its gfid if it did.
pub fn restore_entry(index: &mut Index, (parent, dir, path): Entry<'_>, is_dir: bool) -> Res<Option<Gfid>> {
    let Some(gfid) = sealed_gfid(At::Path(dir, path))?.filter(|gfid| repair::stat(index, *gfid).err() == Some(Errno::ENOENT)) else {
        return Ok(None);
    };
    enter(index, (parent, dir, path), gfid, is_dir).map(|()| Some(gfid))
}

/// Has the next start rebuild an index that has lost a part. Lookups may have entered some of its objects again since.
pub fn request_rebuild(index: &Index) {
    if let Err(error) = sys::except(Errno::EEXIST, sys::mkdir(index.private(), REBUILD_REQUEST)) {
        tracing::warn!(path = %index.path().display(), %error, "cannot record that the index has lost a part");
    }
}

/// Enters all sealed objects if the index is empty or has lost a part. What cannot be read is left to a repair.
pub fn rebuild_if_needed(index: &mut Index, index_dir: &File) {
    const PAGE: usize = 1024;
    let is_needed = sys::entries(index_dir, 0, 0).next().is_none() || sys::stat_at(index.private(), REBUILD_REQUEST).is_ok();
    let mut pending = if is_needed { vec![(Gfid::ROOT, 0), (Gfid::FAR, 0)] } else { Vec::new() };
    while let Some((dir, cookie)) = pending.pop() {
        match repair::entries(index, dir, cookie, PAGE) {
            Ok((entries, next)) => {
                pending.extend((next != 0).then_some((dir, next)));
                pending.extend(entries.iter().filter(|entry| entry.is_dir && entry.gfid != STRANGER).map(|entry| (entry.gfid, 0)));
            }
            Err(error) => tracing::warn!(path = %index.path().display(), %dir, %error, "cannot list a directory to rebuild the index"),
        }
    }
}

/// As [`restore_entry`], for an open directory, and for those above it.
pub fn restore_open_dir(index: &mut Index, dir: &File) -> Res<()> {
    let (above, stat) = (sys::open_dir(dir, b"..")?, sys::stat_fd(dir)?);
    let parent = sealed_gfid(At::Fd(dir))?.and(At::Fd(&above).gfid()?).ok_or(Errno::ENOENT)?;
    if if_any(index.dir(parent))?.is_none() {
        restore_open_dir(index, &above)?;
    }
    let above = index.dir(parent)?;
    for entry in sys::entries(&*above, 0, sys::LIST_BYTES_MAX).take(SEARCHED_MAX) {
        let name = entry?.name;
        if sys::is_same_inode(&sys::stat_at(&above, &name)?, &stat) {
            return restore_entry(index, (parent, &above, &name), true).map(drop);
        }
    }
    Ok(())
}

fn enter(index: &mut Index, (parent, dir, path): Entry<'_>, gfid: Gfid, is_dir: bool) -> Res<()> {
    index.forget(gfid);
    index.findings.has_restored = true;
    if is_dir {
        return index.set_place(gfid, &[DirPlace::At(parent, name_of(path).to_vec())]);
    }
    index.in_bucket(gfid, |private| sys::link(dir, path, private, &leaf_path(gfid)))?;
    remove_misnamed_link(index, gfid)
}

/// See [`SealCall::Reindex`](crate::store::seals::SealCall::Reindex). The other brick stands in for a seal.
pub fn restore_confirmed(index: &mut Index, parent: Gfid, name: &[u8], gfid: Gfid) -> Res<bool> {
    check::name(parent, name)?;
    let (dir, path) = (index.parent_dir(parent)?, index.far.path(parent, name)?.into_owned());
    let at = At::Path(&dir, &path);
    let (claimed, stat) = (at.gfid()?, at.stat()?);
    let is_indexed = match index.indexed_leaf(gfid)? {
        Some(leaf) => sys::is_same_inode(&leaf, &stat),
        None => sys::is_dir(&stat) && index.places(gfid) == Ok(vec![DirPlace::At(parent, name.to_vec())]),
    };
    match claimed {
        Some(claimed) if claimed == gfid && repair::stat(index, gfid).err() == Some(Errno::ENOENT) => {
            enter(index, (parent, &dir, &path), gfid, sys::is_dir(&stat))?
        }
        _ if claimed != Some(gfid) && is_indexed && !index.sealer.is_on => Record { gfid, seal: None, header: None }.write(at)?,
        _ => return Ok(false),
    }
    index.findings.has_restored = true;
    Ok(true)
}

/// Gives the root its gfid back, with a broken seal where there are seals. Otherwise the brick would count as emptied for ever.
/// A copy that was made without any gfids is left alone.
pub fn restore_root(index: &Index) -> Res<()> {
    let at = At::Fd(index.root());
    let has_attribute = || sys::except(Errno::ENODATA, at.get_xattr(XATTR_GFID.as_bytes())).map(|value| value.is_some());
    if at.gfid()? == Some(Gfid::ROOT) || !(has_attribute()? || has_objects(index.root(), 0)) {
        return Ok(());
    }
    let is_sealed = Record::read(At::Fd(index.far.dir()))?.is_some_and(|far| far.seal.is_some());
    Record { gfid: Gfid::ROOT, seal: is_sealed.then_some(BROKEN), header: None }.write(at)
}

/// For an index entry whose object lacks that gfid. `ESTALE`: it was the entry that was wrong, and it is gone. Otherwise the object
/// gets its gfid back, with a broken seal where there are seals.
pub fn restore_gfid(index: &mut Index, gfid: Gfid) -> Res<()> {
    let (dir, path, is_dir) = match if_any(index.leaf(gfid))? {
        Some((path, _)) => (index.private().clone(), path, false),
        None => index.place(gfid).and_then(|place| repair::resolve(index, gfid, &place)).map(|(dir, path)| (dir, path, true))?,
    };
    let at = At::Path(&dir, &path);
    let (claimed, stat) = (at.gfid()?, at.stat()?);
    // Without seals, nothing would show later that a directory without a gfid was made by hand.
    if sys::is_dir(&stat) != is_dir || claimed == Some(gfid) || (is_dir && claimed.is_none() && !index.sealer.is_on) {
        return Ok(());
    }
    let owner = claimed.map(|other| if_any(index.find(other))).transpose()?.flatten().map(|(_, other)| sys::is_same_inode(&other, &stat));
    match (owner, sealed_gfid(at)?) {
        (Some(false), _) | (None, None) => {
            index.findings.has_restored = true;
            return Record { gfid, seal: index.sealer.is_on.then_some(BROKEN), header: None }.write(at);
        }
        // Another directory has taken its name.
        _ if is_dir => return Ok(()),
        (Some(true), _) => sys::unlink(&dir, &path)?,
        (None, Some(right)) => index.in_bucket(right, |private| sys::rename(private, &path, private, &leaf_path(right), 0))?,
    }
    index.forget(gfid);
    index.findings.has_restored = true;
    Err(Errno::ESTALE)
}
