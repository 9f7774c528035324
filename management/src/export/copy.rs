//! One object copied as it is: kind, data, reserved space, owner, mode, extended attributes, times.

use brickraft_brick::internal::sparse;
use brickraft_brick::replica::is_hidden_xattr;
use brickraft_brick::store::{PRIVATE_XATTR_PREFIX, extents};
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT, is_local_xattr};
use brickraft_vocabulary::fop::FALLOC_KEEP_SIZE;
use rustix::fs::{self, AtFlags, CWD, Mode, Timespec, Timestamps, XattrFlags};
use std::ffi::CStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::Path;

/// Extended attributes: the longest list of names, and the longest value.
const XATTR_BYTES_MAX: usize = 65_536;
const XATTR_CAPABILITY: &str = "security.capability";

/// Makes what is not a directory, without its attributes. `copied` hears of data. Returns the ranges that have disk space in the
/// original and are holes in the copy: see [`reserve`].
pub(super) fn make(from: &Path, meta: &Metadata, to: &Path, copied: &mut dyn FnMut(u64)) -> io::Result<extents::Ranges> {
    let kind = meta.file_type();
    if kind.is_symlink() {
        return std::os::unix::fs::symlink(std::fs::read_link(from)?, to).map(|()| Vec::new());
    }
    if !kind.is_file() {
        let rdev = if kind.is_char_device() || kind.is_block_device() { meta.rdev() } else { 0 };
        let kind = fs::FileType::from_raw_mode(meta.mode());
        fs::mknodat(CWD, to, kind, Mode::from_raw_mode(0o600), rdev)?;
        return Ok(Vec::new());
    }
    let input = open(from)?;
    let output = File::options().write(true).create_new(true).mode(0o600).open(to)?;
    data(&input, &output, copied)?;
    Ok(extents::subtract(&extents::allocated(&input, 0, u64::MAX)?, &extents::allocated(&output, 0, u64::MAX)?))
}

/// Opens a file of a brick. One that is replaced by a pipe meanwhile must not hold us up.
pub(super) fn open(path: &Path) -> io::Result<File> {
    let flags = i32::try_from((fs::OFlags::NOFOLLOW | fs::OFlags::NONBLOCK).bits()).unwrap_or_default();
    File::options().read(true).custom_flags(flags).open(path)
}

/// Reserves disk space in a finished copy, where its file system can.
pub(super) fn reserve(path: &Path, ranges: &[(u64, u64)]) -> io::Result<()> {
    let flags = i32::try_from((fs::OFlags::NOFOLLOW | fs::OFlags::NONBLOCK).bits()).unwrap_or_default();
    let file = File::options().write(true).custom_flags(flags).open(path)?;
    let mtime = file.metadata()?.modified()?;
    // fallocate drops file capabilities.
    let mut capability = [0; 64];
    let capability = fs::fgetxattr(&file, XATTR_CAPABILITY, &mut capability).ok().map(|bytes| &capability[..bytes]);
    let reserved = ranges.iter().try_for_each(|(start, end)| extents::fallocate(&file, FALLOC_KEEP_SIZE, *start, end - start));
    capability.into_iter().try_for_each(|value| fs::fsetxattr(&file, XATTR_CAPABILITY, value, XattrFlags::empty()))?;
    file.set_modified(mtime)?;
    reserved.or_else(|e| if e.kind() == io::ErrorKind::Unsupported { Ok(()) } else { Err(e) })
}

fn data(from: &File, to: &File, copied: &mut dyn FnMut(u64)) -> io::Result<()> {
    if fs::ioctl_ficlone(to, from).is_ok() {
        copied(to.metadata()?.len());
        return Ok(());
    }
    sparse::copy(from, 0..u64::MAX, to, 0, copied)?;
    // The end may be a hole.
    to.set_len(from.metadata()?.len().max(to.metadata()?.len()))
}

/// Gives `to` the attributes of `from`. The owner first: a change of it takes set-id bits and capabilities away.
pub(super) fn dress(from: &Path, meta: &Metadata, to: &Path) -> io::Result<()> {
    std::os::unix::fs::lchown(to, Some(meta.uid()), Some(meta.gid()))?;
    // It has inherited them if the destination has a default ACL.
    for acl in [XATTR_ACCESS, XATTR_DEFAULT] {
        if fs::lgetxattr(to, acl, &mut [0_u8; 0]).is_ok() {
            fs::lremovexattr(to, acl)?;
        }
    }
    for (name, value) in xattrs(from)? {
        let set = fs::lsetxattr(to, name.as_c_str(), &value, XattrFlags::empty());
        set.map_err(|e| {
            io::Error::new(io::Error::from(e).kind(), format!("extended attribute {}: {}", name.to_string_lossy(), io::Error::from(e)))
        })?;
    }
    if !meta.is_symlink() {
        fs::chmodat(CWD, to, Mode::from_raw_mode(meta.mode() & 0o7777), AtFlags::empty())?;
    }
    let time = |sec, nsec| Timespec { tv_sec: sec, tv_nsec: nsec };
    let times = Timestamps { last_access: time(meta.atime(), meta.atime_nsec()), last_modification: time(meta.mtime(), meta.mtime_nsec()) };
    Ok(fs::utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

/// All but ours.
fn xattrs(path: &Path) -> io::Result<Vec<(std::ffi::CString, Vec<u8>)>> {
    let mut names = vec![0; XATTR_BYTES_MAX];
    let n = match fs::llistxattr(path, &mut names[..]) {
        Err(rustix::io::Errno::OPNOTSUPP) => 0,
        n => n?,
    };
    let is_exported = |name: &[u8]| !is_hidden_xattr(name) && !is_local_xattr(name);
    let mut found = Vec::new();
    for name in names[..n].split_inclusive(|b| *b == 0).filter(|name| !name.starts_with(PRIVATE_XATTR_PREFIX)) {
        let Some(name) = CStr::from_bytes_with_nul(name).ok().filter(|name| is_exported(name.to_bytes())) else { continue };
        let mut value = vec![0; XATTR_BYTES_MAX];
        let n = fs::lgetxattr(path, name, &mut value[..])?;
        value.truncate(n);
        found.push((name.to_owned(), value));
    }
    Ok(found)
}
