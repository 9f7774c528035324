//! Predicts the servers' reply to a request from the cache, and queues the request if it is a change.

use super::State;
use super::clock::next_ctime;
use super::queue::{Author, Deferred, Needs};
use super::room::Room;
use crate::cache::leases::holdings::LeaseScope;
use crate::cache::metadata::{Accuracy, Name};
use brickraft_driver::buffer::Buffer;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::acl::XATTR_ACCESS;
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::fop::{
    Attr, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, RENAME_KEEP_PARENT, RENAME_NOREPLACE, Reply, SetAttr, TimeSpec,
};
use brickraft_vocabulary::leases::{Parts, Rights};
use brickraft_vocabulary::pipeline::Request;
use brickraft_vocabulary::pointer::POINTER_ID;
use brickraft_vocabulary::project::ProjectOp;
use brickraft_vocabulary::steps::{ExpectedOwner, Outcome, Step};
use brickraft_vocabulary::stripe::HEAD_BYTES_MIN;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use rustix::fs::OFlags;

const SET_ID: u32 = 0o6000;
/// Bytes of a symbolic link that every file system keeps in its inode.
const SHORT: usize = 60;
/// Every file system that bricks lie on takes files of so many bytes.
const FILE_BYTES: u64 = 1 << 40;

/// A row of steps that is one change of one object, with what goes before it.
pub(crate) fn single(steps: &[Step]) -> Option<(&Fop, Through, Option<u32>)> {
    let (step, before) = steps.split_last()?;
    let sheds = |gfid: &Gfid| match before {
        [] => true,
        [Step::DropSetId { gfid: of, .. }] => of == gfid,
        _ => false,
    };
    match step {
        Step::Do { fop: fop @ (Fop::Write { gfid, .. } | Fop::Append { gfid } | Fop::SetAttr { gfid, .. }), through, .. }
            if sheds(gfid) =>
        {
            Some((fop, *through, None))
        }
        Step::Do { fop, through, .. } if before.is_empty() => Some((fop, *through, None)),
        Step::Make { fop, umask } if before.is_empty() => Some((fop, Through::default(), Some(*umask))),
        _ => None,
    }
}

pub(crate) fn plain(reply: Reply) -> Outcome {
    Ok((reply, Bytes::new()))
}

impl State {
    /// Queues an operation.
    pub(crate) fn defer(&mut self, caller: &Caller, fop: Fop, payload: &[u8], time: TimeSpec, changed: u64) {
        self.defer_copy(caller, fop, payload, None, time, changed);
    }

    /// The same if the caller may have a `copy` of the payload already.
    fn defer_copy(&mut self, caller: &Caller, fop: Fop, payload: &[u8], copy: Option<Buffer>, time: TimeSpec, changed: u64) {
        // A read that was in flight at the unmount still closes its files. The servers do that at the end of the session.
        if self.is_closed && matches!(fop, Fop::Release { .. }) {
            return;
        }
        if !self.queue.extend(&fop, payload, Author::of(caller), time, changed) {
            let data = copy.unwrap_or_else(|| Buffer::concat(&[payload]));
            self.queue.push(Deferred { data, changed, ..Deferred::new(caller, fop, time) });
        }
    }

