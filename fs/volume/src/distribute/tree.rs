//! Directories: making, removing, moving.

use super::files::{CHANGED, changed, new_pointer, point, rename};
use super::look::{At, Entry, Named, Pointer, if_any};
use super::{Distribute, TRIES_MAX, unexpected};
use brickraft_driver::thread;
use brickraft_vocabulary::acl;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, LockHow, RENAME_NOREPLACE, Reply};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Locked;
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// The deepest directory that another one can be moved into.
const DEPTH_MAX: usize = 65_536;

/// Where a directory is, as its home says.
struct Standing {
    parent: Gfid,
    /// Under its name in its parent, which has the same home.
    plainly: bool,
}

/// The volume's lock for renames of directories between parents; given up when it is dropped.
pub(super) struct TreeLock<'a, V: Translator> {
    distribute: &'a Distribute<V>,
    caller: &'a Caller,
    lock: Lock,
    hold: u64,
}

impl<V: Translator> TreeLock<'_, V> {
    /// False after the servers have given it away: they had not heard of this mount for too long.
    fn is_held(&self) -> bool {
        self.distribute.keeps(self.hold)
    }
}

impl<V: Translator> Drop for TreeLock<'_, V> {
    fn drop(&mut self) {
        if let Err(e) = self.distribute.lock_as(self.caller, Gfid::FAR, self.lock, LockHow::GiveUp) {
            tracing::warn!(%e, "the lock for renames of directories was not given up");
        }
    }
}

impl<V: Translator> Distribute<V> {
    pub(super) fn lock_tree<'a>(&'a self, caller: &'a Caller) -> Result<TreeLock<'a, V>, Errno> {
        let owner = self.lockers.fetch_add(1, Ordering::Relaxed);
        let lock = Lock { owner, flock: true, exclusive: true, start: 0, end: WHOLE_FILE, pid: thread::process_id() };
        loop {
            match self.lock_as(caller, Gfid::FAR, lock, LockHow::Wait) {
                Ok(Locked::In(hold)) => return Ok(TreeLock { distribute: self, caller, lock, hold }),
                Ok(_) => return Err(Errno::EIO),
                Err(Errno::EAGAIN) if caller.is_killed() => return Err(Errno::EINTR),
                Err(Errno::EAGAIN) => {}
                Err(e) => return Err(e),
            }
        }
    }

    fn standing(&self, caller: &Caller, dir: Gfid) -> Result<Standing, Errno> {
        let fop = Fop::Lookup { parent: dir, name: Bytes::from_static(b"..") };
        match self.ask(caller, dir, &fop)? {
            Reply::Pointer { pointer, to, .. } => Ok(Standing { parent: to, plainly: pointer != Gfid::FAR }),
            other => Err(unexpected(&fop, &other)),
        }
    }

    /// Refuses a new parent that lies in `dir` or is it.
    pub(super) fn check_outside(&self, caller: &Caller, dir: Gfid, parent: Gfid) -> Result<(), Errno> {
        let mut at = parent;
        for _ in 0..DEPTH_MAX {
            if at == dir {
                return Err(Errno::EINVAL);
            }
            if at == Gfid::ROOT {
                return Ok(());
            }
            at = self.standing(caller, at)?.parent;
        }
        Err(Errno::EMLINK)
    }

    /// The directory is gone, or a rename of it did not end.
    pub(super) fn mend_dir(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        if if_any(self.standing(caller, pointer.to))?.is_none() {
            return self.leave_if_there(caller, at, pointer.own);
        }
        let _lock = self.lock_tree(caller)?;
        self.mend_dir_locked(caller, at, pointer)
    }

