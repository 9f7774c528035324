//! A minimal FUSE server on io_uring, with and without the zero copy of Linux 7.3. It serves one file, and moves data as a mount does:
//! reads come from a socket, and writes are kept for write-behind.
//!
//! Numbers and layouts: the kernel's `include/uapi/linux/fuse.h`.
#![allow(unsafe_code, reason = "entries point to buffers that outlive their ring")]
#![allow(clippy::host_endian_bytes, reason = "the kernel's own memory")]

use super::ring::MIB;
use anyhow::{Context, Result, ensure};
use io_uring::squeue::Entry128;
use io_uring::types::Fd;
use io_uring::{IoUring, opcode};
use rustix::fs::{MemfdFlags, major, memfd_create, minor, sendfile};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use rustix::thread::{CpuSet, sched_setaffinity};
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, mpsc};

/// Commands of a ring.
const REGISTER: u32 = 1;
const COMMIT_AND_FETCH: u32 = 2;
const ADD_QUEUE: u32 = 3;
const ADD_BUFPOOL: u32 = 4;
/// Requests.
const GETATTR: u32 = 3;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
/// `FUSE_ASYNC_READ`, `FUSE_BIG_WRITES`, `FUSE_MAX_PAGES` and `FUSE_INIT_EXT`; `FUSE_OVER_IO_URING` in the second word.
const INIT_FLAGS: [u32; 2] = [1 | 1 << 5 | 1 << 22 | 1 << 30, 1 << 9];
/// `FOPEN_NOFLUSH` and `FOPEN_IO_URING_ZERO_COPY`. The second only counts on a queue with zero copy.
const OPEN_FLAGS: u32 = 1 << 5 | 1 << 8;
const MINOR_VERSION: u32 = 46;
/// Where `fuse_uring_req_header` has the operation's part, and the entry's.
const OP: usize = 128;
const ENTRY: usize = 256;
/// As much as a mount keeps for a group.
const DEFERRED_MIB: usize = 16;

fn put(into: &mut [u8], at: usize, bytes: &[u8]) {
    into[at..at + bytes.len()].copy_from_slice(bytes);
}

fn get<const N: usize>(from: &[u8], at: usize) -> [u8; N] {
    *from[at..].first_chunk().expect("within the header")
}

/// A connection to a thread that sends the requested parts of `file`, as a brick does.
fn brick(file: File) -> Result<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let (ours, mut theirs) = (TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0);
    [&ours, &theirs].into_iter().try_for_each(|socket| socket.set_nodelay(true))?;
    let mut request = [0; 12];
    std::thread::spawn(move || -> io::Result<()> {
        loop {
            theirs.read_exact(&mut request)?;
            let (mut offset, mut left) = (u64::from_ne_bytes(get(&request, 0)), u32::from_ne_bytes(get(&request, 8)) as usize);
            while left > 0 {
                left -= sendfile(&theirs, &file, Some(&mut offset), left)?;
            }
        }
    });
    Ok(ours)
}

/// The queue of one CPU, with one entry.
struct Queue {
    // Dropped before the buffers.
    ring: IoUring<Entry128>,
    device: Arc<File>,
    number: u16,
    is_zero_copy: bool,
    header: Vec<u8>,
    payload: Vec<u8>,
    brick: TcpStream,
    size: u64,
    /// Where writes go. Only the ring can read the kernel's pages, so with zero copy they go to a file in memory.
    deferred: (Vec<u8>, OwnedFd),
}

