//! FUSE's messages as bytes. Layouts: the kernel's `include/uapi/linux/fuse.h`, protocol 7.31 and later.

#![allow(clippy::host_endian_bytes, reason = "the kernel's own memory")]

use super::convert::time_spec;
use super::filesystem::{Entry, FileLock, Open, Stat};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, SetAttr, StatFs, TimeSpec};
use fuser::FopenFlags;
use std::time::{Duration, SystemTime};

/// The operations, by their numbers.
pub(super) mod opcode {
    pub(crate) const LOOKUP: u32 = 1;
    pub(crate) const FORGET: u32 = 2;
    pub(crate) const GETATTR: u32 = 3;
    pub(crate) const SETATTR: u32 = 4;
    pub(crate) const READLINK: u32 = 5;
    pub(crate) const SYMLINK: u32 = 6;
    pub(crate) const MKNOD: u32 = 8;
    pub(crate) const MKDIR: u32 = 9;
    pub(crate) const UNLINK: u32 = 10;
    pub(crate) const RMDIR: u32 = 11;
    pub(crate) const RENAME: u32 = 12;
    pub(crate) const LINK: u32 = 13;
    pub(crate) const OPEN: u32 = 14;
    pub(crate) const READ: u32 = 15;
    pub(crate) const WRITE: u32 = 16;
    pub(crate) const STATFS: u32 = 17;
    pub(crate) const RELEASE: u32 = 18;
    pub(crate) const FSYNC: u32 = 20;
    pub(crate) const SETXATTR: u32 = 21;
    pub(crate) const GETXATTR: u32 = 22;
    pub(crate) const LISTXATTR: u32 = 23;
    pub(crate) const REMOVEXATTR: u32 = 24;
    pub(crate) const FLUSH: u32 = 25;
    pub(crate) const INIT: u32 = 26;
    pub(crate) const OPENDIR: u32 = 27;
    pub(crate) const READDIR: u32 = 28;
    pub(crate) const RELEASEDIR: u32 = 29;
    pub(crate) const FSYNCDIR: u32 = 30;
    pub(crate) const GETLK: u32 = 31;
    pub(crate) const SETLK: u32 = 32;
    pub(crate) const SETLKW: u32 = 33;
    pub(crate) const ACCESS: u32 = 34;
    pub(crate) const CREATE: u32 = 35;
    pub(crate) const INTERRUPT: u32 = 36;
    pub(crate) const DESTROY: u32 = 38;
    pub(crate) const IOCTL: u32 = 39;
    pub(crate) const BATCH_FORGET: u32 = 42;
    pub(crate) const FALLOCATE: u32 = 43;
    pub(crate) const READDIRPLUS: u32 = 44;
    pub(crate) const RENAME2: u32 = 45;
    pub(crate) const LSEEK: u32 = 46;
    pub(crate) const COPY_FILE_RANGE: u32 = 47;
    pub(crate) const SYNCFS: u32 = 50;
    pub(crate) const TMPFILE: u32 = 51;
}

const FATTR_MODE: u32 = 1;
const FATTR_UID: u32 = 1 << 1;
const FATTR_GID: u32 = 1 << 2;
const FATTR_SIZE: u32 = 1 << 3;
const FATTR_ATIME: u32 = 1 << 4;
const FATTR_MTIME: u32 = 1 << 5;
const FATTR_FH: u32 = 1 << 6;
const FATTR_ATIME_NOW: u32 = 1 << 7;
const FATTR_MTIME_NOW: u32 = 1 << 8;
const FATTR_KILL_SUIDGID: u32 = 1 << 11;

/// The numbers of a message, in the machine's own order, one after the other. Beyond the end they are 0: the kernel sends whole structures.
#[derive(Clone, Copy, Debug)]
pub(super) struct Numbers<'a>(pub(super) &'a [u8]);

