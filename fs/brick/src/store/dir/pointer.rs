//! Names that stand for objects of other groups.

use super::DirStore;
use super::create_object::NewNode;
use super::sys::{self, Res};
use crate::store::pointer::{End, pointer};
use crate::store::{OpCtx, check};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use brickraft_vocabulary::pointer::{POINTER_ID, Pointer};
use rustix::fs::Stat;
use std::fs::File;

/// What the object under this name points to, if it is a pointer.
pub(super) fn pointer_at(dir: &File, name: &[u8], stat: &Stat) -> Res<Option<Pointer>> {
    pointer(sys::kind(stat), stat.st_uid, stat.st_gid, || sys::readlink(dir, name))
}

/// One end of a rename.
pub(super) fn end(dir: &File, name: &[u8], found: Option<&(Gfid, Stat)>) -> Res<Option<End>> {
    let Some((gfid, stat)) = found else { return Ok(None) };
    Ok(Some(End { gfid: *gfid, is_dir: sys::is_dir(stat), pointer: pointer_at(dir, name, stat)? }))
}

impl DirStore {
    pub(super) fn point(&mut self, parent: Gfid, name: &[u8], gfid: Gfid, to: Pointer, ctx: &OpCtx) -> Res<()> {
        let text = to.text();
        let (kind, target) = (FileKind::Symlink, text.as_bytes());
        check::name(parent, name)?;
        check::new_node(gfid, kind, target)?;
        let node = NewNode { gfid, kind, mode: 0o777, uid: POINTER_ID, gid: POINTER_ID, rdev: 0, target };
        self.make_named(parent, name, node, true, ctx.time, &[]).map(drop)
    }

    /// Takes a name away if it stands for `gfid`.
    pub(super) fn leave(&mut self, parent: Gfid, name: &[u8], gfid: Gfid, ctx: &OpCtx) -> Res<()> {
        check::name(parent, name)?;
        let dir = self.handles.dir(parent).map_err(|e| self.parent_error(parent, e))?;
        let found = self.entry(&dir, name)?.filter(|f| f.0 == gfid).ok_or(Errno::ENOENT)?;
        self.take_name((parent, &dir, name), &found, ctx)
    }

    /// Pointers are made and removed, and nothing else: what users change is at the object's home.
    pub(super) fn refuse_pointer(&self, gfid: Gfid, stat: &Stat, uid: Option<u32>, group: Option<u32>) -> Res<()> {
        let text = || self.handles.leaf(gfid, self.has_orphans).and_then(|(path, _)| sys::readlink(&self.handles.private, &path));
        let kind = sys::kind(stat);
        let is = pointer(kind, stat.st_uid, stat.st_gid, text)?;
        let becomes = pointer(kind, uid.unwrap_or(stat.st_uid), group.unwrap_or(stat.st_gid), text)?;
        if is.or(becomes).is_some() { Err(Errno::EPERM) } else { Ok(()) }
    }
}