impl Queue {
    fn new(device: Arc<File>, number: u16, is_zero_copy: bool, source: File) -> Result<Self> {
        let (size, brick, mut cpu) = (source.metadata()?.len(), brick(source)?, CpuSet::new());
        cpu.set(number.into());
        // An offline CPU needs a queue too.
        let _ = sched_setaffinity(None, &cpu);
        let ring = IoUring::builder().setup_single_issuer().setup_defer_taskrun().build(2)?;
        let deferred = (vec![7; DEFERRED_MIB * MIB], memfd_create("deferred", MemfdFlags::CLOEXEC)?);
        rustix::io::write(&deferred.1, &deferred.0)?;
        let mut this = Self { ring, device, number, is_zero_copy, header: vec![0; 512], payload: vec![7; MIB], brick, size, deferred };
        if is_zero_copy {
            this.ring.submitter().register_buffers_sparse(1)?;
            this.run(&this.command(ADD_QUEUE, 0, &1_u64.to_ne_bytes()).build()).context("add a queue")?;
            let pool = [&(this.payload.as_mut_ptr().addr() as u64).to_ne_bytes()[..], &(MIB as u32).to_ne_bytes()].concat();
            this.run(&this.command(ADD_BUFPOOL, 24, &pool).build()).context("add a buffer pool")?;
        }
        Ok(this)
    }

    /// A `fuse_uring_cmd_req` with `argument` at an offset.
    fn command(&self, command: u32, at: usize, argument: &[u8]) -> opcode::UringCmd80 {
        let mut words = [0; 80];
        put(&mut words, 16, &self.number.to_ne_bytes());
        put(&mut words, at, argument);
        opcode::UringCmd80::new(Fd(self.device.as_raw_fd()), command).cmd(words)
    }

    fn run(&mut self, entry: &Entry128) -> Result<u32> {
        // SAFETY: entries point to this queue's buffers, or to what the caller holds. The kernel uses those only during the wait below.
        unsafe { self.ring.submission().push(entry) }?;
        self.ring.submit_and_wait(1)?;
        let result = self.ring.completion().next().context("no completion")?.result();
        Ok(u32::try_from(result).map_err(|_| io::Error::from_raw_os_error(-result))?)
    }

    /// Answers requests until an error, which the unmount causes too.
    fn serve(mut self) -> Result<()> {
        let payload = if self.is_zero_copy { [0, 0] } else { [self.payload.as_mut_ptr().addr(), MIB] };
        let segments = [[self.header.as_mut_ptr().addr(), self.header.len()], payload];
        let register = self.command(REGISTER, 0, &[]).addr(Some(segments.as_ptr().addr() as u64)).build();
        // SAFETY: an entry has 128 bytes, and any bytes are one. The crate has no setter for its length.
        let mut raw: [u8; 128] = unsafe { std::mem::transmute(register) };
        put(&mut raw, 24, &2_u32.to_ne_bytes());
        // SAFETY: as above.
        self.run(&unsafe { std::mem::transmute::<[u8; 128], Entry128>(raw) })?;
        loop {
            let (error, bytes) = match self.answer().inspect_err(|e| eprintln!("FUSE request: {e:#}")) {
                Ok(Some(bytes)) => (0, bytes),
                Ok(None) => (-libc::ENOSYS, 0),
                Err(_) => (-libc::EIO, 0),
            };
            put(&mut self.header, 0, [(16 + bytes).to_ne_bytes(), error.to_ne_bytes()].as_flattened());
            put(&mut self.header, ENTRY + 16, &bytes.to_ne_bytes());
            self.run(&self.command(COMMIT_AND_FETCH, 8, &get::<8>(&self.header, ENTRY + 8)).build())?;
        }
    }

    /// The length of the reply; `None` for an unknown request.
    fn answer(&mut self) -> Result<Option<u32>> {
        let (offset, len) = (u64::from_ne_bytes(get(&self.header, OP + 8)), u32::from_ne_bytes(get(&self.header, OP + 16)));
        let mut reply = [0; 104];
        let bytes = match u32::from_ne_bytes(get(&self.header, 4)) {
            READ => return self.read(len).map(Some),
            WRITE => {
                put(&mut reply, 0, &self.write(offset as usize / MIB % DEFERRED_MIB * MIB, len)?.to_ne_bytes());
                8
            }
            OPEN => {
                put(&mut reply, 8, &OPEN_FLAGS.to_ne_bytes());
                16
            }
            GETATTR => {
                // Valid for an hour; the inode number and the size; the mode and one link.
                put(&mut reply, 0, [3600, 0, 1, self.size].map(u64::to_ne_bytes).as_flattened());
                put(&mut reply, 76, [libc::S_IFREG | 0o600, 1].map(u32::to_ne_bytes).as_flattened());
                104
            }
            _ => return Ok(None),
        };
        put(&mut self.payload, 0, &reply);
        Ok(Some(bytes))
    }

