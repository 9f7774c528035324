//! The operations that a mounted file system implements. Volumes (`operations`) and unions (`union::operations`) do; `serve` calls them.
//!
//! An operation that returns [`ELSEWHERE`](brickraft_vocabulary::caller::ELSEWHERE) is called again by a thread that may block.

use super::ring::Length;
use super::serve::Call;
use super::wire::Listing;
use brickraft_vocabulary::caller::{self, Caller, User};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, SetAttr, StatFs};
use brickraft_vocabulary::translator::PendingRead;
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, INodeNo, InitFlags, WriteFlags};
use rustix::fs::OFlags;
use std::sync::Arc;
use std::time::Duration;

pub(super) type Res<T> = Result<T, Errno>;

/// An open file or directory: its node and its handle.
pub(super) type File = (INodeNo, FileHandle);

/// A name in a directory.
pub(super) type Name<'a> = (INodeNo, &'a [u8]);

/// Sends the reply to a request, from any thread. If it is dropped, the request fails with `EIO`.
pub(super) type Later<T> = Box<dyn FnOnce(Res<T>) + Send>;

/// The thread that made a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asker {
    pub(super) pid: u32,
    pub(super) user: User,
}

impl Asker {
    pub(super) const fn is_root(&self) -> bool {
        self.user.uid == 0
    }

    /// See [`idmap`](super::idmap).
    pub(super) const fn is_anonymous(&self) -> bool {
        self.user.uid == super::idmap::ANONYMOUS.uid
    }

    /// The user that the servers are told. An anonymous caller may be root, so it must be squashed like root.
    pub(super) fn acts_as(&self) -> User {
        if self.is_anonymous() { User::default() } else { self.user }
    }

    /// The caller of a request that this thread begins to serve now. It is non-blocking on a ring's thread.
    pub(super) fn caller(self) -> Caller {
        Caller::new(self.pid, self.acts_as()).non_blocking(!caller::may_wait())
    }
}

/// An object's attributes, and how long the kernel may cache them.
#[derive(Clone, Debug)]
pub(super) struct Stat {
    /// `st_ino`.
    pub(super) number: u64,
    pub(super) attr: Attr,
    pub(super) ttl: Duration,
}

/// The object that has a name. The kernel holds one more reference to its node, until FORGET.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) ino: INodeNo,
    pub(super) generation: u64,
    /// How long the kernel may cache the name.
    pub(super) name_ttl: Duration,
    pub(super) stat: Stat,
}

/// The result of a lookup.
#[derive(Clone, Debug)]
pub(super) enum Lookup {
    Found(Entry),
    /// The name does not exist, and the kernel may cache that for this long.
    Absent(Duration),
}

/// The result of an open.
#[derive(Clone, Copy, Debug)]
pub(super) struct Open {
    pub(super) handle: FileHandle,
    pub(super) flags: FopenFlags,
    /// The id of the backing file, if the kernel is to pass reads and writes through.
    pub(super) backing: Option<i32>,
}

impl Open {
    /// Without passthrough.
    pub(super) const fn new(handle: FileHandle, flags: FopenFlags) -> Self {
        Self { handle, flags, backing: None }
    }
}

/// A change of attributes.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) set: SetAttr,
    pub(super) handle: Option<FileHandle>,
    /// The kernel asks to clear the set-id bits.
    pub(super) kill_priv: bool,
    /// It sets both times to now, for which write permission is enough.
    pub(super) is_touch: bool,
}

/// A write, as the kernel describes it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Write {
    pub(super) handle: FileHandle,
    pub(super) offset: u64,
    pub(super) how: WriteFlags,
    /// open(2)'s.
    pub(super) flags: OFlags,
}

/// `struct flock`, with an inclusive end in place of the length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FileLock {
    pub(super) start: u64,
    pub(super) end: u64,
    /// `l_type`.
    pub(super) kind: i32,
    pub(super) pid: u32,
}

