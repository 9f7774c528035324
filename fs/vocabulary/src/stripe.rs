//! The layout of a striped file: which of its byte ranges are stored in *chunks* on other groups.
//!
//! The file's own object, its *head*, has the real size, the attributes and the locks. It also holds every byte that no [`Extent`] of its
//! [`Layout`] covers. An extent is dealt round-robin, a [`UNIT`] at a time, to one chunk in each of several groups.
//!
//! Two rules make this safe without a lock:
//!
//! - An extent is added only where the head has no data, and after its chunks are durable. So a missing chunk is always an error.
//! - An extent only ever shrinks, and its id is never used again. So a write under an outdated layout lands where nobody reads.
//!
//! A restore does bring extents back, so the changes that free their space carry a [`ReclaimTicket`].

#[doc(hidden)]
pub mod reader;
mod reclaim;
mod sizes;

use crate::fop::{Attr, Bucket, Errno, Fop, Gfid};
use bytes::Bytes;
pub use reclaim::ReclaimTicket;
use serde::{Deserialize, Serialize};
pub use sizes::{Checkpoint, ChunkSizes, Column, Measured, SizeOp};

/// The extended attribute of a head that holds its layout. Mounts cannot see or change it.
pub const XATTR_LAYOUT: &[u8] = b"trusted.brickraft-stripes";
/// Consecutive bytes of a file that go to the same chunk.
pub const UNIT: u64 = 1 << 20;
/// No extent starts before this offset, so I/O below it needs no layout.
pub const HEAD_BYTES_MIN: u64 = 4 << 20;
/// Chunks of one extent.
pub const WIDTH_MAX: usize = 32;
/// Extents of one file. Ranges that would need more stay in the head.
pub const EXTENTS_MAX: usize = 64;
/// The refusal of an operation that does not fit the file's current layout (`EMEDIUMTYPE`).
pub const WRONG_LAYOUT: Errno = Errno(124);
/// The layout cannot be decoded, or the head is shorter than it requires (`EUCLEAN`).
pub const BAD_LAYOUT: Errno = Errno(117);

const FORMAT: u8 = 1;
/// Follows the bucket in the gfid of a chunk.
const MARK: [u8; 6] = *b"stripe";

/// Whether an object was created as a chunk.
#[must_use]
pub fn is_chunk(gfid: Gfid) -> bool {
    gfid.0[2..].starts_with(&MARK)
}

/// The chunk of the extent `id` in `bucket`.
#[must_use]
pub fn chunk_gfid(id: u64, bucket: Bucket) -> Gfid {
    let mut rest = [0; 14];
    rest[..MARK.len()].copy_from_slice(&MARK);
    rest[MARK.len()..].copy_from_slice(&(id ^ u64::from(bucket.0)).to_be_bytes());
    Gfid::in_bucket(bucket, rest)
}

/// A range of a file that is stored in chunks. It may reach beyond the end of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// Random.
    pub id: u64,
    /// Its first byte.
    pub start: u64,
    /// The byte after its last one; `start` once it was truncated away.
    pub end: u64,
    /// The bucket of each column's chunk.
    pub buckets: Vec<Bucket>,
    /// Its bytes within the file minus the space of its chunks, when that was last measured. Only for `st_blocks`.
    pub holes: i64,
    /// It has shrunk, and its chunks have not been trimmed yet.
    pub has_garbage: bool,
}

impl Extent {
    /// Whether it covers any byte.
    #[must_use]
    pub const fn is_live(&self) -> bool {
        self.start < self.end
    }

    /// Its chunks, by column.
    pub fn chunks(&self) -> impl Iterator<Item = Gfid> {
        self.buckets.iter().map(|bucket| chunk_gfid(self.id, *bucket))
    }

