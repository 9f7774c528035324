//! The namespace as a heal sees and changes it: every name is checked against the index. [`crate::heal::HealStore`] specifies the calls.

use super::create::NewNode;
use super::foreign::{LOST_AND_FOUND, displace};
use super::index::{DirPlace, Index, Obj, leaf_path, limbo_path, orphan_path};
use super::{entry, far, query, remove};
use crate::heal::{NameEntry, Place, STRANGER};
use crate::store::check;
use crate::store::dir::durability::Durability;
use crate::store::dir::seal::{reindex, sealer::entry_hash};
use crate::store::dir::sys::{self, At, LIST_BYTES_MAX, Res, is_same_inode};
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Gfid, RENAME_NOREPLACE, if_any};
use bytes::Bytes;
use std::fs::File;
use std::sync::Arc;

impl From<DirPlace> for Place {
    fn from(place: DirPlace) -> Self {
        match place {
            DirPlace::At(parent, name) => Self::At { parent, name: name.into() },
            DirPlace::Limbo => Self::Limbo,
        }
    }
}

/// The entry's gfid is [`STRANGER`] unless the index has this very object.
pub fn lookup(index: &mut Index, parent: Gfid, dir: &File, path: &[u8]) -> Res<Option<NameEntry>> {
    let Some(stat) = sys::stat_opt(dir, path)? else { return Ok(None) };
    let (name, is_dir) = (far::name_of(path), sys::is_dir(&stat));
    let gfid = match entry::claimed_gfid(index, dir, path, stat)? {
        // The directory itself shows what its damaged index entry should say.
        Some(gfid) if is_dir && index.places(gfid) == Err(Errno::EIO) => {
            index.set_place(gfid, &[DirPlace::At(parent, name.to_vec())]).map(|()| gfid)?
        }
        Some(gfid) if is_dir && if_any(index.place(gfid))? == Some(DirPlace::At(parent, name.to_vec())) => gfid,
        Some(gfid) if !is_dir && index.indexed_leaf(gfid)?.is_some_and(|indexed| is_same_inode(&indexed, &stat)) => gfid,
        // A directory with two names is a corrupt file system, which can neither move nor remove one of them.
        Some(gfid) if is_dir && parent != STRANGER && self::stat(index, gfid).is_ok() && is_same_inode(&index.find(gfid)?.1, &stat) => {
            return Err(Errno::EIO);
        }
        Some(_) if parent != STRANGER => reindex::restore_entry(index, (parent, dir, path), is_dir)?.unwrap_or(STRANGER),
        _ => STRANGER,
    };
    Ok(Some(NameEntry { name: Bytes::copy_from_slice(name), gfid, is_dir }))
}

pub fn entries(index: &mut Index, gfid: Gfid, mut cookie: u64, max: usize) -> Res<(Vec<NameEntry>, u64)> {
    let (dir, mut entries) = (index.parent_dir(gfid)?, Vec::new());
    for raw in far::entries(gfid, &dir, cookie, LIST_BYTES_MAX) {
        let raw = raw?;
        if entries.len() >= max.max(1) {
            return Ok((entries, cookie));
        }
        cookie = raw.cookie;
        if !check::is_private(gfid, &raw.name) {
            let may_be_foreign = gfid == Gfid::ROOT && raw.name == LOST_AND_FOUND.as_bytes();
            entries.extend(lookup(index, gfid, &dir, &raw.name)?.filter(|entry| !may_be_foreign || entry.gfid != STRANGER));
        }
    }
    Ok((entries, 0))
}

pub fn stat(index: &mut Index, gfid: Gfid) -> Res<(Attr, Option<Place>)> {
    let (obj, stat) = index.find(gfid)?;
    let place = match obj {
        Obj::Leaf(_) => None,
        Obj::Dir(_) if gfid.is_top() => Some(Place::At { parent: gfid, name: Bytes::new() }),
        Obj::Dir(_) => {
            let verify = |index: &mut Index| {
                let place = index.place(gfid)?;
                let (dir, name) = resolve(index, gfid, &place)?;
                if is_same_inode(&sys::stat_at(&dir, &name)?, &stat) { Ok(place) } else { Err(Errno::ENOENT) }
            };
            // A cached descriptor stays valid when the directory is moved from outside, or the index loses it.
            Some(verify(index).inspect_err(|_| index.forget(gfid))?.into())
        }
    };
    Ok((sys::attr(gfid, &stat), place))
}

pub fn is_lost(index: &mut Index, gfid: Gfid, named: bool) -> Res<bool> {
    match index.indexed_leaf(gfid)? {
        Some(stat) => Ok(named || stat.st_nlink == 1),
        None => Ok(if_any(index.places(gfid))?.is_some() && if_any(stat(index, gfid))?.is_none()),
    }
}

