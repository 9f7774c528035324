//! Creates objects and links. An object is first created without a name in the index (a directory in `tmp`), and gets its name last. A
//! directory that inherits nothing is created under its name, and gets its gfid last. So a crash leaves nothing that a lookup finds.

use super::far::name_of;
use super::foreign::displace;
use super::index::{DirPlace, Index, leaf_path, orphan_path};
use super::pointer::refuse_pointer;
use super::{Entry, Name, touch};
use crate::store::check;
use crate::store::dir::durability::Durability;
use crate::store::dir::seal::sealer::{Sealer, entry_hash};
use crate::store::dir::sys::{self, At, Res};
use crate::store::pointer::pointer;
use brickraft_vocabulary::acl;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, RENAME_NOREPLACE, TimeSpec};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::pointer::{POINTER_ID, Pointer};
use brickraft_vocabulary::project::XATTR_LABEL;
use bytes::Bytes;
use std::fs::File;
use std::sync::Arc;

/// Directories whose [`Template`] is kept.
const TEMPLATES_MAX: usize = 256;
const MODE_SETGID: u32 = 0o2000;

/// An object to create.
pub struct NewNode {
    gfid: Gfid,
    kind: FileKind,
    mode: u32,
    uid: u32,
    gid: u32,
    rdev: u64,
    target: Bytes,
    time: Option<TimeSpec>,
    xattrs: Vec<(&'static [u8], Vec<u8>)>,
}

/// The calls that a new object needs after the one that creates it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fixups {
    chown: bool,
    chmod: bool,
}

/// The last file that was created in a directory which passes nothing on. The next one like it needs no check of the directory, its
/// name or itself.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Template {
    bucket: Bucket,
    /// Owner, group and mode.
    wanted: [u32; 3],
    fixups: Fixups,
}

/// Executes the operations that create an object.
pub struct Creator {
    templates: Lru<Gfid, Template>,
    was_repeated: bool,
}

impl Creator {
    pub fn new() -> Self {
        Self { templates: Lru::new(TEMPLATES_MAX), was_repeated: false }
    }

    /// Must be called before each change, of any kind.
    pub fn observe(&mut self, change: &Fop) {
        self.was_repeated = false;
        if let Fop::SetAttr { gfid, .. } | Fop::SetXattr { gfid, .. } | Fop::MkDir { gfid, .. } = change {
            self.templates.remove(*gfid);
        }
    }

    /// A heal or another process may have changed a directory's mode or ACL.
    pub fn invalidate(&mut self) {
        self.templates.clear();
    }

    pub const fn was_repeated(&self) -> bool {
        self.was_repeated
    }

    /// `EINVAL` if `fop` creates nothing.
    pub fn create(&mut self, index: &mut Index, durability: &mut Durability, fop: &Fop, time: TimeSpec, label: &[u8]) -> Res<Attr> {
        let ((parent, name), mut node) = NewNode::of(fop, time)?;
        let is_pointer = matches!(fop, Fop::Point { .. });
        node.xattrs.extend((!is_pointer && !label.is_empty()).then(|| (XATTR_LABEL, label.to_vec())));
        let (dir, name) = (&*index.parent_dir(parent)?, &*index.far.path_to_change(parent, name)?);
        if !self.create_from_template(index, durability, (parent, dir, name), &node) {
            if let Some((gfid, stat)) = super::entry::object(index, (parent, dir, name))? {
                // The same request again, because the first reply was lost.
                self.was_repeated = gfid == node.gfid && sys::kind(&stat) == node.kind;
                return if self.was_repeated { Ok(sys::attr(gfid, &stat)) } else { Err(Errno::EEXIST) };
            }
            let inherits = !is_pointer && node.inherit(dir)?;
            if !is_pointer && pointer(node.kind, node.uid, node.gid, || Ok(node.target.to_vec()))?.is_some() {
                return Err(Errno::EPERM);
            }
            durability.note(&[parent.bucket(), node.gfid.bucket()])?;
            if node.kind == FileKind::Dir && !inherits && label.is_empty() {
                node.create_dir_in_place(index, (parent, dir, name))?;
            } else if node.kind == FileKind::Dir {
                displace(index, dir, name)?;
                node.create_dir(index, (parent, dir, name))?;
            } else {
                let fixups = node.create_in_index(index, durability, None)?;
                node.link_or_remove(index, dir, name, true)?;
                match node.template(fixups).filter(|_| !inherits) {
                    Some(template) => self.templates.put(parent, template),
                    None => self.templates.remove(parent),
                }
            }
        }
        touch(dir, time);
        durability.syncs.new_names().add(node.gfid, parent, name);
        if node.kind == FileKind::File {
            durability.file_created(node.gfid);
        }
        let open = index.open_file(node.gfid).or_else(|| index.cached_dir(node.gfid));
        Ok(sys::attr(node.gfid, &open.as_deref().map_or(At::Path(dir, name), At::Fd).stat()?))
    }

