//! Permission checks for users who count as the anonymous user (`server.root-squash`, `server.all-squash`).
//!
//! Their kernel takes them for root or another user, so its checks mean nothing. The server checks as a local file system would: search
//! permission on the directory of a name, write and search where names change, read or write where a file is opened. An open file stays
//! usable whatever becomes of its mode, until another brick becomes the primary.
//!
//! Other users were checked by their kernel, and by [`crate::root_group`]. A modified mount can name any user: only
//! `server.all-squash`, which trusts no name, and `auth.allow` keep it out.

use crate::brick::wall;
use crate::compound::CompoundExecutor;
use brickraft_brick::replica::ReplicaError;
use brickraft_vocabulary::acl::{READ, SEARCH, WRITE, XATTR_ACCESS, permits};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, SetAttr, TimeSpec, XATTR_FENCE};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::intent::{Intent, Part};
use brickraft_vocabulary::steps::without_set_id;
use brickraft_vocabulary::stripe::StripeOp;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// Files that are remembered as open. For others each read and write is checked.
const OPEN_FILES_MAX: usize = 65_536;
/// A user with write permission may set a file's times to now. The mount's clock may differ by this much.
const NOW_SECONDS: u64 = 10;
pub(crate) const SET_GID: u32 = 0o2000;
const STICKY: u32 = 0o1000;
pub(crate) const GROUP_EXECUTES: u32 = 0o0010;
/// The kernel's open flag for execve(2).
const FOR_EXEC: u32 = 0x20;
const O_PATH: u32 = 0o10_000_000;

pub(crate) type Checked<T = ()> = Result<T, ReplicaError>;

pub(crate) const fn no<T>(why: Errno) -> Checked<T> {
    Err(ReplicaError::Errno(why))
}

/// What open(2) needs with these flags.
pub(crate) const fn needs(flags: u32) -> u32 {
    match flags & 0o3 {
        _ if flags & O_PATH != 0 => 0,
        0 if flags & FOR_EXEC != 0 => SEARCH,
        0 => READ,
        1 => WRITE,
        _ => READ | WRITE,
    }
}

/// The files that squashed users have open, by session: how often, and for what.
#[derive(Debug, Default)]
pub(crate) struct OpenFiles(RefCell<BTreeMap<(u64, Gfid), (u32, u32)>>);

impl OpenFiles {
    /// Tracks a successful open or release.
    pub(crate) fn note(&self, session: u64, fop: &Fop) {
        let mut open = self.0.borrow_mut();
        match *fop {
            Fop::Open { gfid, flags } if open.len() < OPEN_FILES_MAX || open.contains_key(&(session, gfid)) => {
                let (times, rights) = open.entry((session, gfid)).or_default();
                *times += 1;
                // Executing a file reads it.
                *rights |= if needs(flags) == SEARCH { READ } else { needs(flags) };
            }
            Fop::Release { gfid } => {
                if let Some((times, _)) = open.get_mut(&(session, gfid)) {
                    *times -= 1;
                    if *times == 0 {
                        open.remove(&(session, gfid));
                    }
                }
            }
            _ => {}
        }
    }

    pub(crate) fn allows(&self, session: u64, gfid: Gfid, want: u32) -> bool {
        self.0.borrow().get(&(session, gfid)).is_some_and(|(_, rights)| rights & want == want)
    }

    /// The session is over.
    pub(crate) fn forget(&self, session: u64) {
        self.0.borrow_mut().retain(|(of, _), _| *of != session);
    }
}

impl CompoundExecutor<'_> {
    /// Checks whether `who` may execute `fop`, and makes that user the owner of what it creates.
    pub(crate) async fn check_permissions(&mut self, who: User, epoch: u64, fop: &mut Fop) -> Checked {
        Check { executor: self, who, epoch }.fop(fop).await
    }

    pub(crate) async fn attr(&mut self, epoch: u64, gfid: Gfid) -> Checked<Attr> {
        match self.query(epoch, Fop::GetAttr { gfid }).await? {
            Ok(Reply::Attr(attr)) => Ok(attr),
            Ok(_) => no(Errno::EIO),
            Err(e) => no(e),
        }
    }

    /// The object's access ACL, if it has one.
    pub(crate) async fn acl(&mut self, epoch: u64, gfid: Gfid) -> Checked<Option<Bytes>> {
        match self.query(epoch, Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_ACCESS) }).await? {
            Ok(Reply::Data(list)) => Ok(Some(list)),
            Ok(_) | Err(Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
            Err(e) => no(e),
        }
    }
}