pub fn create(index: &mut Index, durability: &mut Durability, gfid: Gfid, kind: FileKind, rdev: u64, target: &[u8]) -> Res<()> {
    let Some((_, stat)) = if_any(index.find(gfid))? else {
        durability.mark(&[gfid.bucket()])?;
        let created = NewNode::for_heal(gfid, kind, rdev, target).create_in_index(index, durability, None);
        // XFS refuses large device numbers with EINVAL, which a heal would take for a race and pass over.
        return created.map(drop).map_err(|e| if e == Errno::EINVAL { Errno::EOPNOTSUPP } else { e });
    };
    let is_same = match kind {
        _ if sys::kind(&stat) != kind => false,
        FileKind::Symlink => query::read_link(index, gfid)? == target,
        FileKind::CharDevice | FileKind::BlockDevice => sys::attr(gfid, &stat).rdev == rdev,
        _ => true,
    };
    if is_same { Ok(()) } else { Err(Errno::EEXIST) }
}

pub fn place_dir(index: &mut Index, durability: &mut Durability, gfid: Gfid, parent: Gfid, name: &[u8]) -> Res<Option<Place>> {
    check::name(parent, name)?;
    index.findings.forget_check(parent);
    check::new_node(gfid, FileKind::Dir, b"")?;
    let dir = index.parent_dir(parent)?;
    let (from, to) = (live_place(index, gfid)?, DirPlace::At(parent, name.to_vec()));
    if from.as_ref() == Some(&to) {
        return Ok(Some(to.into()));
    }
    let name = &*index.far.path_to_change(parent, name)?;
    match (sys::stat_opt(&dir, name)?, &from) {
        // The directory is there already, and only the index lacks it.
        (Some(stat), None) if At::Path(&dir, name).gfid()? == Some(gfid) && sys::is_dir(&stat) => {
            durability.mark(&[gfid.bucket(), parent.bucket()])?;
            index.forget(gfid);
            index.set_place(gfid, &[to])?;
        }
        (Some(_), _) => return Err(Errno::EEXIST),
        (None, Some(from)) => move_dir(index, durability, gfid, from, &to)?,
        (None, None) => {
            durability.mark(&[gfid.bucket(), parent.bucket()])?;
            index.forget(gfid);
            NewNode::for_heal(gfid, FileKind::Dir, 0, b"").create_dir(index, (parent, &dir, name))?;
            durability.syncs.new_names().add(gfid, parent, name);
        }
    }
    Ok(from.map(Place::from))
}

pub fn move_to_limbo(index: &mut Index, durability: &mut Durability, gfid: Gfid) -> Res<Place> {
    if gfid.is_top() {
        return Err(Errno::EINVAL);
    }
    let from = live_place(index, gfid)?.ok_or(Errno::ENOENT)?;
    if from != DirPlace::Limbo {
        move_dir(index, durability, gfid, &from, &DirPlace::Limbo)?;
    }
    Ok(from.into())
}

pub fn link(index: &mut Index, durability: &mut Durability, parent: Gfid, name: &[u8], gfid: Gfid) -> Res<()> {
    check::name(parent, name)?;
    let dir = index.parent_dir(parent)?;
    let name = &*index.far.path_to_change(parent, name)?;
    let (path, stat) = index.leaf(gfid)?;
    if At::Path(index.private(), &path).gfid()?.is_some_and(|other| other != gfid) {
        // After a lost write, the inode may be the file that had its number before.
        reindex::restore_gfid(index, gfid).map_err(|error| if error == Errno::ESTALE { Errno::ENOENT } else { error })?;
    }
    if let Some(existing) = sys::stat_opt(&dir, name)? {
        return if is_same_inode(&existing, &stat) { Ok(()) } else { Err(Errno::EEXIST) };
    }
    durability.mark(&[parent.bucket(), gfid.bucket()])?;
    if path == orphan_path(gfid) {
        index.restore_orphan(gfid)?;
    }
    index.sealer.change_names(&dir, entry_hash(name, gfid), || sys::link(index.private(), &leaf_path(gfid), &dir, name))?;
    index.held.forget(gfid);
    // A cached descriptor may be that of another inode which had this name.
    index.forget(gfid);
    index.findings.forget_check(parent);
    durability.syncs.new_names().add(gfid, parent, name);
    Ok(())
}

pub fn unlink(index: &mut Index, durability: &mut Durability, parent: Gfid, name: &[u8]) -> Res<()> {
    check::name(parent, name)?;
    let dir = index.parent_dir(parent)?;
    let name = &*index.far.path_to_change(parent, name)?;
    let Some(entry) = lookup(index, parent, &dir, name)? else { return Ok(()) };
    if entry.is_dir && entry.gfid != STRANGER {
        return Err(Errno::EISDIR);
    }
    durability.mark(&[parent.bucket(), entry.gfid.bucket()])?;
    if entry.gfid != STRANGER {
        note_unlinked(index, entry.gfid, parent, &entry.name);
        return index.sealer.change_names(&dir, entry_hash(name, entry.gfid), || sys::unlink(&dir, name));
    }
    rescue(index, durability, &dir, name, 0)?;
    // An interrupted mkdir leaves an empty directory.
    sys::rmdir(&dir, name).or_else(|_| displace(index, &dir, name))
}

