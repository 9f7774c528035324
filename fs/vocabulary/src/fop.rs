//! The one vocabulary that all translators speak: a [`Fop`] (file operation) goes down the stack, a
//! [`Reply`] or an [`Errno`] comes back. Payloads of reads and writes travel beside them as [`Bytes`].
//!
//! The words are GlusterFS's. Both types are encoded with postcard (FORMAT.md, "brick protocol"): new
//! variants go to the end.

use crate::internal::effects::{Effects, NameChange, Named};
use crate::internal::inspect::Inspect;
use crate::locks::Lock;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The 128-bit id of a file or directory, the same on every brick. Never reused.
///
/// Its first 16 bits are its [`Bucket`]: the unit of placement, of heal and of rebalance.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Gfid(pub [u8; 16]);

/// The order of the bytes, without a call to memcmp.
impl Ord for Gfid {
    #[inline]
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        u128::from_be_bytes(self.0).cmp(&u128::from_be_bytes(other.0))
    }
}

impl PartialOrd for Gfid {
    #[inline]
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// One of a volume's 65,536 shares.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Bucket(pub u16);

impl Gfid {
    /// The volume's root directory.
    pub const ROOT: Self = Self([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
    /// The directory of each replica group that holds what other groups name ([`crate::pointer`]). It is always there, in no
    /// other directory, and never seen through a mount. Each group has its own, whatever bucket its gfid says.
    pub const FAR: Self = Self([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2]);

    /// The directory of each replica group, in [`Gfid::FAR`], that holds its [`crate::intent`]s. It is created when first needed.
    pub const INTENTS: Self = Self([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3]);

    /// Whether each group has its own directory with this gfid, which is in no bucket.
    #[must_use]
    pub fn is_per_group(self) -> bool {
        self == Self::FAR || self == Self::INTENTS
    }

    /// Whether it is a directory that is in no other: the root, or [`Gfid::FAR`].
    #[must_use]
    pub fn is_top(self) -> bool {
        self == Self::ROOT || self == Self::FAR
    }

    /// The first 16 bits.
    #[must_use]
    pub const fn bucket(self) -> Bucket {
        Bucket(u16::from_be_bytes([self.0[0], self.0[1]]))
    }

    /// A gfid in `bucket`, the other 112 bits from `random`.
    #[must_use]
    pub fn in_bucket(bucket: Bucket, random: [u8; 14]) -> Self {
        let mut id = [0; 16];
        id[..2].copy_from_slice(&bucket.0.to_be_bytes());
        id[2..].copy_from_slice(&random);
        Self(id)
    }

    /// The same object after it went to another bucket: a file keeps all else of its gfid.
    #[must_use]
    pub const fn moved_to(self, bucket: Bucket) -> Self {
        let (Self(mut id), bucket) = (self, bucket.0.to_be_bytes());
        (id[0], id[1]) = (bucket[0], bucket[1]);
        Self(id)
    }

    /// Whether both are one object, in whichever buckets.
    #[must_use]
    pub fn is_same_object(self, other: Self) -> bool {
        self.0[2..] == other.0[2..]
    }

    /// The bucket of a directory that is made as `name` in `parent` (a file goes into its parent's own).
    #[must_use]
    pub fn directory_bucket(parent: Self, name: &[u8]) -> Bucket {
        let hash = xxhash_rust::xxh3::xxh3_64_with_seed(name, u64::from_be_bytes(parent.0[8..].try_into().expect("8 of 16 bytes")));
        Bucket((hash >> 48) as u16)
    }

    /// Parses the text form that [`fmt::Display`] writes: 32 lower-case hexadecimal digits.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        if text.len() != 32 || !text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b)) {
            return None;
        }
        u128::from_str_radix(text, 16).ok().map(|n| Self(n.to_be_bytes()))
    }

    /// An object that does not exist. A lease on it makes a mount one of the bucket's writers.
    #[must_use]
    pub fn placeholder(bucket: Bucket) -> Self {
        Self::in_bucket(bucket, [0; 14])
    }

    /// Whether it names only a bucket: it is a [placeholder](Self::placeholder), or the half of a gfid that a file handle has.
    #[must_use]
    pub fn is_placeholder(self) -> bool {
        self.0[8..] == [0; 8]
    }
}

impl fmt::Display for Gfid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", u128::from_be_bytes(self.0))
    }
}

