//! Lookups, listings and the other operations that only read metadata.

use super::index::{Index, Obj, leaf_path};
use super::pointer::pointer_at;
use super::{entry, far};
use crate::hints::for_each_subdir;
use crate::store::dir::seal::{check_lookup, sealer::entry_hash};
use crate::store::dir::sys::{self, At, Res};
use crate::store::dispatch::{changes, others};
use crate::store::{bits, check};
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{DirEntry, Errno, Fop, FopResult, Gfid, Reply, SEEK_DATA, SEEK_HOLE, StatFs};
use brickraft_vocabulary::pointer::Pointer;
use brickraft_vocabulary::project::XATTR_LABEL;
use bytes::Bytes;
use std::fs::File;
use std::sync::Arc;

/// What an entry costs in a listing beside its name, roughly as FUSE's dirent and direntplus.
const ENTRY_BYTES: usize = 24;
const ENTRY_PLUS_BYTES: usize = 152;
/// The longest listing of one reply, in bytes.
const LISTING_BYTES_MAX: usize = 1 << 20;

/// Most entries that a listing of `bytes` looks at.
pub fn entries_within(bytes: usize, plus: bool) -> usize {
    bytes.min(LISTING_BYTES_MAX) / if plus { ENTRY_PLUS_BYTES } else { ENTRY_BYTES } + 1
}

pub fn query(index: &mut Index, fop: &Fop) -> FopResult {
    match fop {
        Fop::Lookup { parent, name } => {
            check::name_of_query(*parent, name)?;
            let dir = index.hint(*parent).map_or_else(|| index.parent_dir(*parent), Ok)?;
            let name = &*index.far.path(*parent, name)?;
            let found = entry::shown(index, (*parent, &dir, name), true)?;
            check_lookup(index, *parent, far::name_of(name), found.map(|(gfid, _)| gfid));
            let (gfid, stat) = found.ok_or(Errno::ENOENT)?;
            if sys::is_dir(&stat) {
                index.add_hint(&dir, name, gfid);
            }
            Ok(match pointer_at(&dir, name, &stat)? {
                Some(Pointer { to, kind }) => Reply::Pointer { pointer: gfid, to, kind },
                None => Reply::Attr(sys::attr(gfid, &stat)),
            })
        }
        Fop::GetAttr { gfid } => {
            index.find_hinted(*gfid).map_or_else(|| index.attr(*gfid), |(_, stat)| Ok(sys::attr(*gfid, &stat))).map(Reply::Attr)
        }
        Fop::Open { gfid, .. } => index.attr(*gfid).map(Reply::Attr),
        Fop::Release { .. } => Ok(Reply::Done),
        Fop::ReadLink { gfid } => read_link(index, *gfid).map(Reply::Data),
        Fop::ReadDir { gfid, cookie, bytes, plus } => {
            let (Obj::Dir(dir), _) = index.find_hinted(*gfid).map_or_else(|| index.find(*gfid), Ok)? else {
                return Err(Errno::ENOTDIR);
            };
            let listing = read_dir(index, *gfid, &dir, *cookie, *bytes as usize, *plus);
            for_each_subdir(fop, &listing, |_, name, subdir| index.add_hint(&dir, name, subdir));
            listing
        }
        Fop::StatFs => stat_fs(index),
        Fop::GetXattr { gfid, name } => {
            if check::is_private_xattr(name) {
                return Err(Errno::ENODATA);
            }
            check::xattr(name, b"")?;
            Ok(Reply::Data(get_xattr(index, *gfid, name)?.into()))
        }
        Fop::ListXattr { gfid } => {
            let (obj, _) = index.find(*gfid)?;
            let mut out = Vec::new();
            for name in obj.at(index.private()).list_xattr()?.iter().filter(|n| !check::is_private_xattr(n) && !is_local_xattr(n)) {
                out.extend_from_slice(name);
                out.push(0);
            }
            Ok(Reply::Data(out.into()))
        }
        Fop::Lseek { gfid, offset, whence } => {
            let hole = match *whence {
                SEEK_DATA => false,
                SEEK_HOLE => true,
                _ => return Err(Errno::EINVAL),
            };
            let file = index.file(*gfid)?;
            sys::seek(&file, *offset, hole).map(Reply::Offset)
        }
        changes!() | others!() | Fop::Objects { .. } | Fop::Inspect { .. } => Err(Errno::EINVAL),
    }
}