    fn mend_dir_locked(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        match self.entry(caller, at) {
            Ok(Entry::Elsewhere(now)) if now == pointer => {}
            // Whoever had the lock has changed it.
            Ok(_) | Err(Errno::ENOENT) => return Ok(()),
            Err(e) => return Err(e),
        }
        let Some(stands) = if_any(self.standing(caller, pointer.to))? else { return self.leave_if_there(caller, at, pointer.own) };
        if stands.parent == at.parent && !stands.plainly {
            return Ok(());
        }
        if stands.plainly || self.has_name_of(caller, stands.parent, pointer.to)? {
            return self.leave_if_there(caller, at, pointer.own);
        }
        // Its home has lost the end of the rename with its power, and this is its only name.
        let noted = |parent| far_name(pointer.to, parent);
        let (old, new) = (noted(stands.parent), noted(at.parent));
        let (old, new) = (At { parent: Gfid::FAR, name: &old }, At { parent: Gfid::FAR, name: &new });
        self.ask(caller, pointer.to, &rename(old, new, 0)).map(drop)
    }

    /// Whether `dir` has a name that points to `object`.
    fn has_name_of(&self, caller: &Caller, dir: Gfid, object: Gfid) -> Result<bool, Errno> {
        for page in pages_as(self, caller, dir, false) {
            match if_any(page)? {
                None => return Ok(false),
                Some(entries) if entries.iter().any(|e| e.gfid == object) => return Ok(true),
                Some(_) => {}
            }
        }
        Ok(false)
    }

    pub(super) fn make_dir(&self, caller: &Caller, at: At<'_>, gfid: Gfid, fop: &Fop) -> Result<Attr, Errno> {
        let &Fop::MkDir { mode, uid, gid, .. } = fop else { return Err(Errno::EINVAL) };
        let acls = self.inherited(caller, at.parent, mode)?;
        let stands = far_name(gfid, at.parent);
        let mode = acls.as_ref().map_or(mode, |acls| acls.mode);
        let made = self.ask_attr(caller, gfid, &Fop::MkDir { parent: Gfid::FAR, name: stands.clone(), gfid, mode, uid, gid })?;
        let pointer = Pointer { own: new_pointer(at.parent), to: gfid, kind: FileKind::Dir };
        let named =
            acls.map_or(Ok(()), |acls| self.give(caller, gfid, acls)).and_then(|()| self.ask(caller, at.parent, &point(at, pointer)));
        if let Err(e) = named {
            let _ = self.ask(caller, gfid, &Fop::RmDir { parent: Gfid::FAR, name: stands });
            return Err(e);
        }
        self.owe(caller, at.parent, gfid);
        self.wide.learn(gfid, false);
        Ok(made)
    }

    /// What an object in `parent` inherits, which its own group does not know.
    pub(super) fn inherited(&self, caller: &Caller, parent: Gfid, mode: u32) -> Result<Option<Acls>, Errno> {
        let fop = Fop::GetXattr { gfid: parent, name: Bytes::from_static(acl::XATTR_DEFAULT) };
        let default = match self.ask(caller, parent, &fop) {
            Ok(Reply::Data(default)) => default,
            Ok(other) => return Err(unexpected(&fop, &other)),
            Err(Errno::ENODATA | Errno::EOPNOTSUPP) => return Ok(None),
            Err(e) => return Err(e),
        };
        Ok(acl::inherit(&default, mode).map(|(access, mode)| Acls { default: Some(default), access: access.map(Bytes::from), mode }))
    }

    pub(super) fn give(&self, caller: &Caller, gfid: Gfid, acls: Acls) -> Result<(), Errno> {
        for (name, value) in [(acl::XATTR_DEFAULT, acls.default), (acl::XATTR_ACCESS, acls.access)] {
            if let Some(value) = value {
                self.ask(caller, gfid, &Fop::SetXattr { gfid, name: Bytes::from_static(name), value, flags: 0 })?;
            }
        }
        Ok(())
    }