    /// The same with their places.
    pub fn columns(&self) -> impl Iterator<Item = Column<'_>> {
        (0..self.buckets.len()).map(|index| Column { extent: self, index })
    }

    /// The column that holds the file's byte `at`, which must be in this extent.
    #[must_use]
    pub const fn column_at(&self, at: u64) -> Column<'_> {
        Column { extent: self, index: ((at - self.base()) % self.row_bytes() / UNIT) as usize }
    }

    /// Its bytes within a file of this size.
    #[must_use]
    pub fn covered(&self, size: u64) -> u64 {
        self.end.min(size).saturating_sub(self.start)
    }

    const fn base(&self) -> u64 {
        self.start / UNIT * UNIT
    }

    const fn row_bytes(&self) -> u64 {
        UNIT * self.buckets.len() as u64
    }

    /// The chunk that holds the file's byte `at`, the offset in it, and the file offset at which this piece ends.
    #[must_use]
    pub fn locate(&self, at: u64) -> (Gfid, u64, u64) {
        let column = self.column_at(at).index;
        (chunk_gfid(self.id, self.buckets[column]), self.chunk_offset(column, at), self.end.min((at / UNIT + 1) * UNIT))
    }

    /// The offset in a column's chunk of its first byte at or after the file offset `at`.
    #[must_use]
    pub fn chunk_offset(&self, column: usize, at: u64) -> u64 {
        let relative = at - self.base();
        relative / self.row_bytes() * UNIT + (relative % self.row_bytes()).saturating_sub(column as u64 * UNIT).min(UNIT)
    }

    /// The inverse of [`Extent::chunk_offset`].
    #[must_use]
    pub const fn file_offset(&self, column: usize, offset: u64) -> u64 {
        (offset / UNIT).saturating_mul(self.row_bytes()).saturating_add(self.base() + column as u64 * UNIT + offset % UNIT)
    }

    /// Whether its numbers are within their bounds.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (HEAD_BYTES_MIN..=self.end).contains(&self.start)
            && i64::try_from(self.end).is_ok()
            && (1..=WIDTH_MAX).contains(&self.buckets.len())
    }
}

/// See the module's text. The default is that of a file that was never striped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// Counts its changes.
    pub version: u64,
    /// In the order of their creation. Live ones do not overlap.
    pub extents: Vec<Extent>,
}

impl Layout {
    /// The value of [`XATTR_LAYOUT`]. With `ends_at_size` the extents end where the head ends, so that truncating the head is all that it
    /// takes to truncate them. The head must not grow until the layout is stored without that flag.
    #[must_use]
    pub fn encode(&self, ends_at_size: bool) -> Bytes {
        postcard::to_vec(&(FORMAT, ends_at_size, self)).unwrap_or_default().into()
    }

    /// The layout of a head of this `size`, and the flag that it was encoded with.
    ///
    /// # Errors
    /// [`BAD_LAYOUT`].
    pub fn decode(value: &[u8], size: u64) -> Result<(Self, bool), Errno> {
        match postcard::from_bytes::<(u8, bool, Self)>(value) {
            Ok((FORMAT, ends_at_size, mut layout)) if layout.extents.iter().all(Extent::is_valid) => {
                layout.clip(if ends_at_size { size } else { u64::MAX });
                Ok((layout, ends_at_size))
            }
            _ => Err(BAD_LAYOUT),
        }
    }

    /// The extents that cover something.
    pub fn live(&self) -> impl Iterator<Item = &Extent> {
        self.extents.iter().filter(|extent| extent.is_live())
    }

    /// The chunks that must exist.
    pub fn chunks(&self) -> impl Iterator<Item = Gfid> {
        self.live().flat_map(Extent::chunks)
    }

    /// The same with their places.
    pub fn columns(&self) -> impl Iterator<Item = Column<'_>> {
        self.live().flat_map(Extent::columns)
    }

    /// The column that holds the file's byte `at`; `None`: the head has it.
    #[must_use]
    pub fn column_at(&self, at: u64) -> Option<Column<'_>> {
        self.segment(at).0.map(|extent| extent.column_at(at))
    }

    /// Whether any of the bytes `start..end` is stored in a chunk.
    #[must_use]
    pub fn overlaps(&self, start: u64, end: u64) -> bool {
        self.live().any(|extent| extent.start < end && start < extent.end)
    }

    /// Whether the extent `id` still reaches to `end`.
    #[must_use]
    pub fn reaches(&self, id: u64, end: u64) -> bool {
        self.live().any(|extent| extent.id == id && end <= extent.end)
    }

    /// The extent that has the byte `at` (`None`: the head has it), and the offset up to which that is so.
    #[must_use]
    pub fn segment(&self, at: u64) -> (Option<&Extent>, u64) {
        match self.live().filter(|extent| at < extent.end).min_by_key(|extent| extent.start) {
            Some(extent) if extent.start <= at => (Some(extent), extent.end),
            next => (None, next.map_or(u64::MAX, |extent| extent.start)),
        }
    }

    /// Ends all extents at `size`.
    pub fn clip(&mut self, size: u64) {
        for extent in self.extents.iter_mut().filter(|extent| extent.is_live() && extent.end > size) {
            (extent.end, extent.has_garbage) = (size.max(extent.start), true);
        }
    }

    /// Adds the space of the chunks to the attributes of the head.
    pub fn add_blocks(&self, attr: &mut Attr) {
        let blocks = |extent: &Extent| extent.covered(attr.size).saturating_sub_signed(extent.holes).div_ceil(512);
        attr.blocks = self.live().map(blocks).fold(attr.blocks, u64::saturating_add);
        // The holes may be out of date, and tar takes a file without blocks for one without data.
        attr.blocks = attr.blocks.max(self.overlaps(0, attr.size).into());
    }
}

