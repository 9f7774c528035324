//! Queries.

use super::DirStore;
use super::handles::{Obj, leaf_path};
use super::pointer::pointer_at;
use super::sys::{self, At, Res};
use crate::hints::for_each_subdir;
use crate::store::above::{ABOVE, above};
use crate::store::objects::objects;
use crate::store::{bits, check};
use brickraft_vocabulary::acl::is_xfs_alias;
use brickraft_vocabulary::fop::{Attr, DirEntry, Errno, Fop, FopResult, Gfid, Reply, SEEK_DATA, SEEK_HOLE, StatFs};
use brickraft_vocabulary::pointer::Pointer;
use brickraft_vocabulary::project::XATTR_LABEL;
use bytes::Bytes;
use rustix::fs::Stat;
use std::fs::File;

/// What an entry costs in a listing beside its name, roughly as FUSE's dirent and direntplus.
const ENTRY_BYTES: usize = 24;
const ENTRY_PLUS_BYTES: usize = 152;
/// The longest listing of one reply, in bytes.
const LISTING_BYTES_MAX: usize = 1 << 20;

/// Most entries that a listing of `bytes` looks at.
pub(super) fn entries_within(bytes: usize, plus: bool) -> usize {
    bytes.min(LISTING_BYTES_MAX) / if plus { ENTRY_PLUS_BYTES } else { ENTRY_BYTES } + 1
}

