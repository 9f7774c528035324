//! The steps, and the ways to take each.

use super::fuse;
use super::ring::{MIB, Op, Part, Ring};
use anyhow::{Context, Result, ensure};
use rustix::fs::{Advice, AtFlags, Mode, OFlags, XattrFlags, fadvise, fsetxattr, linkat, openat};
use rustix::pipe::{SpliceFlags, fcntl_setpipe_size, splice};
use std::ffi::{CStr, CString};
use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

const BLOCK: usize = 4096;
/// The file is in the page cache, and too large for a processor's.
const FILE_MIB: usize = 64;
const XATTR: &CStr = c"trusted.gfid";

/// Its name, and once along it.
pub(super) type Way = (&'static str, fn(&mut Bench) -> Result<()>);

/// The first way of each is the plain one.
#[rustfmt::skip]
pub(super) const STEPS: &[(&str, &[Way])] = &[
    ("1 MiB from a file to a socket", &sends::<MIB>()),
    ("4 KiB from a file to a socket", &sends::<BLOCK>()),
    ("1 MiB from a socket to a file", &[
        ("recv, write on the ring", |b| b.receive(Op::Write)),
        ("registered buffer", |b| b.receive(Op::WriteFixed)),
        ("splice", |b| through(&b.pipe, (&b.incoming, None), (&b.file, Some(b.parts.next(MIB).1)), MIB)),
    ]),
    ("16 reads of 4 KiB", &[
        ("on the ring, one by one", |b| b.ring.one_by_one(&b.parts.blocks().map(Op::Read))),
        ("batched", |b| b.ring.batched(&b.parts.blocks().map(Op::Read))),
    ]),
    ("16 writes of 4 KiB", &[
        ("pwrite", |b| b.parts.blocks().into_iter().try_for_each(|part| pwrite(&b.file, part))),
        ("on the ring, one by one", |b| b.ring.one_by_one(&b.parts.blocks().map(Op::Write))),
        ("batched", |b| b.ring.batched(&b.parts.blocks().map(Op::Write))),
    ]),
    ("write 4 KiB, fsync", &[
        ("pwrite, fsync on the ring", |b| pwrite(&b.file, b.parts.next(BLOCK)).and_then(|()| b.ring.batched(&[Op::Fsync(b.parts.fd)]))),
        ("linked", |b| b.ring.linked(&[Op::Write(b.parts.next(BLOCK)), Op::Fsync(b.parts.fd)])),
    ]),
    ("create, set an xattr, link, write 4 KiB, close", &[("system calls", Bench::create), ("linked", Bench::create_linked)]),
];

/// Those of a mount, which need Linux 7.3.
pub(super) const FUSE_STEPS: &[(&str, &[Way])] = &[
    ("1 MiB from a socket through FUSE", &[("ring's buffer", |b| b.read_mounted(0)), ("zero copy", |b| b.read_mounted(1))]),
    ("1 MiB through FUSE to write-behind", &[("ring's buffer", |b| b.write_mounted(0)), ("zero copy", |b| b.write_mounted(1))]),
];

const fn sends<const LEN: usize>() -> [Way; 5] {
    [
        ("read on the ring, send", |b| b.ring.one_by_one(&[Op::Read(b.parts.next(LEN)), Op::Send(b.out.as_raw_fd(), LEN)])),
        ("registered buffer", |b| b.ring.one_by_one(&[Op::ReadFixed(b.parts.next(LEN)), Op::Send(b.out.as_raw_fd(), LEN)])),
        ("linked", |b| b.ring.linked(&[Op::Read(b.parts.next(LEN)), Op::Send(b.out.as_raw_fd(), LEN)])),
        ("zero-copy send", |b| b.ring.one_by_one(&[Op::ReadFixed(b.parts.next(LEN)), Op::SendZc(b.out.as_raw_fd(), LEN)])),
        ("splice", |b| through(&b.pipe, (&b.file, Some(b.parts.next(LEN).1)), (&b.out, None), LEN)),
    ]
}

fn pwrite(file: &File, (_, offset, len): Part) -> Result<()> {
    Ok(file.write_all_at(&[7; BLOCK][..len], offset)?)
}

/// Splices `left` bytes; a file comes with its offset.
fn through(
    pipe: &(PipeReader, PipeWriter),
    mut from: (impl AsFd, Option<u64>),
    mut to: (impl AsFd, Option<u64>),
    mut left: usize,
) -> Result<()> {
    while left > 0 {
        let mut held = splice(&from.0, from.1.as_mut(), &pipe.1, None, left, SpliceFlags::empty())?;
        ensure!(held > 0, "nothing more comes");
        left -= held;
        while held > 0 {
            held -= splice(&pipe.0, None, &to.0, to.1.as_mut(), held, SpliceFlags::empty())?;
        }
    }
    Ok(())
}

/// Goes round the file.
struct Parts {
    fd: i32,
    count: usize,
}

impl Parts {
    fn next(&mut self, len: usize) -> Part {
        self.count += 1;
        (self.fd, (self.count * len % (FILE_MIB * MIB)) as u64, len)
    }

    fn blocks(&mut self) -> [Part; 16] {
        std::array::from_fn(|_| self.next(BLOCK))
    }
}

/// A connection on loopback, at whose other end a thread does `again` until it is closed.
fn connection(again: fn(&mut TcpStream, &mut [u8]) -> io::Result<()>) -> Result<TcpStream> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let ours = TcpStream::connect(listener.local_addr()?)?;
    ours.set_nodelay(true)?;
    let (mut theirs, mut buffer) = (listener.accept()?.0, vec![7; MIB]);
    std::thread::spawn(move || while again(&mut theirs, &mut buffer).is_ok() {});
    Ok(ours)
}