impl Numbers<'_> {
    pub(super) fn u32(&self, at: usize) -> u32 {
        self.0.get(at..at + 4).map_or(0, |b| u32::from_ne_bytes(b.try_into().expect("four bytes")))
    }

    pub(super) fn u64(&self, at: usize) -> u64 {
        self.0.get(at..at + 8).map_or(0, |b| u64::from_ne_bytes(b.try_into().expect("eight bytes")))
    }
}

/// The head of a request: `fuse_in_header`.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "the names are the kernel's")]
pub(super) struct Head {
    pub(super) opcode: u32,
    pub(super) node: u64,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) pid: u32,
}

impl Head {
    pub(super) fn new(bytes: &[u8; 40]) -> Self {
        let n = Numbers(bytes);
        Self { opcode: n.u32(4), node: n.u64(16), uid: n.u32(24), gid: n.u32(28), pid: n.u32(32) }
    }
}

/// The names at the start of a payload, each ended by a NUL, and what follows them.
pub(super) fn names<const N: usize>(mut bytes: &[u8]) -> Option<([&[u8]; N], &[u8])> {
    let mut out = [&b""[..]; N];
    for name in &mut out {
        let end = bytes.iter().position(|b| *b == 0)?;
        (*name, bytes) = (&bytes[..end], &bytes[end + 1..]);
    }
    Some((out, bytes))
}

/// The same for who expects nothing behind them.
pub(super) fn cut<const N: usize>(payload: &[u8]) -> Result<[&[u8]; N], Errno> {
    names(payload).map(|(names, _)| names).ok_or(Errno::EINVAL)
}

/// `fuse_setattr_in`, and whether set-id bits must go.
pub(super) fn set_attr(op: Numbers<'_>) -> (SetAttr, bool) {
    let valid = op.u32(0);
    let given = |bit: u32| valid & bit != 0;
    let time = |bit, now_bit, sec: usize, nsec: usize| {
        given(bit).then(|| {
            if given(now_bit) { time_spec(SystemTime::now()) } else { TimeSpec { sec: op.u64(sec).cast_signed(), nsec: op.u32(nsec) } }
        })
    };
    let set = SetAttr {
        mode: given(FATTR_MODE).then(|| op.u32(68) & 0o7777),
        uid: given(FATTR_UID).then(|| op.u32(76)),
        gid: given(FATTR_GID).then(|| op.u32(80)),
        size: given(FATTR_SIZE).then(|| op.u64(16)),
        atime: time(FATTR_ATIME, FATTR_ATIME_NOW, 32, 56),
        mtime: time(FATTR_MTIME, FATTR_MTIME_NOW, 40, 60),
    };
    (set, given(FATTR_KILL_SUIDGID))
}

/// Whether a `fuse_setattr_in` sets both times to now.
pub(super) fn is_touch(op: Numbers<'_>) -> bool {
    op.u32(0) & FATTR_ATIME_NOW != 0 && op.u32(0) & FATTR_MTIME_NOW != 0
}

/// The open file through which a `fuse_setattr_in` comes.
pub(super) fn handle_of(op: Numbers<'_>) -> Option<u64> {
    (op.u32(0) & FATTR_FH != 0).then(|| op.u64(8))
}

/// What an answer is written to: the payload's start.
#[derive(Debug)]
pub(super) struct Out<'a> {
    to: &'a mut [u8],
    len: usize,
}

impl<'a> Out<'a> {
    pub(super) const fn new(to: &'a mut [u8]) -> Self {
        Self { to, len: 0 }
    }

    pub(super) const fn len(&self) -> usize {
        self.len
    }

    pub(super) const fn room(&self) -> usize {
        self.to.len() - self.len
    }

