//! `server.root-squash` and its kin: who asks counts as the anonymous user.
//!
//! His own kernel takes him for root, or for somebody else, and so has checked nothing that matters. Here it is checked, as a local file
//! system would: search on the directory of a name, write and search where names change, read or write where a file is opened. What
//! was opened stays open whatever becomes of the file's mode, until another brick becomes primary.
//!
//! Who is not squashed was checked by his kernel. A mount whose program was altered may name any user: only `server.all-squash`, which
//! believes no name, and `auth.allow` keep such a one out.

use super::desk::Desk;
use brickraft_brick::replica::ReplicaError;
use brickraft_vocabulary::acl::{READ, SEARCH, WRITE, XATTR_ACCESS, permits};
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply, SetAttr, TimeSpec, XATTR_FENCE};
use brickraft_vocabulary::steps::without_set_id;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

/// Most files that are remembered as open; of others each read and write is checked.
const OPENED_MAX: usize = 65_536;
/// Who may write a file may set its times to now. The mount says what now is.
const NOW_SECONDS: u64 = 10;
const SET_GID: u32 = 0o2000;
const STICKY: u32 = 0o1000;
const GROUP_EXECUTES: u32 = 0o0010;
/// open(2): to be executed, as the kernel notes it; for nothing.
const FOR_EXEC: u32 = 0x20;
const FOR_NOTHING: u32 = 0o10_000_000;

type Checked<T = ()> = Result<T, ReplicaError>;

const fn no<T>(why: Errno) -> Checked<T> {
    Err(ReplicaError::Errno(why))
}

/// What open(2) needs with these flags.
const fn needs(flags: u32) -> u32 {
    match flags & 0o3 {
        _ if flags & FOR_NOTHING != 0 => 0,
        0 if flags & FOR_EXEC != 0 => SEARCH,
        0 => READ,
        1 => WRITE,
        _ => READ | WRITE,
    }
}

/// The files that squashed users have open, by session: how often, and for what.
#[derive(Debug, Default)]
pub(super) struct Opened(RefCell<BTreeMap<(u64, Gfid), (u32, u32)>>);

