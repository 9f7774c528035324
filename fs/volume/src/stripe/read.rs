//! Reads and lseek of a file that may be striped.

use super::loss::damaged;
use super::sizes::SizedHead;
use super::{Stripe, lock};
use crate::direct::read_into_part;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SEEK_HOLE};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::stripe::{BAD_LAYOUT, Column, HEAD_BYTES_MIN, Head, WRONG_LAYOUT};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::sync::Arc;

/// A head or chunk, an offset in it, and a length.
type Piece = (Gfid, u64, usize);

/// Where the `len` bytes from `at` on are, as far as the file goes.
pub(crate) fn pieces(head: &Head, mut at: u64, len: u64) -> impl Iterator<Item = Piece> {
    let end = at.saturating_add(len).min(head.attr.size);
    std::iter::from_fn(move || {
        let (extent, stop) = (at < end).then(|| head.layout.segment(at))?;
        let (gfid, offset, stop) = extent.map_or((head.attr.gfid, at, stop), |extent| extent.locate(at));
        let start = std::mem::replace(&mut at, stop.min(end));
        Some((gfid, offset, (at - start) as usize))
    })
}

/// The end of a short head is not the end of the file.
fn check_head_size(head: SizedHead) -> Result<SizedHead, Errno> {
    if head.attr.size < head.sizes.head_size() { Err(BAD_LAYOUT) } else { Ok(head) }
}

impl<V: Translator> Stripe<V> {
    /// See [`Translator::submit_read`]. The caller is non-blocking.
    pub(crate) fn submit_read(self: &Arc<Self>, caller: &Caller, file: Gfid, offset: u64, mut read: Box<dyn PendingRead>) {
        let len = read.buffer().len() as u64;
        if offset.saturating_add(len) <= HEAD_BYTES_MIN || !self.is_active() {
            return self.groups.submit_read(caller, file, offset, read);
        }
        // Without a cached layout the ordinary read asks for it.
        match self.head_for_read(caller, file, offset, len).and_then(check_head_size) {
            Ok(head) => self.submit_pieces(caller, pieces(&head, offset, len).collect::<Vec<_>>().into_iter(), 0, read),
            Err(_) => read.complete(None),
        }
    }

    /// Reads the pieces one after the other, into the buffer after its first `done` bytes.
    fn submit_pieces(self: &Arc<Self>, caller: &Caller, mut rest: std::vec::IntoIter<Piece>, done: usize, read: Box<dyn PendingRead>) {
        let Some((gfid, offset, len)) = rest.next() else { return read.complete(Some(done)) };
        let (this, same_caller) = (Arc::clone(self), caller.clone());
        let piece = read_into_part(read, done..done + len, move |read, received| {
            if received == Some(len) { this.submit_pieces(&same_caller, rest, done + len, read) } else { read.complete(None) }
        });
        self.groups.submit_read(caller, gfid, offset, piece);
    }

    fn head_for_read(&self, caller: &Caller, file: Gfid, offset: u64, len: u64) -> Result<SizedHead, Errno> {
        self.groups.chunks.sized_head(&caller.clone().using_range(offset..offset.saturating_add(len)), file)
    }

