//! How long the head and each chunk of a striped file must be. This tells lost data from a hole at the end of a chunk.
//!
//! The head records two lower bounds for each chunk:
//!
//! - The *synced* size, which a mount reports after it has synced the chunk. A shorter chunk is damaged.
//! - Its *growth*: the size after the unsynced writes that extended the file. The primary records it together with the file's size.
//!   A crash can lose such writes. The file then ends before the first lost byte, as it would on a local file system.

use super::{BAD_LAYOUT, Extent, Layout, chunk_gfid};
use crate::fop::{Attr, Errno, Gfid, TimeSpec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const FORMAT: u8 = 1;
/// The layout and the sizes share one block of ext4 with the file's other extended attributes.
const STORED_BYTES_MAX: usize = 3_200;

/// The actual sizes of some chunks.
pub type Measured = BTreeMap<Gfid, u64>;

/// One chunk's place in a layout.
#[derive(Clone, Copy, Debug)]
pub struct Column<'a> {
    pub(super) extent: &'a Extent,
    pub(super) index: usize,
}

impl Column<'_> {
    /// The chunk.
    #[must_use]
    pub fn gfid(self) -> Gfid {
        chunk_gfid(self.extent.id, self.extent.buckets[self.index])
    }

    /// The size of the chunk in a file of `size` bytes without holes.
    #[must_use]
    pub fn share_of(self, size: u64) -> u64 {
        self.extent.chunk_offset(self.index, self.extent.start + self.extent.covered(size))
    }

    /// The file offset of a byte of the chunk.
    #[must_use]
    pub fn file_offset(self, offset: u64) -> u64 {
        self.extent.file_offset(self.index, offset).max(self.extent.start)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Growth {
    /// The size of the file before the first of these writes.
    from: u64,
    /// The size of the chunk after the last one.
    size: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Bounds {
    synced: u64,
    growth: Option<Growth>,
}

/// See the module's text. The default requires nothing, and is what files of 0.3.0 start with.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkSizes {
    head_size: u64,
    truncations: u64,
    rollbacks: u64,
    /// All mounts report their syncs, so growth is known to be unsynced.
    can_roll_back: bool,
    /// By the id of the extent, and then by column.
    extents: BTreeMap<u64, Vec<Bounds>>,
}

/// A mount's report that it has synced all changes within the first `size` bytes of a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    size: u64,
    /// `size` is void if the file was truncated since.
    truncations: u64,
    chunks: Measured,
}

/// A request about the sizes of a striped file. Those with an `mtime` are refused if the file has another one, because a write may then
/// have overtaken the mount's measurements.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants explain their fields")]
#[non_exhaustive]
pub enum SizeOp {
    /// Raises the synced sizes.
    Checkpoint(Checkpoint),
    /// Truncates the file to its [`ChunkSizes::intact_size`].
    RollBack { size: u64, mtime: TimeSpec },
    /// Ends the extent `id` at `end`, beyond which its chunks hold nothing.
    EndExtent { id: u64, end: u64, mtime: TimeSpec },
    /// Frees the reserved space of a head or chunk in `start..end`, up to the first data. Size and content stay.
    Unreserve { start: u64, end: u64 },
}