impl Opened {
    /// Takes note of an operation that was carried out.
    pub(super) fn note(&self, session: u64, fop: &Fop) {
        let mut open = self.0.borrow_mut();
        match *fop {
            Fop::Open { gfid, flags } if open.len() < OPENED_MAX || open.contains_key(&(session, gfid)) => {
                let (times, rights) = open.entry((session, gfid)).or_default();
                *times += 1;
                // What is to be executed is read.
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

    pub(super) fn allows(&self, session: u64, gfid: Gfid, want: u32) -> bool {
        self.0.borrow().get(&(session, gfid)).is_some_and(|(_, rights)| rights & want == want)
    }

    /// The session is over.
    pub(super) fn forget(&self, session: u64) {
        self.0.borrow_mut().retain(|(of, _), _| *of != session);
    }
}

impl Desk {
    /// Checks whether `who` may have `fop` carried out, and makes him the owner of what it makes.
    pub(super) async fn permit(&mut self, who: User, epoch: u64, fop: &mut Fop) -> Checked {
        Check { desk: self, who, epoch }.fop(fop).await
    }
}

struct Check<'a> {
    desk: &'a mut Desk,
    who: User,
    epoch: u64,
}

impl Check<'_> {
    async fn fop(&mut self, fop: &mut Fop) -> Checked {
        match fop {
            // What stat(2) shows is no secret, and locks are for who has opened the file.
            Fop::GetAttr { .. } | Fop::ReadLink { .. } | Fop::ListXattr { .. } | Fop::StatFs => Ok(()),
            // For the volume's own movers.
            Fop::Objects { .. } => no(Errno::EPERM),
            Fop::Release { .. } | Fop::Fsync { .. } | Fop::Lock { .. } | Fop::KeepLocks { .. } => Ok(()),
            Fop::Lookup { parent, .. } => self.may(*parent, SEARCH).await.map(drop),
            Fop::ReadDir { gfid, .. } => self.may(*gfid, READ).await.map(drop),
            Fop::Open { gfid, flags } => self.may(*gfid, needs(*flags)).await.map(drop),
            Fop::Read { gfid, .. } | Fop::Lseek { gfid, .. } => self.goes_on(*gfid, READ).await.map(drop),
            Fop::Write { gfid, .. } | Fop::Append { gfid } | Fop::Fallocate { gfid, .. } => {
                let attr = self.goes_on(*gfid, WRITE).await?;
                self.drop_set_id(&attr).await
            }
            Fop::Create { .. } | Fop::MkNod { .. } | Fop::MkDir { .. } | Fop::Symlink { .. } => self.makes(fop).await,
            Fop::Link { gfid, parent, .. } => self.links(*gfid, *parent).await,
            Fop::Unlink { parent, name } | Fop::RmDir { parent, name } => self.removes(*parent, name).await.map(drop),
            Fop::Rename { parent, name, new_parent, new_name, .. } => {
                let moved = [self.removes(*parent, name).await?, self.removes(*new_parent, new_name).await?];
                for dir in moved.iter().flatten().filter(|found| found.kind == FileKind::Dir && parent != new_parent) {
                    // Its `..` changes.
                    self.may(dir.gfid, WRITE).await?;
                }
                Ok(())
            }
            Fop::SetAttr { gfid, set } => self.sets(*gfid, set).await,
            Fop::GetXattr { gfid, name } => match name.split(|b| *b == b'.').next() {
                Some(b"user") => self.may(*gfid, READ).await.map(drop),
                Some(b"trusted") => no(Errno::ENODATA),
                _ => Ok(()),
            },
            Fop::SetXattr { gfid, name, .. } | Fop::RemoveXattr { gfid, name } => self.sets_xattr(*gfid, name).await,
            Fop::Point { parent, .. } => self.may(*parent, WRITE | SEARCH).await.map(drop),
            Fop::Leave { parent, name, .. } => self.removes(*parent, name).await.map(drop),
        }
    }

    async fn attr(&mut self, question: Fop) -> Checked<Attr> {
        match self.desk.question(self.epoch, question).await? {
            Ok(Reply::Attr(attr)) => Ok(attr),
            Ok(_) => no(Errno::EIO),
            Err(e) => no(e),
        }
    }

    fn owns(&self, attr: &Attr) -> bool {
        attr.uid == self.who.uid
    }

    async fn has(&mut self, attr: &Attr, want: u32) -> Checked<bool> {
        let list = if self.owns(attr) {
            None
        } else {
            match self.desk.question(self.epoch, Fop::GetXattr { gfid: attr.gfid, name: Bytes::from_static(XATTR_ACCESS) }).await? {
                Ok(Reply::Data(list)) => Some(list),
                Ok(_) | Err(Errno::ENODATA | Errno::EOPNOTSUPP) => None,
                Err(e) => return no(e),
            }
        };
        Ok(permits(attr, list.as_deref(), self.who, want))
    }

    async fn may(&mut self, gfid: Gfid, want: u32) -> Checked<Attr> {
        let attr = self.attr(Fop::GetAttr { gfid }).await?;
        // What other groups name lies in there: the directory that shows the name is checked.
        if gfid == Gfid::FAR || self.has(&attr, want).await? { Ok(attr) } else { no(Errno::EACCES) }
    }

    /// The same for a file that was opened before. Its owner may in any case: he could give himself the right.
    async fn goes_on(&mut self, gfid: Gfid, want: u32) -> Checked<Attr> {
        let attr = self.attr(Fop::GetAttr { gfid }).await?;
        let may = self.owns(&attr) || self.desk.has_opened(gfid, want) || self.has(&attr, want).await?;
        if may { Ok(attr) } else { no(Errno::EACCES) }
    }

    async fn drop_set_id(&mut self, attr: &Attr) -> Checked {
        let Some(mode) = without_set_id(attr, attr.gid == self.who.gid) else { return Ok(()) };
        let set = SetAttr { mode: Some(mode), ..SetAttr::default() };
        self.desk.change(self.epoch, Fop::SetAttr { gfid: attr.gfid, set }).await
    }

    async fn makes(&mut self, fop: &mut Fop) -> Checked {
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

    /// Checks that a name may go, and tells what it stands for, if anything: in a sticky directory only who owns either may take it.
    async fn removes(&mut self, parent: Gfid, name: &Bytes) -> Checked<Option<Attr>> {
        let dir = self.may(parent, WRITE | SEARCH).await?;
        let takes_all = dir.mode & STICKY == 0 || self.owns(&dir);
        match self.desk.question(self.epoch, Fop::Lookup { parent, name: name.clone() }).await? {
            Ok(Reply::Attr(found)) if takes_all || self.owns(&found) => Ok(Some(found)),
            Ok(Reply::Pointer { .. }) if takes_all => Ok(None),
            Ok(_) => no(Errno::EPERM),
            Err(Errno::ENOENT) => Ok(None),
            Err(e) => no(e),
        }
    }

    /// As `fs.protected_hardlinks` has it: only to what he owns, or may read and write.
    async fn links(&mut self, gfid: Gfid, parent: Gfid) -> Checked {
        self.may(parent, WRITE | SEARCH).await?;
        let attr = self.attr(Fop::GetAttr { gfid }).await?;
        let is_plain = attr.kind == FileKind::File && without_set_id(&attr, false).is_none();
        let may = parent == Gfid::FAR || self.owns(&attr) || (is_plain && self.has(&attr, READ | WRITE).await?);
        if may { Ok(()) } else { no(Errno::EPERM) }
    }

    async fn sets(&mut self, gfid: Gfid, set: &mut SetAttr) -> Checked {
        let attr = self.attr(Fop::GetAttr { gfid }).await?;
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
            self.goes_on(gfid, WRITE).await?;
        }
        if set.mode.is_none() && (set.size.is_some() || set.uid.is_some() || set.gid.is_some()) {
            self.drop_set_id(&attr).await?;
        }
        Ok(())
    }

    async fn sets_xattr(&mut self, gfid: Gfid, name: &[u8]) -> Checked {
        if name == XATTR_FENCE {
            return self.goes_on(gfid, WRITE).await.map(drop);
        }
        let attr = self.attr(Fop::GetAttr { gfid }).await?;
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
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    time.sec.abs_diff(now.cast_signed()) <= NOW_SECONDS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_open_until_it_is_closed_as_often() {
        let (opened, gfid) = (Opened::default(), Gfid([3; 16]));
        let open = |flags| opened.note(1, &Fop::Open { gfid, flags });
        open(FOR_NOTHING);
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