    /// Answers a request that the servers need not be asked for, or not yet. `None`: they must be.
    pub(crate) fn answer(
        &mut self,
        caller: &Caller,
        steps: &[Step],
        payload: &[u8],
        copy: Option<Buffer>,
        scope: LeaseScope,
        room: &Room,
    ) -> Option<Vec<Outcome>> {
        let alone = scope.exclusive();
        if let [Step::Do { fop: Fop::Open { gfid, .. }, .. }, Step::Do { fop: Fop::GetAttr { gfid: same }, .. }] = steps
            && gfid == same
        {
            return self.open(caller, &steps[0], *gfid, alone);
        }
        let (fop, through, umask) = single(steps)?;
        if through != Through::default() {
            return None;
        }
        if fop.effects().is_change() && !self.cache.missing_rights(caller, fop, payload.len()).is_empty() {
            return None;
        }
        let can_defer = payload.len() <= PAYLOAD_BYTES_MAX && self.queue.has_room(payload.len());
        let has_room = || can_defer && room.is_ample();
        let outcome = match fop {
            Fop::Lookup { parent, name } => self.look(caller, *parent, name, alone)?,
            Fop::GetAttr { gfid } if caller.checks_permissions() => {
                plain(Reply::Attr(self.cache.attr(*gfid, Accuracy::Permissions)?.clone()))
            }
            Fop::GetAttr { gfid } => {
                let attr =
                    caller.is_reading().then(|| self.cache.attr_for_reading(*gfid)).flatten().or_else(|| self.current_attr(*gfid))?;
                caller.answered_under(alone);
                plain(Reply::Attr(attr))
            }
            Fop::ReadDir { gfid, cookie, bytes, plus } => {
                let page = self.cache.page(*gfid, (*cookie, *bytes), *plus, |gfid| self.current_attr(gfid))?;
                caller.answered_under(alone);
                plain(page)
            }
            Fop::GetXattr { gfid, name } if self.cache.object(*gfid)?.lacks(name) => Err(Errno::ENODATA),
            Fop::GetXattr { gfid, name } if name == XATTR_ACCESS => plain(Reply::Data(self.cache.text(*gfid, false)?)),
            Fop::ReadLink { gfid } => plain(Reply::Data(self.cache.text(*gfid, true)?)),
            Fop::Fsync { gfid, data_only: true } if !caller.may_wait() && self.cache.object(*gfid)?.is_synced => plain(Reply::Done),
            Fop::Create { parent, name, .. } | Fop::MkDir { parent, name, .. } | Fop::Symlink { parent, name, .. } if has_room() => {
                self.make(caller, (*parent, name), fop, umask, alone)?
            }
            Fop::Write { gfid, offset } if has_room() => self.write(caller, (*gfid, Some(*offset)), fop, payload, copy)?,
            Fop::Append { gfid } if has_room() => self.write(caller, (*gfid, None), fop, payload, copy)?,
            Fop::Project { gfid, op: ProjectOp::Get } => plain(Reply::Project(self.cache.object(*gfid)?.project?)),
            Fop::Stripe { gfid, op } => self.stripe_op(caller, *gfid, op, payload, alone)?,
            Fop::SetAttr { gfid, set } if has_room() => self.set_attr(caller, *gfid, set, fop, payload)?,
            Fop::Unlink { parent, name } if can_defer => self.remove(caller, *parent, name, false)?,
            Fop::RmDir { parent, name } if can_defer => self.remove(caller, *parent, name, true)?,
            Fop::Rename { parent, name, new_parent, new_name, flags } if has_room() => {
                self.rename(caller, (*parent, name), (*new_parent, new_name), fop, flags & !RENAME_KEEP_PARENT)?
            }
            Fop::Release { gfid } if self.queue.take_back_open(*gfid) => plain(Reply::Done),
            Fop::Release { .. } if can_defer => {
                self.defer(caller, fop.clone(), &[], TimeSpec::default(), 0);
                plain(Reply::Done)
            }
            _ => return None,
        };
        if !payload.is_empty() {
            room.charge(fop, payload.len());
        }
        // What goes before it had nothing to do.
        Some(steps[1..].iter().map(|_| plain(Reply::Done)).chain([outcome]).collect())
    }

    /// An object's attributes, where the servers would tell nothing else. (The kernel asks for a directory's mode each time that something
    /// was made there.)
    fn current_attr(&self, gfid: Gfid) -> Option<Attr> {
        let is_file = self.cache.attr(gfid, Accuracy::Predicted)?.kind == FileKind::File;
        let is_enough = is_file || self.queue.blocks(&Needs::object(gfid)) || self.cache.is_recent_dir(gfid);
        self.cache.attr(gfid, if is_enough { Accuracy::Predicted } else { Accuracy::Exact }).map(|attr| self.cache.shown(attr))
    }

    fn look(&self, caller: &Caller, parent: Gfid, name: &Bytes, alone: Option<Alone>) -> Option<Outcome> {
        // A path walk needs only the permissions of a directory that other mounts change.
        let is_enough =
            |attr: &&Attr| attr.kind == FileKind::Dir && caller.is_path_walk() && self.cache.accuracy(attr.gfid) == Accuracy::Permissions;
        let attr_of = |gfid| self.current_attr(gfid).or_else(|| self.cache.attr(gfid, Accuracy::Permissions).filter(is_enough).cloned());
        if parent == Gfid::FAR
            && let Some(attr) = self.cache.far(name).and_then(attr_of)
        {
            caller.answered_under(alone);
            return Some(plain(Reply::Attr(attr)));
        }
        let Some(known) = self.cache.name(parent, name) else {
            return self.cache.lacks_name(parent, name).then_some(Err(Errno::ENOENT));
        };
        if let Some(pointer) = known.pointer() {
            // The kernel may cache the name only under this right, which a lookup brings.
            self.cache.leases().reads(known.gfid, &Parts::LINKS).then(|| caller.answered_under(alone))?;
            return Some(plain(pointer));
        }
        let attr = attr_of(known.gfid).filter(|_| known.is_plain())?;
        caller.answered_under(alone);
        Some(plain(Reply::Attr(attr)))
    }