pub fn get_xattr(index: &mut Index, gfid: Gfid, name: &[u8]) -> Res<Vec<u8>> {
    if let Some((file, _)) = index.linked_file(gfid) {
        return At::Fd(&file).get_xattr(name);
    }
    // Most objects are files in the index, and need no search.
    match index.cached_dir(gfid).is_none().then(|| At::Path(index.private(), &leaf_path(gfid)).get_xattr(name)) {
        None | Some(Err(Errno::ENOENT)) => index.find(gfid)?.0.at(index.private()).get_xattr(name),
        Some(value) => value,
    }
}

fn read_dir(index: &mut Index, gfid: Gfid, dir: &Arc<File>, cookie: u64, bytes: usize, plus: bool) -> FopResult {
    let bytes = bytes.min(LISTING_BYTES_MAX);
    let (mut entries, mut used, mut sum) = (Vec::<DirEntry>::new(), 0, 0);
    for raw in far::entries(gfid, dir, cookie, bytes) {
        let raw = raw?;
        if check::is_private(gfid, &raw.name) {
            continue;
        }
        let name_bytes = far::name_of(&raw.name).len();
        let cost = name_bytes + if plus { ENTRY_PLUS_BYTES } else { ENTRY_BYTES };
        if !entries.is_empty() && used + cost > bytes {
            index.findings.listed((gfid, dir), (cookie, entries.last().map(|entry| entry.cookie)), sum);
            return Ok(Reply::Entries { entries, end: false });
        }
        // What vanished meanwhile, or is not ours, is left out.
        if let Some((id, stat)) = entry::shown(index, (gfid, dir, &raw.name), plus)? {
            index.sealer.is_on.then(|| index.findings.known().insert(gfid, far::name_of(&raw.name), Some(id)));
            let (gfid, kind, attr) = match pointer_at(dir, &raw.name, &stat)? {
                Some(Pointer { to, kind }) => (to, kind, None),
                None => (id, sys::kind(&stat), plus.then(|| sys::attr(id, &stat))),
            };
            sum ^= entry_hash(&raw.name, id);
            let mut name = raw.name;
            name.drain(..name.len() - name_bytes);
            entries.push(DirEntry { cookie: raw.cookie, name: name.into(), gfid, kind, attr });
            used += cost;
        }
    }
    index.findings.listed((gfid, dir), (cookie, None), sum);
    Ok(Reply::Entries { entries, end: true })
}

/// See [`crate::store::BrickStore::bare_entries`].
pub fn bare_entries(index: &mut Index, gfid: Gfid, entries: &[DirEntry]) -> Bytes {
    let Ok(dir) = index.hinted_dir(gfid) else { return Bytes::new() };
    let is_bare = |path: &[u8]| At::Path(&dir, path).has_only(|name| check::is_private_xattr(name) || name == XATTR_LABEL);
    bits(entries, |entry| index.far.path(gfid, &entry.name).is_ok_and(|path| is_bare(&path)))
}

fn stat_fs(index: &Index) -> FopResult {
    let s = sys::stat_vfs(index.root())?;
    let half = |n: u64| u32::try_from(n).unwrap_or(u32::MAX);
    Ok(Reply::StatFs(StatFs {
        blocks: s.f_blocks,
        bfree: s.f_bfree,
        bavail: s.f_bavail,
        files: s.f_files,
        ffree: s.f_ffree,
        bsize: half(s.f_bsize),
        frsize: half(s.f_frsize),
        namelen: half(s.f_namemax),
    }))
}

pub fn read_link(index: &mut Index, gfid: Gfid) -> Res<Bytes> {
    let (Obj::Leaf(path), _) = index.find(gfid)? else { return Err(Errno::EINVAL) };
    Ok(sys::readlink(index.private(), &path)?.into())
}