pub fn remove(index: &mut Index, durability: &mut Durability, gfid: Gfid) -> Res<()> {
    if gfid.is_top() {
        return Err(Errno::ENOTEMPTY);
    }
    if let Some((path, stat)) = if_any(index.leaf(gfid))? {
        if stat.st_nlink > 1 {
            return Err(Errno::ENOTEMPTY);
        }
        durability.mark(&[gfid.bucket()])?;
        if path == orphan_path(gfid) { sys::unlink(index.private(), &path) } else { index.held.take(gfid, &path) }?;
    } else {
        if let Some(place) = live_place(index, gfid)? {
            durability.mark(&[gfid.bucket(), bucket_of(&place, gfid)])?;
            let (dir, name) = resolve_to_change(index, gfid, &place)?;
            index.sealer.change_names(&dir, entry_hash(&name, gfid), || sys::rmdir(&dir, &name))?;
            index.held.forget(gfid);
        }
        durability.mark(&[gfid.bucket()])?;
        index.remove_place(gfid)?;
    }
    remove::forget(index, durability, gfid);
    Ok(())
}

/// A directory's place; `None` if the index lacks it or the directory is not there.
fn live_place(index: &mut Index, gfid: Gfid) -> Res<Option<DirPlace>> {
    if_any(index.place(gfid).and_then(|place| stat(index, gfid).map(|_| place)))
}

/// A descriptor and a relative path for a directory's place.
pub fn resolve(index: &mut Index, gfid: Gfid, place: &DirPlace) -> Res<(Arc<File>, Vec<u8>)> {
    match place {
        DirPlace::Limbo => Ok((Arc::clone(index.private()), limbo_path(gfid))),
        DirPlace::At(parent, name) => Ok((index.dir(*parent)?, index.far.path(*parent, name)?.into())),
    }
}

/// The same for a place that the directory is about to take or leave.
fn resolve_to_change(index: &mut Index, gfid: Gfid, place: &DirPlace) -> Res<(Arc<File>, Vec<u8>)> {
    let DirPlace::At(parent, name) = place else { return resolve(index, gfid, place) };
    Ok((index.dir(*parent)?, index.far.path_to_change(*parent, name)?.into()))
}

fn note_unlinked(index: &mut Index, gfid: Gfid, parent: Gfid, name: &[u8]) {
    index.findings.known().remove(parent, name);
    let path = index.path_of(parent, name);
    index.held.note_unlinked(gfid, parent, path);
}

fn bucket_of(place: &DirPlace, gfid: Gfid) -> Bucket {
    if let DirPlace::At(parent, _) = place { parent.bucket() } else { gfid.bucket() }
}

fn move_dir(index: &mut Index, durability: &mut Durability, gfid: Gfid, from: &DirPlace, to: &DirPlace) -> Res<()> {
    let (from_dir, from_name) = resolve_to_change(index, gfid, from)?;
    let (to_dir, to_name) = resolve_to_change(index, gfid, to)?;
    durability.mark(&[gfid.bucket(), bucket_of(from, gfid), bucket_of(to, gfid)])?;
    index.set_place(gfid, &[to.clone(), from.clone()])?;
    let parent_of = |place: &DirPlace| if let DirPlace::At(parent, _) = place { *parent } else { STRANGER };
    let ends = [(parent_of(from), &*from_dir, entry_hash(&from_name, gfid)), (parent_of(to), &*to_dir, entry_hash(&to_name, gfid))];
    let moved = index.sealer.move_names(ends, || sys::rename(&from_dir, &from_name, &to_dir, &to_name, RENAME_NOREPLACE));
    match (from, to) {
        (DirPlace::At(parent, name), DirPlace::Limbo) => note_unlinked(index, gfid, *parent, name),
        _ => index.held.forget(gfid),
    }
    index.set_place(gfid, std::slice::from_ref(if moved.is_ok() { to } else { from }))?;
    if let DirPlace::At(parent, _) = to {
        durability.syncs.new_names().add(gfid, *parent, &to_name);
    }
    moved
}

/// Moves the volume's directories from below a foreign one to limbo. The volume's files lose their links there, which would count as
/// names; the index keeps them.
fn rescue(index: &mut Index, durability: &mut Durability, dir: &File, name: &[u8], depth: u32) -> Res<()> {
    const DEPTH_MAX: u32 = 256;
    if depth == DEPTH_MAX || !sys::is_dir(&sys::stat_at(dir, name)?) {
        return Ok(());
    }
    let inner = sys::open_dir(dir, name)?;
    for child in sys::list_all(&inner)? {
        if !sys::is_dir(&sys::stat_at(&inner, &child)?) {
            if lookup(index, STRANGER, &inner, &child)?.is_some_and(|entry| entry.gfid != STRANGER) {
                sys::unlink(&inner, &child)?;
            }
        } else if let Some(gfid) = At::Path(&inner, &child).gfid()?
            && live_place(index, gfid)?.is_none()
            && index.places(gfid).is_ok()
        {
            durability.mark(&[gfid.bucket()])?;
            index.set_place(gfid, &[DirPlace::Limbo])?;
            sys::rename(&inner, &child, index.private(), &limbo_path(gfid), RENAME_NOREPLACE)?;
        } else {
            rescue(index, durability, &inner, &child, depth + 1)?;
        }
    }
    Ok(())
}