    /// The file, if `fop` opens it for reading before the bricks have compared their copies. That cannot be deferred: the kernel reads
    /// only up to the size that it knows.
    pub(crate) fn first_open_to_read(&self, fop: &Fop) -> Option<Gfid> {
        let &Fop::Open { gfid, flags } = fop else { return None };
        (flags & OFlags::WRONLY.bits() == 0 && !self.cache.object(gfid)?.is_compared()).then_some(gfid)
    }

    /// Defers an open. The bricks compare their copies when it arrives.
    fn open(&mut self, caller: &Caller, open: &Step, gfid: Gfid, alone: Option<Alone>) -> Option<Vec<Outcome>> {
        let attr = self.cache.shown(self.cache.attr(gfid, Accuracy::Predicted).filter(|attr| attr.kind == FileKind::File)?);
        let open = open.fop().filter(|_| self.queue.has_room(0))?;
        if self.first_open_to_read(open).is_some() {
            return None;
        }
        self.defer(caller, open.clone(), &[], TimeSpec::default(), 0);
        caller.answered_under(alone);
        Some(vec![plain(Reply::Done), plain(Reply::Attr(attr))])
    }

    /// Whether only the lease on its bucket is missing to defer the creation of the directory `new`. In a volume of several groups the
    /// bucket is the parent's, or else the directory is created in [`Gfid::FAR`].
    pub(super) fn needs_spare_bucket(&self, parent: Gfid, new: Gfid) -> bool {
        !self.cache.leases().is_exclusive() && new.bucket() != parent.bucket() && self.cache.plain_dir(parent).is_some()
    }

    fn make(
        &mut self,
        caller: &Caller,
        (parent, name): (Gfid, &Bytes),
        fop: &Fop,
        umask: Option<u32>,
        alone: Option<Alone>,
    ) -> Option<Outcome> {
        let dir = self.cache.plain_dir(parent).filter(|_| self.cache.lacks_name(parent, name))?.clone();
        let umask = umask.unwrap_or(0);
        let mut settled = Step::Make { fop: fop.clone(), umask }.settle(vec![Ok(Reply::Attr(dir)), Err(Errno::ENODATA)]).ok()??;
        if let Fop::MkDir { gfid, .. } = &mut settled
            && self.needs_spare_bucket(parent, *gfid)
        {
            *gfid = gfid.moved_to(self.spare.take(|bucket| self.cache.leases().has(Gfid::placeholder(bucket), &Rights::ALL))?);
        }
        let (gfid, mode, uid, gid, kind, size) = match &settled {
            Fop::Create { gfid, mode, uid, gid, .. } => (*gfid, *mode, *uid, *gid, FileKind::File, 0),
            Fop::MkDir { gfid, mode, uid, gid, .. } => (*gfid, *mode, *uid, *gid, FileKind::Dir, 0),
            // Longer ones take up blocks, by the file system's rules.
            Fop::Symlink { gfid, uid, gid, target, .. } if target.len() < SHORT => {
                (*gfid, 0o777, *uid, *gid, FileKind::Symlink, target.len() as u64)
            }
            _ => return None,
        };
        let is_dir = kind == FileKind::Dir;
        if (!is_dir && gfid.bucket() != parent.bucket()) || mode & SET_ID != 0 || uid == u32::MAX || gid == u32::MAX {
            return None;
        }
        let (size, blocks, nlink) = if is_dir { self.cache.size_of_new_dirs()? } else { (size, 0, 1) };
        let time = self.clock.now()?;
        let (atime, mtime, ctime) = (time, time, time);
        let attr = Attr { gfid, kind, mode, nlink, uid, gid, rdev: 0, size, blocks, atime, mtime, ctime };
        self.cache.lease_new(gfid);
        self.cache.predict_names(parent, time, i32::from(is_dir));
        self.cache.add_name(parent, name, Name::of(gfid, kind));
        let changed = self.cache.predict(attr.clone(), Accuracy::Predicted);
        self.cache.is_new(&attr);
        self.defer(caller, settled, &[], time, changed);
        caller.answered_under(alone);
        Some(plain(Reply::Attr(attr)))
    }

