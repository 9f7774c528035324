//! Names that stand for objects of other groups.

use super::index::Index;
use crate::store::dir::seal::digests;
use crate::store::dir::sys::{self, At, Res};
use crate::store::pointer::{End, pointer};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::pointer::Pointer;
use rustix::fs::Stat;
use std::fs::File;

/// What the object under this name points to, if it is a pointer. One whose text contradicts its seal may lead to another file,
/// so it counts as a damaged symbolic link, which can be removed but not read.
pub fn pointer_at(dir: &File, name: &[u8], stat: &Stat) -> Res<Option<Pointer>> {
    let Some(found) = pointer(sys::kind(stat), stat.st_uid, stat.st_gid, || sys::readlink(dir, name))? else { return Ok(None) };
    Ok((!digests::has_wrong_identity(At::Path(dir, name), stat)?).then_some(found))
}

/// One end of a rename.
pub fn end(dir: &File, name: &[u8], found: Option<&(Gfid, Stat)>) -> Res<Option<End>> {
    let Some((gfid, stat)) = found else { return Ok(None) };
    Ok(Some(End { gfid: *gfid, is_dir: sys::is_dir(stat), pointer: pointer_at(dir, name, stat)? }))
}

/// Pointers are made and removed, and nothing else: what users change is at the object's home.
pub fn refuse_pointer(index: &Index, gfid: Gfid, stat: &Stat, uid: Option<u32>, group: Option<u32>) -> Res<()> {
    let text = || index.leaf(gfid).and_then(|(path, _)| sys::readlink(index.private(), &path));
    let kind = sys::kind(stat);
    let is = pointer(kind, stat.st_uid, stat.st_gid, text)?;
    let becomes = pointer(kind, uid.unwrap_or(stat.st_uid), group.unwrap_or(stat.st_gid), text)?;
    if is.or(becomes).is_some() { Err(Errno::EPERM) } else { Ok(()) }
}
