//! Changes of an object: attributes, size, space, extended attributes.

use super::index::Index;
use super::pointer::refuse_pointer;
use crate::store::dir::durability::{Durability, content::set_xattr_over_signature};
use crate::store::dir::sys::{self, Res};
use crate::store::{check, extents};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Gfid, SetAttr, TimeSpec};

/// The modes that are handed to the file system: keep size, punch hole, collapse, zero, insert, unshare.
const FALLOC_KNOWN: u32 = 1 | 2 | 8 | 16 | 32 | 64;

/// The size first, since it alone can be refused for the caller's fault; then owner (which clears set-id
/// bits, as chown(2) does), mode, times.
pub fn set_attr(index: &mut Index, durability: &mut Durability, gfid: Gfid, set: &SetAttr, time: TimeSpec) -> Res<Attr> {
    let (obj, stat) = index.find(gfid)?;
    if set.size.is_some() {
        match sys::kind(&stat) {
            FileKind::File => {}
            FileKind::Dir => return Err(Errno::EISDIR),
            _ => return Err(Errno::EINVAL),
        }
    }
    check::set_attr(sys::kind(&stat), set)?;
    refuse_pointer(index, gfid, &stat, set.uid, set.gid)?;
    // The end of a file that is cut is written over.
    if set.size.is_some() {
        durability.mark_for_data(gfid)?
    } else {
        durability.note(&[gfid.bucket()])?
    }
    let mut mtime = set.mtime;
    if let Some(size) = set.size {
        let file = index.file(gfid)?;
        if size == 0 {
            durability.content.unsign_journaled(gfid, &file)?;
        } else {
            durability.unsign_file(gfid, &file)?;
        }
        sys::truncate(&file, size)?;
        mtime = mtime.or(Some(time));
    }
    let open = index.linked_file(gfid);
    let at = open.as_ref().map_or_else(|| obj.at(index.private()), |(file, _)| sys::At::Fd(file));
    let changes_owner = set.uid.is_some() || set.gid.is_some();
    if changes_owner || set.mode.is_some() {
        index.sealer.change_attributes(at, || {
            if changes_owner {
                at.chown(set.uid, set.gid)?;
            }
            set.mode.map_or(Ok(()), |mode| at.chmod(mode))
        })?;
    }
    if set.atime.is_some() || mtime.is_some() {
        at.set_times(set.atime, mtime)?;
    }
    Ok(sys::attr(gfid, &at.stat()?))
}

pub fn fallocate(index: &mut Index, durability: &mut Durability, gfid: Gfid, offset: u64, len: u64, mode: u32, time: TimeSpec) -> Res<()> {
    if mode & !FALLOC_KNOWN != 0 {
        return Err(Errno::EOPNOTSUPP);
    }
    let file = index.file(gfid)?;
    durability.mark_for_data(gfid)?;
    durability.unsign_file(gfid, &file)?;
    sys::point();
    extents::fallocate(&file, mode, offset, len)?;
    // File systems touch the mtime in every mode, by their own clock.
    index.find(gfid)?.0.at(index.private()).set_times(None, Some(time))
}

pub fn set_xattr(index: &mut Index, durability: &mut Durability, gfid: Gfid, name: &[u8], value: &[u8], flags: u32) -> Res<()> {
    check::xattr(name, value)?;
    let obj = index.find(gfid)?.0;
    durability.note(&[gfid.bucket()])?;
    let at = obj.at(index.private());
    index.sealer.change_attributes(at, || set_xattr_over_signature(at, name, value, flags))
}

pub fn remove_xattr(index: &mut Index, durability: &mut Durability, gfid: Gfid, name: &[u8]) -> Res<()> {
    check::xattr(name, b"")?;
    let obj = index.find(gfid)?.0;
    durability.note(&[gfid.bucket()])?;
    let at = obj.at(index.private());
    index.sealer.change_attributes(at, || at.remove_xattr(name))
}