impl fmt::Debug for Gfid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A Linux error number, positive. The one errno type of the project.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, thiserror::Error)]
#[error("{}", std::io::Error::from_raw_os_error(*.0))]
pub struct Errno(pub i32);

#[allow(missing_docs, reason = "the names are errno(3)'s")]
impl Errno {
    pub const EPERM: Self = Self(1);
    pub const ENOENT: Self = Self(2);
    pub const EINTR: Self = Self(4);
    pub const EIO: Self = Self(5);
    pub const ENXIO: Self = Self(6);
    pub const E2BIG: Self = Self(7);
    pub const EBADF: Self = Self(9);
    pub const EAGAIN: Self = Self(11);
    pub const EACCES: Self = Self(13);
    pub const EBUSY: Self = Self(16);
    pub const EEXIST: Self = Self(17);
    pub const EXDEV: Self = Self(18);
    pub const ENOTDIR: Self = Self(20);
    pub const EISDIR: Self = Self(21);
    pub const EINVAL: Self = Self(22);
    pub const ENFILE: Self = Self(23);
    pub const EMFILE: Self = Self(24);
    pub const ETXTBSY: Self = Self(26);
    pub const EFBIG: Self = Self(27);
    pub const ENOSPC: Self = Self(28);
    pub const EROFS: Self = Self(30);
    pub const EMLINK: Self = Self(31);
    pub const ERANGE: Self = Self(34);
    pub const EDEADLK: Self = Self(35);
    pub const ENAMETOOLONG: Self = Self(36);
    pub const ENOLCK: Self = Self(37);
    pub const ENOSYS: Self = Self(38);
    pub const ENOTEMPTY: Self = Self(39);
    pub const ENODATA: Self = Self(61);
    pub const EREMOTE: Self = Self(66);
    pub const EREMCHG: Self = Self(78);
    pub const EOPNOTSUPP: Self = Self(95);
    pub const ENOTCONN: Self = Self(107);
    pub const ETIMEDOUT: Self = Self(110);
    pub const ESTALE: Self = Self(116);
    pub const EDQUOT: Self = Self(122);

    /// Whether it tells of the condition of a server or its disk, and not of what was asked.
    #[must_use]
    pub const fn is_trouble(self) -> bool {
        matches!(self, Self::EIO | Self::ENOSPC | Self::EDQUOT | Self::EMFILE | Self::ENFILE | Self::ETIMEDOUT)
    }
}

impl From<std::io::Error> for Errno {
    fn from(e: std::io::Error) -> Self {
        Self(e.raw_os_error().unwrap_or(Self::EIO.0))
    }
}

impl From<rustix::io::Errno> for Errno {
    fn from(e: rustix::io::Errno) -> Self {
        Self(e.raw_os_error())
    }
}

/// A time stamp as stat(2) gives it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TimeSpec {
    /// Seconds since 1970-01-01, UTC.
    pub sec: i64,
    /// Nanoseconds, 0 to 999,999,999.
    pub nsec: u32,
}

/// What an object is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub enum FileKind {
    File,
    Dir,
    Symlink,
    Fifo,
    Socket,
    CharDevice,
    BlockDevice,
}

impl From<rustix::fs::FileType> for FileKind {
    /// What the kernel does not name is taken for a file.
    fn from(file_type: rustix::fs::FileType) -> Self {
        use rustix::fs::FileType;
        match file_type {
            FileType::Directory => Self::Dir,
            FileType::Symlink => Self::Symlink,
            FileType::Fifo => Self::Fifo,
            FileType::Socket => Self::Socket,
            FileType::CharacterDevice => Self::CharDevice,
            FileType::BlockDevice => Self::BlockDevice,
            _ => Self::File,
        }
    }
}

/// An object's attributes, as stat(2) gives them, free of what is ours (the index's hard link is not counted).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are stat(2)'s")]
pub struct Attr {
    pub gfid: Gfid,
    pub kind: FileKind,
    /// Permission bits with set-id and sticky bits: `mode & 0o7777`.
    pub mode: u32,
    pub nlink: u32,
    pub uid: u32,
    pub gid: u32,
    /// Linux's `dev_t` for device nodes, else 0.
    pub rdev: u64,
    pub size: u64,
    /// Units of 512 bytes.
    pub blocks: u64,
    pub atime: TimeSpec,
    pub mtime: TimeSpec,
    pub ctime: TimeSpec,
}

