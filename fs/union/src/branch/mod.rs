//! A branch: the [`Branch`] trait, [`LocalBranch`] (a directory), [`VolumeBranch`] (a directory of a volume) and [`SimBranch`] (the same in
//! memory, with power cuts), with one [`conformance`] suite for all three.
//!
//! A branch knows nothing of whiteouts or of other branches. Directories are held by handle and objects named relative to them, so that a
//! rename of a parent confuses nobody.

mod bookkeeping;
pub mod conformance;
mod local;
mod sim;
mod volume;

pub use bookkeeping::in_user_namespace;
pub(super) use brickraft_vocabulary::fop::{SEEK_DATA, SEEK_HOLE};
pub use local::{LocalBranch, LocalObject};
pub use sim::{SimBranch, SimObject};
#[cfg(test)]
pub(crate) use volume::tests::volume;
pub use volume::{VolumeBranch, VolumeObject};

use super::Res;
use super::asker::still_wanted;
use brickraft_vocabulary::fop::{Errno, FileKind, SetAttr, StatFs, TimeSpec};
use brickraft_vocabulary::internal::copier;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::sync::Arc;

/// An object that is held: a directory, or an open file.
#[derive(Clone, Debug)]
pub enum Handle {
    /// By descriptor.
    Local(Arc<LocalObject>),
    /// By gfid.
    Volume(Arc<VolumeObject>),
    /// By number.
    Sim(Arc<SimObject>),
}

impl Handle {
    /// Whether both are certainly handles of one object.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Local(a), Self::Local(b)) => Arc::ptr_eq(a, b),
            (Self::Volume(a), Self::Volume(b)) => Arc::ptr_eq(a, b),
            (Self::Sim(a), Self::Sim(b)) => Arc::ptr_eq(a, b),
            _ => false,
        }
    }
}

/// An object by whatever names it.
#[derive(Clone, Copy, Debug)]
pub enum At<'a> {
    /// By its name in a directory. Not followed if it is a symbolic link.
    Name(&'a Handle, &'a [u8]),
    /// By its own handle.
    Open(&'a Handle),
}

/// What an object is for good: its file system, its number there, and where numbers are given out again, when it was made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ObjectId(pub u64, pub u64, pub u64);

impl ObjectId {
    /// What no two objects share that exist at one time.
    #[must_use]
    pub const fn place(self) -> (u64, u64) {
        (self.0, self.1)
    }
}

/// stat(2) of a branch's object.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "the names are stat(2)'s")]
pub struct Stat {
    pub id: ObjectId,
    /// The file system that it lies on.
    pub dev: u64,
    pub ino: u64,
    pub kind: FileKind,
    /// `mode & 0o7777`.
    pub mode: u32,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    pub rdev: u64,
    pub size: u64,
    /// Units of 512 bytes.
    pub blocks: u64,
    pub atime: TimeSpec,
    pub mtime: TimeSpec,
    pub ctime: TimeSpec,
}

/// What a handle is wanted for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Open {
    /// A directory: to name its objects, list it and change it; or any object, to name it.
    Path,
    /// A regular file's data.
    Read,
    /// The same, without a mark that it was read (`O_NOATIME`), where that is possible.
    ReadQuietly,
    /// Both ways.
    Write,
}

/// What is made.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names are mknod(2)'s")]
pub struct New<'a> {
    pub kind: FileKind,
    pub mode: u32,
    pub rdev: u64,
    /// Of a symbolic link.
    pub target: &'a [u8],
    pub uid: u32,
    pub gid: u32,
}

/// One name as a directory lists it; never `.` or `..`.
#[derive(Clone, Copy, Debug)]
pub struct Listed<'a> {
    /// The name.
    pub name: &'a [u8],
    /// As [`Stat::ino`].
    pub ino: u64,
    /// Its kind.
    pub kind: FileKind,
}

/// What [`Branch::fetch`] found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetched {
    /// There is nothing to fetch.
    InMemory,
    /// The disk was asked for it.
    Asked,
}

/// Refuses what is not one name: a path would lead through symbolic links, and out of the branch.
fn one(name: &[u8]) -> Res<&[u8]> {
    if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') { Err(Errno::EINVAL) } else { Ok(name) }
}

/// Linux's `RENAME_WHITEOUT`: leaves a character device 0/0 under the old name.
pub const RENAME_WHITEOUT: u32 = 4;

