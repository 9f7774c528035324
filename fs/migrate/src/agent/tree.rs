//! The system calls of a migration. Paths may have any length, and never lead through a symbolic link or out of the brick.

use crate::format::{join, show, split};
use crate::parallel::in_parallel;
use crate::protocol::{Attributes, Op, Time};
use anyhow::{Context, Result};
use brickraft_vocabulary::acl::is_local_xattr;
use bytes::Bytes;
use rustix::buffer::spare_capacity;
use rustix::fs::{self, AtFlags, FileType, Gid, Mode, OFlags, RenameFlags, ResolveFlags, Stat, Timespec, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;

/// Threads for one request. They also overlap their waits for the disk.
const THREADS_MAX: usize = 4;
const OPEN_DIRS_MAX: usize = 8;
/// The longest path of one system call.
const PATH_BYTES_MAX: usize = 4000;
/// The usual and the largest size of an extended attribute, or of the list of their names.
const XATTR_BYTES: [usize; 2] = [512, 64 << 10];
const OPEN: OFlags = OFlags::NOFOLLOW.union(OFlags::NONBLOCK).union(OFlags::NOCTTY).union(OFlags::NOATIME).union(OFlags::CLOEXEC);

/// Is called before each change. Tests fail there, as a crash would.
pub(crate) type Step<'a> = &'a (dyn Fn() -> Result<()> + Sync);
/// Chooses files by their paths and attributes.
type Filter<'a> = &'a (dyn Fn(&Tree<'_>, &[u8], &Stat) -> Result<bool> + Sync);

/// Gives access to an object's extended attributes.
pub(crate) enum Object {
    Open(OwnedFd),
    /// One that cannot be opened, by a path through the descriptor of its directory.
    Special {
        path: Bytes,
        _dir: Arc<OwnedFd>,
    },
}

fn read_growing(read: impl Fn(&mut Vec<u8>) -> Result<usize, Errno>) -> Result<Bytes, Errno> {
    let mut buffer = Vec::with_capacity(XATTR_BYTES[0]);
    match read(&mut buffer) {
        Err(Errno::RANGE) => buffer.reserve(XATTR_BYTES[1]),
        result => return result.map(|_| buffer.into()),
    }
    read(&mut buffer).map(|_| Bytes::copy_from_slice(&buffer))
}

impl Object {
    pub(crate) fn names(&self) -> io::Result<Vec<Bytes>> {
        let list = read_growing(|buffer| match self {
            Self::Open(file) => fs::flistxattr(file, spare_capacity(buffer)),
            Self::Special { path, .. } => fs::llistxattr(&path[..], spare_capacity(buffer)),
        })?;
        let names = list.split(|byte| *byte == 0).filter(|name| !name.is_empty() && !is_local_xattr(name));
        Ok(names.map(|name| list.slice_ref(name)).collect())
    }

    /// Empty if it is not set.
    pub(crate) fn get(&self, name: &[u8]) -> io::Result<Bytes> {
        let value = read_growing(|buffer| match self {
            Self::Open(file) => fs::fgetxattr(file, name, spare_capacity(buffer)),
            Self::Special { path, .. } => fs::lgetxattr(&path[..], name, spare_capacity(buffer)),
        });
        if value == Err(Errno::NODATA) { Ok(Bytes::new()) } else { Ok(value?) }
    }

    fn set(&self, name: &[u8], value: &[u8]) -> io::Result<()> {
        Ok(match self {
            Self::Open(file) => fs::fsetxattr(file, name, value, XattrFlags::empty()),
            Self::Special { path, .. } => fs::lsetxattr(&path[..], name, value, XattrFlags::empty()),
        }?)
    }

    pub(crate) fn remove(&self, name: &[u8]) -> io::Result<()> {
        let removed = match self {
            Self::Open(file) => fs::fremovexattr(file, name),
            Self::Special { path, .. } => fs::lremovexattr(&path[..], name),
        };
        if matches!(removed, Err(Errno::NODATA | Errno::OPNOTSUPP)) { Ok(()) } else { Ok(removed?) }
    }
}

/// A brick's directory.
pub(crate) struct Tree<'a> {
    root: Arc<OwnedFd>,
    pub device: u64,
    pub file_system: fs::StatFs,
    /// The most recently used first.
    open_dirs: RefCell<VecDeque<(Vec<u8>, Arc<OwnedFd>)>>,
    step: Step<'a>,
}

impl<'a> Tree<'a> {
    pub(crate) fn open(path: &Path, step: Step<'a>) -> Result<Self> {
        let root = fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).context("open the directory")?;
        let (device, file_system) = (fs::fstat(&root)?.st_dev, fs::fstatfs(&root)?);
        Ok(Self { device, file_system, root: Arc::new(root), open_dirs: RefCell::default(), step })
    }

    /// Calls `work` for each item, on several threads.
    pub(crate) fn map<I: Sync, T: Send>(&self, items: &[I], work: impl Fn(&Tree<'_>, &I) -> Result<T> + Sync) -> Result<Vec<T>> {
        let parts = items.chunks(items.len().div_ceil(THREADS_MAX).max(1));
        let parts = parts.map(|part| (part, Self { root: self.root.clone(), open_dirs: RefCell::default(), ..*self }));
        let results = in_parallel(parts, |(part, tree)| part.iter().map(|item| work(&tree, item)).collect::<Result<Vec<_>>>())?;
        Ok(results.into_iter().flatten().collect())
    }

    fn dir(&self, path: &[u8]) -> io::Result<Arc<OwnedFd>> {
        let mut open = self.open_dirs.borrow_mut();
        let cached = open.iter().position(|(known, _)| known == path).and_then(|at| open.remove(at));
        let (path, dir) = cached.map_or_else(|| self.resolve(path).map(|dir| (path.to_vec(), dir)), Ok)?;
        open.truncate(OPEN_DIRS_MAX - 1);
        open.push_front((path, dir.clone()));
        Ok(dir)
    }

    fn resolve(&self, mut path: &[u8]) -> io::Result<Arc<OwnedFd>> {
        let mut dir = self.root.clone();
        while !path.is_empty() {
            let part = path.get(..PATH_BYTES_MAX).map_or(path, |long| split(long).0);
            let rules = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
            dir = Arc::new(fs::openat2(&dir, part, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty(), rules)?);
            path = path.get(part.len() + 1..).unwrap_or_default();
        }
        Ok(dir)
    }

    /// The directory and the name.
    fn at<'p>(&self, path: &'p [u8]) -> io::Result<(Arc<OwnedFd>, &'p [u8])> {
        match split(path) {
            (_, b"..") => Err(ErrorKind::InvalidFilename.into()),
            (dir, name) => Ok((self.dir(dir)?, if name.is_empty() { b"." } else { name })),
        }
    }

    /// The same for a new name. Creates up to `levels` directories above it.
    fn at_new<'p>(&self, path: &'p [u8], levels: u32) -> io::Result<(Arc<OwnedFd>, &'p [u8])> {
        match self.at(path) {
            Err(e) if e.kind() == ErrorKind::NotFound && levels > 0 => {
                let (dir, name) = self.at_new(split(path).0, levels - 1)?;
                fs::mkdirat(dir, name, Mode::RWXU)?;
                self.at(path)
            }
            found => found,
        }
    }

    fn with<T>(&self, verb: &str, path: &[u8], call: impl FnOnce(Arc<OwnedFd>, &[u8]) -> Result<T, Errno>) -> Result<T> {
        self.at(path).and_then(|(dir, name)| Ok(call(dir, name)?)).with_context(|| format!("{verb} {}", show(path)))
    }

    pub(crate) fn stat(&self, path: &[u8]) -> Result<Option<Stat>> {
        match self.at(path).and_then(|(dir, name)| Ok(fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?)) {
            Err(e) if matches!(e.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            stat => stat.map(Some).with_context(|| format!("stat {}", show(path))),
        }
    }

    pub(crate) fn flags(&self, path: &[u8]) -> Result<fs::StatxAttributes> {
        Ok(self.with("stat", path, |dir, name| fs::statx(dir, name, AtFlags::SYMLINK_NOFOLLOW, fs::StatxFlags::empty()))?.stx_attributes)
    }

    pub(crate) fn exists(&self, path: &[u8]) -> Result<bool> {
        Ok(self.stat(path)?.is_some())
    }

    /// Opens a regular file or a directory. A device would lead out of the brick.
    pub(crate) fn file(&self, path: &[u8], access: OFlags) -> Result<File> {
        self.with("open", path, |dir, name| match pin(&dir, name)? {
            (pinned, FileType::RegularFile | FileType::Directory) => {
                fs::open(proc_path(&pinned), access | OPEN.difference(OFlags::NOFOLLOW), Mode::empty()).map(File::from)
            }
            _ => Err(Errno::INVAL),
        })
    }

    /// With a known `kind`, further calls are faster.
    pub(crate) fn object(&self, path: &[u8], kind: FileType) -> Result<Object> {
        self.with("open", path, |dir, name| match kind {
            FileType::RegularFile | FileType::Directory => fs::openat(dir, name, OPEN, Mode::empty()).map(Object::Open),
            _ => Ok(Object::Special { path: join(proc_path(&dir).as_bytes(), name), _dir: dir }),
        })
    }

    pub(crate) fn read_link(&self, path: &[u8]) -> Result<Bytes> {
        Ok(self.with("read", path, |dir, name| fs::readlinkat(dir, name, Vec::new()))?.into_bytes().into())
    }

    /// The names in a directory, sorted.
    pub(crate) fn names(&self, path: &[u8]) -> Result<Vec<Box<[u8]>>> {
        self.names_of(path, |_| true)
    }

    fn names_of(&self, path: &[u8], is_wanted: fn(FileType) -> bool) -> Result<Vec<Box<[u8]>>> {
        self.with("list", path, |dir, name| {
            let entries = fs::Dir::new(fs::openat(dir, name, OFlags::DIRECTORY | OPEN, Mode::empty())?)?;
            let entries = entries.filter(|entry| entry.as_ref().map_or(true, |entry| is_wanted(entry.file_type())));
            let mut names = entries.map(|entry| Ok(entry?.file_name().to_bytes().into())).collect::<Result<Vec<Box<[u8]>>, Errno>>()?;
            names.retain(|name| !matches!(&name[..], b"." | b".."));
            names.sort_unstable();
            Ok(names)
        })
    }

    /// Names and data are changed in order. Attributes come after them, in any order.
    pub(crate) fn apply_all(&self, ops: &[(Bytes, Op)]) -> Result<()> {
        let (attributes, ordered): (Vec<_>, Vec<_>) =
            ops.iter().partition(|(_, op)| matches!(op, Op::SetAttributes(_) | Op::SetTimes(..) | Op::Tag(_)));
        ordered.into_iter().try_for_each(|(path, op)| self.apply(path, op))?;
        self.map(&attributes, |tree, (path, op)| tree.apply(path, op)).map(drop)
    }

    pub(crate) fn apply(&self, path: &[u8], op: &Op) -> Result<()> {
        /// Those of a handle.
        const LEVELS: u32 = 3;
        (self.step)()?;
        let (verb, result) = match op {
            Op::Create(attributes, size) => {
                ("create", self.at_new(path, LEVELS).and_then(|(dir, name)| create(&dir, name, attributes, *size)))
            }
            Op::LinkFrom(from) => {
                let (dir, name) = self.at_new(path, LEVELS).with_context(|| format!("create {}", show(path)))?;
                return self.with("make a hard link to", from, |old_dir, old| fs::linkat(old_dir, old, dir, name, AtFlags::empty()));
            }
            Op::Write(offset, data) => ("write", self.file(path, OFlags::WRONLY)?.write_all_at(data, *offset)),
            Op::Sync => ("sync", self.file(path, OFlags::RDONLY)?.sync_all()),
            Op::SetAttributes(attributes) => {
                ("set the attributes of", self.set_attributes(path, &self.object(path, FileType::Unknown)?, attributes))
            }
            Op::SetTimes(atime, mtime) => ("set the times of", self.set_times(path, [*atime, *mtime])),
            Op::Tag(tags) => {
                let object = self.object(path, FileType::Unknown)?;
                let tag = |(name, value): &(Bytes, Bytes)| if value.is_empty() { object.remove(name) } else { object.set(name, value) };
                ("set an extended attribute of", tags.iter().try_for_each(tag))
            }
        };
        result.with_context(|| format!("{verb} {}", show(path)))
    }

    /// The owner comes first, because changing it clears set-ID bits and capabilities.
    fn set_attributes(&self, path: &[u8], object: &Object, attributes: &Attributes) -> io::Result<()> {
        let ((dir, name), (uid, gid)) = (self.at(path)?, attributes.owner);
        fs::chownat(&dir, name, Some(Uid::from_raw_unchecked(uid)), Some(Gid::from_raw_unchecked(gid)), AtFlags::SYMLINK_NOFOLLOW)?;
        attributes.xattrs.iter().try_for_each(|(name, value)| object.set(name, value))?;
        let (pinned, kind) = pin(&dir, name)?;
        if kind != FileType::Symlink {
            fs::chmod(proc_path(&pinned), Mode::from_raw_mode(attributes.mode))?;
        }
        self.set_times(path, [attributes.atime, attributes.mtime])
    }

    fn set_times(&self, path: &[u8], times: [Time; 2]) -> io::Result<()> {
        let [last_access, last_modification] = times.map(|(tv_sec, nanoseconds)| Timespec { tv_sec, tv_nsec: nanoseconds.into() });
        let (dir, name) = self.at(path)?;
        Ok(fs::utimensat(dir, name, &Timestamps { last_access, last_modification }, AtFlags::SYMLINK_NOFOLLOW)?)
    }

    /// Never replaces anything.
    pub(crate) fn rename(&self, from: &[u8], to: &[u8]) -> Result<()> {
        (self.step)()?;
        let (dir, name) = self.at(to).with_context(|| format!("create {}", show(to)))?;
        self.with("rename", from, |old_dir, old| fs::renameat_with(old_dir, old, dir, name, RenameFlags::NOREPLACE))?;
        self.open_dirs.take();
        Ok(())
    }

    /// Removes the files below `top` that `may_remove` chooses, and all directories that are then empty. `top` may be missing.
    pub(crate) fn prune(&self, top: &[u8], may_remove: Filter<'_>) -> Result<()> {
        if !self.exists(top)? {
            return Ok(());
        }
        // Descend until there are enough subtrees for the threads.
        let mut subtrees = VecDeque::from([Bytes::copy_from_slice(top)]);
        while subtrees.len() < 16 * THREADS_MAX
            && let Some(dir) = subtrees.pop_front()
        {
            subtrees.extend(self.names_of(&dir, |kind| kind == FileType::Directory)?.iter().map(|name| join(&dir, name)));
        }
        self.map(subtrees.make_contiguous(), |tree, dir| tree.prune_serially(dir, may_remove))?;
        self.prune_serially(top, may_remove)
    }

    fn prune_serially(&self, top: &[u8], may_remove: Filter<'_>) -> Result<()> {
        let mut stack = vec![(Bytes::copy_from_slice(top), false)];
        while let Some((dir, is_visited)) = stack.pop() {
            if is_visited {
                (self.step)()?;
                self.with("remove", &dir, |parent, name| match fs::unlinkat(parent, name, AtFlags::REMOVEDIR) {
                    Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(()),
                    removed => removed,
                })?;
                continue;
            }
            stack.push((dir.clone(), true));
            for path in self.names(&dir)?.iter().map(|name| join(&dir, name)) {
                let Some(stat) = self.stat(&path)? else { continue };
                if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
                    stack.push((path, false));
                } else if may_remove(self, &path, &stat).with_context(|| show(&path))? {
                    (self.step)()?;
                    self.with("remove", &path, |dir, name| fs::unlinkat(dir, name, AtFlags::empty()))?;
                }
            }
        }
        self.open_dirs.take();
        Ok(())
    }

    pub(crate) fn sync(&self) -> Result<()> {
        fs::syncfs(&self.root).context("sync the file system")
    }
}

/// The object that has this name now, without opening or following it.
fn pin(dir: &OwnedFd, name: &[u8]) -> Result<(OwnedFd, FileType), Errno> {
    let pinned = fs::openat(dir, name, OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty())?;
    fs::fstat(&pinned).map(|stat| (pinned, FileType::from_raw_mode(stat.st_mode)))
}

fn proc_path(fd: &OwnedFd) -> String {
    format!("/proc/self/fd/{}", fd.as_raw_fd())
}

fn create(dir: &OwnedFd, name: &[u8], attributes: &Attributes, size: u64) -> io::Result<()> {
    Ok(match attributes.kind() {
        FileType::Directory => fs::mkdirat(dir, name, Mode::RWXU),
        FileType::Symlink => fs::symlinkat(&attributes.link_target[..], dir, name),
        FileType::RegularFile => {
            fs::ftruncate(fs::openat(dir, name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OPEN, Mode::RWXU)?, size)
        }
        kind => fs::mknodat(dir, name, kind, Mode::RWXU, attributes.device),
    }?)
}