    pub(super) fn remove_dir(&self, caller: &Caller, at: At<'_>) -> Result<(), Errno> {
        for _ in 0..TRIES_MAX {
            match self.ask(caller, at.parent, &Fop::RmDir { parent: at.parent, name: at.name.clone() }) {
                Err(Errno::EREMOTE) => {}
                other => return other.map(drop),
            }
            let Entry::Elsewhere(pointer) = self.entry(caller, at)? else { continue };
            if pointer.kind != FileKind::Dir {
                return Err(Errno::ENOTDIR);
            }
            match self.ask(caller, pointer.to, &Fop::RmDir { parent: Gfid::FAR, name: pointer.stand(at.parent) }) {
                Ok(_) => {}
                Err(Errno::ENOENT) => {
                    self.mend_dir(caller, at, pointer)?;
                    continue;
                }
                Err(e) => return Err(e),
            }
            self.owed.take(pointer.to);
            return self.leave_if_there(caller, at, pointer.own);
        }
        Err(Errno::ESTALE)
    }

    /// Moves a directory to another parent, or over a name that points elsewhere.
    pub(super) fn move_dir(&self, caller: &Caller, from: At<'_>, to: At<'_>, flags: u32) -> Result<(), Errno> {
        let lock = self.lock_tree(caller)?;
        let look = |at| {
            self.look_and_mend(caller, at, |p| {
                if p.kind == FileKind::Dir { self.mend_dir_locked(caller, at, p) } else { self.mend_link(caller, at, p) }
            })
        };
        let source = look(from)?;
        if !source.is_dir() {
            return Err(CHANGED);
        }
        let target = if_any(look(to))?;
        if target.is_some() && flags & RENAME_NOREPLACE != 0 {
            return Err(Errno::EEXIST);
        }
        if from.parent != to.parent {
            self.check_outside(caller, source.attr.gfid, to.parent)?;
        }
        let stays = from.parent == to.parent;
        if let Some(target) = target {
            match target {
                _ if !target.is_dir() => return Err(Errno::ENOTDIR),
                // Their group looks whether it is empty.
                _ if stays && source.pointer.is_none() && target.pointer.is_none() => {}
                _ => self.remove_dir_locked(caller, to, &target)?,
            }
        }
        if stays {
            return self.ask(caller, from.parent, &rename(from, to, flags)).map(drop);
        }
        self.move_to_other(caller, &lock, &source, from, to)
    }

    /// The new name, the step that counts, and the old name. The new name is free.
    fn move_to_other(&self, caller: &Caller, lock: &TreeLock<'_, V>, source: &Named, from: At<'_>, to: At<'_>) -> Result<(), Errno> {
        let dir = source.attr.gfid;
        let (old, new) = (far_name(dir, from.parent), far_name(dir, to.parent));
        let stands = if source.pointer.is_some() { At { parent: Gfid::FAR, name: &old } } else { from };
        let pointer = Pointer { own: new_pointer(to.parent), to: dir, kind: FileKind::Dir };
        self.ask(caller, to.parent, &point(to, pointer)).map_err(changed)?;
        let step = rename(stands, At { parent: Gfid::FAR, name: &new }, 0);
        let moved = if lock.is_held() { self.ask(caller, dir, &step) } else { Err(Errno::EIO) };
        if let Err(e) = moved {
            self.leave_if_there(caller, to, pointer.own)?;
            return Err(e);
        }
        self.owe(caller, to.parent, dir);
        source.pointer.map_or(Ok(()), |own| self.leave_if_there(caller, from, own))
    }

    /// Removes an empty directory whose place another one takes.
    fn remove_dir_locked(&self, caller: &Caller, at: At<'_>, dir: &Named) -> Result<(), Errno> {
        let Some(own) = dir.pointer else {
            return self.ask(caller, at.parent, &Fop::RmDir { parent: at.parent, name: at.name.clone() }).map(drop);
        };
        let stands = far_name(dir.attr.gfid, at.parent);
        self.ask(caller, dir.attr.gfid, &Fop::RmDir { parent: Gfid::FAR, name: stands })?;
        self.leave_if_there(caller, at, own)
    }
}

/// What a new object inherits of its directory's default ACL.
pub(super) struct Acls {
    default: Option<Bytes>,
    access: Option<Bytes>,
    pub(super) mode: u32,
}

impl Acls {
    /// Only directories hand it down.
    pub(super) fn of_file(self) -> Self {
        Self { default: None, ..self }
    }
}
