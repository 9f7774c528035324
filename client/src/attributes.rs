//! An object's mode, owner, times and extended attributes. A change fails with `ESTALE` if the owner has changed since it was checked.

use crate::error::{Result, ensure};
use crate::metadata::time_spec;
use crate::permissions::{SET_GID, may_use_xattr};
use crate::session::Session;
use brickraft_vocabulary::acl::{READ, WRITE, XATTR_ACCESS};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, NAME_BYTES_MAX, SetAttr};
use brickraft_vocabulary::steps::{ExpectedOwner, Step};
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::time::SystemTime;

/// Linux's limit for the value of an extended attribute.
const XATTR_BYTES_MAX: usize = 64 << 10;

/// An object with its current mode and owner.
pub(crate) struct Object<'a> {
    pub(crate) session: &'a Session,
    pub(crate) attr: Attr,
}

impl Object<'_> {
    fn change(&self, before: Option<Step>, fop: Fop) -> Result<()> {
        let owner = ExpectedOwner::new(self.attr.uid, Some(self.attr.gid)).encode();
        self.session.change(before, fop, if self.session.identity.is_root() { &[] } else { &owner }, Through::default()).map(drop)
    }

    fn set(&self, before: Option<Step>, set: SetAttr) -> Result<()> {
        if set == SetAttr::default() {
            return Ok(());
        }
        ensure(self.session.identity.acts_as_owner(&self.attr), Errno::EPERM)?;
        self.change(before, Fop::SetAttr { gfid: self.attr.gfid, set })
    }

    /// Only members of the object's group may set or keep the set-group-id bit.
    fn permitted_mode(&self, mode: u32) -> u32 {
        mode & if self.session.identity.acts_as_member(self.attr.gid) { 0o7777 } else { 0o7777 & !SET_GID }
    }

    pub(crate) fn set_mode(&self, mode: u32) -> Result<()> {
        self.set(None, SetAttr { mode: Some(self.permitted_mode(mode)), ..SetAttr::default() })
    }

    pub(crate) fn set_owner(&self, uid: Option<u32>, gid: Option<u32>) -> Result<()> {
        // As in chown(2), -1 leaves an id unchanged.
        let (who, [uid, gid]) = (&self.session.identity, [uid, gid].map(|id| id.filter(|id| *id != u32::MAX)));
        ensure(uid.is_none_or(|uid| uid == self.attr.uid || who.is_root()), Errno::EPERM)?;
        ensure(gid.is_none_or(|gid| gid == self.attr.gid || who.acts_as_member(gid)), Errno::EPERM)?;
        let before = (self.attr.kind == FileKind::File).then(|| self.session.drop_set_id(&self.attr));
        self.set(before, SetAttr { uid, gid, ..SetAttr::default() })
    }

    pub(crate) fn set_times(&self, accessed: Option<SystemTime>, modified: Option<SystemTime>) -> Result<()> {
        self.set(None, SetAttr { atime: accessed.map(time_spec), mtime: modified.map(time_spec), ..SetAttr::default() })
    }

    fn permitted_xattr(&self, name: &OsStr, want: u32) -> Result<Bytes> {
        ensure((1..=NAME_BYTES_MAX).contains(&name.len()), Errno::ERANGE)?;
        ensure(!name.as_bytes().contains(&0), Errno::EINVAL)?;
        may_use_xattr(self.session, &self.attr, name.as_bytes(), want)?;
        Ok(Bytes::copy_from_slice(name.as_bytes()))
    }

    pub(crate) fn get_xattr(&self, name: &OsStr) -> Result<Option<Vec<u8>>> {
        match self.permitted_xattr(name, READ).and_then(|name| self.session.data(&Fop::GetXattr { gfid: self.attr.gfid, name })) {
            Err(Errno::ENODATA) => Ok(None),
            value => Ok(Some(value?.into())),
        }
    }

    pub(crate) fn list_xattrs(&self) -> Result<Vec<OsString>> {
        let names = self.session.data(&Fop::ListXattr { gfid: self.attr.gfid })?;
        let is_shown = |name: &&[u8]| !name.is_empty() && (self.session.identity.is_root() || !name.starts_with(b"trusted."));
        Ok(names.split(|byte| *byte == 0).filter(is_shown).map(|name| OsStr::from_bytes(name).into()).collect())
    }

    pub(crate) fn set_xattr(&self, name: &OsStr, value: &[u8]) -> Result<()> {
        ensure(value.len() <= XATTR_BYTES_MAX, Errno::E2BIG)?;
        let name = self.permitted_xattr(name, WRITE)?;
        if name == XATTR_ACCESS && self.permitted_mode(self.attr.mode) != self.attr.mode {
            self.set_mode(self.attr.mode)?;
        }
        self.change(None, Fop::SetXattr { gfid: self.attr.gfid, name, value: Bytes::copy_from_slice(value), flags: 0 })
    }

    pub(crate) fn remove_xattr(&self, name: &OsStr) -> Result<()> {
        self.change(None, Fop::RemoveXattr { gfid: self.attr.gfid, name: self.permitted_xattr(name, WRITE)? })
    }
}