struct Check<'a, 'b> {
    executor: &'a mut CompoundExecutor<'b>,
    who: User,
    epoch: u64,
}

impl Check<'_, '_> {
    async fn fop(&mut self, fop: &mut Fop) -> Checked {
        match fop {
            // Attributes are not secret, and locks need an open file.
            Fop::GetAttr { .. } | Fop::ReadLink { .. } | Fop::ListXattr { .. } | Fop::StatFs => Ok(()),
            Fop::Project { op, .. } if op.is_query() => Ok(()),
            Fop::Project { .. } => no(Errno::EPERM),
            Fop::Inspect { gfid, query: Inspection::Allocated { .. } } => self.may_use_open(*gfid, WRITE).await.map(drop),
            // Only a rebalance may list objects.
            Fop::Objects { .. } | Fop::Changes { .. } | Fop::Inspect { .. } => no(Errno::EPERM),
            // Knowing the gfid of a chunk is the permission to use it.
            Fop::ReadDir { gfid: Gfid::FAR, .. } => no(Errno::EPERM),
            Fop::Stripe { gfid, op: StripeOp::Get } if self.may_use_open(*gfid, READ).await.is_ok() => Ok(()),
            Fop::Stripe { op: StripeOp::Ticket | StripeOp::CheckTicket(_), .. } => Ok(()),
            Fop::Stripe { gfid, op } => {
                let attr = self.may_use_open(*gfid, WRITE).await?;
                if op.is_query() || matches!(op, StripeOp::SetHoles { .. }) { Ok(()) } else { self.drop_set_id(&attr).await }
            }
            Fop::Symlink { parent: Gfid::INTENTS, .. } => self.intent(fop).await,
            Fop::Release { .. } | Fop::Fsync { .. } | Fop::Lock { .. } | Fop::KeepLocks { .. } => Ok(()),
            Fop::Lookup { parent, .. } => self.may(*parent, SEARCH).await.map(drop),
            Fop::ReadDir { gfid, .. } => self.may(*gfid, READ).await.map(drop),
            Fop::Open { gfid, flags } => self.may(*gfid, needs(*flags)).await.map(drop),
            Fop::Read { gfid, .. } | Fop::Lseek { gfid, .. } => self.may_use_open(*gfid, READ).await.map(drop),
            Fop::Write { gfid, .. } | Fop::Append { gfid } | Fop::Fallocate { gfid, .. } => {
                let attr = self.may_use_open(*gfid, WRITE).await?;
                self.drop_set_id(&attr).await
            }
            Fop::Create { .. } | Fop::MkNod { .. } | Fop::MkDir { .. } | Fop::Symlink { .. } => self.create(fop).await,
            Fop::Link { gfid, parent, .. } => self.link(*gfid, *parent).await,
            Fop::Unlink { parent, name } | Fop::RmDir { parent, name } => self.remove(*parent, name).await.map(drop),
            Fop::Rename { parent, name, new_parent, new_name, .. } => {
                let moved = [self.remove(*parent, name).await?, self.remove(*new_parent, new_name).await?];
                for dir in moved.iter().flatten().filter(|found| found.kind == FileKind::Dir && parent != new_parent) {
                    // Its `..` changes.
                    self.may(dir.gfid, WRITE).await?;
                }
                Ok(())
            }
            Fop::SetAttr { gfid, set } => self.set_attr(*gfid, set).await,
            Fop::GetXattr { gfid, name } => match name.split(|b| *b == b'.').next() {
                Some(b"user") => self.may(*gfid, READ).await.map(drop),
                Some(b"trusted") => no(Errno::ENODATA),
                _ => Ok(()),
            },
            Fop::SetXattr { gfid, name, .. } | Fop::RemoveXattr { gfid, name } => self.set_xattr(*gfid, name).await,
            Fop::Point { parent, .. } => self.may(*parent, WRITE | SEARCH).await.map(drop),
            Fop::Leave { parent, name, .. } => self.remove(*parent, name).await.map(drop),
        }
    }

