//! A block device with a volatile write cache and injected faults: a loop device over a file that this process serves through FUSE.

use super::model::has_file_data;
use crate::support::{Unmount, command, output, run};
use fuser::{Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, INodeNo, LockOwner, OpenFlags, Request, WriteFlags};
use fuser::{ReplyAttr, ReplyData, ReplyEmpty, ReplyOpen, ReplyWrite, Session, SessionACL};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::mount::{MountFlags, mount};
use std::ffi::CString;
use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Stdio;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, mpsc};
use std::time::{Duration, UNIX_EPOCH};

pub const DEVICE_BYTES: u64 = 1 << 30;
/// A power cut tears writes at multiples of this.
const BLOCK_BYTES: u64 = 4096;

/// How a device misbehaves. The numbers are probabilities for each request.
#[derive(Clone, Copy, Debug, Default)]
pub struct Behavior {
    /// Of reads that return file data.
    pub data_read_errors: f64,
    /// Of writes of file data. The file system survives these.
    pub data_write_errors: f64,
    /// Of all reads, writes and flushes. The file system may shut down.
    pub errors: f64,
    pub flush_time: Duration,
}

struct Medium {
    /// Has every accepted write, flushed or not.
    image: File,
    /// The offset and the previous bytes of each block written since the last flush, oldest first.
    undo: Vec<(u64, Vec<u8>)>,
    behavior: Behavior,
    has_power: bool,
    refused: usize,
    rng: SmallRng,
}

impl Medium {
    fn admit(&mut self, data: &[u8], data_errors: f64) -> Result<(), Errno> {
        let is_refused = self.rng.random_bool(self.behavior.errors) || (self.rng.random_bool(data_errors) && has_file_data(data));
        self.refused += usize::from(is_refused);
        if self.has_power && !is_refused { Ok(()) } else { Err(Errno::EIO) }
    }

    fn read(&mut self, offset: u64, len: usize) -> Result<Vec<u8>, Errno> {
        let mut data = vec![0; len];
        self.image.read_exact_at(&mut data, offset)?;
        self.admit(&data, self.behavior.data_read_errors).map(|()| data)
    }

    fn write(&mut self, offset: u64, data: &[u8]) -> Result<(), Errno> {
        self.admit(data, self.behavior.data_write_errors)?;
        let (mut at, end) = (offset, offset + data.len() as u64);
        while at < end {
            let next = (at + 1).next_multiple_of(BLOCK_BYTES).min(end);
            let mut old = vec![0; (next - at) as usize];
            self.image.read_exact_at(&mut old, at)?;
            self.undo.push((at, old));
            at = next;
        }
        Ok(self.image.write_all_at(data, offset)?)
    }

    fn flush(&mut self) -> Result<(), Errno> {
        self.admit(&[], 0.0).map(|()| self.undo.clear())
    }
}

#[derive(Clone)]
struct BackingFile(Arc<Mutex<Medium>>);

impl BackingFile {
    fn medium(&self) -> MutexGuard<'_, Medium> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Filesystem for BackingFile {
    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        let ([atime, mtime, ctime, crtime], [uid, gid, rdev, flags, blksize]) = ([UNIX_EPOCH; 4], [0; 5]);
        let (size, kind) = (DEVICE_BYTES, FileType::RegularFile);
        let attr =
            FileAttr { ino, size, blocks: 0, atime, mtime, ctime, crtime, kind, perm: 0o600, nlink: 1, uid, gid, rdev, flags, blksize };
        reply.attr(&Duration::from_secs(3600), &attr);
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_DIRECT_IO);
    }

    fn read(&self, _: &Request, _: INodeNo, _: FileHandle, offset: u64, size: u32, _: OpenFlags, _: Option<LockOwner>, reply: ReplyData) {
        match self.medium().read(offset, size as usize) {
            Ok(data) => reply.data(&data),
            Err(e) => reply.error(e),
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
        match self.medium().write(offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(e) => reply.error(e),
        }
    }

    fn fsync(&self, _: &Request, _: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        let time = self.medium().behavior.flush_time;
        std::thread::sleep(time);
        match self.medium().flush() {
            Ok(()) => reply.ok(),
            Err(e) => reply.error(e),
        }
    }
}

