//! The fall-back: pwrite and fdatasync. `submit` blocks for as long as the disk needs.

use super::ring::read_full;
use super::{AlignedBuf, Completion, Io, IoOp, ZERO_BYTES_MAX};
use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Files of one directory, by plain system calls.
pub struct StdIo {
    dir: Dir,
    dir_handle: Arc<File>,
    files: Vec<Option<Arc<File>>>,
    done: Vec<Completion>,
    zeros: Arc<AlignedBuf>,
}

/// An operation with the file that it needs, so that any thread can run it.
pub(super) struct DetachedOp {
    op: IoOp<usize>,
    /// `None`: the handle was closed.
    file: Option<Arc<File>>,
    zeros: Arc<AlignedBuf>,
}

impl DetachedOp {
    /// Blocks for as long as the disk needs.
    pub(super) fn run(self, token: u64) -> Completion {
        let result = self.file.as_deref().ok_or_else(closed).and_then(|file| match &self.op {
            IoOp::Write { offset, data, durable, .. } => {
                file.write_all_at(data.as_slice(), *offset)?;
                if *durable { file.sync_data() } else { Ok(()) }
            }
            IoOp::Zero { offset, len, .. } => {
                file.write_all_at(self.zeros.as_slice().get(..*len).ok_or(io::ErrorKind::InvalidInput)?, *offset)
            }
            IoOp::Fsync { .. } | IoOp::SyncDir => file.sync_all(),
        });
        let data = if let IoOp::Write { data, .. } = self.op { Some(data) } else { None };
        Completion { token, result, data }
    }
}

impl StdIo {
    /// Uses `dir`, which must exist.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn open(dir: &Path) -> io::Result<Self> {
        let dir = Dir::open(dir)?;
        let (dir_handle, zeros) = (Arc::new(dir.handle.try_clone()?), Arc::new(AlignedBuf::zeroed(ZERO_BYTES_MAX)));
        Ok(Self { dir, dir_handle, files: Vec::new(), done: Vec::new(), zeros })
    }

    fn file(&self, file: usize) -> io::Result<&Arc<File>> {
        self.files.get(file).and_then(Option::as_ref).ok_or_else(closed)
    }

    pub(super) fn detach(&self, op: IoOp<usize>) -> DetachedOp {
        let file = match op {
            IoOp::Write { file, .. } | IoOp::Fsync { file } | IoOp::Zero { file, .. } => self.file(file).ok(),
            IoOp::SyncDir => Some(&self.dir_handle),
        };
        DetachedOp { op, file: file.cloned(), zeros: self.zeros.clone() }
    }
}

impl Io for StdIo {
    type File = usize;

    fn list(&mut self) -> io::Result<Vec<String>> {
        self.dir.list()
    }

    fn open(&mut self, name: &str, create: bool) -> io::Result<usize> {
        let file = self.dir.open_file(name, create)?;
        Ok(keep(&mut self.files, Arc::new(file)))
    }

    fn close(&mut self, file: usize) {
        if let Some(slot) = self.files.get_mut(file) {
            *slot = None;
        }
    }

    fn len(&mut self, file: usize) -> io::Result<u64> {
        Ok(self.file(file)?.metadata()?.len())
    }

    fn read_at(&mut self, file: usize, offset: u64, buf: &mut [u8]) -> io::Result<usize> {
        read_full(self.file(file)?, offset, buf)
    }

    fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        self.dir.rename(from, to)
    }

    fn remove(&mut self, name: &str) -> io::Result<()> {
        self.dir.remove(name)
    }

    fn submit(&mut self, token: u64, op: IoOp<usize>) -> io::Result<()> {
        self.done.push(self.detach(op).run(token));
        Ok(())
    }

    fn reap(&mut self, out: &mut Vec<Completion>) -> io::Result<()> {
        out.append(&mut self.done);
        Ok(())
    }

    fn wait(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn readiness(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    fn describe(&self) -> String {
        "pwrite and fdatasync".into()
    }
}

/// Puts `file` into the first free slot, which is its handle.
pub(super) fn keep<T>(files: &mut Vec<Option<T>>, file: T) -> usize {
    let at = files.iter().position(Option::is_none).unwrap_or(files.len());
    if at == files.len() {
        files.push(None);
    }
    files[at] = Some(file);
    at
}

pub(super) fn closed() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, "the file handle was closed")
}

/// A directory and the blocking calls in it.
pub(super) struct Dir {
    pub(super) path: PathBuf,
    pub(super) handle: File,
}

impl Dir {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { path: path.to_owned(), handle: File::open(path)? })
    }

    pub(super) fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&self.path)? {
            // A name that is not UTF-8 is none of ours.
            if let Ok(name) = entry?.file_name().into_string() {
                names.push(name);
            }
        }
        names.sort();
        Ok(names)
    }

    pub(super) fn options(create: bool) -> OpenOptions {
        let mut options = OpenOptions::new();
        options.read(true).write(true).create(create).truncate(false);
        options
    }

    pub(super) fn open_file(&self, name: &str, create: bool) -> io::Result<File> {
        Self::options(create).open(self.path.join(name))
    }

    pub(super) fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.path.join(from), self.path.join(to))
    }

    pub(super) fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.path.join(name))
    }
}