    /// # Panics
    /// If it does not fit: structures do, and the callers of other things look first.
    pub(super) fn bytes(&mut self, bytes: &[u8]) -> &mut Self {
        self.to[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
        self
    }

    pub(super) fn u32(&mut self, n: u32) -> &mut Self {
        self.bytes(&n.to_ne_bytes())
    }

    pub(super) fn u64(&mut self, n: u64) -> &mut Self {
        self.bytes(&n.to_ne_bytes())
    }

    /// `fuse_attr`.
    pub(super) fn attr(&mut self, ino: u64, a: &Attr) -> &mut Self {
        self.u64(ino).u64(a.size).u64(a.blocks);
        self.u64(a.atime.sec.cast_unsigned()).u64(a.mtime.sec.cast_unsigned()).u64(a.ctime.sec.cast_unsigned());
        self.u32(a.atime.nsec).u32(a.mtime.nsec).u32(a.ctime.nsec);
        self.u32(kind_bits(a.kind) | a.mode & 0o7777).u32(a.nlink).u32(a.uid).u32(a.gid);
        // 32 bits: Linux's own packing of major and minor numbers.
        self.u32((a.rdev & 0xffff_ffff) as u32).u32(4096).u32(0)
    }

    /// `fuse_kstatfs`.
    pub(super) fn stat_fs(&mut self, s: &StatFs) -> &mut Self {
        self.u64(s.blocks).u64(s.bfree).u64(s.bavail).u64(s.files).u64(s.ffree);
        self.u32(s.bsize).u32(s.namelen).u32(s.frsize).bytes(&[0; 28])
    }

    /// An extended attribute, or the names of all, for who has room for `size` bytes; 0: how long it is.
    pub(super) fn xattr(&mut self, size: u32, value: &[u8]) -> Result<&mut Self, Errno> {
        match size as usize {
            0 => Ok(self.u32(u32::try_from(value.len()).unwrap_or(u32::MAX)).u32(0)),
            size if value.len() <= size => Ok(self.bytes(value)),
            _ => Err(Errno::ERANGE),
        }
    }

    /// `fuse_attr_out`.
    pub(super) fn attr_out(&mut self, stat: &Stat) -> &mut Self {
        self.u64(stat.ttl.as_secs()).u32(stat.ttl.subsec_nanos()).u32(0).attr(stat.number, &stat.attr)
    }

    /// `fuse_entry_out`.
    pub(super) fn entry(&mut self, e: &Entry) -> &mut Self {
        self.u64(e.ino.0).u64(e.generation).u64(e.name_ttl.as_secs()).u64(e.stat.ttl.as_secs());
        self.u32(e.name_ttl.subsec_nanos()).u32(e.stat.ttl.subsec_nanos()).attr(e.stat.number, &e.stat.attr)
    }

    /// `fuse_entry_out` with node 0, which is no object.
    pub(super) fn no_entry(&mut self, name_ttl: Duration) -> &mut Self {
        self.u64(0).u64(0).u64(name_ttl.as_secs()).u64(0).u32(name_ttl.subsec_nanos()).u32(0).bytes(&[0; 88])
    }

    /// `fuse_open_out`.
    pub(super) fn open(&mut self, open: Open) -> &mut Self {
        let flags = if open.backing.is_some() { open.flags | FopenFlags::FOPEN_PASSTHROUGH } else { open.flags };
        self.u64(open.handle.0).u32(flags.bits()).u32(open.backing.unwrap_or(0).cast_unsigned())
    }

    /// `fuse_write_out`.
    pub(super) fn written(&mut self, bytes: u32) -> &mut Self {
        self.u32(bytes).u32(0)
    }

    /// `fuse_lk_out`.
    pub(super) fn lock(&mut self, lock: FileLock) -> &mut Self {
        self.u64(lock.start).u64(lock.end).u32(lock.kind.cast_unsigned()).u32(lock.pid)
    }
}

/// The reply to a READDIR or a READDIRPLUS.
#[derive(Debug)]
pub(super) struct Listing<'a> {
    out: Out<'a>,
    plus: bool,
}

impl<'a> Listing<'a> {
    pub(super) const fn new(to: &'a mut [u8], plus: bool) -> Self {
        Self { out: Out::new(to), plus }
    }

