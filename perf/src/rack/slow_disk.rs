//! Shows an image through FUSE as a spinning disk would serve it: one request at a time, with the times below.

use anyhow::{Context, Result};
use fuser::{Config, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags, Request, WriteFlags};
use fuser::{ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, UNIX_EPOCH};

/// The time to reach a place that is more than [`NEAR_BYTES`] away.
pub(super) const SEEK_US: u64 = 4_000;
const NEAR_BYTES: u64 = 1 << 20;
const BYTES_PER_US: u64 = 150;
const FLUSH_US: u64 = 2_000;

static IS_SLOW: AtomicBool = AtomicBool::new(false);

/// All disks run at full speed until this is called.
pub(super) fn set_slow(is_slow: bool) {
    IS_SLOW.store(is_slow, Relaxed);
}

fn spend(microseconds: u64) {
    if IS_SLOW.load(Relaxed) {
        std::thread::sleep(Duration::from_micros(microseconds));
    }
}

struct SlowDisk {
    image: File,
    size: u64,
    head: AtomicU64,
}

impl SlowDisk {
    fn transfer(&self, offset: u64, len: u64) {
        let distance = self.head.swap(offset + len, Relaxed).abs_diff(offset);
        spend(len / BYTES_PER_US + if distance > NEAR_BYTES { SEEK_US } else { 0 });
    }
}

impl Filesystem for SlowDisk {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let ([atime, mtime, ctime, crtime], [uid, gid, rdev, flags]) = ([UNIX_EPOCH; 4], [0; 4]);
        let (size, blocks, kind, perm, nlink, blksize) = (self.size, self.size / 512, FileType::RegularFile, 0o600, 1, 4096);
        let attr = FileAttr { ino, size, blocks, atime, mtime, ctime, crtime, kind, perm, nlink, uid, gid, rdev, flags, blksize };
        reply.attr(&Duration::from_secs(3600), &attr);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(&self, _: &Request, _: INodeNo, _: FileHandle, offset: u64, size: u32, _: OpenFlags, _: Option<LockOwner>, reply: ReplyData) {
        self.transfer(offset, size.into());
        let mut data = vec![0; size as usize];
        match self.image.read_at(&mut data, offset) {
            Ok(len) => reply.data(&data[..len]),
            Err(e) => reply.error(e.into()),
        }
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        self.transfer(offset, data.len() as u64);
        match self.image.write_at(data, offset) {
            Ok(len) => reply.written(len as u32),
            Err(e) => reply.error(e.into()),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        spend(FLUSH_US);
        reply.ok();
    }
}

/// Returns the file for a loop device. It is served until the process ends, and its mount goes with the namespace.
pub(super) fn attach(image: &str) -> Result<String> {
    let (path, image) = (format!("{image}.slow"), File::options().read(true).write(true).open(image)?);
    File::create(&path)?;
    let disk = SlowDisk { size: image.metadata()?.len(), image, head: AtomicU64::new(0) };
    std::mem::forget(fuser::spawn_mount(disk, &path, &Config::default()).with_context(|| format!("mount {path}"))?);
    Ok(path)
}
