//! The system calls, and their results in a form that can be compared. The same code runs on the model and on a mount.

use super::mapping::Mapping;
use rustix::fs::{self, AtFlags, CWD, FallocateFlags, FileType, Mode, OFlags, RenameFlags, SeekFrom, Timespec, Timestamps, XattrFlags};
use rustix::io::{Errno, Result, pread, pwrite};
use rustix::process::{Gid, Uid};
use std::collections::BTreeMap;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// The times that the tester sets are earlier, and those of the clock are later.
pub const SET_TIME_MAX: i64 = 1_500_000_000;
pub const XATTRS: [&str; 3] = ["user.note", "system.posix_acl_access", "system.posix_acl_default"];

/// The number under which the tester keeps a descriptor.
pub type Slot = usize;

#[derive(Clone, Debug)]
pub enum Target {
    Path(String),
    Descriptor(Slot),
}

#[derive(Clone, Debug)]
pub enum Call {
    Open(Slot, String, OFlags, Mode),
    Close(Slot),
    Mkdir(String, Mode),
    Symlink(String, String),
    Link(String, String),
    Rename(String, String, RenameFlags),
    Unlink(String),
    Rmdir(String),
    Readlink(String),
    Metadata(Target, Metadata),
    /// A path is opened for this one call.
    Io(Target, Io),
}

