//! Resolves paths, as path_resolution(7) describes. `..` returns along the way that the walk took, so it cannot leave the root.

use crate::error::{Result, ensure, retry_stale, stale_if_gone};
use crate::permissions::{may_access, may_trust};
use crate::session::{Session, attr_of};
use brickraft_vocabulary::acl::SEARCH;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, NAME_BYTES_MAX, if_any};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// Linux's limits.
const PATH_BYTES_MAX: usize = 4095;
const SYMLINKS_MAX: usize = 40;

const ELOOP: Errno = Errno(rustix::io::Errno::LOOP.raw_os_error());

/// Whether a symbolic link at the end of a path is followed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Follow {
    Always,
    /// As lstat(2).
    BeforeSlash,
    /// For operations on the name itself.
    Never,
}

/// Where a path leads.
pub(crate) struct Location {
    /// From the root to the last directory, each with its name. Never empty.
    dirs: Vec<(Bytes, Attr)>,
    /// `None` if the path is the root, or ends with `.` or `..`.
    pub(crate) name: Option<Bytes>,
    pub(crate) object: Option<Attr>,
    pub(crate) ends_with_slash: bool,
}

impl Location {
    /// The directory that holds the name. Only its mode and owner are current.
    pub(crate) fn dir(&self) -> &Attr {
        &self.dirs[self.dirs.len() - 1].1
    }

    pub(crate) fn existing(&self) -> Result<Attr> {
        let object = self.object.clone().ok_or(Errno::ENOENT)?;
        ensure(!self.ends_with_slash || object.kind == FileKind::Dir, Errno::ENOTDIR)?;
        Ok(object)
    }

    pub(crate) fn is_below(&self, ancestor: &Attr) -> bool {
        self.dirs.iter().any(|(_, dir)| dir.gfid == ancestor.gfid)
    }

    pub(crate) fn canonical_path(&self) -> PathBuf {
        self.dirs.iter().map(|(name, _)| name).chain(&self.name).map(|name| OsStr::from_bytes(name)).collect()
    }
}

pub(crate) fn checked_path(path: &Path) -> Result<Bytes> {
    let bytes = path.as_os_str().as_bytes();
    ensure(!bytes.is_empty(), Errno::ENOENT)?;
    ensure(bytes.len() <= PATH_BYTES_MAX, Errno::ENAMETOOLONG)?;
    ensure(!bytes.contains(&0), Errno::EINVAL)?;
    Ok(Bytes::copy_from_slice(bytes))
}

/// The components of a path, the last one first. Each is a copy, because caches keep it.
fn reversed_components(path: &[u8]) -> impl Iterator<Item = Bytes> {
    path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(Bytes::copy_from_slice)
}

/// Resolves a path whose last component need not exist.
pub(crate) fn locate(session: &Session, path: &Path, follow: Follow) -> Result<Location> {
    let path = checked_path(path)?;
    retry_stale(|| walk(session, &path, follow))
}

fn walk(session: &Session, path: &[u8], follow: Follow) -> Result<Location> {
    let dirs = vec![(Bytes::from_static(b"/"), session.ownership(Gfid::ROOT)?)];
    let mut at = Location { dirs, name: None, object: None, ends_with_slash: path.ends_with(b"/") };
    let mut rest: Vec<Bytes> = reversed_components(path).collect();
    let mut links_left = if session.follows_symlinks { SYMLINKS_MAX } else { 0 };
    while let Some(name) = rest.pop() {
        may_access(session, at.dir(), SEARCH)?;
        if name == ".." && at.dirs.len() > 1 {
            at.dirs.pop();
        }
        if name == "." || name == ".." {
            continue;
        }
        ensure(name.len() <= NAME_BYTES_MAX, Errno::ENAMETOOLONG)?;
        let is_last = rest.is_empty();
        let follows = !is_last || follow == Follow::Always || (follow == Follow::BeforeSlash && at.ends_with_slash);
        let caller = if is_last { session.caller() } else { session.caller().walking_a_path() };
        match if_any(attr_of(session.volume.call_as(&caller, &Fop::Lookup { parent: at.dir().gfid, name: name.clone() }, &[])))? {
            Some(link) if link.kind == FileKind::Symlink && follows => {
                links_left = links_left.checked_sub(1).ok_or(ELOOP)?;
                let target = session.data(&Fop::ReadLink { gfid: link.gfid }).map_err(stale_if_gone)?;
                if is_last {
                    may_trust(session, at.dir(), &link)?;
                    at.ends_with_slash |= target.ends_with(b"/");
                }
                if target.starts_with(b"/") {
                    at.dirs.truncate(1);
                }
                rest.extend(reversed_components(&target));
            }
            object if is_last => return Ok(Location { name: Some(name), object, ..at }),
            Some(dir) if dir.kind == FileKind::Dir => at.dirs.push((name, dir)),
            Some(_) => return Err(Errno::ENOTDIR),
            None => return Err(Errno::ENOENT),
        }
    }
    Ok(Location { object: Some(session.attr(at.dir().gfid)?), ..at })
}
