//! The data of files. There are no open files here: a descriptor of the branch's is kept per file, within a bound, for the next call.

use super::Res;
use super::attrs::without_set_id;
use super::branch::{At, Open};
use super::core::{OpenFile, Union};
use super::lazy::LazyFile;
use super::node::{Node, Spot, lock};
use brickraft_vocabulary::fop::{Errno, FileKind, SetAttr};
use std::os::fd::OwnedFd;
use std::sync::{Arc, RwLockReadGuard};

/// Bytes of one step of `copy_file_range`.
const COPY_STEP_BYTES_MAX: usize = 1 << 20;

impl Union {
    /// The file, open.
    pub(super) fn opened(&self, node: &Node, write: bool) -> Res<OpenFile> {
        if node.kind != FileKind::File {
            return Err(if node.is_dir() { Errno::EISDIR } else { Errno::EINVAL });
        }
        {
            let mut files = lock(&self.files);
            // What can write is kept for writers: a reader does not make it stay.
            let for_reading = files.peek(node.ino).filter(|known| known.writable && !write).cloned();
            if let Some(known) = for_reading.or_else(|| files.get(node.ino))
                && (known.writable || !write)
                && !known.slot.is_gone()
            {
                return Ok(known);
            }
        }
        let file = node.file()?;
        if file.slot.is_gone() {
            return Err(Errno::ESTALE);
        }
        let writable = file.slot.writable();
        if write && !writable {
            return Err(Errno::EROFS);
        }
        let branch = &file.slot.branch;
        let (handle, writable) = match &file.spot {
            Spot::Open(held) => (held.clone(), writable),
            Spot::Name(dir, name) => {
                let at = At::Name(dir, name);
                let (handle, writable) = match (write, writable) {
                    (true, _) => (branch.open(at, Open::Write)?, true),
                    (false, true) => (branch.open(at, Open::Read)?, false),
                    (false, false) => (branch.open(at, Open::ReadQuietly)?, false),
                };
                if branch.stat(At::Open(&handle))?.id != file.id {
                    return Err(Errno::ESTALE);
                }
                (handle, writable)
            }
        };
        let open = OpenFile::new(&file.slot, handle, writable, file.lazy.as_ref());
        // Still under the file's lock: a copy-up drops what is kept under it too.
        self.keep_open(node.ino, open.clone());
        Ok(open)
    }