    pub(super) fn read(&self, caller: &Caller, file: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno> {
        if len as usize > PAYLOAD_BYTES_MAX {
            return Err(Errno::EINVAL);
        }
        let head = check_head_size(self.head_for_read(caller, file, offset, len.into())?).or_else(|_| {
            self.groups.chunks.repaired_size(caller, file)?;
            check_head_size(self.groups.chunks.fresh_head(caller, file)?)
        })?;
        let (mut parts, mut at) = (Vec::new(), offset);
        for piece @ (.., len) in pieces(&head, offset, len.into()) {
            let mut data = self.read_piece(caller, file, piece)?;
            if let Some(column) = head.layout.column_at(at).filter(|_| data.len() < len) {
                data = self.complete_piece(caller, (&head, column), piece, data)?;
            }
            let is_last = data.len() < len;
            parts.push(data);
            if is_last {
                break;
            }
            at += len as u64;
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    fn read_piece(&self, caller: &Caller, file: Gfid, (gfid, offset, len): Piece) -> Result<Bytes, Errno> {
        let read = self.groups.call_as(caller, &Fop::Read { gfid, offset, len: len as u32 }, &[]);
        read.map(|(_, data)| data).map_err(|e| self.chunk_error(caller, (file, gfid), e))
    }

    /// A read has met the end of a chunk after `data`. The rest is a hole, or in another copy, or lost. The result is short only at the
    /// end of a torn file.
    fn complete_piece(
        &self,
        caller: &Caller,
        (head, column): (&SizedHead, Column<'_>),
        piece: Piece,
        mut data: Bytes,
    ) -> Result<Bytes, Errno> {
        let (file, (chunk, offset, mut len)) = (head.attr.gfid, piece);
        let expected = lock(&self.state(file)).unsynced.expected(head, column);
        if offset + (data.len() as u64) < expected {
            self.doubt_chunks(file);
            let head = self.groups.chunks.fresh_head(caller, file)?;
            let size = self.groups.chunks.repaired_size(caller, chunk).map_err(|e| self.chunk_error(caller, (file, chunk), e))?;
            data = self.read_piece(caller, file, piece)?;
            if data.len() < len && offset + (data.len() as u64) < head.sizes.required(column) {
                let Some(intact) = self.groups.chunks.find_intact_size(caller, &head)? else {
                    self.groups.chunks.check_unchanged(caller, &head)?;
                    // A stalled writer may have delivered the data just now.
                    let has_grown = self.groups.chunks.repaired_size(caller, chunk).is_ok_and(|now| now > size);
                    return Err(if has_grown { WRONG_LAYOUT } else { damaged(&head, column, size) });
                };
                lock(&self.state(file)).health.is_torn = true;
                len = (len as u64).min(column.share_of(intact).saturating_sub(offset)) as usize;
            }
        } else if !head.sizes.knows(column) {
            // Only another copy can tell whether something is missing.
            self.size_if_short(caller, head, column)?;
            data = self.read_piece(caller, file, piece)?;
        }
        self.groups.chunks.check_unchanged(caller, head)?;
        let mut data = Vec::from(data);
        data.resize(len, 0);
        Ok(data.into())
    }

    pub(super) fn seek(&self, caller: &Caller, file: Gfid, mut at: u64, whence: u32) -> Result<u64, Errno> {
        let ask = |gfid, offset, fence| match self.groups.call_through_as(
            caller,
            &Fop::Lseek { gfid, offset, whence },
            &[],
            Through { fence, hold: 0 },
        )? {
            (Reply::Offset(found), _) => Ok(found),
            _ => Err(Errno::EIO),
        };
        match ask(file, at, 0) {
            Err(WRONG_LAYOUT) => {}
            unstriped => return unstriped,
        }
        // In one object, whose end is the start of an endless hole.
        let search = |gfid, offset| match ask(gfid, offset, UNCACHED) {
            Err(Errno::ENXIO) => Ok(if whence == SEEK_HOLE { offset } else { u64::MAX }),
            found => found.map_err(|e| self.chunk_error(caller, (file, gfid), e)),
        };
        let head = self.groups.chunks.sized_head(caller, file)?;
        let search_chunk = |column: Column<'_>, at| {
            let (chunk, offset, required) = (column.gfid(), column.share_of(at), head.sizes.required(column));
            let size = if !head.sizes.knows(column) {
                self.size_if_short(caller, &head, column)?.unwrap_or(required)
            } else if offset < required {
                self.groups.chunks.chunk_size(caller, chunk, required).map_err(|e| self.chunk_error(caller, (file, chunk), e))?
            } else {
                required
            };
            // A lost range counts as data, so that a copy reads it and gets the error.
            let found = match search(chunk, offset)? {
                found if size >= required || found < size => found,
                _ if whence == SEEK_HOLE => required,
                _ => offset.max(size),
            };
            Ok::<_, Errno>(column.file_offset(found))
        };
        let size = self.torn_size(caller, &head)?.unwrap_or(head.attr.size);
        let is_inside = at < size;
        while at < size {
            let (extent, end) = head.layout.segment(at);
            let found = match extent {
                None => search(file, at)?,
                Some(extent) => {
                    extent.columns().try_fold(u64::MAX, |first, column| search_chunk(column, at).map(|found| first.min(found)))?
                }
            };
            if found < end.min(size) {
                return Ok(found);
            }
            at = end;
        }
        if whence == SEEK_HOLE && is_inside { Ok(size) } else { Err(Errno::ENXIO) }
    }
}