/// What a `SetAttr` changes; `None` leaves a field alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are stat(2)'s")]
pub struct SetAttr {
    pub mode: Option<u32>,
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub size: Option<u64>,
    pub atime: Option<TimeSpec>,
    pub mtime: Option<TimeSpec>,
}

/// One name of a directory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirEntry {
    /// Where to go on after this entry; opaque, not 0, stable while the directory changes.
    pub cookie: u64,
    /// The name; never `.` or `..`, never `.brickraft` in the root.
    pub name: Bytes,
    /// The object.
    pub gfid: Gfid,
    /// Its kind.
    pub kind: FileKind,
    /// Its attributes when the listing asked for them (`plus`).
    pub attr: Option<Attr>,
}

/// statfs(2) of a brick. Units of `frsize` bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are statvfs(3)'s")]
pub struct StatFs {
    pub blocks: u64,
    pub bfree: u64,
    pub bavail: u64,
    pub files: u64,
    pub ffree: u64,
    pub bsize: u32,
    pub frsize: u32,
    pub namelen: u32,
}

/// `Lseek`: the next data (Linux's `SEEK_DATA`).
pub const SEEK_DATA: u32 = 3;
/// `Lseek`: the next hole (Linux's `SEEK_HOLE`).
pub const SEEK_HOLE: u32 = 4;
/// `Rename`: fail with `EEXIST` rather than replace (Linux's `RENAME_NOREPLACE`).
pub const RENAME_NOREPLACE: u32 = 1;
/// `Rename`: swap both names (Linux's `RENAME_EXCHANGE`).
pub const RENAME_EXCHANGE: u32 = 2;
/// `Rename`, ours: the target may be a pointer, which is then replaced and told of by [`Reply::Pointer`]. A directory only
/// replaces a pointer to a directory, and all else only one to all else (`ENOTDIR`, `EISDIR`).
pub const RENAME_OVER_POINTER: u32 = 1 << 16;
/// `Rename`, ours: a directory does not change its parent: `EREMOTE`. On a volume with several groups each rename has it that is
/// made without the volume's lock, since two of them at once could make a circle that no group sees.
pub const RENAME_KEEP_PARENT: u32 = 1 << 17;
/// `SetXattr`: fail with `EEXIST` rather than replace (Linux's `XATTR_CREATE`).
pub const XATTR_CREATE: u32 = 1;
/// `Fallocate`: leave the size as it is (Linux's `FALLOC_FL_KEEP_SIZE`).
pub const FALLOC_KEEP_SIZE: u32 = 1;
/// `Fallocate`: leave a hole, with [`FALLOC_KEEP_SIZE`] (Linux's `FALLOC_FL_PUNCH_HOLE`).
pub const FALLOC_PUNCH_HOLE: u32 = 2;
/// `Fallocate`: zeros (Linux's `FALLOC_FL_ZERO_RANGE`).
pub const FALLOC_ZERO_RANGE: u32 = 16;
/// The extended attribute that holds a file's fence: a decimal number that only rises. See docs/mounts.md, "Fencing".
pub const XATTR_FENCE: &[u8] = b"user.brickraft.fence";
/// The extended attribute of a directory whose new files are spread over all groups: `1`; with any other value they never are.
pub const XATTR_SPREAD: &[u8] = b"user.brickraft.spread";

/// The longest name, in bytes.
pub const NAME_BYTES_MAX: usize = 255;
/// The largest read or write, in bytes: what one FUSE request carries.
pub const PAYLOAD_BYTES_MAX: usize = 1 << 20;

