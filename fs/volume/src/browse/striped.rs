//! A large file in a snapshot, which may have chunks.
//!
//! A cut can fall between the change of a chunk and that of its head, like a crash, and the same rules apply. The head decides which
//! bytes count, and a file whose unsynced end has not reached its chunks ends before it.

use super::reader::Reader;
use crate::stripe::pieces;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, SEEK_HOLE};
use brickraft_vocabulary::stripe::{BAD_LAYOUT, ChunkSizes, Column, Head, StripeOp};
use bytes::Bytes;

/// See the module's text.
pub(super) struct StripedFile {
    /// With the size and the blocks that users see.
    pub head: Box<Head>,
    sizes: ChunkSizes,
}

impl StripedFile {
    pub fn open(reader: &Reader, gfid: Gfid) -> Result<Self, Errno> {
        let (Reply::Head(mut head), sizes) = reader.call(StripeOp::Get.on(gfid))? else { return Err(Errno::EIO) };
        let mut sizes = ChunkSizes::decode(&sizes)?;
        if head.attr.size < sizes.head_size() {
            return Err(BAD_LAYOUT);
        }
        if sizes.has_unsynced_tail() {
            let growing = reader.attrs(head.layout.columns().filter(|column| sizes.is_growing(*column)).map(Column::gfid))?;
            let measured = growing.into_iter().flatten().map(|chunk| (chunk.gfid, chunk.size)).collect();
            head.attr.size = sizes.intact_size(&head.layout, head.attr.size, &measured).unwrap_or(head.attr.size);
            sizes.clip(&head.layout, head.attr.size);
        }
        head.layout.add_blocks(&mut head.attr);
        Ok(Self { head, sizes })
    }

    /// What an error of a chunk means for the file.
    fn chunk_error(&self, chunk: Gfid, e: Errno) -> Errno {
        if e != Errno::ENOENT {
            return e;
        }
        tracing::error!(file = %self.head.attr.gfid, %chunk, "a chunk of a striped file in a snapshot is missing or too short");
        Errno::EIO
    }

    pub fn read(&self, reader: &Reader, mut at: u64, len: u32) -> Result<Bytes, Errno> {
        let mut parts = Vec::new();
        for (gfid, offset, len) in pieces(&self.head, at, len.into()) {
            let (_, data) = reader.call(Fop::Read { gfid, offset, len: len as u32 }).map_err(|e| self.chunk_error(gfid, e))?;
            let (hole, end) = (len.checked_sub(data.len()).ok_or(Errno::EIO)?, offset + data.len() as u64);
            if hole > 0 && self.head.layout.column_at(at).is_none_or(|column| end < self.sizes.required(column)) {
                return Err(self.chunk_error(gfid, Errno::ENOENT));
            }
            parts.push(data);
            parts.extend((hole > 0).then(|| vec![0; hole].into()));
            at += len as u64;
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    pub fn seek(&self, reader: &Reader, start: u64, whence: u32) -> Result<u64, Errno> {
        let (Head { attr, layout, .. }, mut at) = (&*self.head, start);
        while at < attr.size {
            let (extent, end) = layout.segment(at);
            let mut found = if extent.is_some() { u64::MAX } else { seek_in(reader, attr.gfid, at, whence)? };
            for column in extent.iter().flat_map(|extent| extent.columns()) {
                let offset = self.seek_in_chunk(reader, column, at, whence).map_err(|e| self.chunk_error(column.gfid(), e))?;
                found = found.min(column.file_offset(offset));
            }
            if found < end.min(attr.size) {
                return Ok(found);
            }
            at = end;
        }
        if whence == SEEK_HOLE && start < attr.size { Ok(attr.size) } else { Err(Errno::ENXIO) }
    }

    /// A chunk that is too short counts as data throughout, so that a copy reads the lost range and gets the error.
    fn seek_in_chunk(&self, reader: &Reader, column: Column<'_>, at: u64, whence: u32) -> Result<u64, Errno> {
        let (offset, required) = (column.share_of(at), self.sizes.required(column));
        if offset < required && reader.attr(column.gfid())?.size < required {
            return Ok(if whence == SEEK_HOLE { required } else { offset });
        }
        seek_in(reader, column.gfid(), offset, whence)
    }
}

/// lseek(2) in one object, whose end is the start of an endless hole.
fn seek_in(reader: &Reader, gfid: Gfid, offset: u64, whence: u32) -> Result<u64, Errno> {
    match reader.call(Fop::Lseek { gfid, offset, whence }) {
        Ok((Reply::Offset(found), _)) => Ok(found),
        Err(Errno::ENXIO) => Ok(if whence == SEEK_HOLE { offset } else { u64::MAX }),
        other => other.and(Err(Errno::EIO)),
    }
}