    /// False, with nothing changed, if no [`Template`] fits or anything is in the way.
    fn create_from_template(&mut self, index: &mut Index, durability: &mut Durability, entry: Entry<'_>, node: &NewNode) -> bool {
        let (parent, dir, name) = entry;
        let Some(template) = self.templates.get(parent).filter(|last| node.template(last.fixups) == Some(*last)) else { return false };
        !durability.is_latched()
            && [parent.bucket(), template.bucket].iter().all(|bucket| durability.bitmap().set().contains(*bucket))
            && node.create_in_index(index, durability, Some(template.fixups)).is_ok()
            && node.link_or_remove(index, dir, name, false).is_ok()
    }
}

impl NewNode {
    /// What `fop` creates, and where.
    fn of(fop: &Fop, time: TimeSpec) -> Res<(Name<'_>, Self)> {
        let node = |gfid, kind, mode, uid, gid| Self { mode, uid, gid, time: Some(time), ..Self::for_heal(gfid, kind, 0, b"") };
        let symlink = |gfid, target, uid, gid| Self { target, ..node(gfid, FileKind::Symlink, 0o777, uid, gid) };
        let (parent, name, node) = match *fop {
            Fop::Create { parent, ref name, gfid, mode, uid, gid, .. } => (parent, name, node(gfid, FileKind::File, mode, uid, gid)),
            Fop::MkDir { parent, ref name, gfid, mode, uid, gid } => (parent, name, node(gfid, FileKind::Dir, mode, uid, gid)),
            Fop::MkNod { parent, ref name, gfid, kind, mode, rdev, uid, gid } => {
                (parent, name, Self { rdev, ..node(gfid, kind, mode, uid, gid) })
            }
            Fop::Symlink { parent, ref name, gfid, ref target, uid, gid } => (parent, name, symlink(gfid, target.clone(), uid, gid)),
            Fop::Point { parent, ref name, gfid, to, kind } => {
                (parent, name, symlink(gfid, Pointer { to, kind }.text().into(), POINTER_ID, POINTER_ID))
            }
            _ => return Err(Errno::EINVAL),
        };
        check::name(parent, name)?;
        check::new_node(node.gfid, node.kind, &node.target)?;
        if matches!(fop, Fop::MkNod { kind: FileKind::Dir | FileKind::Symlink, .. }) {
            return Err(Errno::EINVAL);
        }
        Ok(((parent, name), node))
    }

    /// An object that only root may use, until the heal sets its attributes.
    pub fn for_heal(gfid: Gfid, kind: FileKind, rdev: u64, target: &[u8]) -> Self {
        let (mode, time) = if kind == FileKind::Dir { (0o700, Some(TimeSpec::default())) } else { (0o600, None) };
        Self { gfid, kind, mode, uid: 0, gid: 0, rdev, target: Bytes::copy_from_slice(target), time, xattrs: Vec::new() }
    }

    fn template(&self, fixups: Fixups) -> Option<Template> {
        (self.kind == FileKind::File).then_some(Template { bucket: self.gfid.bucket(), wanted: [self.uid, self.gid, self.mode], fixups })
    }

    /// Takes the group of a set-gid directory, and its default ACL. False: there is nothing to inherit.
    fn inherit(&mut self, dir: &File) -> Res<bool> {
        let stat = sys::stat_fd(dir)?;
        let sets_gid = stat.st_mode & MODE_SETGID != 0;
        if sets_gid {
            self.gid = stat.st_gid;
            if self.kind == FileKind::Dir {
                self.mode |= MODE_SETGID;
            }
        }
        if self.kind == FileKind::Symlink {
            return Ok(sets_gid);
        }
        let default = match At::Fd(dir).get_xattr(acl::XATTR_DEFAULT) {
            Err(Errno::ENODATA | Errno::EOPNOTSUPP) => return Ok(sets_gid),
            other => other?,
        };
        if let Some((access, mode)) = acl::inherit(&default, self.mode) {
            self.mode = mode;
            self.xattrs.extend(access.map(|access| (acl::XATTR_ACCESS, access)));
        }
        if self.kind == FileKind::Dir {
            self.xattrs.push((acl::XATTR_DEFAULT, default));
        }
        Ok(true)
    }