/// One power-on period of a disk image. The kernel frees it once this is dropped and its file system is unmounted.
pub struct Device {
    /// `/dev/loopN`.
    pub path: String,
    file: BackingFile,
    _open: File,
    _watchdog: mpsc::Sender<()>,
}

impl Device {
    pub fn attach(image: &Path, seed: u64) -> Self {
        let open = |path: &Path| File::options().read(true).write(true).open(path).expect("open");
        let (rng, behavior) = (SmallRng::seed_from_u64(seed), Behavior::default());
        let file =
            BackingFile(Arc::new(Mutex::new(Medium { image: open(image), undo: Vec::new(), behavior, has_power: true, refused: 0, rng })));
        // Removing the mount point also removes the mount from namespaces that other tests have created meanwhile.
        let dir = tempfile::tempdir().expect("a directory");
        let (point, fuse) = (Unmount(dir.path().join("device")), open(Path::new("/dev/fuse")));
        File::create(&point.0).expect("create the mount point");
        let options = CString::new(format!("fd={},rootmode=100600,user_id=0,group_id=0,allow_other", fuse.as_raw_fd())).expect("no NUL");
        mount("faulty-disk", &point.0, "fuse", MountFlags::empty(), &*options).expect("mount the backing file");
        let session = Session::from_fd(file.clone(), fuse.into(), SessionACL::All, Config::default()).expect("start FUSE");
        std::thread::spawn(move || session.run());
        let watchdog = start_watchdog(&point.0);
        let path = run(command(["losetup", "--find", "--show"]).arg(&point.0)).trim().to_owned();
        let held = File::open(&path).expect("open the loop device");
        // This takes effect at the last close.
        output(&mut command(["losetup", "--detach", &path]));
        Self { path, file, _open: held, _watchdog: watchdog }
    }

    pub fn set(&self, behavior: Behavior) {
        self.file.medium().behavior = behavior;
    }

    /// The number of requests refused since the last call.
    pub fn take_refused(&self) -> usize {
        std::mem::take(&mut self.file.medium().refused)
    }

    /// Loses all or some of the unflushed writes. Every later request fails.
    pub fn cut_power(&self) {
        let medium = &mut *self.file.medium();
        medium.has_power = false;
        let loss = [1.0, 0.5, 0.1][medium.rng.random_range(0..3)];
        for (offset, old) in medium.undo.drain(..).rev().filter(|_| medium.rng.random_bool(loss)) {
            medium.image.write_all_at(&old, offset).expect("write the image");
        }
    }

    /// Replaces bytes on the medium, if it has `old` there.
    pub fn replace(&self, offset: u64, old: &[u8], new: &[u8]) {
        let mut medium = self.file.medium();
        if medium.read(offset, old.len()).is_ok_and(|found| found == old) {
            medium.image.write_all_at(new, offset).expect("write the image");
        }
    }
}

/// Starts a process that aborts the FUSE connection of `point` when the result is dropped, or when this process is killed.
///
/// A killed process keeps /dev/fuse open while one of its threads waits for the device, so that wait would never end.
fn start_watchdog(point: &Path) -> mpsc::Sender<()> {
    let control = Unmount(point.with_extension("control"));
    fs::create_dir(&control.0).expect("create the mount point");
    mount("fusectl", &control.0, "fusectl", MountFlags::empty(), None).expect("mount fusectl");
    let connection = rustix::fs::minor(point.metadata().expect("stat").dev());
    let abort = File::options().write(true).open(control.0.join(format!("{connection}/abort"))).expect("open the connection's control");
    let (sender, dropped) = mpsc::channel();
    let (report, thread) = mpsc::channel();
    std::thread::spawn(move || report.send(fs::canonicalize("/proc/thread-self")).map(|()| dropped.recv()));
    let mut shell = command(["sh", "-c", r#"while [ -e "$0" ]; do sleep 1; done; echo 1"#]);
    shell.arg(thread.recv().expect("the thread runs").expect("its directory"));
    shell.stdin(Stdio::null()).stdout(abort).stderr(Stdio::null()).process_group(0);
    std::thread::spawn(move || shell.status().expect("run the watchdog"));
    sender
}