    /// Whether `fop` is a write that the leases, the layout and the queue allow to defer.
    pub(super) fn may_defer_write(&self, caller: &Caller, fop: &Fop, len: usize) -> bool {
        let (gfid, offset) = match *fop {
            Fop::Write { gfid, offset } => (gfid, Some(offset)),
            Fop::Append { gfid } => (gfid, None),
            _ => return false,
        };
        (caller.may_wait() || self.queue.has_room(len))
            && self.cache.attr(gfid, Accuracy::Permissions).and_then(|attr| self.misses_extents(attr, offset, len)) == Some(true)
            && self.cache.missing_rights(caller, fop, len).is_empty()
    }

    /// Without an offset: at the end.
    fn write(
        &mut self,
        caller: &Caller,
        (gfid, offset): (Gfid, Option<u64>),
        fop: &Fop,
        payload: &[u8],
        copy: Option<Buffer>,
    ) -> Option<Outcome> {
        let needed = if offset.is_some() { Accuracy::Permissions } else { Accuracy::Approximate };
        let attr = self.cache.attr(gfid, needed).filter(|attr| attr.kind == FileKind::File && attr.mode & SET_ID == 0)?;
        let len = u32::try_from(payload.len()).ok().filter(|len| *len > 0)?;
        let end = offset.unwrap_or(attr.size).checked_add(len.into()).filter(|end| *end <= FILE_BYTES)?;
        self.misses_extents(attr, offset, payload.len()).filter(|misses| *misses)?;
        let time = self.clock.now()?;
        // The space is an estimate. That of a large sparse file must be exact, since it shows whether the file may be striped.
        let (start, size) = (end - u64::from(len), attr.size.max(end));
        let (blocks, accuracy) = if size < HEAD_BYTES_MIN || (attr.blocks * 512 >= attr.size && start <= attr.size) {
            let filled = attr.blocks + (end.div_ceil(4096) - start / 4096) * 8;
            (attr.blocks.max(filled.min(size.div_ceil(4096) * 8)), Accuracy::Predicted)
        } else {
            (attr.blocks, Accuracy::Approximate)
        };
        let attr = Attr { size, blocks, mtime: time, ctime: next_ctime(attr, time), ..attr.clone() };
        let changed = self.cache.predict_write(attr.clone(), self.cache.accuracy(gfid).min(accuracy));
        if offset.is_none() {
            self.cache.expire_pages(gfid);
        }
        self.defer_copy(caller, fop.clone(), payload, copy, time, changed);
        self.queue.set_end(end);
        caller.answered_under(None);
        Some(plain(Reply::Written { len, attr }))
    }

    /// A truncation is never deferred: replayed after an outage, it could destroy what other mounts have written since.
    fn set_attr(&mut self, caller: &Caller, gfid: Gfid, set: &SetAttr, fop: &Fop, payload: &[u8]) -> Option<Outcome> {
        let SetAttr { mode, uid, gid: group, size, atime, mtime } = *set;
        let attr = self
            .cache
            .attr(gfid, Accuracy::Approximate)
            .filter(|attr| ExpectedOwner::decode(payload).is_none_or(|owner| owner.matches(attr)))?;
        let is_predictable =
            size.is_none() && (attr.kind == FileKind::Dir || attr.mode & SET_ID == 0) && (attr.kind != FileKind::Symlink || mode.is_none());
        // A brick's file system may have to clamp other times.
        let has_usual_times =
            [atime, mtime].iter().flatten().all(|time| i32::try_from(time.sec).is_ok_and(|sec| sec.unsigned_abs() < i32::MAX as u32));
        if !is_predictable || !has_usual_times || [uid, group].iter().flatten().any(|id| [u32::MAX, POINTER_ID].contains(id)) {
            return None;
        }
        let (time, accuracy) = (self.clock.now()?, self.cache.accuracy(gfid).min(Accuracy::Predicted));
        let attr = Attr {
            mode: mode.unwrap_or(attr.mode),
            uid: uid.unwrap_or(attr.uid),
            gid: group.unwrap_or(attr.gid),
            atime: atime.unwrap_or(attr.atime),
            mtime: mtime.unwrap_or(attr.mtime),
            ctime: next_ctime(attr, time),
            ..attr.clone()
        };
        let changed = self.cache.predict(attr.clone(), accuracy);
        self.cache.forget_text(gfid);
        self.defer(caller, fop.clone(), payload, time, changed);
        caller.answered_under(None);
        Some(plain(Reply::Attr(attr)))
    }

