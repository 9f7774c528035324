//! A file of blocks at fixed offsets, and a tail that grows and shrinks. On several groups, the largest layouts are striped.

use super::{Mtimes, O_RDWR, Shared, User};
use crate::checks::changes_are_visible::{Change, Moment, Tracked};
use crate::os::trace::event;
use crate::os::{chance, pick, random};
use crate::workload::syscalls::{Descriptor, Mount, Result};
use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, Fop, Gfid};
use std::ops::Range;

const FILE: &str = "shared";
const BLOCKS: usize = 9;
const PAGE: usize = 4096;
/// The offset of the first block, and the distance between blocks. Striping begins at 8 MiB.
const LAYOUTS: &[(usize, usize)] = &[(0, 100), (0, PAGE), (0, 512 << 10), (7 << 20, 512 << 10), ((9 << 20) - 4 * PAGE, PAGE)];

#[derive(Clone, Copy, Debug)]
pub enum Action {
    Write,
    /// Every second block, so that the mount asks for the next ones in advance.
    WriteRecords,
    PunchHole,
    Append,
    /// Within the tail.
    Truncate,
    /// Cuts blocks off, and extends the file again.
    Erase,
    /// Copies all blocks to another file, changes one there, and copies them back.
    Copy,
    Read,
    ReadTail,
    Stat,
}

pub struct File {
    first: usize,
    stride: usize,
    block_bytes: usize,
    blocks: [Tracked<Vec<u8>>; BLOCKS],
    /// Never longer than a page.
    tail: Tracked<Vec<u8>>,
    mtimes: Mtimes,
}

impl File {
    const fn offset(&self, block: usize) -> u64 {
        (self.first + block * self.stride) as u64
    }

    /// Several blocks only where they adjoin.
    fn choose(&self, user: &User<'_>) -> Range<usize> {
        let (start, count) = (user.choose(BLOCKS), if self.stride == self.block_bytes { *pick(&[1, 1, 1, 2, 4]) } else { 1 });
        start..BLOCKS.min(start + count)
    }

    fn change(&self, blocks: Range<usize>) -> Option<Vec<Change<'_, Vec<u8>>>> {
        self.blocks[blocks].iter().map(Tracked::change).collect()
    }

    fn fill(&self, blocks: Range<usize>, byte: u8) -> Option<Vec<Change<'_, Vec<u8>>>> {
        let mut changes = self.change(blocks)?;
        changes.iter_mut().for_each(|block| **block = vec![byte; self.block_bytes]);
        Some(changes)
    }

    fn write(&self, user: &User<'_>, blocks: Range<usize>) -> Result<()> {
        let (offset, data) = (self.offset(blocks.start), vec![random(1..=255); blocks.len() * self.block_bytes]);
        let Some(_changes) = self.fill(blocks, data[0]) else { return Ok(()) };
        self.mtimes.change(user, || user.mount.write(&user.open, Some(offset), &data))
    }

    fn punch_hole(&self, user: &User<'_>, blocks: Range<usize>) -> Result<()> {
        let (gfid, offset, len) = (user.open.attr.gfid, self.offset(blocks.start), (blocks.len() * self.block_bytes) as u64);
        let Some(_changes) = self.fill(blocks, 0) else { return Ok(()) };
        user.mount.call(&Fop::Fallocate { gfid, offset, len, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE }, &[])?;
        user.complete(&user.open)
    }

    fn append(&self, user: &User<'_>) -> Result<()> {
        let data = vec![random(1..=255); random(1..20)];
        let Some(mut tail) = self.tail.change().filter(|tail| tail.len() + data.len() <= PAGE) else { return Ok(()) };
        let end = self.offset(BLOCKS) + tail.len() as u64;
        tail.extend(&data);
        self.mtimes.change(user, || user.mount.write(&user.open, chance(0.5).then_some(end), &data))
    }

    /// Keeps so many blocks, and gives the tail a random length.
    fn truncate(&self, user: &User<'_>, kept: usize) -> Result<()> {
        let Some(mut tail) = self.tail.change() else { return Ok(()) };
        let Some(_changes) = self.fill(kept..BLOCKS, 0) else { return Ok(()) };
        if kept < BLOCKS {
            tail.clear();
            user.mount.truncate(&user.open, self.offset(kept))?;
        }
        tail.resize(random(0..50), 0);
        user.mount.truncate(&user.open, self.offset(BLOCKS) + tail.len() as u64).and_then(|()| user.complete(&user.open))
    }

    fn copy(&self, user @ User { mount, open, .. }: &User<'_>) -> Result<()> {
        let Some(mut blocks) = self.change(0..BLOCKS).filter(|_| chance(0.3)) else { return Ok(()) };
        let (other, changed) = (mount.create(Gfid::ROOT, "copy")?, random(0..BLOCKS));
        mount.copy(open, &other, self.offset(0), self.offset(BLOCKS))?;
        blocks[changed].fill(random(1..=255));
        mount.write(&other, Some(self.offset(changed)), &blocks[changed])?;
        mount.copy(&other, open, self.offset(0), self.offset(BLOCKS))?;
        mount.close(other);
        mount.unlink(Gfid::ROOT, "copy")?;
        user.complete(&mount.open_dir("/")?).and(user.complete(open))
    }

    fn read(&self, mount: &Mount, open: &Descriptor, blocks: Range<usize>) -> Result<()> {
        let (began, found) = (Moment::now(), mount.pread(open, self.offset(blocks.start), blocks.len() * self.block_bytes)?);
        let mut parts = found.chunks(self.block_bytes);
        for block in blocks {
            let what = format_args!("the block at {}", self.offset(block));
            self.blocks[block].check_data(what, began, parts.next().unwrap_or_default());
        }
        Ok(())
    }

    fn read_tail(&self, mount: &Mount, open: &Descriptor) -> Result<()> {
        let began = Moment::now();
        mount.pread(open, self.offset(BLOCKS), PAGE).map(|found| self.tail.check_data("the tail", began, &found))
    }

    fn stat(&self, mount: &Mount, open: &Descriptor) -> Result<()> {
        let (began, attr) = (Moment::now(), if chance(0.3) { mount.lookup(Gfid::ROOT, FILE)? } else { mount.stat(open.attr.gfid)? });
        self.tail.check_part("the size", began, &attr.size, |tail| self.offset(BLOCKS) + tail.len() as u64);
        self.mtimes.check(began, attr.mtime);
        Ok(())
    }
}