/// The answer to [`StripeOp::Get`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Head {
    /// Its attributes.
    pub attr: Attr,
    /// Its layout at the same moment.
    pub layout: Layout,
    /// It has no name, is not open and cannot be opened: it only remains until its chunks are removed.
    pub is_deleted: bool,
    /// Set by a mount's cache. If two answers have the same one, no other mount has changed the file between them.
    #[serde(skip)]
    pub generation: Option<u64>,
}

/// What [`Fop::Stripe`] does. The primary replicates the changes as `SetAttr` and `SetXattr`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants explain their fields")]
pub enum StripeOp {
    /// Answered by [`Reply::Head`](crate::fop::Reply::Head), with [`ChunkSizes`] as the payload.
    Get,
    /// Succeeds if an extent could cover `start..end`.
    CanAdd { start: u64, end: u64 },
    /// Adds an extent, if the layout still has this `version`.
    Add { version: u64, extent: Box<Extent> },
    /// A chunk of the extent `id` was changed, up to the file offset `end`. Sets the mtime and, if it `grows`, extends the file to there.
    Commit { id: u64, end: u64, grows: bool },
    /// Ends all extents at the end of the file.
    Seal,
    /// Sets [`Extent::holes`].
    SetHoles { id: u64, holes: i64 },
    /// The garbage of this `version` has been removed.
    Trimmed { version: u64 },
    /// The chunks of a deleted file have been removed, so the head can go too.
    Destroy,
    /// Checks the handle's fence and lock, as a write would. The lock then lasts for longer than any ticket that was issued before.
    Authorize,
    /// Asks a chunk's primary for a ticket, which is valid for a few seconds: [`Reply::Term`](crate::fop::Reply::Term).
    Ticket,
    /// Fails once the ticket has expired. It precedes a change that relies on a lock, which the chunk's group does not know.
    CheckTicket(u64),
}

impl StripeOp {
    /// Whether it changes nothing.
    #[must_use]
    pub const fn is_query(&self) -> bool {
        matches!(self, Self::Get | Self::CanAdd { .. } | Self::Authorize | Self::Ticket | Self::CheckTicket(_))
    }

    /// The operation on this file.
    #[must_use]
    pub const fn on(self, gfid: Gfid) -> Fop {
        Fop::Stripe { gfid, op: self }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent(start: u64, end: u64) -> Extent {
        Extent { id: start, start, end, buckets: vec![Bucket(1), Bucket(2), Bucket(3)], holes: 0, has_garbage: false }
    }

    #[test]
    fn offsets_map_to_chunks_and_back() {
        let extent = extent(4 * UNIT + 7, 40 * UNIT);
        let chunks: Vec<Gfid> = extent.chunks().collect();
        assert_eq!(extent.locate(4 * UNIT + 7), (chunks[0], 7, 5 * UNIT));
        assert_eq!(extent.locate(9 * UNIT + 1), (chunks[2], UNIT + 1, 10 * UNIT));
        for at in (extent.start..extent.end).step_by(333_333) {
            let next = (0..3).map(|column| extent.file_offset(column, extent.chunk_offset(column, at)));
            assert_eq!(next.min(), Some(at));
        }
        assert!(is_chunk(chunks[0]) && !chunks[0].is_same_object(chunks[1]) && !is_chunk(Gfid::ROOT));
    }

    #[test]
    fn a_flagged_layout_ends_with_its_head() {
        let layout = Layout { version: 2, extents: vec![extent(20 * UNIT, 30 * UNIT), extent(8 * UNIT, 16 * UNIT)] };
        assert_eq!(Layout::decode(&layout.encode(false), 0), Ok((layout.clone(), false)));
        assert_eq!(layout.segment(16 * UNIT), (None, 20 * UNIT));
        let (clipped, _) = Layout::decode(&layout.encode(true), 9 * UNIT).unwrap();
        assert_eq!((clipped.segment(8 * UNIT).1, clipped.segment(9 * UNIT), clipped.chunks().count()), (9 * UNIT, (None, u64::MAX), 3));
    }

    #[test]
    fn damaged_layouts_are_refused() {
        let encoded = |extent| Layout { version: 1, extents: vec![extent] }.encode(false);
        let good = extent(8 * UNIT, 9 * UNIT);
        let damaged = [extent(0, UNIT), extent(9 * UNIT, 8 * UNIT), extent(8 * UNIT, u64::MAX), Extent { buckets: Vec::new(), ..good }];
        for value in damaged.map(encoded).into_iter().chain([encoded(good).slice(..9), Bytes::new()]) {
            assert_eq!(Layout::decode(&value, 0), Err(BAD_LAYOUT));
        }
    }
}
