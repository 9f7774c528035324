//! `.brickraft/held`: the objects that a repair has removed or replaced without proof that a user wanted that (FORMAT.md, "Held objects").

use super::namespace::index::{leaf_path, parse_name};
use super::sys::{self, At, Res};
use crate::heal::CALL_BYTES_MAX;
use crate::store::check;
use crate::store::seals::{HELD, Retention};
use brickraft_vocabulary::acl::XATTR_DEFAULT;
use brickraft_vocabulary::fop::{Errno, Gfid, if_any};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::stripe::XATTR_LAYOUT;
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::File;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const TEMPORARY: &str = "held/temporary";
pub(super) const PERMANENT: &str = "held/permanent";
/// A symbolic link with the last path of each object that is to be held permanently.
const PENDING: &str = "held/pending";
const XATTR_PATH: &[u8] = b"trusted.brickraft.path";
const XATTR_HELD_DEFAULT: &[u8] = b"trusted.posix_acl_default";
/// The limits of the temporary objects: their age, their number, and their share of the disk.
const AGE_SECONDS_MAX: i64 = 7 * 86_400;
const OBJECTS_MAX: usize = 16_384;
const DISK_PERCENT_MAX: u64 = 1;
/// With less free space or fewer free inodes, none of them stays.
const FREE_PERCENT_MIN: u64 = 5;
/// Objects that have lost a name and are not removed yet. A forgotten one is held without its path.
const PENDING_MAX: usize = 1 << 16;
/// Objects that expire in one call.
const EXPIRED_MAX: usize = 1024;

/// An object that a repair has put aside.
#[derive(Clone, Debug, serde::Serialize)]
#[non_exhaustive]
pub struct HeldObject {
    /// Its name among the held objects.
    pub id: String,
    /// Its former path, with control characters escaped.
    pub path: String,
    /// Where it is now.
    pub location: PathBuf,
    /// Its size.
    pub bytes: u64,
    /// It does not expire, because damage was seen.
    pub is_permanent: bool,
    /// It is the head of a striped file, and lacks the chunks.
    pub is_striped: bool,
}

/// The paths of the objects in one of the two directories.
fn paths_in(private: &File, dir: &'static str) -> Res<impl Iterator<Item = Res<Vec<u8>>> + use<>> {
    let entries = if_any(sys::open_dir(private, dir.as_bytes()))?.into_iter().flat_map(|dir| sys::entries(dir, 0, 0));
    Ok(entries.map(move |entry| Ok([dir.as_bytes(), b"/", &entry?.name].concat())))
}

fn pending_path(gfid: Gfid) -> Vec<u8> {
    format!("{PENDING}/{gfid}").into_bytes()
}

fn former_path(at: At<'_>) -> String {
    let Ok(path) = at.get_xattr(XATTR_PATH) else { return "(unknown)".into() };
    String::from_utf8_lossy(&path).chars().map(|c| if c.is_control() { c.escape_debug().collect() } else { c.to_string() }).collect()
}

/// The objects below this `.brickraft`. Its brick may be in use.
pub fn list(private_path: &Path) -> Res<Vec<HeldObject>> {
    let (private, mut objects) = (File::open(private_path)?, Vec::new());
    for dir in [PERMANENT, TEMPORARY] {
        for path in paths_in(&private, dir)? {
            let path = path?;
            let at = At::Path(&private, &path);
            objects.extend(if_any(at.stat())?.map(|stat| HeldObject {
                id: String::from_utf8_lossy(&path[dir.len() + 1..]).into(),
                path: former_path(at),
                location: private_path.join(OsStr::from_bytes(&path)),
                bytes: stat.st_size.cast_unsigned(),
                is_permanent: dir == PERMANENT,
                is_striped: at.get_xattr(XATTR_LAYOUT).is_ok(),
            }));
        }
    }
    Ok(objects)
}

pub struct Held {
    private: Arc<File>,
    /// For the next name that each object loses.
    announced: Lru<Gfid, Retention>,
    /// The last path of each object that has lost a name.
    unlinked: Lru<Gfid, (Vec<u8>, Retention)>,
    /// The temporary objects: when each arrived, its path and its space.
    temporary: BTreeSet<(i64, Vec<u8>, u64)>,
    bytes: u64,
    is_loaded: bool,
}