/// A file operation. Objects are named by gfid, entries by parent and name.
///
/// The gfid of a new object is chosen by the client, so that a retry finds its own work: creating again
/// what is there under that name with that gfid succeeds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the system calls'")]
pub enum Fop {
    // Queries.
    /// Of `..` in a directory: [`Reply::Pointer`], whose `to` is its parent. `pointer` is the directory that it lies in at its own
    /// group: its parent too, or [`Gfid::FAR`].
    Lookup {
        parent: Gfid,
        name: Bytes,
    },
    GetAttr {
        gfid: Gfid,
    },
    ReadLink {
        gfid: Gfid,
    },
    Read {
        gfid: Gfid,
        offset: u64,
        len: u32,
    },
    /// Entries after `cookie` (0: from the start), until about `bytes` of names and attributes.
    ReadDir {
        gfid: Gfid,
        cookie: u64,
        bytes: u32,
        plus: bool,
    },
    StatFs,
    GetXattr {
        gfid: Gfid,
        name: Bytes,
    },
    ListXattr {
        gfid: Gfid,
    },
    /// `whence` is `SEEK_DATA` (3) or `SEEK_HOLE` (4).
    Lseek {
        gfid: Gfid,
        offset: u64,
        whence: u32,
    },
    // The session's open files: what is open survives its unlink.
    Open {
        gfid: Gfid,
        flags: u32,
    },
    Release {
        gfid: Gfid,
    },
    // Changes of names.
    Create {
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
        mode: u32,
        uid: u32,
        gid: u32,
        open: bool,
    },
    MkNod {
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
        kind: FileKind,
        mode: u32,
        rdev: u64,
        uid: u32,
        gid: u32,
    },
    MkDir {
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
        mode: u32,
        uid: u32,
        gid: u32,
    },
    Symlink {
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
        target: Bytes,
        uid: u32,
        gid: u32,
    },
    Link {
        gfid: Gfid,
        parent: Gfid,
        name: Bytes,
    },
    Unlink {
        parent: Gfid,
        name: Bytes,
    },
    RmDir {
        parent: Gfid,
        name: Bytes,
    },
    Rename {
        parent: Gfid,
        name: Bytes,
        new_parent: Gfid,
        new_name: Bytes,
        flags: u32,
    },
    // Changes of an object.
    SetAttr {
        gfid: Gfid,
        set: SetAttr,
    },
    /// The data is the payload.
    Write {
        gfid: Gfid,
        offset: u64,
    },
    /// `mode` as fallocate(2)'s.
    Fallocate {
        gfid: Gfid,
        offset: u64,
        len: u64,
        mode: u32,
    },
    SetXattr {
        gfid: Gfid,
        name: Bytes,
        value: Bytes,
        flags: u32,
    },
    RemoveXattr {
        gfid: Gfid,
        name: Bytes,
    },
    /// Durable on every in-sync brick when it returns; of a directory: its names. Of [`Gfid::FAR`] with `data_only`: all that the
    /// group has.
    Fsync {
        gfid: Gfid,
        data_only: bool,
    },
    /// The data is the payload. It goes to the file's end, wherever that is when the operation's turn has come at the primary:
    /// no other change of the file runs beside it. Bricks say [`Fop::Write`] to each other.
    Append {
        gfid: Gfid,
    },
    // Locks: the primary knows them, and no disk.
    /// Of a mount's `hold`, see [`crate::locks`]. `ESTALE`: it has lost all that it had locked.
    Lock {
        gfid: Gfid,
        hold: u64,
        lock: Lock,
        how: LockHow,
    },
    /// A sign of life of a mount, which keeps its locks.
    KeepLocks {
        hold: u64,
    },
    // Names of objects that are elsewhere ([`crate::pointer`]). `Unlink`, `RmDir` and a replacing `Rename` of one are refused
    // with `EREMOTE`, and so is the `Rename` of a pointer to a directory between two parents, unless one of them is [`Gfid::FAR`].
    /// Makes a pointer: `gfid` is its own, in the bucket of `parent`; it stands for `to`. Answer: [`Reply::Done`].
    Point {
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
        to: Gfid,
        kind: FileKind,
    },
    /// Takes a name away if it stands for `gfid` (a pointer's own, or that of an object here), else `ENOENT`. `ENOTEMPTY`: it is a
    /// directory with names in it. Answer: [`Reply::Done`].
    Leave {
        parent: Gfid,
        name: Bytes,
        gfid: Gfid,
    },
    /// What lies in the buckets `first..=last`, in the order of the gfids, after `after`: [`Reply::Objects`]. For who moves them.
    Objects {
        first: u16,
        last: u16,
        after: Option<Gfid>,
    },
    /// The changes in the buckets `first..=last` from position `since` on: [`Reply::Changes`]. 0 starts a new log. Only for the mover,
    /// and for servers with [`CHANGES`](crate::wire::CHANGES).
    Changes {
        first: u16,
        last: u16,
        since: u64,
    },
    /// A query of the copy engine: [`Reply::Data`] with the encoded answer of the same heal call. For the same servers.
    Inspect {
        gfid: Gfid,
        query: crate::inspection::Inspection,
    },
    /// About the layout of a striped file. Only for servers with [`STRIPES`](crate::wire::STRIPES).
    Stripe {
        gfid: Gfid,
        op: crate::stripe::StripeOp,
    },
    /// About an object's project, or a project's quota. Only for servers with [`PROJECTS`](crate::wire::PROJECTS).
    Project {
        gfid: Gfid,
        op: crate::project::ProjectOp,
    },
}

