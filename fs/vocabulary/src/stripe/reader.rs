//! Reads a striped file from its head and its chunks, wherever those are: in a snapshot, in a live volume, or on bricks' disks.
//!
//! A snapshot or a copy can fall between the change of a chunk and that of its head, like a crash, and the same rules apply. The head
//! decides which bytes count, and a file whose unsynced end has not reached its chunks ends before it.

use super::{BAD_LAYOUT, ChunkSizes, Column, Head, Layout, Measured};
use crate::fop::{Errno, Gfid, SEEK_HOLE};
use bytes::Bytes;

/// A head or chunk, an offset in it, and a length.
pub type Piece = (Gfid, u64, usize);

/// Access to heads and chunks as plain files. One that does not exist gives `ENOENT`.
pub trait Source {
    /// Fewer bytes mean that the object ends.
    fn read(&self, object: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno>;

    /// lseek(2) with `SEEK_DATA` or `SEEK_HOLE`.
    fn seek(&self, object: Gfid, offset: u64, whence: u32) -> Result<u64, Errno>;

    /// The sizes of those that exist.
    fn measure(&self, chunks: &[Gfid]) -> Result<Measured, Errno>;
}

/// Where the `len` bytes from `at` on are, as far as the file goes.
pub fn pieces(head: &Head, mut at: u64, len: u64) -> impl Iterator<Item = Piece> {
    let end = at.saturating_add(len).min(head.attr.size);
    std::iter::from_fn(move || {
        let (extent, stop) = (at < end).then(|| head.layout.segment(at))?;
        let (gfid, offset, stop) = extent.map_or((head.attr.gfid, at, stop), |extent| extent.locate(at));
        let start = std::mem::replace(&mut at, stop.min(end));
        Some((gfid, offset, (at - start) as usize))
    })
}

/// The result of lseek(2) from `offset` in one object, whose end is the start of an endless hole.
pub fn within_object(found: Result<u64, Errno>, offset: u64, whence: u32) -> Result<u64, Errno> {
    if found == Err(Errno::ENXIO) { Ok(if whence == SEEK_HOLE { offset } else { u64::MAX }) } else { found }
}

/// lseek(2) in a file of this `size`. `search` looks in a chunk, or else in the head, from an offset in that object on.
pub fn seek(
    (layout, size): (&Layout, u64),
    start: u64,
    whence: u32,
    search: impl Fn(Option<Column<'_>>, u64) -> Result<u64, Errno>,
) -> Result<u64, Errno> {
    let mut at = start;
    while at < size {
        let (extent, end) = layout.segment(at);
        let mut found = if extent.is_some() { u64::MAX } else { search(None, at)? };
        for column in extent.iter().flat_map(|extent| extent.columns()) {
            found = found.min(column.file_offset(search(Some(column), column.share_of(at))?));
        }
        if found < end.min(size) {
            return Ok(found);
        }
        at = end;
    }
    if whence == SEEK_HOLE && start < size { Ok(size) } else { Err(Errno::ENXIO) }
}

/// What a search from `offset` has `found` in a chunk of this `size`. A lost range counts as data, so that a copy reads it and gets the error.
pub const fn with_lost_range(found: u64, offset: u64, whence: u32, size: u64, required: u64) -> u64 {
    if size >= required || found < size || offset >= required {
        found
    } else if whence == SEEK_HOLE {
        required
    } else if offset > size {
        offset
    } else {
        size
    }
}

/// A striped file that does not change. A chunk that is missing or too short gives `ENOENT`.
#[derive(Debug)]
pub struct StripedFile {
    /// With the size and the blocks that users see.
    pub head: Box<Head>,
    sizes: ChunkSizes,
}

impl StripedFile {
    /// Fails with [`BAD_LAYOUT`] if the head has lost its end.
    pub fn open(source: &impl Source, mut head: Box<Head>, mut sizes: ChunkSizes) -> Result<Self, Errno> {
        if head.attr.size < sizes.head_size() {
            return Err(BAD_LAYOUT);
        }
        if sizes.has_unsynced_tail() {
            let growing: Vec<_> = head.layout.columns().filter(|column| sizes.is_growing(*column)).map(Column::gfid).collect();
            head.attr.size = sizes.intact_size(&head.layout, head.attr.size, &source.measure(&growing)?).unwrap_or(head.attr.size);
            sizes.clip(&head.layout, head.attr.size);
        }
        head.layout.add_blocks(&mut head.attr);
        Ok(Self { head, sizes })
    }

    /// The result is short only at the end of the file.
    pub fn read(&self, source: &impl Source, mut at: u64, len: u32) -> Result<Bytes, Errno> {
        let mut parts = Vec::new();
        for (gfid, offset, len) in pieces(&self.head, at, len.into()) {
            let data = source.read(gfid, offset, len as u32)?;
            let (hole, end) = (len.checked_sub(data.len()).ok_or(Errno::EIO)?, offset + data.len() as u64);
            if hole > 0 && self.head.layout.column_at(at).is_none_or(|column| end < self.sizes.required(column)) {
                return Err(Errno::ENOENT);
            }
            parts.push(data);
            parts.extend((hole > 0).then(|| vec![0; hole].into()));
            at += len as u64;
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    /// lseek(2) with `SEEK_DATA` or `SEEK_HOLE`.
    pub fn seek(&self, source: &impl Source, start: u64, whence: u32) -> Result<u64, Errno> {
        seek((&self.head.layout, self.head.attr.size), start, whence, |column, offset| {
            let gfid = column.map_or(self.head.attr.gfid, Column::gfid);
            let found = within_object(source.seek(gfid, offset, whence), offset, whence)?;
            let Some(required) = column.map(|column| self.sizes.required(column)).filter(|required| offset < *required) else {
                return Ok(found);
            };
            let size = source.measure(&[gfid])?.get(&gfid).copied().ok_or(Errno::ENOENT)?;
            Ok(with_lost_range(found, offset, whence, size, required))
        })
    }
}