/// A request to test, take or release a lock.
#[derive(Clone, Copy, Debug)]
pub(super) struct LockRequest {
    pub(super) file: File,
    pub(super) owner: u64,
    pub(super) lock: FileLock,
    /// It comes from flock(2).
    pub(super) flock: bool,
    /// The request's id, by which an INTERRUPT names it.
    pub(super) unique: u64,
}

/// Bytes for a reply, in the buffer that the file system has them in: converting one kind to the other may allocate.
#[derive(Debug)]
pub(super) enum Data {
    Shared(Bytes),
    Owned(Vec<u8>),
}

impl std::ops::Deref for Data {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::Shared(bytes) => bytes,
            Self::Owned(bytes) => bytes,
        }
    }
}

/// A mounted file system. Optional operations default to `ENOSYS`, after which the kernel mostly stops sending them.
pub(super) trait FileSystem: std::fmt::Debug + Send + Sync {
    // The connection.

    /// INIT: returns the capabilities that it wants beyond those that `handshake` requests for every mount.
    fn init(self: Arc<Self>, offered: InitFlags) -> InitFlags;

    /// SYNCFS.
    fn sync_fs(&self, asker: Asker) -> Res<()>;

    /// INTERRUPT: a signal is pending for the caller of the request `unique`. False asks the kernel to send no more of them.
    fn interrupt(&self, _unique: u64) -> bool {
        false
    }

    /// DESTROY.
    fn destroy(&self);

    /// The connection has ended. Called once or more, while other threads may still be inside requests.
    fn disconnected(&self) {}