    fn owns(&self, attr: &Attr) -> bool {
        attr.uid == self.who.uid
    }

    async fn has(&mut self, attr: &Attr, want: u32) -> Checked<bool> {
        let list = if self.owns(attr) { None } else { self.executor.acl(self.epoch, attr.gfid).await? };
        Ok(permits(attr, list.as_deref(), self.who, want))
    }

    async fn may(&mut self, gfid: Gfid, want: u32) -> Checked<Attr> {
        let attr = self.executor.attr(self.epoch, gfid).await?;
        // Objects in there have their names in other groups, where the directory is checked.
        if gfid.is_per_group() || self.has(&attr, want).await? { Ok(attr) } else { no(Errno::EACCES) }
    }

    /// The same for a file that was opened earlier. Its owner is always permitted, since owners can change the mode.
    async fn may_use_open(&mut self, gfid: Gfid, want: u32) -> Checked<Attr> {
        let attr = self.executor.attr(self.epoch, gfid).await?;
        let may = self.owns(&attr) || self.executor.has_opened(gfid, want) || self.has(&attr, want).await?;
        if may { Ok(attr) } else { no(Errno::EACCES) }
    }

    async fn drop_set_id(&mut self, attr: &Attr) -> Checked {
        let Some(mode) = without_set_id(attr, attr.gid == self.who.gid) else { return Ok(()) };
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        self.executor.execute_own(self.epoch, Fop::SetAttr { gfid: attr.gfid, set }).await.map(drop)
    }

    async fn create(&mut self, fop: &mut Fop) -> Checked {
        if let Fop::MkNod { kind: FileKind::CharDevice | FileKind::BlockDevice, .. } = fop {
            return no(Errno::EPERM);
        }
        let (Fop::Create { parent, uid, gid, .. }
        | Fop::MkNod { parent, uid, gid, .. }
        | Fop::MkDir { parent, uid, gid, .. }
        | Fop::Symlink { parent, uid, gid, .. }) = fop
        else {
            return no(Errno::EINVAL);
        };
        let dir = self.may(*parent, WRITE | SEARCH).await?;
        *uid = self.who.uid;
        *gid = if dir.mode & SET_GID == 0 { self.who.gid } else { dir.gid };
        let is_member = *gid == self.who.gid;
        if let Fop::Create { mode, .. } | Fop::MkNod { mode, .. } = fop
            && !is_member
            && *mode & GROUP_EXECUTES != 0
        {
            *mode &= !SET_GID;
        }
        Ok(())
    }

    /// A server may finish the operation with its own rights, so the user's are checked when the intent is recorded.
    async fn intent(&mut self, fop: &Fop) -> Checked {
        let Some(intent) = Intent::recorded_by(fop) else { return no(Errno::EINVAL) };
        match intent.part {
            Part::Permit(parent) => self.may(parent, WRITE | SEARCH).await.map(drop),
            Part::Create(_) => Ok(()),
            Part::Remove(link) => self.remove(link.parent, &link.name).await.map(drop),
            Part::Rename { slot, .. } | Part::Lock(slot) => match self.remove(slot.parent, &slot.name).await? {
                // Its `..` changes.
                Some(dir) if dir.kind == FileKind::Dir && slot.holder.is_some_and(|holder| holder.next.is_some()) => {
                    self.may(dir.gfid, WRITE).await.map(drop)
                }
                _ => Ok(()),
            },
        }
    }

    /// Checks that a name may be removed, and returns its object. In a sticky directory only the directory's or the object's owner may.
    async fn remove(&mut self, parent: Gfid, name: &Bytes) -> Checked<Option<Attr>> {
        let dir = self.may(parent, WRITE | SEARCH).await?;
        let takes_all = dir.mode & STICKY == 0 || self.owns(&dir);
        match self.executor.query(self.epoch, Fop::Lookup { parent, name: name.clone() }).await? {
            Ok(Reply::Attr(found)) if takes_all || self.owns(&found) => Ok(Some(found)),
            Ok(Reply::Pointer { .. }) if takes_all => Ok(None),
            Ok(_) => no(Errno::EPERM),
            Err(Errno::ENOENT) => Ok(None),
            Err(e) => no(e),
        }
    }