impl Held {
    pub fn new(private: Arc<File>) -> Self {
        let (announced, mut unlinked) = (Lru::new(PENDING_MAX), Lru::new(PENDING_MAX));
        for link in paths_in(&private, PENDING).into_iter().flatten().flatten() {
            if let (Some(gfid), Ok(path)) = (parse_name(&link[PENDING.len() + 1..]), sys::readlink(&private, &link)) {
                unlinked.put(gfid, (path, Retention::Permanent));
            }
        }
        Self { private, announced, unlinked, temporary: BTreeSet::new(), bytes: 0, is_loaded: false }
    }

    pub fn announce(&mut self, gfid: Gfid, retention: Retention) {
        self.announced.put(gfid, retention);
    }

    /// The path that a directory had before it went to limbo.
    pub fn last_path(&mut self, dir: Gfid) -> Option<Vec<u8>> {
        self.unlinked.get(dir).map(|(path, _)| path)
    }

    /// A heal has removed this name from `parent`.
    pub fn note_unlinked(&mut self, gfid: Gfid, parent: Gfid, path: Vec<u8>) {
        // One announcement covers all its names in a directory.
        let earlier = self.is_pending(gfid).then_some(Retention::Permanent);
        let retention = earlier.or_else(|| self.announced.get(gfid)).or_else(|| Some(self.unlinked.get(parent)?.1)).unwrap_or_default();
        self.announced.remove(gfid);
        // One of a file's links is the index's.
        let has_other_names = || sys::stat_at(&self.private, &leaf_path(gfid)).is_ok_and(|stat| stat.st_nlink > 2);
        if retention == Retention::Permanent && !has_other_names() {
            // A full disk must not stop the heal.
            let _ = self.make_dir(PENDING).and_then(|()| sys::symlink(&path, &self.private, &pending_path(gfid)));
        }
        self.unlinked.put(gfid, (path, retention));
    }

    /// Makes it durable which objects are to be held permanently.
    pub fn sync(&self) -> Res<()> {
        for dir in [PENDING, PERMANENT] {
            if_any(sys::open_dir(&self.private, dir.as_bytes()))?.map(|dir| dir.sync_all()).transpose()?;
        }
        Ok(())
    }

    fn make_dir(&self, dir: &str) -> Res<()> {
        ["held", dir].iter().try_for_each(|dir| sys::except(Errno::EEXIST, sys::mkdir(&self.private, dir.as_bytes())).map(drop))
    }

    /// Whether an object that has lost a name is to be held permanently.
    pub fn is_pending(&mut self, gfid: Gfid) -> bool {
        self.unlinked.get(gfid).is_some_and(|(_, retention)| retention == Retention::Permanent)
    }

    /// The object has a name again, or is gone.
    pub fn forget(&mut self, gfid: Gfid) {
        self.announced.remove(gfid);
        if self.is_pending(gfid) {
            let _ = sys::unlink(&self.private, &pending_path(gfid));
        }
        self.unlinked.remove(gfid);
    }

    /// Removes the entry `from` of `.brickraft`, and holds its object if there is a reason and room.
    pub fn take(&mut self, gfid: Gfid, from: &[u8]) -> Res<()> {
        let (path, retention) = self.unlinked.get(gfid).unwrap_or_default();
        match (retention != Retention::None).then(|| self.add(gfid, from, (&path, retention))) {
            Some(Err(Errno::ENOSPC | Errno::EDQUOT)) if retention == Retention::Temporary => sys::unlink(&self.private, from),
            added => added.unwrap_or_else(|| sys::unlink(&self.private, from)),
        }?;
        self.forget(gfid);
        Ok(())
    }

    fn add(&mut self, gfid: Gfid, from: &[u8], (path, retention): (&[u8], Retention)) -> Res<()> {
        let (stat, dir) = (sys::stat_at(&self.private, from)?, if retention == Retention::Permanent { PERMANENT } else { TEMPORARY });
        // One large file must not displace all others.
        if dir == TEMPORARY && stat.st_blocks as u64 * 512 >= self.budget() {
            return Err(Errno::ENOSPC);
        }
        self.make_dir(dir)?;
        let to = format!("{dir}/{gfid}-{}", stat.st_ino).into_bytes();
        sys::rename(&self.private, from, &self.private, &to, 0)?;
        // The object matters more than its path.
        let _ = (!path.is_empty()).then(|| At::Path(&self.private, &to).set_xattr(XATTR_PATH, path, 0));
        if dir == TEMPORARY {
            self.count(to);
            self.expire(i64::MIN);
        }
        Ok(())
    }