    /// The name goes only if it still is this object's.
    fn remove(&mut self, caller: &Caller, parent: Gfid, name: &Bytes, is_dir: bool) -> Option<Outcome> {
        let (gfid, kind) = match parent {
            Gfid::FAR => (self.cache.far(name).filter(|_| is_dir)?, FileKind::Dir),
            _ => self.cache.name(parent, name).filter(Name::is_plain).map(|found| (found.gfid, found.kind))?,
        };
        if (kind == FileKind::Dir) != is_dir || (is_dir && !self.cache.is_empty_dir(gfid)) {
            return None;
        }
        let time = self.clock.now()?;
        self.cache.take_name(parent, name);
        self.cache.predict_names(parent, time, -i32::from(is_dir));
        self.cache.touch(gfid);
        if parent == Gfid::FAR {
            self.cache.forget_far(gfid);
        }
        self.defer(caller, Fop::Leave { parent, name: name.clone(), gfid }, &[], time, 0);
        Some(plain(Reply::Done))
    }

    /// Not of what takes a directory's place, and not of a directory that gets another parent.
    fn rename(
        &mut self,
        caller: &Caller,
        (from, name): (Gfid, &Bytes),
        (to, new): (Gfid, &Bytes),
        fop: &Fop,
        flags: u32,
    ) -> Option<Outcome> {
        let moved = self.cache.name(from, name).filter(Name::is_plain)?;
        let replaced = self.cache.name(to, new);
        let is_free = replaced.is_none() && self.cache.lacks_name(to, new);
        let is_file = |name: &Name| name.is_plain() && name.kind != FileKind::Dir && name.gfid != moved.gfid;
        let may = match moved.kind {
            FileKind::Dir => is_free && from == to,
            _ => is_free || (flags == 0 && replaced.as_ref().is_some_and(is_file)),
        };
        if !may || flags & !RENAME_NOREPLACE != 0 {
            return None;
        }
        let time = self.clock.now()?;
        self.cache.take_name(from, name);
        self.cache.predict_names(from, time, 0);
        self.cache.predict_names(to, time, 0);
        if let Some(replaced) = replaced {
            self.cache.touch(replaced.gfid);
        }
        self.cache.add_name(to, new, moved);
        match self.cache.attr(moved.gfid, Accuracy::Predicted).filter(|attr| attr.kind == FileKind::File).cloned() {
            Some(attr) => self.cache.predict(Attr { ctime: next_ctime(&attr, time), ..attr }, Accuracy::Predicted),
            None => self.cache.touch(moved.gfid),
        };
        let also = [Some(moved), replaced].into_iter().flatten().map(|name| name.gfid).collect();
        let mut deferred = Deferred { also, follows_all: moved.kind == FileKind::Dir, ..Deferred::new(caller, fop.clone(), time) };
        // If it arrives after a revocation, another mount may have taken the name.
        if let (Fop::Rename { flags, .. }, true) = (&mut deferred.fop, is_free) {
            *flags |= RENAME_NOREPLACE;
        }
        self.queue.push(deferred);
        Some(plain(Reply::Done))
    }

    /// What became of operations that were deferred.
    pub(super) fn ended(&mut self, batch: &[Deferred], request: &Request, outcomes: &[Outcome]) {
        self.queue.done(batch, request.payload.len());
        for (number, (deferred, step)) in batch.iter().zip(&request.steps).enumerate() {
            // The last outcome is that of the whole request, if there are fewer.
            match outcomes.get(number).or(outcomes.last()) {
                // Its caller was told that all of it is written.
                Some(Ok((Reply::Written { len, .. }, _))) if (*len as usize) < step.bytes() => self.refused(deferred, Errno::ENOSPC),
                Some(Ok((Reply::Attr(attr) | Reply::Written { attr, .. }, _))) => self.cache.learn_attr(attr, deferred.changed),
                Some(Err(e)) => self.refused(deferred, *e),
                _ => {}
            }
        }
        self.queue.dirty.confirm(batch);
    }

    fn refused(&mut self, deferred: &Deferred, e: Errno) {
        let is_harmless = match deferred.fop {
            // Of a file that is gone nothing is left to be told, and who reads a damaged one hears of it.
            Fop::Release { .. } | Fop::Open { .. } => true,
            // It was removed before, and the answer was lost.
            Fop::Leave { .. } => e == Errno::ENOENT,
            _ => false,
        };
        if is_harmless {
            return tracing::debug!(fop = ?deferred.fop, %e, "a deferred operation was refused");
        }
        tracing::error!(fop = ?deferred.fop, %e, "a deferred change failed");
        // A failed fsync has lost nothing. Its caller asks again, because write-back is suspended.
        if deferred.is_change() {
            deferred.touches().filter(|_| !Mutation::HideDeferredErrors.is_on()).for_each(|gfid| self.errors.record(gfid, e));
        }
        self.suspend();
    }
}