    /// As with `fs.protected_hardlinks`: the user must own the file, or be permitted to read and write it.
    async fn link(&mut self, gfid: Gfid, parent: Gfid) -> Checked {
        self.may(parent, WRITE | SEARCH).await?;
        let attr = self.executor.attr(self.epoch, gfid).await?;
        let is_plain = attr.kind == FileKind::File && without_set_id(&attr, false).is_none();
        let may = parent == Gfid::FAR || self.owns(&attr) || (is_plain && self.has(&attr, READ | WRITE).await?);
        if may { Ok(()) } else { no(Errno::EPERM) }
    }

    async fn set_attr(&mut self, gfid: Gfid, set: &mut SetAttr) -> Checked {
        let attr = self.executor.attr(self.epoch, gfid).await?;
        let gives_away = set.uid.is_some_and(|uid| uid != attr.uid) || set.gid.is_some_and(|gid| gid != attr.gid && gid != self.who.gid);
        let is_owners = set.mode.is_some() || set.uid.is_some() || set.gid.is_some();
        if gives_away || (is_owners && !self.owns(&attr)) {
            return no(Errno::EPERM);
        }
        let times = [set.atime, set.mtime];
        if times.iter().any(Option::is_some) && !self.owns(&attr) {
            if !times.iter().flatten().all(is_now) {
                return no(Errno::EPERM);
            }
            self.may(gfid, WRITE).await?;
        }
        if let Some(mode) = &mut set.mode
            && attr.gid != self.who.gid
        {
            *mode &= !SET_GID;
        }
        if set.size.is_some() {
            self.may_use_open(gfid, WRITE).await?;
        }
        if set.mode.is_none() && (set.size.is_some() || set.uid.is_some() || set.gid.is_some()) {
            self.drop_set_id(&attr).await?;
        }
        Ok(())
    }

    async fn set_xattr(&mut self, gfid: Gfid, name: &[u8]) -> Checked {
        if name == XATTR_FENCE {
            return self.may_use_open(gfid, WRITE).await.map(drop);
        }
        let attr = self.executor.attr(self.epoch, gfid).await?;
        let is_users = name.starts_with(b"user.") && matches!(attr.kind, FileKind::File | FileKind::Dir);
        let is_owners = name.starts_with(b"system.posix_acl_") || (attr.kind == FileKind::Dir && attr.mode & STICKY != 0);
        match (is_users, is_owners) {
            (false, false) => no(Errno::EPERM),
            (_, true) if !self.owns(&attr) => no(Errno::EPERM),
            (true, _) if !self.has(&attr, WRITE).await? => no(Errno::EACCES),
            _ => Ok(()),
        }
    }
}

fn is_now(time: &TimeSpec) -> bool {
    time.sec.abs_diff(wall().sec) <= NOW_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_open_until_it_is_closed_as_often() {
        let (opened, gfid) = (OpenFiles::default(), Gfid([3; 16]));
        let open = |flags| opened.note(1, &Fop::Open { gfid, flags });
        open(O_PATH);
        assert!(!opened.allows(1, gfid, READ));
        open(0);
        opened.note(1, &Fop::Release { gfid });
        assert!(opened.allows(1, gfid, READ) && !opened.allows(1, gfid, WRITE) && !opened.allows(2, gfid, READ));
        open(1);
        opened.note(1, &Fop::Release { gfid });
        assert!(opened.allows(1, gfid, READ | WRITE));
        opened.note(1, &Fop::Release { gfid });
        assert!(!opened.allows(1, gfid, READ));
        open(FOR_EXEC);
        assert!(opened.allows(1, gfid, READ), "what is executed is read");
        opened.forget(1);
        assert!(!opened.allows(1, gfid, READ));
    }
}