    /// The file, open to be written to, and the promise that it stays where it is.
    fn opened_for_writing<'n>(&self, node: &'n Arc<Node>) -> Res<(OpenFile, RwLockReadGuard<'n, ()>)> {
        self.make_writable(node, u64::MAX)?;
        let stays = node.stays();
        Ok((self.opened(node, true)?, stays))
    }

    /// Brings a file to where it can be written to.
    ///
    /// # Errors
    /// `EROFS` where no branch can take a copy; what else the copy meets.
    pub fn open_for_writing(&self, ino: u64) -> Res<()> {
        let node = self.table.get(ino)?;
        if node.kind == FileKind::File { self.make_writable(&node, u64::MAX) } else { Ok(()) }
    }

    fn read_opened(&self, node: &Node, file: &OpenFile, offset: u64, buf: &mut [u8]) -> Res<usize> {
        match file.lazy() {
            Some(lazy) => self.lazy_read(LazyFile { node, lazy, copy: &file.handle }, offset, buf),
            None => file.slot.branch.read(&file.handle, offset, buf),
        }
    }

    /// Bytes written: fewer than all where the disk is full.
    fn write_opened(&self, node: &Node, file: &OpenFile, offset: u64, data: &[u8]) -> Res<usize> {
        match file.lazy() {
            Some(lazy) => self.lazy_write(LazyFile { node, lazy, copy: &file.handle }, offset, data),
            None => file.slot.branch.write_some(&file.handle, offset, data),
        }
    }

    /// Takes set-id bits away, since somebody changes the content who may not keep them.
    fn drop_set_id(&self, ino: u64, file: &OpenFile) -> Res<()> {
        let (branch, at) = (&file.slot.branch, At::Open(&file.handle));
        if let Some(mode) = without_set_id(branch.stat(at)?.mode) {
            branch.set_attr(at, &SetAttr { mode: Some(mode), ..SetAttr::default() })?;
            self.attributes_changed(ino);
        }
        Ok(())
    }

    /// pread(2): bytes read, short only at the end of the file.
    ///
    /// # Errors
    /// As pread(2); `ESTALE` when somebody took the file away behind our back.
    pub fn read(&self, ino: u64, offset: u64, buf: &mut [u8]) -> Res<usize> {
        let node = self.table.get(ino)?;
        let file = self.opened(&node, false)?;
        if offset > 0 || file.lazy().is_some() {
            return self.read_opened(&node, &file, offset, buf);
        }
        let (bytes, waited) = file.slot.branch.read_telling(&file.handle, offset, buf)?;
        self.scout.reads(&node, waited);
        Ok(bytes)
    }

    /// pwrite(2): bytes written, fewer than all where the disk is full. `kill_priv`: takes set-id bits away (`FUSE_WRITE_KILL_SUIDGID`).
    ///
    /// # Errors
    /// As pwrite(2); `EROFS` where no branch can take a copy.
    pub fn write_some(&self, ino: u64, offset: u64, data: &[u8], kill_priv: bool) -> Res<usize> {
        let node = self.table.get(ino)?;
        self.with_room(|| {
            let (file, _stays) = self.opened_for_writing(&node)?;
            if kill_priv {
                self.drop_set_id(ino, &file)?;
            }
            self.write_opened(&node, &file, offset, data)
        })
    }

    /// The same for who cannot be told of a part: all is written, or the file does not grow.
    ///
    /// # Errors
    /// As [`Self::write_some`].
    pub fn write(&self, ino: u64, offset: u64, data: &[u8], kill_priv: bool) -> Res<()> {
        let before = self.getattr(ino).map_or(u64::MAX, |attr| attr.size);
        let mut done = 0;
        while done < data.len() {
            match self.write_some(ino, offset + done as u64, &data[done..], kill_priv) {
                Ok(n) if n > 0 => done += n,
                failed => {
                    if done > 0 && before < offset + done as u64 {
                        self.setattr(ino, &SetAttr { size: Some(before), ..SetAttr::default() }, false)?;
                    }
                    return failed.and(Err(Errno::EIO));
                }
            }
        }
        Ok(())
    }

    /// fallocate(2) by somebody whose rights are not known: set-id bits go.
    ///
    /// # Errors
    /// As fallocate(2).
    pub fn fallocate(&self, ino: u64, offset: u64, len: u64, mode: u32) -> Res<()> {
        self.fallocate_by(ino, offset, len, mode, true)
    }

    /// fallocate(2); `kill_priv`: takes set-id bits away.
    ///
    /// # Errors
    /// As fallocate(2).
    pub fn fallocate_by(&self, ino: u64, offset: u64, len: u64, mode: u32, kill_priv: bool) -> Res<()> {
        let node = self.table.get(ino)?;
        self.with_room(|| {
            let (file, _stays) = self.opened_for_writing(&node)?;
            if kill_priv {
                self.drop_set_id(ino, &file)?;
            }
            match file.lazy() {
                Some(lazy) => self.lazy_fallocate(LazyFile { node: &node, lazy, copy: &file.handle }, offset, len, mode),
                None => file.slot.branch.fallocate(&file.handle, offset, len, mode),
            }
        })
    }

    /// lseek(2); `whence`: `SEEK_DATA` (3) or `SEEK_HOLE` (4).
    ///
    /// # Errors
    /// `ENXIO` beyond the end.
    pub fn lseek(&self, ino: u64, offset: u64, whence: u32) -> Res<u64> {
        let node = self.table.get(ino)?;
        let file = self.opened(&node, false)?;
        match file.lazy() {
            Some(lazy) => self.lazy_seek(LazyFile { node: &node, lazy, copy: &file.handle }, offset, whence),
            None => file.slot.branch.lseek(&file.handle, offset, whence),
        }
    }

    /// copy_file_range(2): bytes copied, 0 at the end of the source. By somebody whose rights are not known: set-id bits go.
    ///
    /// # Errors
    /// As the system call.
    pub fn copy_file_range(&self, from: u64, from_offset: u64, to: u64, to_offset: u64, len: u64) -> Res<u64> {
        self.copy_range_by((from, from_offset), (to, to_offset), len, true)
    }

    /// copy_file_range(2) from an offset of a file to one of another; `kill_priv`: takes set-id bits away.
    ///
    /// # Errors
    /// As the system call.
    pub fn copy_range_by(&self, (from, from_offset): (u64, u64), (to, to_offset): (u64, u64), len: u64, kill_priv: bool) -> Res<u64> {
        let (from, to) = (self.table.get(from)?, self.table.get(to)?);
        self.with_room(|| {
            let (target, _stays) = self.opened_for_writing(&to)?;
            if kill_priv {
                self.drop_set_id(to.ino, &target)?;
            }
            self.copy_opened((&from, from_offset), (&to, &target, to_offset), usize::try_from(len).unwrap_or(usize::MAX))
        })
    }

    fn copy_opened(&self, (from, from_offset): (&Node, u64), (to, target, to_offset): (&Node, &OpenFile, u64), want: usize) -> Res<u64> {
        let source = self.opened(from, false)?;
        let whole = source.lazy().is_none() && target.lazy().is_none();
        if whole
            && let (Some(input), Some(output)) =
                (source.slot.branch.descriptor(&source.handle), target.slot.branch.descriptor(&target.handle))
        {
            let (mut off_in, mut off_out) = (from_offset, to_offset);
            match rustix::fs::copy_file_range(&input, Some(&mut off_in), &output, Some(&mut off_out), want) {
                // The end, or a file system that cannot do this: reading tells.
                Ok(0) | Err(rustix::io::Errno::XDEV | rustix::io::Errno::OPNOTSUPP | rustix::io::Errno::NOSYS) => {}
                Ok(n) => return Ok(n as u64),
                Err(e) => return Err(e.into()),
            }
        }
        let mut buf = vec![0; want.min(COPY_STEP_BYTES_MAX)];
        let got = self.read_opened(from, &source, from_offset, &mut buf)?;
        if got == 0 {
            return Ok(0);
        }
        self.write_opened(to, target, to_offset, &buf[..got]).map(|n| n as u64)
    }

    /// fsync(2) and fdatasync(2), of directories too.
    ///
    /// # Errors
    /// What the branch says.
    pub fn fsync(&self, ino: u64, data_only: bool) -> Res<()> {
        let synced = self.sync(ino, data_only);
        match self.front.get() {
            Some(front) => front.synced(ino, synced),
            None => synced,
        }
    }

    /// syncfs(2): syncs the lazy copies and the writable branches, unless the union is `volatile`.
    ///
    /// # Errors
    /// The first error of any of them.
    pub fn sync_fs(&self) -> Res<()> {
        if self.is_volatile() {
            return Ok(());
        }
        let flushed = self.lazy.try_flush_all();
        self.view().slots.iter().filter(|slot| slot.writable()).map(|slot| slot.branch.sync_all()).fold(flushed, Result::and)
    }

    fn sync(&self, ino: u64, data_only: bool) -> Res<()> {
        let node = self.table.get(ino)?;
        if self.is_volatile() {
            return Ok(());
        }
        if node.is_dir() {
            let layers = node.dir()?.layers.clone();
            return layers.iter().filter(|l| l.slot.writable()).try_for_each(|l| l.slot.branch.fsync(&l.dir, data_only));
        }
        if node.kind != FileKind::File || !node.file()?.slot.writable() {
            return Ok(());
        }
        let file = self.opened(&node, false)?;
        match file.lazy() {
            Some(lazy) => self.lazy.flush(lazy, Some(&file.handle), data_only),
            None => file.slot.branch.fsync(&file.handle, data_only),
        }
    }

    /// A descriptor of the file as it lies in a local branch, and whether it can be written there, for FUSE passthrough. `None` where there is none
    /// (a volume's file), and of a file that lies in two branches.
    ///
    /// # Errors
    /// As open(2).
    pub fn backing(&self, ino: u64) -> Res<Option<(Arc<OwnedFd>, bool)>> {
        let file = self.opened(&*self.table.get(ino)?, false)?;
        if file.lazy().is_some() {
            return Ok(None);
        }
        Ok(file.slot.branch.descriptor(&file.handle).map(|fd| (fd, file.slot.writable())))
    }
}
