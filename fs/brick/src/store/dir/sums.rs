//! Block checksums in a brick's directory: an extended attribute of each file, and the companions in `.brickraft/sums`.

use super::DirStore;
use super::durability::history::HistoryFile;
use super::queue::Job;
use super::seal::record::read_header;
use super::sys::{self, At, Res};
use crate::store::{BrickStore, DataDone, DataOp, SumPart, SumSource, SumStore};
use brickraft_engine::io::ring::FileOp;
use brickraft_vocabulary::checksum::{BLOCK_BYTES, ZEROS};
use brickraft_vocabulary::fop::{Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, Gfid, if_any};
use brickraft_vocabulary::lru::Lru;
use bytes::Bytes;
use rustix::fs::{Mode, OFlags, fcntl_setfl};
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

/// The file with the brick's generations.
pub const GENERATIONS_FILE: &str = "generations";
const OPEN_COMPANIONS_MAX: usize = 256;
/// Further pages are probed each time.
const WARM_PAGES_MAX: usize = 16_384;

/// A bucket can hold any number of files, so the directory depends on the whole gfid.
fn companion_dir(gfid: Gfid) -> String {
    format!("sums/{:02x}", gfid.0.iter().fold(0, |all, byte| all ^ byte))
}

pub fn companion_path(gfid: Gfid) -> Vec<u8> {
    format!("{}/{gfid}", companion_dir(gfid)).into_bytes()
}

/// Finds the companions, and caches their descriptors.
pub struct Companions {
    private: Arc<File>,
    open: Lru<Gfid, Arc<File>>,
    /// The pages that were in the kernel's cache a moment ago, by file and number.
    warm: HashSet<(Gfid, u64)>,
}

impl Companions {
    pub fn new(private: Arc<File>) -> Self {
        Self { private, open: Lru::new(OPEN_COMPANIONS_MAX), warm: HashSet::new() }
    }

    pub fn is_warm(&self, gfid: Gfid, offset: u64) -> bool {
        self.warm.contains(&(gfid, offset / BLOCK_BYTES))
    }

    pub fn note_warm(&mut self, gfid: Gfid, offset: u64) {
        self.warm.extend((self.warm.len() < WARM_PAGES_MAX).then_some((gfid, offset / BLOCK_BYTES)));
    }

    /// To be called periodically.
    pub fn forget_warm_pages(&mut self) {
        self.warm.clear();
    }

    pub fn cached(&mut self, gfid: Gfid) -> Option<Arc<File>> {
        self.open.get(gfid)
    }

    fn keep(&mut self, gfid: Gfid, file: File) -> Arc<File> {
        // A read that follows a write would otherwise cost a journal entry.
        let _ = fcntl_setfl(&file, OFlags::NOATIME);
        let file = Arc::new(file);
        self.open.put(gfid, Arc::clone(&file));
        file
    }

    pub fn get(&mut self, gfid: Gfid) -> Res<Option<Arc<File>>> {
        match self.cached(gfid) {
            None => Ok(if_any(sys::open_file(&self.private, &companion_path(gfid)))?.map(|file| self.keep(gfid, file))),
            cached => Ok(cached),
        }
    }

    fn get_or_create(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        if let Some(file) = self.get(gfid)? {
            return Ok(file);
        }
        for dir in ["sums", &companion_dir(gfid)] {
            sys::except(Errno::EEXIST, sys::mkdir(&self.private, dir.as_bytes()))?;
        }
        sys::create_file(&self.private, &companion_path(gfid), 0o600).map(|file| self.keep(gfid, file))
    }

    pub fn remove(&mut self, gfid: Gfid) -> Res<()> {
        self.open.remove(gfid);
        if_any(sys::unlink(&self.private, &companion_path(gfid))).map(drop)
    }
}

fn header_of(file: &File) -> Res<(u64, Option<Bytes>)> {
    let header = read_header(At::Fd(file))?;
    Ok((sys::stat_fd(file)?.st_size.cast_unsigned(), header.map(Bytes::from)))
}

fn read(file: Option<&File>, offset: u64, len: usize) -> Res<Bytes> {
    let room = usize::try_from(i64::MAX.cast_unsigned().saturating_sub(offset)).unwrap_or(usize::MAX);
    file.map_or(Ok(Bytes::new()), |file| Ok(sys::read_up_to(file, offset, len.min(room))?.into()))
}

fn next_data(file: Option<&File>, offset: u64) -> Res<Option<u64>> {
    file.map_or(Ok(None), |file| sys::except(Errno::ENXIO, sys::seek(file, offset, false)))
}