impl DirStore {
    pub(super) fn run_query(&mut self, fop: &Fop) -> FopResult {
        match fop {
            Fop::Lookup { parent, name } if name == ABOVE => above(self, *parent),
            Fop::Objects { first, last, after } => objects(self, (*first, *last), *after),
            Fop::Inspect { gfid, query } => crate::heal::inspect(self, *gfid, *query),
            Fop::Lookup { parent, name } => {
                check::name_of_query(*parent, name)?;
                let dir = self.directory(*parent).map_err(|e| self.parent_error(*parent, e))?;
                let (gfid, stat) = self.entry(&dir, name)?.ok_or(Errno::ENOENT)?;
                if sys::is_dir(&stat) {
                    self.handles.add_hint(&dir, name, gfid);
                }
                Ok(match pointer_at(&dir, name, &stat)? {
                    Some(Pointer { to, kind }) => Reply::Pointer { pointer: gfid, to, kind },
                    None => Reply::Attr(sys::attr(gfid, &stat)),
                })
            }
            Fop::GetAttr { gfid } => self
                .handles
                .find_hinted(*gfid)
                .map_or_else(|| self.attr_of(*gfid), |(_, stat)| Ok(sys::attr(*gfid, &stat)))
                .map(Reply::Attr),
            Fop::Open { gfid, .. } => self.attr_of(*gfid).map(Reply::Attr),
            Fop::Release { .. } => Ok(Reply::Done),
            Fop::ReadLink { gfid } => {
                let (obj, _) = self.find(*gfid)?;
                match obj {
                    Obj::Dir(_) => Err(Errno::EINVAL),
                    Obj::Leaf(path) => Ok(Reply::Data(sys::readlink(&self.handles.private, &path)?.into())),
                }
            }
            Fop::ReadDir { gfid, cookie, bytes, plus } => {
                let (Obj::Dir(dir), _) = self.handles.find_hinted(*gfid).map_or_else(|| self.find(*gfid), Ok)? else {
                    return Err(Errno::ENOTDIR);
                };
                let listing = self.read_dir(*gfid, &dir, *cookie, *bytes as usize, *plus);
                for_each_subdir(fop, &listing, |_, name, subdir| self.handles.add_hint(&dir, name, subdir));
                listing
            }
            Fop::StatFs => self.stat_fs(),
            Fop::GetXattr { gfid, name } => {
                if check::is_private_xattr(name) {
                    return Err(Errno::ENODATA);
                }
                check::xattr(name, b"")?;
                Ok(Reply::Data(self.get_xattr(*gfid, name)?.into()))
            }
            Fop::ListXattr { gfid } => {
                let (obj, _) = self.find(*gfid)?;
                let mut out = Vec::new();
                for name in obj.at(&self.handles.private).list_xattr()?.iter().filter(|n| !check::is_private_xattr(n) && !is_xfs_alias(n)) {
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
                let file = self.file(*gfid)?;
                sys::seek(&file, *offset, hole).map(Reply::Offset)
            }
            _ => Err(Errno::EINVAL),
        }
    }

    pub(super) fn get_xattr(&mut self, gfid: Gfid, name: &[u8]) -> Res<Vec<u8>> {
        if let Some((file, _)) = self.handles.linked_file(gfid) {
            return At::Fd(&file).get_xattr(name);
        }
        // Most objects are files in the index, and need no search.
        match self.handles.cached_dir(gfid).is_none().then(|| At::Path(&self.handles.private, &leaf_path(gfid)).get_xattr(name)) {
            None | Some(Err(Errno::ENOENT)) => self.find(gfid)?.0.at(&self.handles.private).get_xattr(name),
            Some(value) => value,
        }
    }

    pub(super) fn find(&mut self, gfid: Gfid) -> Res<(Obj, Stat)> {
        self.handles.find(gfid, self.has_orphans)
    }

    /// A regular file, as the brick keeps it open. Others only read by it.
    ///
    /// # Errors
    /// `ENOENT`, `EISDIR`, `EINVAL`, or the disk's.
    pub fn file(&mut self, gfid: Gfid) -> Result<std::sync::Arc<File>, Errno> {
        self.handles.file(gfid, self.has_orphans)
    }

    /// A directory, as the brick keeps it open for listings.
    ///
    /// # Errors
    /// `ENOENT`, or the disk's.
    pub fn directory(&mut self, gfid: Gfid) -> Result<std::sync::Arc<File>, Errno> {
        self.handles.hint(gfid).map_or_else(|| self.handles.dir(gfid), Ok)
    }

    pub(super) fn attr_of(&mut self, gfid: Gfid) -> Res<Attr> {
        let stat = self.handles.linked_file(gfid).map_or_else(|| self.find(gfid).map(|(_, stat)| stat), |(_, stat)| Ok(stat))?;
        Ok(sys::attr(gfid, &stat))
    }

    /// A parent that is not a directory is `ENOTDIR`, not `ENOENT`.
    pub(super) fn parent_error(&self, parent: Gfid, e: Errno) -> Errno {
        if e == Errno::ENOENT && self.handles.leaf(parent, self.has_orphans).is_ok() { Errno::ENOTDIR } else { e }
    }

    /// What stands under a name: `None` when nothing does, or nothing of ours. A file whose link in the index
    /// was lost gets it back.
    pub(super) fn entry(&mut self, dir: &File, name: &[u8]) -> Res<Option<(Gfid, Stat)>> {
        self.identify(dir, name, sys::stat_opt(dir, name)?)
    }

    /// As [`Self::entry`], for a caller that has the name's `stat` already.
    pub(super) fn identify(&mut self, dir: &File, name: &[u8], stat: Option<Stat>) -> Res<Option<(Gfid, Stat)>> {
        let Some(stat) = stat else { return Ok(None) };
        let gfid = match At::Path(dir, name).gfid() {
            Ok(Some(gfid)) => gfid,
            Ok(None) | Err(Errno::ENOENT) => return Ok(None),
            Err(e) => return Err(e),
        };
        if stat.st_nlink == 1 && !sys::is_dir(&stat) {
            let path = leaf_path(gfid);
            return match self.handles.in_bucket(gfid, |private| sys::link(dir, name, private, &path)) {
                Ok(()) => Ok(Some((gfid, sys::stat_at(dir, name)?))),
                // The index has another object under this gfid: this one is a copy that somebody made.
                Err(Errno::EEXIST) => Ok(None),
                Err(e) => Err(e),
            };
        }
        Ok(Some((gfid, stat)))
    }

    fn read_dir(&mut self, gfid: Gfid, dir: &File, cookie: u64, bytes: usize, plus: bool) -> FopResult {
        let bytes = bytes.min(LISTING_BYTES_MAX);
        let (mut entries, mut used, mut at) = (Vec::new(), 0, cookie);
        loop {
            let batch = sys::list(dir, at, bytes)?;
            if batch.is_empty() {
                return Ok(Reply::Entries { entries, end: true });
            }
            for raw in batch {
                at = raw.cookie;
                if raw.name.is_empty() || check::is_private(gfid, &raw.name) {
                    continue;
                }
                let cost = raw.name.len() + if plus { ENTRY_PLUS_BYTES } else { ENTRY_BYTES };
                if !entries.is_empty() && used + cost > bytes {
                    return Ok(Reply::Entries { entries, end: false });
                }
                // What vanished meanwhile, or is not ours, is left out.
                if let Some((id, stat)) = self.entry(dir, &raw.name)? {
                    let (gfid, kind, attr) = match pointer_at(dir, &raw.name, &stat)? {
                        Some(Pointer { to, kind }) => (to, kind, None),
                        None => (id, sys::kind(&stat), plus.then(|| sys::attr(id, &stat))),
                    };
                    entries.push(DirEntry { cookie: raw.cookie, name: raw.name.into(), gfid, kind, attr });
                    used += cost;
                }
            }
        }
    }

    /// See [`crate::store::BrickStore::bare_entries`].
    pub(super) fn bare(&mut self, dir: Gfid, entries: &[DirEntry]) -> Bytes {
        let Ok(dir) = self.directory(dir) else { return Bytes::new() };
        bits(entries, |entry| At::Path(&dir, &entry.name).has_only(|name| check::is_private_xattr(name) || name == XATTR_LABEL))
    }

    fn stat_fs(&self) -> FopResult {
        let s = sys::stat_vfs(&self.handles.root)?;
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

    /// A symbolic link's text, for heal.
    pub(super) fn text_of(&mut self, gfid: Gfid) -> Res<Bytes> {
        match self.run_query(&Fop::ReadLink { gfid })? {
            Reply::Data(text) => Ok(text),
            _ => Err(Errno::EIO),
        }
    }
}