    fn count(&mut self, path: Vec<u8>) {
        if let Ok(attr) = sys::stat_at(&self.private, &path).map(|stat| sys::attr(Gfid::ROOT, &stat)) {
            let bytes = attr.blocks.max(8) * 512;
            self.bytes += if self.temporary.insert((attr.ctime.sec, path, bytes)) { bytes } else { 0 };
        }
    }

    /// The space that temporary objects may take.
    fn budget(&self) -> u64 {
        let has_room = |free: u64, all: u64| free >= all / 100 * FREE_PERCENT_MIN;
        let disk = sys::stat_vfs(&self.private).ok().filter(|d| has_room(d.f_bavail, d.f_blocks) && has_room(d.f_ffree, d.f_files));
        disk.map_or(0, |disk| disk.f_blocks / 100 * DISK_PERCENT_MAX * disk.f_frsize)
    }

    /// Deletes the oldest temporary objects that exceed a limit. `now` is in seconds since 1970.
    pub fn expire(&mut self, now: i64) {
        if !std::mem::replace(&mut self.is_loaded, true) {
            paths_in(&self.private, TEMPORARY).into_iter().flatten().flatten().for_each(|path| self.count(path));
        }
        let Some(budget) = (!self.temporary.is_empty()).then(|| self.budget()) else { return };
        for _ in 0..EXPIRED_MAX {
            let is_old = self.temporary.first().is_some_and(|(since, ..)| now.saturating_sub(*since) > AGE_SECONDS_MAX);
            let is_due = is_old || self.bytes > budget || self.temporary.len() > OBJECTS_MAX;
            let Some((_, path, bytes)) = is_due.then(|| self.temporary.pop_first()).flatten() else { return };
            self.bytes -= bytes;
            // The operator may have removed it.
            let _ = sys::unlink(&self.private, &path);
        }
    }

    /// One step of [`SealCall::Save`](crate::store::seals::SealCall::Save).
    pub fn save(&mut self, (gfid, file): (Gfid, &File), label: (&[u8], Retention), offset: u64, range: &Range<u64>) -> Res<Option<u64>> {
        let (tmp, attr) = (format!("tmp/{gfid}.held").into_bytes(), sys::attr(gfid, &sys::stat_fd(file)?));
        let mut step = || {
            if self.budget()
                <= if label.1 == Retention::Permanent { 0 } else { range.end.saturating_sub(range.start).min(attr.blocks * 512) }
            {
                return Err(Errno::ENOSPC);
            }
            if offset == range.start {
                if_any(sys::unlink(&self.private, &tmp))?;
                sys::truncate(&sys::create_file(&self.private, &tmp, 0o600)?, range.end.min(attr.size))?;
            }
            let copy = sys::open_file(&self.private, &tmp)?;
            let start = (!range.is_empty()).then(|| sys::except(Errno::ENXIO, sys::seek(file, offset, false))).transpose()?.flatten();
            if let Some(start) = start.filter(|start| *start < range.end) {
                copy.write_all_at(&sys::read_up_to(file, start, (range.end - start).min(CALL_BYTES_MAX as u64) as usize)?, start)?;
                return Ok(Some(start + CALL_BYTES_MAX as u64));
            }
            let (from, to) = (At::Fd(file), At::Fd(&copy));
            to.chown(Some(attr.uid), Some(attr.gid)).and_then(|()| to.chmod(attr.mode))?;
            for name in from.list_xattr()?.iter().filter(|name| !check::is_private_xattr(name)) {
                // A directory's attributes are held as a file, which cannot have a default ACL.
                to.set_xattr(if name == XATTR_DEFAULT { XATTR_HELD_DEFAULT } else { name }, &from.get_xattr(name)?, 0)?;
            }
            to.set_times(Some(attr.atime), Some(attr.mtime))?;
            self.add(gfid, &tmp, label)?;
            Ok(copy.sync_all().map(|()| None)?)
        };
        step().inspect_err(|_| _ = sys::unlink(&self.private, &tmp))
    }

    pub fn report(&self, brick: &Path) -> Option<String> {
        let first = former_path(At::Path(&self.private, &paths_in(&self.private, PERMANENT).ok()?.next()?.ok()?));
        Some(format!("{HELD}, such as {first}; `brickraft brick held {}` lists them", brick.display()))
    }
}