    /// Sets the owner, then the mode (a change of owner clears set-id bits), then times, gfid and extended attributes.
    fn initialize(&self, sealer: &Sealer, at: At<'_>, known: Option<Fixups>) -> Res<Fixups> {
        // A stat costs less than a change.
        let compare = || {
            at.stat().map(|s| Fixups { chown: (s.st_uid, s.st_gid) != (self.uid, self.gid), chmod: (s.st_mode ^ self.mode) & 0o7777 != 0 })
        };
        let fixups = known.map_or_else(compare, Ok)?;
        if fixups.chown {
            at.chown(Some(self.uid), Some(self.gid))?;
        }
        if self.kind != FileKind::Symlink && (fixups.chmod || (fixups.chown && self.mode & 0o6000 != 0)) {
            at.chmod(self.mode)?;
        }
        if self.time.is_some() {
            at.set_times(self.time, self.time)?;
        }
        sealer.create(self.gfid, at)?;
        if !self.xattrs.is_empty() {
            sealer.change_attributes(at, || self.xattrs.iter().try_for_each(|(name, value)| at.set_xattr(name, value, 0)))?;
        }
        Ok(fixups)
    }

    /// Creates a non-directory without a name. It replaces a nameless one, which an interrupted change has left.
    pub fn create_in_index(&self, index: &mut Index, durability: &mut Durability, known: Option<Fixups>) -> Res<Fixups> {
        let path = leaf_path(self.gfid);
        let is_orphan = index.may_have_orphans() && sys::stat_opt(index.private(), &orphan_path(self.gfid))?.is_some();
        if is_orphan || self.is_existing_dir(index) {
            return Err(Errno::EEXIST);
        }
        let is_clustered = self.kind == FileKind::File && durability.syncs.clusters_next();
        let create = |private: &File| match self.kind {
            FileKind::File if is_clustered => self.create_clustered(private, &path).map(Some),
            FileKind::File => sys::create_file(private, &path, self.mode).map(Some),
            FileKind::Symlink => sys::symlink(&self.target, private, &path).map(|()| None),
            kind => sys::mknod(private, &path, kind, self.rdev).map(|()| None),
        };
        let file = match index.in_bucket(self.gfid, create) {
            Err(Errno::EEXIST) if known.is_none() => {
                let stat = sys::stat_at(index.private(), &path)?;
                if stat.st_nlink > 1 || sys::is_dir(&stat) {
                    return Err(Errno::EEXIST);
                }
                sys::unlink(index.private(), &path)?;
                index.in_bucket(self.gfid, create)?
            }
            other => other?,
        };
        index.forget(self.gfid);
        let at = file.as_ref().map_or(At::Path(index.private(), &path), At::Fd);
        let fixups = self.initialize(&index.sealer, at, known).inspect_err(|_| _ = sys::unlink(index.private(), &path))?;
        // It will be written soon.
        file.into_iter().for_each(|file| index.remember_file(self.gfid, file));
        Ok(fixups)
    }

    /// Creates a file in `tmp`, and moves it to `path`. A file system places an inode and its data near the directory of its creation.
    fn create_clustered(&self, private: &File, path: &[u8]) -> Res<File> {
        let tmp = format!("tmp/{}", self.gfid).into_bytes();
        let file = sys::create_file(private, &tmp, self.mode)?;
        sys::rename(private, &tmp, private, path, RENAME_NOREPLACE).inspect_err(|_| _ = sys::unlink(private, &tmp))?;
        Ok(file)
    }

    /// Gives the object its name. `displaces`: any file with that name is known not to belong to the volume.
    fn link_or_remove(&self, index: &mut Index, dir: &File, name: &[u8], displaces: bool) -> Res<()> {
        let path = leaf_path(self.gfid);
        let linked = index.sealer.change_names(dir, entry_hash(name, self.gfid), || match sys::link(index.private(), &path, dir, name) {
            Err(Errno::EEXIST) if displaces => displace(index, dir, name).and_then(|()| sys::link(index.private(), &path, dir, name)),
            other => other,
        });
        if linked.is_err() {
            let _ = sys::unlink(index.private(), &path);
            index.forget(self.gfid);
        }
        linked
    }

