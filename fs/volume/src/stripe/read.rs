//! Reads and lseek of a file that may be striped.

use super::loss::damaged;
use super::sizes::SizedHead;
use super::{Stripe, lock};
use crate::group::direct::read_into_part;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::stripe::reader::{self, Piece, pieces, with_lost_range, within_object};
use brickraft_vocabulary::stripe::{BAD_LAYOUT, Column, HEAD_BYTES_MIN, WRONG_LAYOUT};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::sync::Arc;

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

    pub(super) fn seek(&self, caller: &Caller, file: Gfid, at: u64, whence: u32) -> Result<u64, Errno> {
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
        let search = |gfid, offset| {
            within_object(ask(gfid, offset, UNCACHED), offset, whence).map_err(|e| self.chunk_error(caller, (file, gfid), e))
        };
        let head = self.groups.chunks.sized_head(caller, file)?;
        let size = self.torn_size(caller, &head)?.unwrap_or(head.attr.size);
        reader::seek((&head.layout, size), at, whence, |column, offset| {
            let Some(column) = column else { return search(file, offset) };
            let (chunk, required) = (column.gfid(), head.sizes.required(column));
            let size = if !head.sizes.knows(column) {
                self.size_if_short(caller, &head, column)?.unwrap_or(required)
            } else if offset < required {
                self.groups.chunks.chunk_size(caller, chunk, required).map_err(|e| self.chunk_error(caller, (file, chunk), e))?
            } else {
                required
            };
            Ok(with_lost_range(search(chunk, offset)?, offset, whence, size, required))
        })
    }
}