impl Shared for File {
    type Action = Action;
    const CHANGES: &[Action] = {
        use Action::*;
        &[Write, Write, Write, Write, Write, Write, WriteRecords, WriteRecords, PunchHole, Append, Append, Truncate, Erase, Copy]
    };
    const READS: &[Action] = &[Action::Read, Action::Read, Action::Read, Action::Read, Action::ReadTail, Action::Stat];

    fn create(mount: &Mount) -> Result<Self> {
        let (open, (first, stride)) = (mount.create(Gfid::ROOT, FILE)?, *pick(LAYOUTS));
        event!("blocks from {first}, {stride} apart");
        let block_bytes = stride.min(PAGE);
        let blocks = std::array::from_fn(|_| Tracked::new(vec![0; block_bytes]));
        let file = Self { first, stride, block_bytes, blocks, tail: Tracked::new(vec![1]), mtimes: Mtimes::default() };
        mount.write(&open, Some(file.offset(BLOCKS)), &[1])?;
        mount.close(open);
        Ok(file)
    }

    fn open(&self, mount: &Mount) -> Result<Descriptor> {
        mount.open(mount.follow(Gfid::ROOT, FILE)?, O_RDWR)
    }

    fn act(&self, user: &User<'_>, action: Action) -> Result<()> {
        match action {
            Action::Write => self.write(user, self.choose(user)),
            Action::WriteRecords => (user.host % 2..BLOCKS).step_by(2).try_for_each(|block| self.write(user, block..block + 1)),
            Action::PunchHole => self.punch_hole(user, self.choose(user)),
            Action::Append => self.append(user),
            Action::Truncate => self.truncate(user, BLOCKS),
            Action::Erase => self.truncate(user, random(0..BLOCKS)),
            Action::Copy => self.copy(user),
            Action::Read => self.read(user.mount, &user.open, self.choose(user)),
            Action::ReadTail => self.read_tail(user.mount, &user.open),
            Action::Stat => self.stat(user.mount, &user.open),
        }
    }

    fn verify(&self, mount: &Mount, open: &Descriptor) -> Result<()> {
        (0..BLOCKS).try_for_each(|block| self.read(mount, open, block..block + 1))?;
        self.read_tail(mount, open).and(self.stat(mount, open))
    }
}