    /// `EEXIST` if an object has the gfid of this new directory.
    fn check_unused(&self, index: &mut Index, parent: Gfid) -> Res<()> {
        // A directory outside its parent's bucket usually begins a new one, which needs no search.
        if self.gfid.bucket() != parent.bucket() && index.make_bucket(self.gfid)? && !index.may_have_orphans() {
            return Ok(());
        }
        if index.leaf(self.gfid).is_ok() || self.is_existing_dir(index) { Err(Errno::EEXIST) } else { Ok(()) }
    }

    fn is_existing_dir(&self, index: &mut Index) -> bool {
        index.places(self.gfid).is_ok() && index.live_dir(self.gfid).is_ok()
    }

    /// Saves the move from `tmp`, which takes a lock of the whole file system. The place comes first, so that the sweep finds a directory
    /// that never got its gfid.
    fn create_dir_in_place(&self, index: &mut Index, (parent, dir, name): Entry<'_>) -> Res<()> {
        self.check_unused(index, parent)?;
        displace(index, dir, name)?;
        index.set_place(self.gfid, &[DirPlace::At(parent, name_of(name).to_vec())])?;
        let initialize = |new: File| self.initialize(&index.sealer, At::Fd(&new), None).map(|_| new);
        let finish = |()| sys::open_dir(dir, name).and_then(initialize).inspect_err(|_| _ = sys::rmdir(dir, name));
        let create = || sys::mkdir_with(dir, name, self.mode).and_then(finish);
        let new = index.sealer.change_names(dir, entry_hash(name, self.gfid), create).inspect_err(|_| _ = index.remove_place(self.gfid))?;
        index.remember_dir(self.gfid, Arc::new(new));
        Ok(())
    }

    /// Creates a directory in `tmp`, records its place in the index, and moves it there.
    pub fn create_dir(&self, index: &mut Index, (parent, dir, name): Entry<'_>) -> Res<()> {
        self.check_unused(index, parent)?;
        let (private, tmp) = (index.private(), format!("tmp/{}", self.gfid).into_bytes());
        match sys::mkdir_with(private, &tmp, self.mode) {
            Err(Errno::EEXIST) => sys::rmdir(private, &tmp).and_then(|()| sys::mkdir(private, &tmp))?,
            other => other?,
        }
        let placed = sys::open_dir(private, &tmp).and_then(|new| {
            self.initialize(&index.sealer, At::Fd(&new), None)?;
            index.set_place(self.gfid, &[DirPlace::At(parent, name_of(name).to_vec())])?;
            index
                .sealer
                .change_names(dir, entry_hash(name, self.gfid), || sys::rename(private, &tmp, dir, name, RENAME_NOREPLACE))
                .map(|()| new)
        });
        if placed.is_err() {
            let _ = sys::rmdir(private, &tmp);
            let _ = index.remove_place(self.gfid);
        }
        placed.map(|new| index.remember_dir(self.gfid, Arc::new(new)))
    }
}

/// Gives an object another name.
pub fn link(index: &mut Index, durability: &mut Durability, gfid: Gfid, (parent, name): Name<'_>, time: TimeSpec) -> Res<Attr> {
    check::name(parent, name)?;
    let (dir, name) = (index.parent_dir(parent)?, &*index.far.path_to_change(parent, name)?);
    let (path, stat) = match index.leaf(gfid) {
        Err(Errno::ENOENT) if index.dir(gfid).is_ok() => return Err(Errno::EPERM),
        other => other?,
    };
    refuse_pointer(index, gfid, &stat, None, None)?;
    if let Some((existing, stat)) = super::entry::object(index, (parent, &dir, name))? {
        return if existing == gfid { Ok(sys::attr(gfid, &stat)) } else { Err(Errno::EEXIST) };
    }
    durability.note(&[parent.bucket(), gfid.bucket()])?;
    displace(index, &dir, name)?;
    if stat.st_nlink > 1 {
        // Its descriptor was cached as that of a file with one name.
        index.forget(gfid);
    }
    index.sealer.change_names(&dir, entry_hash(name, gfid), || {
        sys::link(index.private(), &path, &dir, name)?;
        if path != leaf_path(gfid) {
            // An open file without a name (O_TMPFILE) returns to the index. After a crash here, the sweep does that.
            index.restore_orphan(gfid).inspect_err(|_| _ = sys::unlink(&dir, name))?;
        }
        Ok(())
    })?;
    touch(&dir, time);
    durability.syncs.new_names().add(gfid, parent, name);
    index.attr(gfid)
}