impl SumSource for DirStore {
    fn generations(&mut self) -> Bytes {
        self.generations.record()
    }

    fn header(&mut self, gfid: Gfid) -> Res<(u64, Option<Bytes>)> {
        header_of(&*self.index.file(gfid)?)
    }

    fn read_content(&mut self, gfid: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        read(Some(&*self.index.file_to_read(gfid, Some(true))?), offset, len)
    }

    fn next_in_content(&mut self, gfid: Gfid, offset: u64) -> Res<Option<u64>> {
        next_data(Some(&*self.index.file(gfid)?), offset)
    }

    fn read_companion(&mut self, gfid: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        read(self.index.companions.get(gfid)?.as_deref(), offset, len)
    }

    fn next_in_companion(&mut self, gfid: Gfid, offset: u64) -> Res<Option<u64>> {
        next_data(self.index.companions.get(gfid)?.as_deref(), offset)
    }
}

impl SumStore for DirStore {
    fn set_generations(&mut self, record: &[u8]) -> Res<()> {
        Ok(self.generations.write_durably(self.index.private(), record)?)
    }

    fn set_header(&mut self, gfid: Gfid, header: Option<&[u8]>) -> Res<()> {
        let file = self.index.file(gfid)?;
        self.index.sealer.set_header(At::Fd(&file), header.unwrap_or_default())
    }

    fn write_companion(&mut self, gfid: Gfid, offset: u64, bytes: &[u8]) -> Res<()> {
        Ok(self.index.companions.get_or_create(gfid)?.write_all_at(bytes, offset)?)
    }

    fn clear_companion(&mut self, gfid: Gfid, Range { mut start, end }: Range<u64>) -> Res<()> {
        let Some(file) = self.index.companions.get(gfid)? else { return Ok(()) };
        let size = file.metadata()?.len();
        if end >= size {
            return if start < size { sys::truncate(&file, start) } else { Ok(()) };
        }
        // Not every file system can punch holes.
        while let Some(at) = next_data(Some(&file), start)?.filter(|at| *at < end) {
            if end - at >= BLOCK_BYTES && sys::fallocate(&file, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE, at, end - at).is_ok() {
                break;
            }
            start = end.min((at + 1).next_multiple_of(BLOCK_BYTES));
            file.write_all_at(&ZEROS[..(start - at) as usize], at)?;
        }
        Ok(())
    }

    fn remove_companion(&mut self, gfid: Gfid) -> Res<()> {
        self.index.companions.remove(gfid)
    }

    fn sync_part(&mut self, gfid: Gfid, part: SumPart) -> Res<()> {
        let synced = match part {
            SumPart::Header => self.index.file(gfid)?.sync_all(),
            SumPart::Companion => self.index.companions.get(gfid)?.map_or(Ok(()), |file| file.sync_data()),
        };
        Ok(synced.inspect_err(|_| self.durability.syncs.latch())?)
    }

    fn submit_sync_part(&mut self, token: u64, gfid: Gfid, part: SumPart) {
        if part == SumPart::Header {
            return self.submit(token, DataOp::Fsync { gfid, data_only: false });
        }
        match self.index.companions.get(gfid) {
            Ok(Some(file)) => self.queue.submit(Job::Companion { token }, FileOp::Fsync { file, data_only: true }),
            other => self.queue.reply(token, DataDone::Synced(other.map(drop))),
        }
    }
}

/// One file of a brick that is not open in this process.
pub struct PlainFile<'a> {
    file: &'a File,
    companion: Option<File>,
    private: &'a File,
}

impl<'a> PlainFile<'a> {
    pub fn open(private: &'a File, gfid: Gfid, file: &'a File) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let companion = match rustix::fs::openat(private, companion_path(gfid), flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => None,
            opened => Some(opened?.into()),
        };
        Ok(Self { file, companion, private })
    }
}

impl SumSource for PlainFile<'_> {
    fn generations(&mut self) -> Bytes {
        HistoryFile::peek_at(self.private, GENERATIONS_FILE).unwrap_or_default()
    }

    fn header(&mut self, _: Gfid) -> Res<(u64, Option<Bytes>)> {
        header_of(self.file)
    }

    fn read_content(&mut self, _: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        read(Some(self.file), offset, len)
    }

    fn next_in_content(&mut self, _: Gfid, offset: u64) -> Res<Option<u64>> {
        next_data(Some(self.file), offset)
    }

    fn read_companion(&mut self, _: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        read(self.companion.as_ref(), offset, len)
    }

    fn next_in_companion(&mut self, _: Gfid, offset: u64) -> Res<Option<u64>> {
        next_data(self.companion.as_ref(), offset)
    }
}
