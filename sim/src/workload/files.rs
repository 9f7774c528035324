//! Files that one thread creates, writes, syncs and removes, while all mounts read them.

use super::register::{Mark, Register};
use super::syscalls::{Descriptor, Mount, Result};
use crate::checks::acknowledged_or_error::check_error;
use crate::checks::operations_are_atomic::{check_sector, check_write};
use crate::os::trace::note;
use crate::os::{chance, random};
use crate::promises::Since;
use brickraft_vocabulary::fop::Errno;
use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

/// A block is one sector, which a power cut does not tear.
const BLOCK_BYTES: usize = 512;
const BLOCKS: usize = 4;
/// Blocks that begin here lie in two chunks, if the volume stripes.
pub const STRIPED: u64 = (9 << 20) - 2 * BLOCK_BYTES as u64;
/// The versions of a name. Before the first it is absent too.
const CREATED: u64 = 1;
const REMOVED: u64 = 2;

/// The model of one file.
pub struct File {
    /// Unique in the run. Each block holds it, so that a block of another file is noticed.
    number: u64,
    /// The offset of the first block.
    base: u64,
    dir: String,
    name: String,
    since: Since,
    entry: Rc<Register>,
    /// The mode is its own version.
    mode: Rc<Register>,
    blocks: [Rc<Register>; BLOCKS],
    /// The blocks of version `n` are at `n - 1`.
    writes: RefCell<Vec<(Range<usize>, Since)>>,
}

/// A sector that says which file and version it is of.
pub fn encode_block(file: u64, version: u64) -> Vec<u8> {
    [file.to_le_bytes(), version.to_le_bytes()].concat().repeat(BLOCK_BYTES / 16)
}

/// The version of the block at `index` of `content`; 0 for a hole.
pub fn decode_block(path: &str, file: u64, content: &[u8], index: usize) -> u64 {
    let block = content.chunks(BLOCK_BYTES).nth(index).unwrap_or_default();
    let version = block.get(8..16).map_or(0, |bytes| u64::from_le_bytes(bytes.try_into().expect("8 bytes")));
    check_sector(path, block.is_empty() || block == [0; BLOCK_BYTES] || block == encode_block(file, version));
    version
}

impl File {
    /// A file in `dir` that the running process is about to create.
    pub fn new(number: u64, dir: &str) -> Rc<Self> {
        Self::at(number, dir, 0)
    }

    /// The same with a hole of `base` bytes at its start.
    pub fn at(number: u64, dir: &str, base: u64) -> Rc<Self> {
        let name = format!("f{number}");
        let register = |what: &str| Register::new(format!("{what} of {dir}/{name}"));
        let (entry, mode) = (register("the name"), register("the mode"));
        let blocks = std::array::from_fn(|index| register(&format!("block {index}")));
        Rc::new(Self { number, base, dir: dir.to_owned(), name, since: Since::now(), entry, mode, blocks, writes: RefCell::default() })
    }

    fn path(&self) -> String {
        format!("{}/{}", self.dir, self.name)
    }

    fn is_removed(&self) -> bool {
        self.entry.attempted() == REMOVED
    }

    fn report(&self, what: &str, result: Result<()>) {
        if let Err(errno) = result {
            check_error(&format!("{what} of {}", self.path()), errno, self.since);
        }
    }

    /// Looks the file up and checks what is there; with `content`, reads it too.
    pub fn verify(&self, mount: &Mount, content: bool) -> Result<()> {
        let result = match self.try_verify(mount, content) {
            Err(Errno::ENOENT | Errno::ESTALE) if self.is_removed() => Ok(()),
            other => other,
        };
        self.report("a read", result);
        result
    }

    fn try_verify(&self, mount: &Mount, content: bool) -> Result<()> {
        let dir = mount.resolve(&self.dir)?;
        let (entry, mode) = (self.entry.begin_read(), self.mode.begin_read());
        let found = mount.lookup(dir, &self.name);
        note!("stat {} -> {:?}", self.name, found.as_ref().map(|attr| attr.mode));
        let attr = match found {
            Err(Errno::ENOENT) => {
                let version = if entry.floor() >= CREATED && self.is_removed() { REMOVED } else { 0 };
                entry.end(version);
                return Ok(());
            }
            other => other?,
        };
        entry.end(CREATED);
        mode.end(attr.mode.into());
        if !content {
            return Ok(());
        }
        let descriptor = mount.open(attr.gfid, 0)?;
        let result = self.verify_content(mount, &descriptor);
        mount.close(descriptor);
        result
    }