    fn read(&mut self, len: u32) -> Result<u32> {
        self.brick.write_all(&get::<12>(&self.header, OP + 8))?;
        let mut done = 0;
        while done < len {
            let read = if self.is_zero_copy {
                // The address is an offset into the kernel's pages.
                let at = std::ptr::without_provenance_mut(done as usize);
                self.run(&opcode::ReadFixed::new(Fd(self.brick.as_raw_fd()), at, len - done, 0).build().into())?
            } else {
                self.brick.read(&mut self.payload[done as usize..len as usize])? as u32
            };
            ensure!(read > 0, "the connection has ended");
            done += read;
        }
        Ok(len)
    }

    fn write(&mut self, at: usize, len: u32) -> Result<u32> {
        if self.is_zero_copy {
            return self
                .run(&opcode::WriteFixed::new(Fd(self.deferred.1.as_raw_fd()), std::ptr::null(), len, 0).offset(at as u64).build().into());
        }
        put(&mut self.deferred.0, at, &self.payload[..len as usize]);
        Ok(len)
    }
}

/// Answers INIT. False: the kernel has no zero copy.
fn handshake(mut device: &File) -> Result<bool> {
    let (mut request, mut reply) = (vec![0; 2 * MIB], [0; 80]);
    ensure!(device.read(&mut request)? >= 48, "a short INIT");
    put(&mut reply, 0, &80_u32.to_ne_bytes());
    put(&mut reply, 8, &request[8..16]);
    put(&mut reply, 16, [7, MINOR_VERSION, MIB as u32, INIT_FLAGS[0], 0, MIB as u32].map(u32::to_ne_bytes).as_flattened());
    put(&mut reply, 44, &((MIB / rustix::param::page_size()) as u16).to_ne_bytes());
    put(&mut reply, 48, &INIT_FLAGS[1].to_ne_bytes());
    device.write_all(&reply)?;
    Ok(u32::from_ne_bytes(get(&request, 44)) >= MINOR_VERSION)
}

fn start(device: &Arc<File>, path: &Path, source: &File, is_zero_copy: bool) -> Result<Option<File>> {
    if !handshake(device)? {
        return Ok(None);
    }
    let possible = fs::read_to_string("/sys/devices/system/cpu/possible")?;
    for number in 0..=possible.trim().rsplit(['-', ',']).next().unwrap_or_default().parse()? {
        let ((failed, failure), device, source) = (mpsc::channel(), Arc::clone(device), source.try_clone()?);
        std::thread::spawn(move || {
            Queue::new(device, number, is_zero_copy, source).map_err(move |e| drop(failed.send(e))).map(Queue::serve)
        });
        failure.recv().map_or(Ok(()), Err)?;
    }
    let file = File::options().read(true).write(true).open(path)?;
    let device = file.metadata()?.dev();
    fs::write(format!("/sys/class/bdi/{}:{}/read_ahead_kb", major(device), minor(device)), "1024")?;
    Ok(Some(file))
}

/// Opens a file with the content of `source`, on a mount that ends when the file is closed. `None`: the kernel has no zero copy.
pub(super) fn open(dir: &Path, source: &File, is_zero_copy: bool) -> Result<Option<File>> {
    if fs::write("/sys/module/fuse/parameters/enable_uring", "Y").is_err() {
        return Ok(None);
    }
    let (path, device) = (dir.join("fuse"), Arc::new(File::options().read(true).write(true).open("/dev/fuse")?));
    File::create(&path)?;
    let options = CString::new(format!("fd={},rootmode=100000,user_id=0,group_id=0", device.as_raw_fd()))?;
    mount("path", &path, "fuse", MountFlags::empty(), &*options).context("mount")?;
    let file = start(&device, &path, source, is_zero_copy);
    unmount(&path, UnmountFlags::DETACH)?;
    file
}
