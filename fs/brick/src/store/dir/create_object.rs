//! Creating objects: the object first, nameless in the index (a directory in `tmp`), its name last. A directory that
//! inherits nothing is made under its name, and gets its gfid last. A cut at any point leaves nothing that a lookup finds.

use super::DirStore;
use super::handles::{DirPlace, leaf_path};
use super::sys::{self, At, Res};
use crate::store::pointer::pointer;
use crate::store::{OpCtx, XATTR_GFID, check};
use brickraft_vocabulary::acl;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, RENAME_NOREPLACE, TimeSpec};
use brickraft_vocabulary::project::XATTR_LABEL;
use std::fs::File;
use std::sync::Arc;

/// Directories whose [`Precedent`] is kept.
pub(super) const PRECEDENTS_MAX: usize = 256;

/// What is to be made.
pub(super) struct NewNode<'a> {
    pub(super) gfid: Gfid,
    pub(super) kind: FileKind,
    pub(super) mode: u32,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) rdev: u64,
    pub(super) target: &'a [u8],
}

/// The last file that was made in a directory which passes nothing on. The next one like it needs no look at the directory, its name or itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Precedent {
    bucket: Bucket,
    /// Owner, group and mode.
    wanted: [u32; 3],
    lacked: Lacks,
}

/// What a new object is not given by the call that makes it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Lacks {
    owner: bool,
    mode: bool,
}

impl Precedent {
    fn of(node: &NewNode<'_>, lacked: Lacks) -> Option<Self> {
        (node.kind == FileKind::File).then_some(Self { bucket: node.gfid.bucket(), wanted: [node.uid, node.gid, node.mode], lacked })
    }
}