/// A directory tree that a union stacks. Calls come from several threads at once and may block.
///
/// Nothing leads out of it: a name is that of one object in one directory (`EINVAL` for anything else), and symbolic links are not followed.
/// Errors are the system calls'; each call is atomic, and changes of names reach the disk in the order in which they were made. Data reaches it by [`Branch::fsync`]
/// alone.
pub trait Branch: Send + Sync + std::fmt::Debug {
    /// The root directory.
    fn root(&self) -> Handle;
    /// Whether `RENAME_WHITEOUT` and device nodes 0/0 work: what overlayfs's layout needs.
    fn can_hold_overlay(&self) -> bool;
    /// stat(2).
    fn stat(&self, at: At<'_>) -> Res<Stat>;
    /// Whether an object must not be changed or taken away, whoever asks: chattr(1)'s `i` and `a`.
    fn is_protected(&self, at: At<'_>) -> Res<bool> {
        let _ = at;
        Ok(false)
    }
    /// Sees to it that a change meets this object, and not one that somebody has put in its place, which is not the caller's to change: `ESTALE`. Holds
    /// it where that is cheap.
    fn hold(&self, at: At<'_>, id: ObjectId) -> Res<Option<Handle>> {
        if self.stat(at)?.id == id { Ok(None) } else { Err(Errno::ESTALE) }
    }
    /// Holds an object.
    fn open(&self, at: At<'_>, how: Open) -> Res<Handle>;
    /// All names of a directory.
    fn list(&self, dir: &Handle, each: &mut dyn FnMut(Listed<'_>)) -> Res<()>;
    /// readlink(2).
    fn readlink(&self, at: At<'_>) -> Res<Vec<u8>>;
    /// Makes an object with exactly this owner and mode (but for what a default ACL of `dir` says).
    fn make(&self, dir: &Handle, name: &[u8], new: &New<'_>) -> Res<Stat>;
    /// Makes a regular file as [`Branch::make`] does, and leaves it open both ways where that costs nothing.
    fn make_open(&self, dir: &Handle, name: &[u8], new: &New<'_>) -> Res<(Stat, Option<Handle>)> {
        self.make(dir, name, new).map(|stat| (stat, None))
    }
    /// Makes an empty regular file as [`Branch::make`] does, but without a name (`O_TMPFILE`), open both ways: [`Branch::link`] gives it one.
    /// It is gone with its handle, or with a crash. `None` where that is not possible.
    fn make_unnamed(&self, dir: &Handle, new: &New<'_>) -> Res<Option<(Stat, Handle)>> {
        let _ = (dir, new);
        Ok(None)
    }
    /// link(2).
    fn link(&self, from: At<'_>, dir: &Handle, name: &[u8]) -> Res<()>;
    /// unlink(2).
    fn unlink(&self, dir: &Handle, name: &[u8]) -> Res<()>;
    /// rmdir(2).
    fn rmdir(&self, dir: &Handle, name: &[u8]) -> Res<()>;
    /// renameat2(2).
    fn rename(&self, dir: &Handle, name: &[u8], new_dir: &Handle, new_name: &[u8], flags: u32) -> Res<()>;
    /// chown, chmod, truncate, utimes, in that order. A change of owner takes a file's set-id bits away, as chown(2) does.
    fn set_attr(&self, at: At<'_>, set: &SetAttr) -> Res<()>;
    /// getxattr(2).
    fn get_xattr(&self, at: At<'_>, name: &[u8]) -> Res<Vec<u8>>;
    /// listxattr(2). None at all where there are no extended attributes.
    fn list_xattr(&self, at: At<'_>) -> Res<Vec<Vec<u8>>>;
    /// setxattr(2).
    fn set_xattr(&self, at: At<'_>, name: &[u8], value: &[u8], flags: u32) -> Res<()>;
    /// removexattr(2).
    fn remove_xattr(&self, at: At<'_>, name: &[u8]) -> Res<()>;
    /// pread(2) on what was opened for it: short only at the end of the file.
    fn read(&self, file: &Handle, offset: u64, buf: &mut [u8]) -> Res<usize>;
    /// The same, and whether the disk had to be waited for, where that is known.
    fn read_telling(&self, file: &Handle, offset: u64, buf: &mut [u8]) -> Res<(usize, bool)> {
        self.read(file, offset, buf).map(|n| (n, false))
    }
    /// Whether [`Branch::fetch`] does anything.
    fn fetches(&self) -> bool {
        false
    }
    /// Lets the first `bytes` of a file be read into memory, if they are not there, and does not wait for it. Changes no time of access.
    fn fetch(&self, at: At<'_>, bytes: u64) -> Res<Fetched> {
        let _ = (at, bytes);
        Ok(Fetched::InMemory)
    }
    /// pwrite(2): how many bytes were written, of some at least one. Fewer than all where the disk is full, or takes no more at once.
    fn write_some(&self, file: &Handle, offset: u64, data: &[u8]) -> Res<usize>;
    /// The same until all is written.
    fn write(&self, file: &Handle, offset: u64, data: &[u8]) -> Res<()> {
        let mut done = 0;
        while done < data.len() {
            match self.write_some(file, offset + done as u64, &data[done..])? {
                0 => return Err(Errno::EIO),
                n => done += n,
            }
        }
        Ok(())
    }
    /// fallocate(2).
    fn fallocate(&self, file: &Handle, offset: u64, len: u64, mode: u32) -> Res<()>;
    /// lseek(2) with `SEEK_DATA` (3) or `SEEK_HOLE` (4).
    fn lseek(&self, file: &Handle, offset: u64, whence: u32) -> Res<u64>;
    /// fsync(2) of an open file, or of a directory.
    fn fsync(&self, file: &Handle, data_only: bool) -> Res<()>;
    /// syncfs(2): all that there is reaches the disk. `EOPNOTSUPP` where that is not possible.
    fn sync_all(&self) -> Res<()> {
        Err(Errno::EOPNOTSUPP)
    }
    /// statfs(2).
    fn statfs(&self) -> Res<StatFs>;
    /// Takes a work directory for as long as the handle lives; false when somebody else has it.
    fn claim(&self, dir: &Handle) -> Res<bool>;
    /// The descriptor of an open file, where it has one.
    fn descriptor(&self, file: &Handle) -> Option<Arc<OwnedFd>> {
        let _ = file;
        None
    }
    /// Copies `size` bytes from the start of a file of any branch to an empty one, holes kept.
    fn copy_from(&self, to: &Handle, source: &dyn Branch, from: &Handle, size: u64) -> Res<()> {
        copy_by_reading(self, to, source, from, size)
    }
}

/// Bytes of one read while copying.
const COPY_CHUNK_BYTES_MAX: usize = 1 << 20;

/// lseek(2) in a file that is copied.
type Seek<'s> = &'s mut dyn FnMut(u64, u32) -> Res<u64>;

/// The next data for the [`copier`].
fn next_data(offset: u64, seek: Seek<'_>) -> Option<Range<u64>> {
    // No file system is bound to know its holes.
    copier::next_data(offset, seek).unwrap_or(Some(offset..u64::MAX))
}

fn copy_by_reading<B: Branch + ?Sized>(to_branch: &B, to: &Handle, source: &dyn Branch, from: &Handle, size: u64) -> Res<()> {
    copy_data(to_branch, to, size, &mut |at, whence| source.lseek(from, at, whence), &mut |at, buf| source.read(from, at, buf))
}

/// Copies the first `size` bytes of what `seek` and `read` show into an empty file, holes kept.
pub(super) fn copy_data<B: Branch + ?Sized>(
    to_branch: &B,
    to: &Handle,
    size: u64,
    seek: Seek<'_>,
    read: &mut dyn FnMut(u64, &mut [u8]) -> Res<usize>,
) -> Res<()> {
    let mut buffer = Vec::new();
    copier::copy_extents(0..size, |offset| Ok(next_data(offset, seek)), |range| copy_some(to_branch, to, range, &mut buffer, read))?;
    to_branch.set_attr(At::Open(to), &SetAttr { size: Some(size), ..SetAttr::default() })
}

/// Copies the start of `range` through `buffer`, and returns its length.
fn copy_some<B: Branch + ?Sized>(
    to_branch: &B,
    to: &Handle,
    range: Range<u64>,
    buffer: &mut Vec<u8>,
    read: &mut dyn FnMut(u64, &mut [u8]) -> Res<usize>,
) -> Res<u64> {
    still_wanted()?;
    buffer.resize(usize::try_from(range.end - range.start).unwrap_or(usize::MAX).min(COPY_CHUNK_BYTES_MAX), 0);
    let len = read(range.start, buffer)?;
    to_branch.write(to, range.start, &buffer[..len]).map(|()| len as u64)
}