    fn verify_content(&self, mount: &Mount, descriptor: &Descriptor) -> Result<()> {
        let (reads, path) = (self.blocks.each_ref().map(|block| block.begin_read()), self.path());
        let content = if self.base == 0 { mount.read(descriptor) } else { mount.read_at(descriptor, self.base, 4096) }?;
        let versions: [u64; BLOCKS] = std::array::from_fn(|index| decode_block(&path, self.number, &content, index));
        note!("read {} -> {versions:?}", self.name);
        reads.into_iter().zip(versions).for_each(|(read, version)| read.end(version));
        // A write to several chunks is not atomic.
        let newest =
            versions.into_iter().max().filter(|_| self.base == 0).and_then(|version| usize::try_from(version).ok()?.checked_sub(1));
        if let Some((blocks, since)) = newest.and_then(|at| self.writes.borrow().get(at).cloned()) {
            check_write(&path, &versions, blocks, since);
        }
        Ok(())
    }
}

/// The thread that changes a file, with its descriptor.
pub struct Writer {
    pub file: Rc<File>,
    descriptor: Descriptor,
    /// What was acknowledged since the last fsync.
    unsynced: Vec<(Rc<Register>, u64)>,
}

impl Writer {
    pub fn create(mount: &Mount, file: Rc<File>) -> Option<Self> {
        let mark = file.entry.attempt(CREATED);
        let created = mount.resolve(&file.dir).and_then(|dir| mount.create(dir, &file.name));
        let descriptor = created.inspect_err(|errno| file.report("the creation", Err(*errno))).ok()?;
        let mut writer = Self { file, descriptor, unsynced: Vec::new() };
        writer.acknowledge(writer.file.entry.clone(), mark);
        Some(writer)
    }

    fn acknowledge(&mut self, register: Rc<Register>, mark: Mark) {
        register.acknowledge(mark);
        self.unsynced.push((register, mark.version));
    }

    /// Writes the next version to some blocks.
    pub fn write(&mut self, mount: &Mount) {
        let (file, first) = (self.file.clone(), random(0..BLOCKS));
        let blocks = first..random(first..BLOCKS) + 1;
        file.writes.borrow_mut().push((blocks.clone(), Since::now()));
        let version = file.writes.borrow().len() as u64;
        let marks: Vec<Mark> = file.blocks[blocks.clone()].iter().map(|block| block.attempt(version)).collect();
        let data = encode_block(file.number, version).repeat(blocks.len());
        let result = mount.write(&self.descriptor, Some(file.base + (first * BLOCK_BYTES) as u64), &data);
        note!("write {} version {version} to {blocks:?} -> {result:?}", file.name);
        file.report("a write", result);
        if result.is_ok() {
            file.blocks[blocks].iter().zip(marks).for_each(|(block, mark)| self.acknowledge(block.clone(), mark));
        }
    }

    /// Gives the file its next mode.
    pub fn chmod(&mut self, mount: &Mount) {
        let Some(mode) = u32::try_from(self.file.mode.attempted() + 1).ok().filter(|mode| *mode <= 0o777) else { return };
        let mark = self.file.mode.attempt(mode.into());
        let result = mount.chmod(&self.descriptor, mode);
        note!("chmod {} {mode} -> {result:?}", self.file.name);
        self.file.report("a chmod", result);
        if result.is_ok() {
            self.acknowledge(self.file.mode.clone(), mark);
        }
    }

    pub fn fsync(&mut self, mount: &Mount) {
        let result = mount.fsync(&mut self.descriptor);
        self.file.report("an fsync", result);
        for (register, version) in self.unsynced.drain(..).filter(|_| result.is_ok()) {
            register.sync(version);
        }
    }

    pub fn close(self, mount: &Mount) {
        mount.close(self.descriptor);
    }

    /// Unlinks the file, while it is open or after closing it, and perhaps syncs its directory.
    pub fn remove(self, mount: &Mount) {
        let file = self.file;
        let mut open = Some(self.descriptor);
        open.take_if(|_| chance(0.5)).into_iter().for_each(|descriptor| mount.close(descriptor));
        let result = mount.open_dir(&file.dir).and_then(|mut dir| {
            let mark = file.entry.attempt(REMOVED);
            mount.unlink(dir.attr.gfid, &file.name)?;
            file.entry.acknowledge(mark);
            if chance(0.3) && sync_dir(mount, &mut dir) {
                file.entry.sync(REMOVED);
            }
            Ok(())
        });
        file.report("the unlink", result);
        open.into_iter().for_each(|descriptor| mount.close(descriptor));
    }
}

/// True if the fsync succeeds. It may report the loss of any change that this mount has made in the directory.
pub fn sync_dir(mount: &Mount, dir: &mut Descriptor) -> bool {
    mount.fsync(dir).inspect_err(|errno| check_error("an fsync of a directory", *errno, mount.since)).is_ok()
}