impl Fop {
    /// The names that it looks up, creates, removes or moves, each with its directory.
    pub fn names(&self) -> impl Iterator<Item = (Gfid, &Bytes)> {
        self.effects().names()
    }

    /// The directory and the gfid of the object that it creates. A pointer is no object.
    #[must_use]
    pub const fn creates(&self) -> Option<(Gfid, Gfid)> {
        match self.effects() {
            Effects::Names(NameChange::Add((parent, _), gfid, Named::New)) => Some((parent, gfid)),
            _ => None,
        }
    }

    /// The lock session of a request about locks.
    #[must_use]
    pub const fn hold(&self) -> Option<u64> {
        match self {
            Self::Lock { hold, .. } | Self::KeepLocks { hold } => Some(*hold),
            _ => None,
        }
    }

    /// How much of a compound request's allowance of [`PAYLOAD_BYTES_MAX`] its answer uses.
    #[must_use]
    pub const fn answer_bytes(&self) -> usize {
        match self {
            Self::Read { len: bytes, .. } | Self::ReadDir { bytes, .. } => *bytes as usize,
            Self::Inspect { query, .. } => match Inspect::decode(*query) {
                Inspect::Snapshots => PAYLOAD_BYTES_MAX,
                // Up to 3 MiB each, in a frame's head of 16.
                Inspect::Xattrs => PAYLOAD_BYTES_MAX / 4,
                _ => 0,
            },
            _ => 0,
        }
    }
}

/// What is to be done about a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LockHow {
    /// Take it, or `EAGAIN`.
    Try,
    /// Take it, perhaps in a moment: `EAGAIN` says that the moment is over, and to ask again.
    Wait,
    /// An earlier primary gave it.
    Again,
    /// Give the range up.
    GiveUp,
    /// Name a lock that bars it.
    Test,
}

/// The answer to a [`Fop`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names say it")]
pub enum Reply {
    Done,
    /// Lookup, GetAttr, SetAttr, Create, MkNod, MkDir, Symlink, Link.
    Attr(Attr),
    /// ReadLink, GetXattr, ListXattr (names, each ended by NUL).
    Data(Bytes),
    /// Read: the payload is the data; shorter than asked only at the end of the file.
    Payload,
    /// ReadDir. With attributes the payload may have a bit for each entry, the lowest of a byte first: set where the object has no
    /// extended attributes. Older mounts pass over it.
    Entries {
        entries: Vec<DirEntry>,
        end: bool,
    },
    StatFs(StatFs),
    /// Lseek.
    Offset(u64),
    /// Write, Append: bytes written (all of them), and the attributes right after it.
    Written {
        len: u32,
        attr: Attr,
    },
    /// What bars a lock that was tested.
    Lock(Option<Lock>),
    /// Which protocol a server speaks, and what else it knows ([`crate::wire`]).
    Session {
        version: u32,
        features: u64,
    },
    /// Lookup, where the name is a pointer; Rename, where it replaced one. `pointer` is its own gfid. (A listing has `to` and
    /// `kind` for it, and never attributes.)
    Pointer {
        pointer: Gfid,
        to: Gfid,
        kind: FileKind,
    },
    /// Each object, and whether somebody has it open; none at the end.
    Objects(Vec<(Gfid, FileKind, bool)>),
    /// The lease that was asked for ([`crate::leases`]).
    Leased,
    /// The term of a session's leases: while it is the same, they are all good.
    Term(u64),
    Changes(Box<crate::changes::Changes>),
    Head(Box<crate::stripe::Head>),
    Project(crate::project::ProjectId),
    Quota(crate::quota::Status),
}

impl Reply {
    /// The object that it tells of; of a pointer that is the pointer.
    #[must_use]
    pub const fn object(&self) -> Option<Gfid> {
        match self {
            Self::Attr(attr) | Self::Written { attr, .. } => Some(attr.gfid),
            Self::Pointer { pointer, .. } => Some(*pointer),
            _ => None,
        }
    }
}

/// What every translator returns.
pub type FopResult = Result<Reply, Errno>;

/// Turns `ENOENT` into `None`.
///
/// # Errors
/// Any other error in `result`.
pub fn if_any<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    match result {
        Err(Errno::ENOENT) => Ok(None),
        other => other.map(Some),
    }
}