    /// How long a request may take, which decides the thread that serves it.
    fn length(&self, call: Call<'_>) -> Length;

    /// Runs `serve`, which handles one request of `asker`.
    fn on_behalf_of(&self, _asker: Asker, serve: &mut dyn FnMut() -> Res<usize>) -> Res<usize> {
        serve()
    }

    // Names.

    fn lookup(&self, asker: Asker, name: Name<'_>) -> Res<Lookup>;

    fn forget(&self, ino: INodeNo, count: u64);

    /// MKNOD and MKDIR.
    fn make_node(&self, asker: Asker, name: Name<'_>, kind: FileKind, mode_and_umask: (u32, u32), rdev: u64) -> Res<Entry>;

    fn symlink(&self, asker: Asker, name: Name<'_>, target: &[u8]) -> Res<Entry>;

    fn link(&self, asker: Asker, ino: INodeNo, name: Name<'_>) -> Res<Entry>;

    fn unlink(&self, asker: Asker, name: Name<'_>) -> Res<()>;

    fn rmdir(&self, asker: Asker, name: Name<'_>) -> Res<()>;

    /// `flags`: renameat2(2)'s.
    fn rename(&self, asker: Asker, from: Name<'_>, to: Name<'_>, flags: u32) -> Res<()>;

    fn create(&self, asker: Asker, name: Name<'_>, mode_and_umask: (u32, u32), flags: OFlags) -> Res<(Entry, Open)>;

    /// `O_TMPFILE`.
    fn tmpfile(&self, asker: Asker, parent: INodeNo, mode_and_umask: (u32, u32), flags: OFlags) -> Res<(Entry, Open)>;

    // Directories.

    fn open_dir(&self, _ino: INodeNo) -> Res<Open> {
        Err(Errno::ENOSYS)
    }

    /// READDIR and READDIRPLUS: adds the entries after `offset` until `listing` is full.
    fn read_dir(&self, asker: Asker, dir: File, offset: u64, listing: &mut Listing<'_>) -> Res<()>;

    fn fsync_dir(&self, asker: Asker, dir: File, data_only: bool) -> Res<()>;

    fn release_dir(&self, _handle: FileHandle) {}

    // Attributes.

    /// `reads`: the kernel names a file handle, as it does before a read and not for stat(2).
    fn getattr(&self, asker: Asker, ino: INodeNo, reads: bool) -> Res<Stat>;

    fn setattr(&self, asker: Asker, ino: INodeNo, change: Change) -> Res<Stat>;

    fn readlink(&self, asker: Asker, ino: INodeNo) -> Res<Data>;

    fn access(&self, _asker: Asker, _ino: INodeNo) -> Res<()> {
        Err(Errno::ENOSYS)
    }

    /// `kills`: the caller may not keep the set-group-id bit when it sets an ACL. The kernel says so only with `FUSE_SETXATTR_EXT`.
    fn set_xattr(&self, asker: Asker, ino: INodeNo, name_and_value: (&[u8], &[u8]), flags: u32, kills: bool) -> Res<()>;

    /// Decides `kills` where the kernel does not (before Linux 5.13).
    fn acl_clears_set_gid(&self, _asker: Asker, _ino: INodeNo) -> bool {
        false
    }

    fn get_xattr(&self, asker: Asker, ino: INodeNo, name: &[u8]) -> Res<Data>;

    fn list_xattr(&self, asker: Asker, ino: INodeNo) -> Res<Data>;

    fn remove_xattr(&self, asker: Asker, ino: INodeNo, name: &[u8]) -> Res<()>;

    fn statfs(&self, asker: Asker, ino: INodeNo) -> Res<StatFs>;

    // Files.

    /// `kill_priv`: the kernel asks that `O_TRUNC` clear the set-id bits.
    fn open(&self, asker: Asker, ino: INodeNo, flags: OFlags, kill_priv: bool) -> Res<Open>;

    /// Whether [`Self::submit_read`] is worth trying.
    fn submits_reads(&self) -> bool {
        false
    }

    /// Starts a read without blocking. If it completes without data, [`Self::read`] is called instead.
    fn submit_read(&self, _asker: Asker, _file: File, _offset: u64, read: Box<dyn PendingRead>) {
        read.complete(None);
    }

    /// Reads into the reply's buffer, and returns the number of bytes.
    fn read(&self, asker: Asker, file: File, offset: u64, into: &mut [u8]) -> Res<usize>;

    fn write(&self, asker: Asker, ino: INodeNo, write: Write, data: &[u8]) -> Res<u32>;

    /// close(2) by the lock owner `owner`.
    fn flush(&self, _asker: Asker, _file: File, _owner: u64) -> Res<()> {
        Err(Errno::ENOSYS)
    }

    fn release(&self, asker: Asker, file: File) -> Res<()>;

    fn fsync(&self, asker: Asker, file: File, data_only: bool) -> Res<()>;

    fn fallocate(&self, asker: Asker, file: File, offset_and_len: (u64, u64), mode: u32) -> Res<()>;

    /// copy_file_range(2), from a file and offset to a file and offset. Returns at most `len`.
    fn copy_range(&self, _asker: Asker, _from: (File, u64), _to: (File, u64), _len: u64) -> Res<u64> {
        Err(Errno::ENOSYS)
    }

    /// An ioctl that returns no data.
    fn ioctl(&self, _asker: Asker, _file: File, _command: u32, _input: &[u8]) -> Res<()> {
        Err(Errno::ENOSYS)
    }

    fn lseek(&self, asker: Asker, file: File, offset: u64, whence: u32) -> Res<u64>;

    /// Whether an lseek on this node may wait for other requests of the mount. It then goes to [`Self::lseek_later`].
    fn lseek_waits(&self, _ino: INodeNo) -> bool {
        false
    }

    /// Must not block the calling thread on other requests.
    fn lseek_later(&self, asker: Asker, file: File, offset: u64, whence: u32, reply: Later<u64>) {
        reply(self.lseek(asker, file, offset, whence));
    }

    // Locks. The kernel handles them itself unless `init` asks for them.

    /// F_GETLK: a conflicting lock, or the requested range as `F_UNLCK`.
    fn test_lock(&self, _asker: Asker, _request: LockRequest) -> Res<FileLock> {
        Err(Errno::ENOSYS)
    }

    /// F_SETLK.
    fn set_lock(&self, _asker: Asker, _request: LockRequest) -> Res<()> {
        Err(Errno::ENOSYS)
    }

    /// F_SETLKW. Must not block the calling thread until the lock is free.
    fn wait_for_lock(&self, _asker: Asker, _request: LockRequest, reply: Later<()>) {
        reply(Err(Errno::ENOSYS));
    }
}