impl ChunkSizes {
    /// The payload of the reply to [`StripeOp::Get`](super::StripeOp::Get).
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&(FORMAT, self.clone().xor_with_first_column())).unwrap_or_default()
    }

    /// The inverse of [`Self::encode`]. No bytes give the default.
    ///
    /// # Errors
    /// [`BAD_LAYOUT`].
    pub fn decode(bytes: &[u8]) -> Result<Self, Errno> {
        match postcard::from_bytes::<(u8, Self)>(bytes) {
            Ok((FORMAT, sizes)) => Ok(sizes.xor_with_first_column()),
            _ if bytes.is_empty() => Ok(Self::default()),
            _ => Err(BAD_LAYOUT),
        }
    }

    /// The chunks of an extent tend to have equal sizes, which then take one byte each.
    fn xor_with_first_column(mut self) -> Self {
        for (first, rest) in self.extents.values_mut().filter_map(|columns| columns.split_first_mut()) {
            rest.iter_mut().for_each(|bounds| bounds.synced ^= first.synced);
        }
        self
    }

    /// The value of [`XATTR_LAYOUT`](super::XATTR_LAYOUT): the layout and then the sizes. If they do not fit, the oldest extents lose
    /// theirs. Padding reserves room for larger numbers, so that writes to chunks need no space in the head's group.
    #[must_use]
    pub fn encode_with(&self, layout: &Layout, ends_at_size: bool) -> Bytes {
        let (mut value, mut sizes, mut oldest) = (layout.encode(ends_at_size).to_vec(), self.clone(), layout.extents.iter());
        let widths = || layout.extents.iter().map(|extent| extent.buckets.len());
        let padded = value.len() + 16 + widths().map(|width| 12 + 6 * width).sum::<usize>() + 12 * widths().max().unwrap_or(0);
        let mut encoded = sizes.encode();
        while value.len() + encoded.len() > STORED_BYTES_MAX
            && let Some(extent) = oldest.next()
        {
            sizes.extents.remove(&extent.id);
            encoded = sizes.encode();
        }
        value.extend(encoded);
        value.resize(value.len().max(padded.min(STORED_BYTES_MAX)), 0);
        value.into()
    }

    /// The sizes in a value of [`XATTR_LAYOUT`](super::XATTR_LAYOUT). Call [`Self::clip`] next.
    ///
    /// # Errors
    /// [`BAD_LAYOUT`].
    pub fn decode_after_layout(value: &[u8]) -> Result<Self, Errno> {
        Self::decode(postcard::take_from_bytes::<(u8, bool, Layout)>(value).map_err(|_| BAD_LAYOUT)?.1)
    }

    /// Drops what lies beyond the extents, and growth beyond the `size` of the file.
    pub fn clip(&mut self, layout: &Layout, size: u64) {
        self.extents.retain(|id, _| layout.live().any(|extent| extent.id == *id));
        for column in layout.columns() {
            let Some(bounds) = self.extents.get_mut(&column.extent.id).and_then(|all| all.get_mut(column.index)) else { continue };
            bounds.synced = bounds.synced.min(column.share_of(u64::MAX));
            let growth = bounds.growth.map(|growth| Growth { size: growth.size.min(column.share_of(size)), ..growth });
            bounds.growth = growth.filter(|growth| growth.size > bounds.synced.max(column.share_of(growth.from)));
        }
    }

    fn bounds(&self, column: Column<'_>) -> Bounds {
        self.extents.get(&column.extent.id).and_then(|all| all.get(column.index)).copied().unwrap_or_default()
    }

    fn bounds_mut(&mut self, Column { extent, index }: Column<'_>) -> &mut Bounds {
        let all = self.extents.entry(extent.id).or_default();
        all.resize(extent.buckets.len(), Bounds::default());
        &mut all[index]
    }

    /// Whether anything is recorded about the extent of this chunk.
    #[must_use]
    pub fn knows(&self, column: Column<'_>) -> bool {
        self.extents.contains_key(&column.extent.id)
    }

    /// A chunk that is shorter than this has lost data.
    #[must_use]
    pub fn required(&self, column: Column<'_>) -> u64 {
        let Bounds { synced, growth } = self.bounds(column);
        synced.max(growth.map_or(0, |growth| growth.size))
    }

    /// Whether unsynced writes to this chunk have extended the file.
    #[must_use]
    pub fn is_growing(&self, column: Column<'_>) -> bool {
        self.bounds(column).growth.is_some()
    }

    /// Whether a crash could have given the file an [`Self::intact_size`].
    #[must_use]
    pub fn has_unsynced_tail(&self) -> bool {
        self.can_roll_back && self.extents.values().flatten().any(|bounds| bounds.growth.is_some())
    }

    /// A head that is shorter than this is damaged.
    #[must_use]
    pub const fn head_size(&self) -> u64 {
        self.head_size
    }

    /// Counts [`SizeOp::RollBack`]. A writer that sees it change may have lost unsynced writes.
    #[must_use]
    pub const fn rollbacks(&self) -> u64 {
        self.rollbacks
    }

    /// The size at which a file ends because unsynced writes were lost. `None`: nothing was lost, or the loss is damage, which a
    /// shorter file would hide.
    #[must_use]
    pub fn intact_size(&self, layout: &Layout, size: u64, measured: &Measured) -> Option<u64> {
        let mut intact = size;
        for column in layout.columns() {
            match (self.bounds(column), measured.get(&column.gfid())) {
                (bounds, Some(&actual)) if actual < bounds.synced => return None,
                (Bounds { growth: Some(growth), .. }, Some(&actual)) if actual < growth.size => {
                    intact = intact.min(column.file_offset(actual).max(growth.from));
                }
                _ => {}
            }
        }
        // Data in the head may have been synced without a checkpoint.
        let is_in_chunks = layout.live().map(|extent| extent.covered(size) - extent.covered(intact)).sum::<u64>() == size - intact;
        let is_unsynced = intact >= self.head_size && layout.columns().all(|column| self.bounds(column).synced <= column.share_of(intact));
        (self.can_roll_back && intact < size && is_in_chunks && is_unsynced).then_some(intact)
    }

    /// The report for chunks that were synced with these sizes, after the head had these attributes.
    #[must_use]
    pub const fn checkpoint(&self, head: &Attr, chunks: Measured) -> Checkpoint {
        Checkpoint { size: head.size, truncations: self.truncations, chunks }
    }

    /// Applies a report to a file that has this `size` by now. Returns whether anything has changed.
    pub fn record_checkpoint(&mut self, layout: &Layout, size: u64, report: &Checkpoint) -> bool {
        let before = self.clone();
        let synced_size = if report.truncations == self.truncations { report.size.min(size) } else { 0 };
        for column in layout.columns() {
            let bounds = self.bounds_mut(column);
            let measured = report.chunks.get(&column.gfid()).copied().unwrap_or(0);
            let mut synced = measured.min(column.share_of(report.size.min(size)));
            // Growth that ends later may have left only a hole so far.
            if let Some(growth) = bounds.growth.as_mut() {
                synced = synced.max(if growth.size <= column.share_of(synced_size) { growth.size } else { 0 });
                growth.from = growth.from.max(synced_size);
            }
            bounds.synced = bounds.synced.max(synced);
        }
        // A size that a write to the head has set may reach the disk later than this record.
        if layout.overlaps(synced_size.saturating_sub(1), synced_size) {
            self.head_size = self.head_size.max(synced_size);
        }
        self.clip(layout, size);
        *self != before
    }

    /// A write to a chunk extends the file from the size `from` to `end`.
    pub fn record_growth(&mut self, layout: &Layout, from: u64, end: u64) {
        if let Some(column) = end.checked_sub(1).and_then(|last| layout.column_at(last)) {
            self.bounds_mut(column).growth.get_or_insert(Growth { from, size: 0 }).size = column.share_of(end);
            self.clip(layout, end);
        }
    }

    /// The file is about to be truncated to `size`.
    pub fn record_truncation(&mut self, size: u64) {
        (self.head_size, self.truncations) = (self.head_size.min(size), self.truncations.wrapping_add(1));
    }

    /// The next truncation is a [`SizeOp::RollBack`].
    pub const fn record_rollback(&mut self) {
        self.rollbacks = self.rollbacks.wrapping_add(1);
    }

    /// From now on every mount sends checkpoints. It takes effect once no earlier growth is left, since that may have been synced.
    pub fn allow_rollback(&mut self) {
        self.can_roll_back |= self.extents.values().flatten().all(|bounds| bounds.growth.is_none());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fop::Bucket;
    use crate::stripe::UNIT;

    fn extent(start: u64, end: u64, width: u16) -> Extent {
        Extent { id: !start, start, end, buckets: (0..width).map(|n| Bucket(!n)).collect(), holes: 0, has_garbage: false }
    }

    fn measured(layout: &Layout, units: [u64; 2]) -> Measured {
        layout.chunks().zip(units.map(|units| units * UNIT)).collect()
    }

    /// A file of 16 units, striped over two chunks from unit 8 on, and synced up to unit 12.
    fn streamed() -> (Layout, ChunkSizes) {
        let (layout, mut sizes) = (Layout { version: 1, extents: vec![extent(8 * UNIT, 100 * UNIT, 2)] }, ChunkSizes::default());
        sizes.allow_rollback();
        (8..16).for_each(|unit| sizes.record_growth(&layout, unit * UNIT, (unit + 1) * UNIT));
        sizes.record_checkpoint(&layout, 16 * UNIT, &Checkpoint { size: 12 * UNIT, truncations: 0, chunks: measured(&layout, [3, 2]) });
        (layout, sizes)
    }

    #[test]
    fn only_the_loss_of_unsynced_data_shortens_a_file() {
        let (layout, sizes) = streamed();
        let intact = |sizes: &ChunkSizes, size, units| sizes.intact_size(&layout, size * UNIT, &measured(&layout, units)).map(|n| n / UNIT);
        assert_eq!([[4, 4], [4, 3], [2, 3], [4, 1]].map(|units| intact(&sizes, 16, units)), [None, Some(15), Some(12), None]);
        assert_eq!(intact(&sizes, 101, [4, 3]), None, "the head has data beyond the loss");
        assert_eq!(intact(&ChunkSizes { can_roll_back: false, ..sizes }, 16, [4, 3]), None);
    }

    #[test]
    fn a_truncation_lowers_the_sizes_and_a_late_checkpoint_does_not_raise_them() {
        let (mut layout, mut sizes) = streamed();
        sizes.record_truncation(9 * UNIT + 5);
        layout.clip(9 * UNIT + 5);
        sizes.record_checkpoint(&layout, 20 * UNIT, &Checkpoint { size: 16 * UNIT, truncations: 0, chunks: measured(&layout, [4, 4]) });
        assert_eq!(layout.columns().map(|column| sizes.required(column)).collect::<Vec<_>>(), [UNIT, 5]);
        assert_eq!((sizes.head_size(), sizes.has_unsynced_tail()), (9 * UNIT + 5, false));
    }

    #[test]
    fn sizes_follow_the_layout_where_earlier_releases_ignore_them() {
        let (layout, sizes) = streamed();
        let value = sizes.encode_with(&layout, false);
        assert_eq!((Layout::decode(&value, 0), ChunkSizes::decode_after_layout(&value)), (Ok((layout.clone(), false)), Ok(sizes)));
        assert_eq!(value.len(), ChunkSizes::default().encode_with(&layout, false).len());
        assert_eq!(ChunkSizes::decode_after_layout(&layout.encode(false)), Ok(ChunkSizes::default()));
        assert_eq!(ChunkSizes::decode_after_layout(&value[..layout.encode(false).len() + 3]), Err(BAD_LAYOUT));
    }

    #[test]
    fn the_sizes_of_16_tib_in_32_groups_fit() {
        let layout = Layout { version: 1, extents: (29..44).map(|bit| extent(1 << bit, 2 << bit, 32)).collect() };
        let (mut sizes, size) = (ChunkSizes::default(), 1 << 44);
        let chunks = layout.columns().map(|column| (column.gfid(), column.share_of(size))).collect();
        sizes.record_checkpoint(&layout, size, &Checkpoint { size, truncations: 0, chunks });
        assert_eq!(ChunkSizes::decode_after_layout(&sizes.encode_with(&layout, false)), Ok(sizes));
    }
}
