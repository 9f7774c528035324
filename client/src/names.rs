//! Creates, removes and moves names. The volume client relies on these checks, which the kernel makes for a mount.

use crate::error::{Result, ensure, retry_stale, stale_if_gone};
use crate::permissions::{SET_GID, is_set_gid_program, may_access, may_create, may_link, may_remove};
use crate::session::{Session, attr_of};
use crate::walk::{Follow, Location, checked_path, locate};
use brickraft_driver::random;
use brickraft_vocabulary::acl::WRITE;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid};
use bytes::Bytes;
use std::path::Path;
use std::sync::PoisonError;

/// The parent and the name for a new entry.
fn vacancy(session: &Session, at: &Location, kind: FileKind) -> Result<(Gfid, Bytes)> {
    let name = at.name.clone().filter(|_| at.object.is_none()).ok_or(Errno::EEXIST)?;
    ensure(kind == FileKind::Dir || !at.ends_with_slash, Errno::ENOENT)?;
    may_create(session, at.dir())?;
    Ok((at.dir().gfid, name))
}

/// Creates a file with this gfid, which the volume may move to another bucket, and opens it.
pub(crate) fn create_file(session: &Session, at: &Location, gfid: Gfid, mut mode: u32, is_exclusive: bool) -> Result<Attr> {
    let ((parent, name), User { uid, gid }) = (vacancy(session, at, FileKind::File)?, session.identity.user);
    if is_set_gid_program(mode) && at.dir().mode & SET_GID != 0 && !session.identity.acts_as_member(at.dir().gid) {
        mode &= !SET_GID;
    }
    session.make(Fop::Create { parent, name, gfid, mode: mode & 0o7777, uid, gid, open: true }, is_exclusive)
}

pub(crate) fn create_dir(session: &Session, path: &Path, mode: u32) -> Result<()> {
    let (parent, name) = vacancy(session, &locate(session, path, Follow::Never)?, FileKind::Dir)?;
    let (gfid, User { uid, gid }) = (Gfid::in_bucket(Gfid::directory_bucket(parent, &name), random()), session.identity.user);
    session.make(Fop::MkDir { parent, name, gfid, mode: mode & 0o1777, uid, gid }, true).map(drop)
}

pub(crate) fn symlink(session: &Session, target: &Path, link: &Path) -> Result<()> {
    let (target, User { uid, gid }) = (checked_path(target)?, session.identity.user);
    let (parent, name) = vacancy(session, &locate(session, link, Follow::Never)?, FileKind::Symlink)?;
    session.make(Fop::Symlink { parent, name, gfid: Gfid::in_bucket(parent.bucket(), random()), target, uid, gid }, true).map(drop)
}

pub(crate) fn hard_link(session: &Session, original: &Path, link: &Path) -> Result<()> {
    retry_stale(|| {
        let object = locate(session, original, Follow::BeforeSlash)?.existing()?;
        let (parent, name) = vacancy(session, &locate(session, link, Follow::Never)?, FileKind::File)?;
        ensure(object.kind != FileKind::Dir, Errno::EPERM)?;
        may_link(session, &object)
            .and_then(|()| session.call(&Fop::Link { gfid: object.gfid, parent, name }))
            .map(drop)
            .map_err(stale_if_gone)
    })
}

/// Checks that the name may be removed or replaced, by an operation for directories or by one for other objects.
pub(crate) fn removable(session: &Session, at: &Location, as_dir: bool) -> Result<(Gfid, Bytes)> {
    let name = at.name.clone().ok_or(if as_dir { Errno::EINVAL } else { Errno::EISDIR })?;
    let object = at.object.as_ref().ok_or(Errno::ENOENT)?;
    ensure(as_dir || !at.ends_with_slash, if object.kind == FileKind::Dir { Errno::EISDIR } else { Errno::ENOTDIR })?;
    may_remove(session, at.dir(), || Ok(object.clone()))?;
    ensure((object.kind == FileKind::Dir) == as_dir, if as_dir { Errno::ENOTDIR } else { Errno::EISDIR })?;
    Ok((at.dir().gfid, name))
}

pub(crate) fn remove(session: &Session, path: &Path, as_dir: bool) -> Result<()> {
    let (parent, name) = removable(session, &locate(session, path, Follow::Never)?, as_dir)?;
    session.call(&if as_dir { Fop::RmDir { parent, name } } else { Fop::Unlink { parent, name } }).map(drop)
}

pub(crate) fn rename(session: &Session, from: &Path, to: &Path) -> Result<()> {
    retry_stale(|| try_rename(session, from, to))
}

fn try_rename(session: &Session, from: &Path, to: &Path) -> Result<()> {
    let locate_both = || Ok::<_, Errno>((locate(session, from, Follow::Never)?, locate(session, to, Follow::Never)?));
    let (from, to) = locate_both()?;
    if from.dir().gfid == to.dir().gfid || from.existing()?.kind != FileKind::Dir {
        return rename_located(session, &from, &to);
    }
    let _moving = session.directory_moves.lock().unwrap_or_else(PoisonError::into_inner);
    let (from, to) = locate_both()?;
    rename_located(session, &from, &to)
}

/// Another client may have made the same rename between the lookups of its two names.
fn is_still_at(session: &Session, at: &Location, object: Gfid) -> Result<bool> {
    let name = at.name.clone().ok_or(Errno::EBUSY)?;
    Ok(attr_of(session.call(&Fop::Lookup { parent: at.dir().gfid, name }))?.gfid == object)
}

fn rename_located(session: &Session, from: &Location, to: &Location) -> Result<()> {
    ensure(from.name.is_some() && to.name.is_some(), Errno::EBUSY)?;
    let source = from.existing()?;
    let is_dir = source.kind == FileKind::Dir;
    ensure(is_dir || !to.ends_with_slash, Errno::ENOTDIR)?;
    ensure(!to.is_below(&source), Errno::EINVAL)?;
    match &to.object {
        Some(target) if from.is_below(target) => return Err(Errno::ENOTEMPTY),
        Some(target) if target.gfid == source.gfid => return ensure(is_still_at(session, from, source.gfid)?, Errno::ESTALE),
        _ => {}
    }
    let (parent, name) = removable(session, from, is_dir)?;
    let (new_parent, new_name) = if to.object.is_some() { removable(session, to, is_dir) } else { vacancy(session, to, source.kind) }?;
    if is_dir && parent != new_parent {
        // Its `..` changes.
        may_access(session, &source, WRITE)?;
    }
    session.call(&Fop::Rename { parent, name, new_parent, new_name, flags: 0 }).map(drop)
}
