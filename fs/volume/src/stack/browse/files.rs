//! Reads files in snapshots. It caches the layouts of large ones, and reads ahead of their sequential readers.

use super::lock;
use super::reader::Reader;
use super::striped::{self, file_error};
use crate::distribute::BACKGROUND;
use brickraft_driver::sync::Mutex;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::stripe::reader::StripedFile;
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, UNIT};
use bytes::Bytes;
use std::ops::Range;
use std::sync::Arc;

const FILES_MAX: usize = 1024;
/// Blocks of one [`UNIT`] that a mount holds, and that one file has ahead of its reader.
const BLOCKS_MAX: usize = 64;
const WINDOW_MAX: u64 = 6;
/// The kernel's sequential requests arrive out of order by up to this many blocks.
const REORDER: u64 = 2;

/// A file, and the user whose permissions the servers have checked.
type Key = (Cut, Gfid, u32);
/// It is locked while it is fetched. `None`: that has not begun, or has failed.
type Block = Arc<Mutex<Option<Bytes>>>;

/// The progress of a sequential reader.
#[derive(Default)]
struct Stream {
    /// The furthest block that was read.
    position: u64,
    /// The bytes read since the last jump.
    bytes: u64,
    /// The first block that was not requested yet.
    next: u64,
}

impl Stream {
    /// Notes a read, and returns the blocks to request.
    fn advance(&mut self, offset: u64, len: u32) -> Range<u64> {
        if (offset / UNIT).abs_diff(self.position) > REORDER {
            *self = Self::default();
        }
        (self.position, self.bytes) = (self.position.max(offset / UNIT), self.bytes + u64::from(len));
        let end = self.position + 1 + (self.bytes / (2 * UNIT)).min(WINDOW_MAX);
        std::mem::replace(&mut self.next, end).max(self.position + 1)..end
    }
}

struct File {
    striped: StripedFile,
    stream: Mutex<Stream>,
}

/// See the module's text.
pub(super) struct Files {
    files: Mutex<Lru<Key, Arc<File>>>,
    blocks: Mutex<Lru<(Key, u64), (Gfid, Block)>>,
}

fn key(reader: &Reader, gfid: Gfid) -> Key {
    (reader.cut, gfid, reader.caller.user().uid)
}

impl Files {
    pub fn new() -> Self {
        Self { files: Mutex::new(Lru::new(FILES_MAX)), blocks: Mutex::new(Lru::new(BLOCKS_MAX)) }
    }

    fn file(&self, reader: &Reader, gfid: Gfid) -> Result<Arc<File>, Errno> {
        if let Some(file) = lock(&self.files).get(key(reader, gfid)) {
            return Ok(file);
        }
        let file = Arc::new(File { striped: striped::open(reader, gfid)?, stream: Mutex::default() });
        lock(&self.files).put(key(reader, gfid), Arc::clone(&file));
        Ok(file)
    }

    /// Turns the attributes of a head, which is sparse, into those of its file.
    pub fn correct(&self, reader: &Reader, attr: Attr) -> Result<Attr, Errno> {
        if attr.kind != FileKind::File || attr.size <= HEAD_BYTES_MIN.max(attr.blocks.saturating_mul(512)) {
            return Ok(attr);
        }
        match self.file(reader, attr.gfid) {
            Ok(file) => Ok(file.striped.head.attr.clone()),
            // stat(2) needs no permission to read.
            Err(Errno::EACCES) => Ok(Attr { blocks: attr.size.div_ceil(512), ..attr }),
            Err(e) => Err(e),
        }
    }

    pub fn seek(&self, reader: &Reader, gfid: Gfid, offset: u64, whence: u32) -> Result<u64, Errno> {
        let file = &self.file(reader, gfid)?.striped;
        file.seek(reader, offset, whence).map_err(|e| file_error(file, e))
    }

    pub fn read(&self, reader: &Reader, gfid: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno> {
        let end = offset.checked_add(len.into()).filter(|_| len as usize <= PAYLOAD_BYTES_MAX).ok_or(Errno::EINVAL)?;
        if end <= HEAD_BYTES_MIN {
            return reader.call(Fop::Read { gfid, offset, len }).map(|(_, data)| data);
        }
        let file = self.file(reader, gfid)?;
        let (ahead, size) = (lock(&file.stream).advance(offset, len), file.striped.head.attr.size);
        (ahead.start..ahead.end.min(size.div_ceil(UNIT))).for_each(|index| self.prefetch(reader, &file, index));
        let read = || file.striped.read(reader, offset, len).map_err(|e| file_error(&file.striped, e));
        self.prefetched(key(reader, gfid), offset..end.min(size)).map_or_else(read, Ok)
    }

    fn prefetch(&self, reader: &Reader, file: &Arc<File>, index: u64) {
        let (gfid, block, file) = (file.striped.head.attr.gfid, Block::default(), Arc::clone(file));
        let key = key(reader, gfid);
        lock(&self.blocks).remove((key, index.saturating_sub(WINDOW_MAX + REORDER + 1)));
        lock(&self.blocks).put((key, index), (gfid, Arc::clone(&block)));
        let reader = Reader { caller: Caller::new(0, reader.caller.user()), ..reader.clone() };
        // After any failure the reader sends its own request.
        let _ = thread::spawn("read-ahead", move || {
            let mut data = lock(&block);
            *data = reader.caller.within(BACKGROUND, || file.striped.read(&reader, index * UNIT, UNIT as u32)).ok();
        });
    }

    /// `range` ends within the file.
    fn prefetched(&self, key: Key, mut range: Range<u64>) -> Option<Bytes> {
        let mut parts = Vec::new();
        while !range.is_empty() {
            let (_, block) = lock(&self.blocks).get((key, range.start / UNIT))?;
            let (start, len) = (range.start % UNIT, (range.end - range.start).min(UNIT - range.start % UNIT));
            parts
                .push(lock(&block).as_ref().filter(|data| data.len() as u64 >= start + len)?.slice(start as usize..(start + len) as usize));
            range.start += len;
        }
        Some(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    /// Frees the blocks of a file that was closed.
    pub fn release(&self, gfid: Gfid) {
        lock(&self.blocks).take_unless(|(file, _), _| *file != gfid);
    }
}