/// What the ways work on.
pub(super) struct Bench {
    ring: Ring,
    dir: File,
    file: File,
    parts: Parts,
    out: TcpStream,
    incoming: TcpStream,
    pipe: (PipeReader, PipeWriter),
    made: u32,
    /// The same file through FUSE, without and with zero copy.
    mounted: Vec<File>,
}

impl Bench {
    pub(super) fn new(dir: &Path) -> Result<Self> {
        let (mut ring, mut file, pipe) = (Ring::new()?, File::create_new(dir.join("file"))?, io::pipe()?);
        (0..FILE_MIB).try_for_each(|_| file.write_all(ring.buffer()))?;
        rustix::fs::syncfs(&file)?;
        fcntl_setpipe_size(&pipe.1, MIB)?;
        let (out, incoming) = (connection(Read::read_exact)?, connection(|to, buffer| to.write_all(buffer))?);
        Ok(Self {
            ring,
            dir: File::open(dir)?,
            parts: Parts { fd: file.as_raw_fd(), count: 0 },
            file,
            out,
            incoming,
            pipe,
            made: 0,
            mounted: Vec::new(),
        })
    }

    /// Prepares for [`FUSE_STEPS`]. False: the kernel cannot run them.
    pub(super) fn mount(&mut self, dir: &Path) -> Result<bool> {
        for is_zero_copy in [false, true] {
            let Some(file) = fuse::open(dir, &self.file, is_zero_copy).context("serve a file through FUSE")? else { return Ok(false) };
            self.mounted.push(file);
        }
        Ok(true)
    }

    fn read_mounted(&mut self, mount: usize) -> Result<()> {
        let (file, offset, buffer) = (&self.mounted[mount], self.parts.next(MIB).1, self.ring.buffer());
        if offset == 0 {
            fadvise(file, 0, None, Advice::DontNeed)?;
        }
        file.read_exact_at(buffer, offset)?;
        ensure!(buffer.iter().step_by(BLOCK).all(|byte| *byte == 7), "wrong data at {offset}");
        Ok(())
    }

    fn write_mounted(&mut self, mount: usize) -> Result<()> {
        Ok(self.mounted[mount].write_all_at(self.ring.buffer(), self.parts.next(MIB).1)?)
    }

    fn receive(&mut self, write: fn(Part) -> Op<'static>) -> Result<()> {
        self.incoming.read_exact(self.ring.buffer())?;
        self.ring.batched(&[write(self.parts.next(MIB))])
    }

    fn names(&mut self) -> Result<(CString, CString)> {
        self.made += 1;
        Ok((CString::new(format!("{:032x}", self.made))?, CString::new(format!("file-{}", self.made))?))
    }

    fn create(&mut self) -> Result<()> {
        let (id, name) = self.names()?;
        let mut file = File::from(openat(&self.dir, &id, OFlags::RDWR | OFlags::CREATE | OFlags::EXCL, Mode::RUSR | Mode::WUSR)?);
        fsetxattr(&file, XATTR, &[7; 16], XattrFlags::empty())?;
        linkat(&self.dir, &id, &self.dir, &name, AtFlags::empty())?;
        Ok(file.write_all(&[7; BLOCK])?)
    }

    fn create_linked(&mut self) -> Result<()> {
        let ((id, name), dir) = (self.names()?, self.dir.as_raw_fd());
        self.ring.linked(&[Op::Create(dir, &id), Op::SetXattrNew(XATTR, 16), Op::Link(dir, &id, &name), Op::WriteNew(BLOCK), Op::CloseNew])
    }
}
