//! Random calls. They use few names, so that users and mounts meet at the same objects.

use super::calls::{Call, Io, Metadata, SET_TIME_MAX, Slot, Target, XATTRS};
use super::system::HEAD_BYTES;
use crate::users::SHARED_GROUP;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{FallocateFlags, Mode, OFlags, RenameFlags};

pub const USERS: [u32; 4] = [0, 1001, 1002, 1003];
/// `large` needs many requests to be listed.
pub const TOP_DIRS: [&str; 3] = ["large", "a", "b"];
pub const FILES: [&str; 4] = ["f0", "f1", "f2", "f3"];
const SUBDIRS: [&str; 2] = ["d0", "d1"];

pub struct Generator(StdRng);

impl Generator {
    pub fn new(seed: u64) -> Self {
        Self(StdRng::seed_from_u64(seed))
    }

    pub fn below(&mut self, end: usize) -> usize {
        self.0.random_range(0..end)
    }

    pub fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    pub fn user(&mut self) -> u32 {
        if self.one_in(4) { 0 } else { self.pick(&USERS) }
    }

    pub fn dir(&mut self) -> String {
        match self.below(10) {
            0..5 => TOP_DIRS[0].to_owned(),
            5..8 => self.pick(&["a", "b", "."]).to_owned(),
            _ => format!("{}/{}", self.pick(&TOP_DIRS), self.pick(&SUBDIRS)),
        }
    }

    pub fn subdir(&mut self) -> String {
        format!("{}/{}", self.dir(), self.pick(&SUBDIRS))
    }

    /// Usually the path of a file.
    pub fn path(&mut self) -> String {
        if self.one_in(30) { self.subdir() } else { format!("{}/{}", self.dir(), self.pick(&FILES)) }
    }

    fn mode(&mut self) -> Mode {
        Mode::from_raw_mode(self.pick(&[0o777, 0o777, 0o777, 0o777, 0o775, 0o755, 0o666, 0o600, 0o1777, 0o2777, 0o4777, 0o6775]))
    }

    pub fn open(&mut self, slot: Slot) -> Call {
        if self.one_in(10) {
            return Call::Open(slot, self.dir(), OFlags::DIRECTORY, Mode::empty());
        }
        let mut flags = self.pick(&[OFlags::RDWR, OFlags::RDWR, OFlags::RDWR, OFlags::RDONLY, OFlags::WRONLY | OFlags::APPEND]);
        flags |= self.pick(&[OFlags::empty(), OFlags::CREATE, OFlags::CREATE, OFlags::CREATE, OFlags::CREATE | OFlags::EXCL]);
        flags.set(OFlags::TRUNC, self.one_in(8) && flags.intersects(OFlags::RWMODE));
        Call::Open(slot, self.path(), flags, self.mode())
    }

    pub fn names(&mut self) -> Call {
        let flags = self.pick(&[RenameFlags::empty(), RenameFlags::empty(), RenameFlags::NOREPLACE, RenameFlags::EXCHANGE]);
        match self.below(20) {
            0..4 => Call::Mkdir(self.subdir(), self.mode()),
            4 => Call::Symlink(self.pick(&["f0", "d0"]).to_owned(), self.path()),
            5..8 => Call::Link(self.path(), self.path()),
            8..12 => Call::Rename(self.path(), self.path(), flags),
            12..14 => Call::Rename(self.subdir(), self.subdir(), flags),
            14..17 => Call::Unlink(self.path()),
            17 => Call::Rmdir(self.subdir()),
            18 => Call::Rmdir(self.path()),
            _ => Call::Readlink(self.path()),
        }
    }

    /// A call on a name in the open directory `slot`.
    pub fn relative(&mut self, slot: Slot) -> Call {
        let [file, dir] = [self.pick(&FILES), self.pick(&SUBDIRS)].map(|name| format!("@{slot}/{name}"));
        match self.below(10) {
            0 => Call::Mkdir(dir, self.mode()),
            1 => Call::Rmdir(dir),
            2..4 => Call::Link(self.path(), file),
            4 => Call::Rename(self.path(), file, RenameFlags::empty()),
            5 => Call::Rename(file, self.path(), RenameFlags::empty()),
            6 => Call::Unlink(file),
            7 => Call::Io(Target::Path(file), Io::Read(0, 5000)),
            _ => Call::Metadata(Target::Path(file), self.metadata()),
        }
    }

    /// An ACL with a named user and a named group.
    fn acl(&mut self) -> Vec<u8> {
        let mut acl = 2_u32.to_le_bytes().to_vec();
        for (tag, id) in [(1, u32::MAX), (2, self.pick(&USERS)), (4, u32::MAX), (8, SHARED_GROUP), (0x10, u32::MAX), (0x20, u32::MAX)] {
            acl.extend([tag, 0, self.pick(&[7, 7, 7, 5, 1]), 0]);
            acl.extend(id.to_le_bytes());
        }
        acl
    }

    pub fn metadata(&mut self) -> Metadata {
        match self.below(22) {
            0..6 => Metadata::Stat,
            6..10 => Metadata::Chmod(self.mode()),
            10..14 => Metadata::Chown(Some(self.pick(&USERS)), self.one_in(2).then(|| self.pick(&USERS))),
            14 => Metadata::Chown(None, Some(self.pick(&[SHARED_GROUP, USERS[1], USERS[2]]))),
            15..17 => Metadata::SetTimes(self.one_in(2).then(|| self.0.random_range(0..SET_TIME_MAX))),
            17 => Metadata::SetXattr(XATTRS[0], vec![self.0.random()]),
            18 => Metadata::SetXattr(self.pick(&XATTRS[1..]), self.acl()),
            19 => Metadata::RemoveXattr(self.pick(&XATTRS)),
            _ => Metadata::GetXattr(self.pick(&XATTRS)),
        }
    }

    /// Near the start or the end of a file, or near a boundary between stripes.
    fn offset(&mut self, size: u64) -> u64 {
        let near = match self.below(12) {
            0 => HEAD_BYTES + ((self.below(3) as u64) << 20),
            1..6 => size,
            _ => 0,
        };
        (near + self.below(12_000) as u64).saturating_sub(8000)
    }

    /// A call on a file of `size` bytes.
    pub fn io(&mut self, size: u64) -> Io {
        let len_max = self.pick(&[100, 5000, 5000, 20_000, 200_000]);
        let (offset, len, first) = (self.offset(size), 1 + self.below(len_max), self.0.random());
        let (mapped, punch) = (len.min(size.saturating_sub(offset) as usize), FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE);
        match self.below(24) {
            0..4 => Io::Write(offset, len, first),
            4..7 => Io::Extend(len, first),
            7..9 => Io::Truncate(offset),
            9 => Io::Fallocate(self.pick(&[FallocateFlags::empty(), FallocateFlags::ZERO_RANGE, punch]), offset, len),
            10 => self.pick(&[Io::Fsync, Io::Msync]),
            11..14 => Io::Sendfile(offset, len),
            14..17 if mapped > 0 => Io::Load(offset, mapped),
            17..20 if mapped > 0 => Io::Store(offset, mapped, first),
            _ => Io::Read(offset, len),
        }
    }
}