    pub(super) const fn len(&self) -> usize {
        self.out.len
    }

    /// Whether the kernel wants an [`Entry`] with each name.
    pub(super) const fn is_plus(&self) -> bool {
        self.plus
    }

    pub(super) const fn clear(&mut self) {
        self.out.len = 0;
    }

    /// Adds a `fuse_dirent` or a `fuse_direntplus`, and returns whether it fitted. Without an `entry` the kernel caches nothing about the name.
    pub(super) fn add(&mut self, number: u64, cookie: u64, kind: FileKind, name: &[u8], entry: Option<&Entry>) -> bool {
        let padded = name.len().next_multiple_of(8);
        if self.out.room() < usize::from(self.plus) * 128 + 24 + padded {
            return false;
        }
        let out = match entry {
            _ if !self.plus => &mut self.out,
            Some(entry) => self.out.entry(entry),
            None => self.out.no_entry(Duration::ZERO),
        };
        let len = u32::try_from(name.len()).expect("a name");
        out.u64(number).u64(cookie).u32(len).u32(kind_bits(kind) >> 12).bytes(name).bytes(&[0; 8][..padded - name.len()]);
        true
    }
}

const fn kind_bits(kind: FileKind) -> u32 {
    match kind {
        FileKind::File => 0o100_000,
        FileKind::Dir => 0o040_000,
        FileKind::Symlink => 0o120_000,
        FileKind::Fifo => 0o010_000,
        FileKind::Socket => 0o140_000,
        FileKind::CharDevice => 0o020_000,
        FileKind::BlockDevice => 0o060_000,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_cut_at_their_ends() {
        assert_eq!(names::<2>(b"old\0new\0"), Some(([&b"old"[..], b"new"], &b""[..])));
        assert_eq!(names::<1>(b"user.a\0value\0"), Some(([&b"user.a"[..]], &b"value\0"[..])));
        assert_eq!(names::<2>(b"old\0new"), None);
    }

    #[test]
    fn structures_have_the_kernel_s_sizes() {
        let mut room = [1; 1024];
        let time = TimeSpec { sec: 1, nsec: 2 };
        let attr = Attr {
            gfid: brickraft_vocabulary::fop::Gfid::ROOT,
            kind: FileKind::File,
            mode: 0o644,
            nlink: 1,
            uid: 0,
            gid: 0,
            rdev: 0,
            size: 5,
            blocks: 8,
            atime: time,
            mtime: time,
            ctime: time,
        };
        assert_eq!(Out::new(&mut room).attr(1, &attr).len(), 88);
        let stat = Stat { number: 1, attr, ttl: Duration::ZERO };
        assert_eq!(Out::new(&mut room).attr_out(&stat).len(), 104);
        let entry = Entry { ino: fuser::INodeNo(1), generation: 0, name_ttl: Duration::ZERO, stat };
        assert_eq!(Out::new(&mut room).entry(&entry).len(), 128);
        assert_eq!(Out::new(&mut room).no_entry(Duration::ZERO).len(), 128);
        for (plus, entry, bytes) in [(true, Some(&entry), 128 + 24 + 16), (true, None, 128 + 24 + 16), (false, None, 24 + 16)] {
            let mut listing = Listing::new(&mut room[..2 * bytes - 1], plus);
            assert!(listing.add(5, 6, FileKind::File, b"123456789", entry));
            assert!(!listing.add(5, 6, FileKind::File, b"123456789", entry));
            assert_eq!(listing.len(), bytes, "nothing of what does not fit");
        }
    }

    #[test]
    fn only_what_is_valid_is_set() {
        let mut op = [0xff; 88];
        op[..4].copy_from_slice(&(FATTR_SIZE | FATTR_KILL_SUIDGID).to_ne_bytes());
        op[16..24].copy_from_slice(&77_u64.to_ne_bytes());
        assert_eq!(set_attr(Numbers(&op)), (SetAttr { size: Some(77), ..SetAttr::default() }, true));
    }
}