/// Extended attributes that a new object inherits.
type Xattrs = [(&'static [u8], Vec<u8>)];

const MODE_SETGID: u32 = 0o2000;

/// Creates a file in `tmp`, and moves it to `path`. A file system places an inode and its data near the directory of its creation.
fn create_clustered(private: &File, path: &[u8], node: &NewNode<'_>) -> Res<File> {
    let tmp = format!("tmp/{}", node.gfid).into_bytes();
    let file = sys::create_file(private, &tmp, node.mode)?;
    sys::rename(private, &tmp, private, path, RENAME_NOREPLACE).inspect_err(|_| _ = sys::unlink(private, &tmp))?;
    Ok(file)
}

impl DirStore {
    /// Create, MkNod, MkDir, Symlink.
    pub(super) fn make(&mut self, fop: &Fop, ctx: &OpCtx, label: &[u8]) -> Res<Attr> {
        let none: &[u8] = b"";
        let (parent, name, node) = match fop {
            Fop::Create { parent, name, gfid, mode, uid, gid, .. } => {
                (parent, name, NewNode { gfid: *gfid, kind: FileKind::File, mode: *mode, uid: *uid, gid: *gid, rdev: 0, target: none })
            }
            Fop::MkNod { parent, name, gfid, kind, mode, rdev, uid, gid } => {
                (parent, name, NewNode { gfid: *gfid, kind: *kind, mode: *mode, uid: *uid, gid: *gid, rdev: *rdev, target: none })
            }
            Fop::MkDir { parent, name, gfid, mode, uid, gid } => {
                (parent, name, NewNode { gfid: *gfid, kind: FileKind::Dir, mode: *mode, uid: *uid, gid: *gid, rdev: 0, target: none })
            }
            Fop::Symlink { parent, name, gfid, target, uid, gid } => {
                (parent, name, NewNode { gfid: *gfid, kind: FileKind::Symlink, mode: 0o777, uid: *uid, gid: *gid, rdev: 0, target })
            }
            _ => return Err(Errno::EINVAL),
        };
        check::name(*parent, name)?;
        check::new_node(node.gfid, node.kind, node.target)?;
        if matches!(fop, Fop::MkNod { kind: FileKind::Dir | FileKind::Symlink, .. }) {
            return Err(Errno::EINVAL);
        }
        let label = (!label.is_empty()).then(|| (XATTR_LABEL, label.to_vec()));
        self.make_named(*parent, name, node, false, ctx.time, label.as_slice())
    }

    /// `point`: it is a pointer, which users cannot make.
    pub(super) fn make_named(
        &mut self,
        parent: Gfid,
        name: &[u8],
        mut node: NewNode<'_>,
        point: bool,
        time: TimeSpec,
        label: &Xattrs,
    ) -> Res<Attr> {
        let dir = self.handles.dir(parent).map_err(|e| self.parent_error(parent, e))?;
        if self.make_as_before((parent, &dir, name), &node, time, label) {
            return self.made((parent, &dir, name), &node, time);
        }
        match self.entry(&dir, name)? {
            // Our own work, done before: the first answer was lost.
            Some((gfid, stat)) if gfid == node.gfid && sys::kind(&stat) == node.kind => {
                self.was_repeated = true;
                return Ok(sys::attr(gfid, &stat));
            }
            Some(_) => return Err(Errno::EEXIST),
            None => {}
        }
        let inherited = if point { None } else { self.inherit(&dir, &mut node)? };
        let xattrs = &[label, inherited.as_deref().unwrap_or_default()].concat();
        if !point && pointer(node.kind, node.uid, node.gid, || Ok(node.target.to_vec()))?.is_some() {
            return Err(Errno::EPERM);
        }
        self.note(&[parent.bucket(), node.gfid.bucket()])?;
        if node.kind == FileKind::Dir && inherited.is_none() && label.is_empty() {
            self.make_dir_in_place((parent, &dir, name), &node, time)?;
        } else if node.kind == FileKind::Dir {
            self.displace(&dir, name)?;
            self.make_dir(parent, &dir, name, &node, xattrs, time)?;
        } else {
            let lacked = self.make_in_index(&node, xattrs, Some(time), None)?;
            self.name_leaf(node.gfid, (&dir, name), true)?;
            match Precedent::of(&node, lacked).filter(|_| inherited.is_none()) {
                Some(precedent) => self.precedents.put(parent, precedent),
                None => self.precedents.remove(parent),
            }
        }
        self.made((parent, &dir, name), &node, time)
    }

    /// Makes a file that has a [`Precedent`]. False, with nothing changed, where it has none or anything is in the way.
    fn make_as_before(&mut self, (parent, dir, name): (Gfid, &File, &[u8]), node: &NewNode<'_>, time: TimeSpec, label: &Xattrs) -> bool {
        let Some(before) = self.precedents.get(parent).filter(|before| Precedent::of(node, before.lacked) == Some(*before)) else {
            return false;
        };
        let is_dirty = !self.latched && [parent.bucket(), before.bucket].iter().all(|bucket| self.bitmap.set().contains(*bucket));
        is_dirty
            && self.make_in_index(node, label, Some(time), Some(before.lacked)).is_ok()
            && self.name_leaf(node.gfid, (dir, name), false).is_ok()
    }

    /// A new object has its name.
    fn made(&mut self, (parent, dir, name): (Gfid, &File, &[u8]), node: &NewNode<'_>, time: TimeSpec) -> Res<Attr> {
        self.touched(dir, time);
        self.data.named(node.gfid, parent);
        if node.kind == FileKind::File {
            self.bitmap.made(node.gfid);
            self.note_unsigned(node.gfid);
        }
        let stat = match self.handles.open_file(node.gfid).or_else(|| self.handles.cached_dir(node.gfid)) {
            Some(file) => sys::stat_fd(&file)?,
            None => sys::stat_at(dir, name)?,
        };
        Ok(sys::attr(node.gfid, &stat))
    }

    /// What a new object takes from its directory: the group of a set-gid directory, and a default ACL. Fixes
    /// owner and mode, returns the extended attributes to set; `None` where there is nothing to take.
    fn inherit(&self, dir: &File, node: &mut NewNode<'_>) -> Res<Option<Box<Xattrs>>> {
        let stat = sys::stat_fd(dir)?;
        let sets_gid = stat.st_mode & MODE_SETGID != 0;
        if sets_gid {
            node.gid = stat.st_gid;
            if node.kind == FileKind::Dir {
                node.mode |= MODE_SETGID;
            }
        }
        if node.kind == FileKind::Symlink {
            return Ok(sets_gid.then(Box::default));
        }
        let default = match At::Fd(dir).get_xattr(acl::XATTR_DEFAULT) {
            Ok(text) => text,
            Err(Errno::ENODATA | Errno::EOPNOTSUPP) => return Ok(sets_gid.then(Box::default)),
            Err(e) => return Err(e),
        };
        let mut out = Vec::new();
        if let Some((access, mode)) = acl::inherit(&default, node.mode) {
            node.mode = mode;
            out.extend(access.map(|a| (acl::XATTR_ACCESS, a)));
        }
        if node.kind == FileKind::Dir {
            out.push((acl::XATTR_DEFAULT, default));
        }
        Ok(Some(out.into()))
    }

    /// Owner, then mode (a change of owner clears set-id bits), then times, gfid and ACLs.
    fn dress(at: At<'_>, node: &NewNode<'_>, xattrs: &Xattrs, time: Option<TimeSpec>, known: Option<Lacks>) -> Res<Lacks> {
        // A look costs less than a change.
        let look = || {
            at.stat().map(|s| Lacks { owner: (s.st_uid, s.st_gid) != (node.uid, node.gid), mode: (s.st_mode ^ node.mode) & 0o7777 != 0 })
        };
        let lacks = known.map_or_else(look, Ok)?;
        if lacks.owner {
            at.chown(Some(node.uid), Some(node.gid))?;
        }
        if node.kind != FileKind::Symlink && (lacks.mode || (lacks.owner && node.mode & 0o6000 != 0)) {
            at.chmod(node.mode)?;
        }
        if time.is_some() {
            at.set_times(time, time)?;
        }
        at.set_xattr(XATTR_GFID.as_bytes(), &node.gfid.0, 0)?;
        for (name, value) in xattrs {
            at.set_xattr(name, value, 0)?;
        }
        Ok(lacks)
    }

    /// Makes a nameless object in the index. One that is there without a name is what a cut change left.
    pub(super) fn make_nameless(&mut self, node: &NewNode<'_>, xattrs: &Xattrs, time: Option<TimeSpec>) -> Res<()> {
        self.make_in_index(node, xattrs, time, None).map(drop)
    }

    fn make_in_index(&mut self, node: &NewNode<'_>, xattrs: &Xattrs, time: Option<TimeSpec>, known: Option<Lacks>) -> Res<Lacks> {
        let path = leaf_path(node.gfid);
        let orphan = self.has_orphans && sys::stat_opt(&self.handles.private, &super::handles::orphan_path(node.gfid))?.is_some();
        if orphan || (self.handles.places(node.gfid).is_ok() && self.handles.dir(node.gfid).is_ok()) {
            return Err(Errno::EEXIST);
        }
        let is_clustered = node.kind == FileKind::File && self.data.commit.clusters_next();
        let make = |private: &File| match node.kind {
            FileKind::File if is_clustered => create_clustered(private, &path, node).map(Some),
            FileKind::File => sys::create_file(private, &path, node.mode).map(Some),
            FileKind::Symlink => sys::symlink(node.target, private, &path).map(|()| None),
            kind => sys::mknod(private, &path, kind, node.rdev).map(|()| None),
        };
        let file = match self.handles.in_bucket(node.gfid, make) {
            Err(Errno::EEXIST) if known.is_none() => {
                let stat = sys::stat_at(&self.handles.private, &path)?;
                if stat.st_nlink > 1 || sys::is_dir(&stat) {
                    return Err(Errno::EEXIST);
                }
                sys::unlink(&self.handles.private, &path)?;
                make(&self.handles.private)?
            }
            other => other?,
        };
        self.handles.forget(node.gfid);
        let at = file.as_ref().map_or(At::Path(&self.handles.private, &path), At::Fd);
        let lacked = Self::dress(at, node, xattrs, time, known).inspect_err(|_| {
            let _ = sys::unlink(&self.handles.private, &path);
        })?;
        // It will be written soon.
        file.into_iter().for_each(|file| self.handles.remember_file(node.gfid, file));
        Ok(lacked)
    }

    /// Gives a new object its name, or removes it. `displaces`: what has that name is known not to be ours.
    fn name_leaf(&mut self, gfid: Gfid, (dir, name): (&File, &[u8]), displaces: bool) -> Res<()> {
        let path = leaf_path(gfid);
        let linked = match sys::link(&self.handles.private, &path, dir, name) {
            Err(Errno::EEXIST) if displaces => self.displace(dir, name).and_then(|()| sys::link(&self.handles.private, &path, dir, name)),
            other => other,
        };
        if linked.is_err() {
            let _ = sys::unlink(&self.handles.private, &path);
            self.handles.forget(gfid);
        }
        linked
    }

    /// `EEXIST` if an object has the gfid of a new directory.
    fn check_unused(&mut self, gfid: Gfid, parent: Gfid) -> Res<()> {
        // A directory outside its parent's bucket usually begins a new one, which needs no search.
        if gfid.bucket() != parent.bucket() && self.handles.make_bucket(gfid)? && !self.has_orphans {
            return Ok(());
        }
        let is_used =
            self.handles.leaf(gfid, self.has_orphans).is_ok() || (self.handles.places(gfid).is_ok() && self.handles.dir(gfid).is_ok());
        if is_used { Err(Errno::EEXIST) } else { Ok(()) }
    }

    /// Saves the move from `tmp`, which takes a lock of the whole file system. The place comes first, so that the sweep finds a directory
    /// that never got its gfid.
    fn make_dir_in_place(&mut self, (parent, dir, name): (Gfid, &File, &[u8]), node: &NewNode<'_>, time: TimeSpec) -> Res<()> {
        self.check_unused(node.gfid, parent)?;
        self.displace(dir, name)?;
        self.handles.set_place(node.gfid, &[DirPlace::At(parent, name.to_vec())])?;
        let dress = |new: File| Self::dress(At::Fd(&new), node, &[], Some(time), None).map(|_| new);
        let finish = |()| sys::open_dir(dir, name).and_then(dress).inspect_err(|_| _ = sys::rmdir(dir, name));
        let new = sys::mkdir_with(dir, name, node.mode).and_then(finish).inspect_err(|_| _ = self.handles.remove_place(node.gfid))?;
        self.handles.remember_dir(node.gfid, Arc::new(new));
        Ok(())
    }

    /// Makes a directory in `tmp`, says in the index where it will be, and puts it there.
    pub(super) fn make_dir(
        &mut self,
        parent: Gfid,
        dir: &File,
        name: &[u8],
        node: &NewNode<'_>,
        xattrs: &Xattrs,
        time: TimeSpec,
    ) -> Res<()> {
        self.check_unused(node.gfid, parent)?;
        let tmp = format!("tmp/{}", node.gfid).into_bytes();
        let private = Arc::clone(&self.handles.private);
        match sys::mkdir_with(&private, &tmp, node.mode) {
            Err(Errno::EEXIST) => sys::rmdir(&private, &tmp).and_then(|()| sys::mkdir(&private, &tmp))?,
            other => other?,
        }
        let new = sys::open_dir(&private, &tmp);
        let placed = new.and_then(|new| {
            Self::dress(At::Fd(&new), node, xattrs, Some(time), None)?;
            self.handles.set_place(node.gfid, &[DirPlace::At(parent, name.to_vec())])?;
            sys::rename(&private, &tmp, dir, name, RENAME_NOREPLACE)?;
            Ok(new)
        });
        match placed {
            Ok(new) => {
                self.handles.remember_dir(node.gfid, Arc::new(new));
                Ok(())
            }
            Err(e) => {
                let _ = sys::rmdir(&private, &tmp);
                let _ = self.handles.remove_place(node.gfid);
                Err(e)
            }
        }
    }

    /// Link.
    pub(super) fn link(&mut self, gfid: Gfid, parent: Gfid, name: &[u8], ctx: &OpCtx) -> Res<Attr> {
        check::name(parent, name)?;
        let dir = self.handles.dir(parent).map_err(|e| self.parent_error(parent, e))?;
        let path = match self.handles.leaf(gfid, self.has_orphans) {
            Ok((path, stat)) => {
                self.refuse_pointer(gfid, &stat, None, None)?;
                path
            }
            Err(Errno::ENOENT) if self.handles.dir(gfid).is_ok() => return Err(Errno::EPERM),
            Err(e) => return Err(e),
        };
        match self.entry(&dir, name)? {
            Some((there, stat)) if there == gfid => return Ok(sys::attr(gfid, &stat)),
            Some(_) => return Err(Errno::EEXIST),
            None => {}
        }
        self.note(&[parent.bucket(), gfid.bucket()])?;
        self.displace(&dir, name)?;
        sys::link(&self.handles.private, &path, &dir, name)?;
        let indexed = leaf_path(gfid);
        if path != indexed {
            // An open file without a name (O_TMPFILE) returns to the index. If this is cut off, the sweep at the next start does it.
            self.handles.in_bucket(gfid, |private| sys::rename(private, &path, private, &indexed, 0)).inspect_err(|_| {
                let _ = sys::unlink(&dir, name);
            })?;
        }
        self.touched(&dir, ctx.time);
        self.data.named(gfid, parent);
        self.attr_of(gfid)
    }

    /// A directory's entries changed.
    pub(super) fn touched(&mut self, dir: &File, time: TimeSpec) {
        // Replicas compare it; a failure here is a failing disk, which the next change meets too.
        if let Err(e) = At::Fd(dir).set_times(None, Some(time)) {
            tracing::warn!(error = %e, "set a directory's mtime");
        }
    }
}