#[derive(Clone, Debug)]
pub enum Metadata {
    Stat,
    Chmod(Mode),
    Chown(Option<u32>, Option<u32>),
    /// Seconds; `None` is now.
    SetTimes(Option<i64>),
    SetXattr(&'static str, Vec<u8>),
    GetXattr(&'static str),
    RemoveXattr(&'static str),
}

/// The numbers are an offset, a length, and the first byte of a pattern.
#[derive(Clone, Copy, Debug)]
pub enum Io {
    Read(u64, usize),
    Sendfile(u64, usize),
    Load(u64, usize),
    Write(u64, usize, u8),
    Store(u64, usize, u8),
    /// lseek to the end, and write there.
    Extend(usize, u8),
    Truncate(u64),
    Fallocate(FallocateFlags, u64, usize),
    Fsync,
    Msync,
    /// Takes a lock and releases it.
    Lock,
}

impl Io {
    pub const fn writes(self) -> bool {
        matches!(self, Self::Write(..) | Self::Store(..) | Self::Extend(..) | Self::Truncate(_) | Self::Fallocate(..))
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum Value {
    Done,
    Number(u64),
    Data(Vec<u8>),
    Stat { mode: String, owner: (u32, u32), size_and_links: Option<(i64, u64)>, mtime: Option<i64> },
}

struct OpenFile {
    fd: OwnedFd,
    mapping: Option<Mapping>,
}

/// The open files on the model, or on all mounts.
#[derive(Default)]
pub struct Files(BTreeMap<Slot, OpenFile>);

impl Files {
    /// A path starts at `root`, or with `@SLOT/` at an open directory, as in openat(2).
    pub fn resolve(&self, root: &Path, path: &str) -> PathBuf {
        match path.strip_prefix('@').and_then(|rest| rest.split_once('/')) {
            Some((slot, rest)) => self.path(root, &Target::Descriptor(slot.parse().expect("a slot"))).join(rest),
            None => root.join(path),
        }
    }

    /// A path to `target`. That of a descriptor leads straight to its inode, as in fchmod(2): the file system sees no lookup.
    pub fn path(&self, root: &Path, target: &Target) -> PathBuf {
        match target {
            Target::Path(path) => self.resolve(root, path),
            Target::Descriptor(slot) => format!("/proc/self/fd/{}", self.0[slot].fd.as_raw_fd()).into(),
        }
    }

    pub fn execute(&mut self, root: &Path, call: &Call) -> Result<Value> {
        match call {
            Call::Open(slot, path, flags, mode) => drop(self.0.insert(*slot, OpenFile::new(&self.resolve(root, path), *flags, *mode)?)),
            Call::Close(slot) => drop(self.0.remove(slot)),
            Call::Mkdir(path, mode) => fs::mkdir(self.resolve(root, path), *mode)?,
            Call::Symlink(text, path) => fs::symlink(text, self.resolve(root, path))?,
            Call::Link(from, to) => fs::link(self.resolve(root, from), self.resolve(root, to))?,
            Call::Rename(from, to, flags) => fs::renameat_with(CWD, self.resolve(root, from), CWD, self.resolve(root, to), *flags)?,
            Call::Unlink(path) => fs::unlink(self.resolve(root, path))?,
            Call::Rmdir(path) => fs::rmdir(self.resolve(root, path))?,
            Call::Readlink(path) => return Ok(Value::Data(fs::readlink(self.resolve(root, path), Vec::new())?.into_bytes())),
            Call::Metadata(target, call) => return metadata(&self.path(root, target), call),
            Call::Io(Target::Descriptor(slot), io) => return self.0.get_mut(slot).ok_or(Errno::BADF)?.execute(*io),
            Call::Io(Target::Path(path), io) => {
                let flags = if io.writes() || matches!(io, Io::Load(..)) { OFlags::RDWR } else { OFlags::RDONLY };
                let mut file = OpenFile::new(&self.resolve(root, path), flags, Mode::empty())?;
                return file.execute(*io).and_then(|value| file.execute(Io::Msync).map(|_| value));
            }
        }
        Ok(Value::Done)
    }
}

fn metadata(path: &Path, call: &Metadata) -> Result<Value> {
    match call {
        Metadata::Stat => {
            let stat = fs::stat(path)?;
            let is_dir = FileType::from_raw_mode(stat.st_mode) == FileType::Directory;
            return Ok(Value::Stat {
                mode: format!("{:o}", stat.st_mode),
                owner: (stat.st_uid, stat.st_gid),
                size_and_links: (!is_dir).then_some((stat.st_size, stat.st_nlink as _)),
                mtime: Some(stat.st_mtime).filter(|time| *time < SET_TIME_MAX),
            });
        }
        Metadata::Chmod(mode) => fs::chmod(path, *mode)?,
        Metadata::Chown(uid, gid) => fs::chown(path, uid.map(Uid::from_raw), gid.map(Gid::from_raw))?,
        Metadata::SetTimes(seconds) => {
            let time = Timespec { tv_sec: seconds.unwrap_or(0), tv_nsec: if seconds.is_some() { 0 } else { fs::UTIME_NOW } };
            fs::utimensat(CWD, path, &Timestamps { last_access: time, last_modification: time }, AtFlags::empty())?;
        }
        Metadata::SetXattr(name, value) => fs::setxattr(path, *name, value, XattrFlags::empty())?,
        Metadata::GetXattr(name) => {
            let mut value = [0; 256];
            let len = fs::getxattr(path, *name, &mut value[..])?;
            return Ok(Value::Data(value[..len].to_vec()));
        }
        Metadata::RemoveXattr(name) => fs::removexattr(path, *name)?,
    }
    Ok(Value::Done)
}

/// Its period is a prime, so that misplaced pages show.
fn pattern(len: usize, first: u8) -> Vec<u8> {
    let mut data = (0..251).map(|n| first.wrapping_add(n)).collect::<Vec<u8>>().repeat(len.div_ceil(251));
    data.truncate(len);
    data
}

fn read(fd: &OwnedFd, offset: u64, len: usize) -> Result<Value> {
    let mut data = vec![0; len];
    let len = pread(fd, &mut data[..], offset)?;
    data.truncate(len);
    Ok(Value::Data(data))
}

/// What `copy` writes to a temporary file.
fn copied(copy: impl FnOnce(&OwnedFd) -> Result<usize>) -> Result<Value> {
    let target = fs::memfd_create("copy", fs::MemfdFlags::CLOEXEC)?;
    read(&target, 0, copy(&target)?)
}

impl OpenFile {
    fn new(path: &Path, flags: OFlags, mode: Mode) -> Result<Self> {
        Ok(Self { fd: fs::open(path, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, mode)?, mapping: None })
    }

    fn mapping(&mut self) -> Result<&mut Mapping> {
        let mapping = self.mapping.take().map_or_else(|| Mapping::new(&self.fd), Ok)?;
        Ok(self.mapping.insert(mapping))
    }

    fn execute(&mut self, io: Io) -> Result<Value> {
        let (fd, count) = (&self.fd, |bytes: usize| Value::Number(bytes as u64));
        match io {
            Io::Read(offset, len) => return read(fd, offset, len),
            Io::Sendfile(mut offset, len) => return copied(|target| fs::sendfile(target, fd, Some(&mut offset), len)),
            Io::Load(offset, len) => return copied(|target| self.mapping()?.load(offset, len, target)),
            Io::Write(offset, len, first) => return pwrite(fd, &pattern(len, first), offset).map(count),
            Io::Store(offset, len, first) => return self.mapping()?.store(offset, &pattern(len, first)).map(count),
            Io::Extend(len, first) => {
                let end = fs::seek(fd, SeekFrom::End(0))?;
                return pwrite(fd, &pattern(len, first), end).map(|written| Value::Number(end + written as u64));
            }
            Io::Truncate(size) => fs::ftruncate(fd, size)?,
            Io::Fallocate(flags, offset, len) => fs::fallocate(fd, flags, offset, len as u64)?,
            Io::Lock => fs::flock(fd, fs::FlockOperation::LockExclusive).and_then(|()| fs::flock(fd, fs::FlockOperation::Unlock))?,
            Io::Fsync => fs::fsync(fd)?,
            Io::Msync => self.mapping.as_ref().map_or(Ok(()), Mapping::sync)?,
        }
        Ok(Value::Done)
    }
}
