//! Names whose object has no link for them. A power cut leaves one where a creation or a removal was not durable in both groups, and
//! mounts of 0.2.0 leave them in the middle of a rename. Whoever looks such a name up mends it.

use super::{At, Pointer, Pointers};
use crate::distribute::lock_migration::Locks;
use crate::distribute::routing::requests::sync;
use crate::distribute::unexpected;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, LockHow, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::locks::{Lock, WHOLE_FILE};
use brickraft_vocabulary::pointer::{self, far_name};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use bytes::Bytes;
use std::sync::atomic::Ordering;

/// Where a directory is, as its home says.
struct Standing {
    parent: Gfid,
    /// Under its name in its parent, which has the same home.
    plainly: bool,
}

/// The lock that mounts of 0.2.0 hold while they move a directory; given up when it is dropped.
struct TreeLock<'a, V: Translator> {
    locks: &'a Locks<V>,
    caller: &'a Caller,
    lock: Lock,
}

impl<V: Translator> Drop for TreeLock<'_, V> {
    fn drop(&mut self) {
        if let Err(e) = self.locks.lock_at_home(self.caller, Gfid::FAR, self.lock, LockHow::GiveUp) {
            tracing::warn!(%e, "cannot release the directory rename lock");
        }
    }
}

impl<V: Translator> Pointers<V> {
    fn tree_lock(&self) -> Lock {
        let owner = self.lockers.fetch_add(1, Ordering::Relaxed);
        Lock { owner, flock: true, exclusive: true, start: 0, end: WHOLE_FILE, pid: thread::process_id() }
    }

    pub(crate) fn is_tree_locked(&self, caller: &Caller) -> Result<bool, Errno> {
        Ok(matches!(self.locks.lock_at_home(caller, Gfid::FAR, self.tree_lock(), LockHow::Test)?, Locked::BarredBy(Some(_))))
    }

    fn lock_tree<'a>(&'a self, caller: &'a Caller) -> Result<TreeLock<'a, V>, Errno> {
        let lock = self.tree_lock();
        loop {
            match self.locks.lock_at_home(caller, Gfid::FAR, lock, LockHow::Wait) {
                Ok(Locked::In(_)) => return Ok(TreeLock { locks: &self.locks, caller, lock }),
                Ok(_) => return Err(Errno::EIO),
                Err(Errno::EAGAIN) if caller.is_killed() => return Err(Errno::EINTR),
                Err(Errno::EAGAIN) => {}
                Err(e) => return Err(e),
            }
        }
    }

    fn standing(&self, caller: &Caller, dir: Gfid) -> Result<Standing, Errno> {
        let fop = Fop::Lookup { parent: dir, name: Bytes::from_static(b"..") };
        match self.router.ask(caller, dir, &fop)? {
            Reply::Pointer { pointer, to, .. } => Ok(Standing { parent: to, plainly: pointer != Gfid::FAR }),
            other => Err(unexpected(&fop, &other)),
        }
    }

    /// Whether the name still is this pointer. It waits for a rename that has locked the name. A repair may have corrected its target.
    pub(crate) fn still_points(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<bool, Errno> {
        let lookup = Fop::Lookup { parent: at.parent, name: at.name.clone() };
        let found = if_any(self.router.send(caller, at.parent, (lookup, UNCACHED)))?;
        Ok(matches!(found, Some(Reply::Pointer { pointer: own, to, .. }) if (own, to) == (pointer.own, pointer.to)))
    }

    pub(crate) fn mend(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        caller.waits()?;
        if !self.still_points(caller, at, pointer)? {
            return Ok(());
        }
        if pointer.kind == FileKind::Dir { self.mend_dir(caller, at, pointer) } else { self.mend_link(caller, at, pointer) }
    }

    /// Removes a name once the object's home cannot bring back the link for it.
    fn remove_dangling(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        self.router.send(caller, pointer.to, sync(Gfid::FAR))?;
        if self.router.holder(caller, pointer.to, (Gfid::FAR, pointer.stand(at.parent)), UNCACHED)?.is_none() {
            // The primary removes it only if it still has this text.
            let text = pointer::Pointer { to: pointer.to, kind: pointer.kind }.text();
            let leave = Step::Do { fop: at.leave(pointer.own), through: Through { fence: UNCACHED, hold: 0 }, bytes: text.len() as u32 };
            if_any(self.router.in_one_request(caller, at.parent, &[leave], text.as_bytes()))?;
        }
        Ok(())
    }

    /// The file has gone, or its home has lost this link of it with its power, while others are left.
    fn mend_link(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        let (file, name) = (pointer.to, pointer.stand(at.parent));
        // One that is only open was removed, and must not come back.
        let has_links = if_any(self.router.ask_attr(caller, file, &Fop::GetAttr { gfid: file }))?.is_some_and(|attr| attr.nlink > 0);
        let link = Fop::Link { gfid: file, parent: Gfid::FAR, name: name.clone() };
        if !has_links || if_any(self.router.send(caller, file, (link, UNCACHED)))?.is_none() {
            return self.remove_dangling(caller, at, pointer);
        }
        // Whoever has just removed the name has looked for the link already.
        if !self.router.exists(caller, pointer.own)? {
            if_any(self.router.send(caller, file, (Fop::Unlink { parent: Gfid::FAR, name }, UNCACHED)))?;
        }
        Ok(())
    }

    /// The directory is gone, or a rename of it did not end.
    fn mend_dir(&self, caller: &Caller, at: At<'_>, pointer: Pointer) -> Result<(), Errno> {
        if if_any(self.standing(caller, pointer.to))?.is_none() {
            return self.remove_dangling(caller, at, pointer);
        }
        let _lock = self.lock_tree(caller)?;
        let stands = if_any(self.standing(caller, pointer.to))?;
        // Whoever had the lock may have changed it.
        if !self.still_points(caller, at, pointer)? || stands.as_ref().is_some_and(|stands| stands.parent == at.parent && !stands.plainly) {
            return Ok(());
        }
        match stands {
            Some(Standing { parent, plainly: false }) if !self.has_name_of(caller, parent, pointer.to)? => {
                // Its home has lost the end of the rename with its power, and this is its only name.
                let (old, new) = (far_name(pointer.to, parent), pointer.stand(at.parent));
                let rename = At { parent: Gfid::FAR, name: &old }.rename(At { parent: Gfid::FAR, name: &new }, 0);
                self.router.send(caller, pointer.to, (rename, UNCACHED)).map(drop)
            }
            _ => self.remove_dangling(caller, at, pointer),
        }
    }

    /// Whether `dir` has a name that points to `object`.
    fn has_name_of(&self, caller: &Caller, dir: Gfid, object: Gfid) -> Result<bool, Errno> {
        for page in pages_as(&*self.router, caller, dir, false) {
            match if_any(page)? {
                None => return Ok(false),
                Some(entries) if entries.iter().any(|e| e.gfid == object) => return Ok(true),
                Some(_) => {}
            }
        }
        Ok(false)
    }
}
