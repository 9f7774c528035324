//! The bytes of a header and of a companion. FORMAT.md, "Checksums", is their specification.

use super::generations::Mark;
use brickraft_vocabulary::checksum::{self, BLOCK_BYTES};
use std::ops::Range;

/// The blocks that share a mark.
pub const REGION_BLOCKS: u64 = (64 << 20) / BLOCK_BYTES;
/// Most checksums in a header. With more it would not fit into an XFS inode.
pub const INLINE_BLOCKS_MAX: u64 = 32;
pub const SUM_BYTES: u64 = 4;
pub const MARK_BYTES: u64 = 8;
/// A region in a companion: its mark and its checksums, padded to whole pages.
const REGION_STRIDE: u64 = REGION_BLOCKS * SUM_BYTES + BLOCK_BYTES;
/// In the header's first word, above the mark.
const HAS_COMPANION: u32 = 1 << 31;

/// What a file's attribute holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// Covers the size, and the checksums in the header.
    pub mark: Mark,
    /// The size that the file must have; `None` while its older data has no checksums.
    pub size: Option<u64>,
    /// The checksums of its first blocks; `None`: all are in the companion.
    pub inline: Option<Vec<u32>>,
}

/// The lower half of a CRC-32.
pub fn check_bytes(bytes: &[u8]) -> [u8; 2] {
    (crc32fast::hash(bytes) as u16).to_le_bytes()
}

/// The header of a file that was never written.
pub fn new_header() -> Vec<u8> {
    Header::NEW.encode()
}

impl Header {
    /// Each change replaces it first, so no crash leaves its size in doubt.
    pub const NEW: Self = Self { mark: Mark(0), size: Some(0), inline: Some(Vec::new()) };

    pub fn encode(&self) -> Vec<u8> {
        let first = self.mark.0 | if self.inline.is_none() { HAS_COMPANION } else { 0 };
        let mut bytes = postcard::to_vec(&(first.to_le_bytes(), self.size.map_or(0, |size| size + 1))).expect("plain data");
        bytes.extend(check_bytes(&bytes));
        bytes.extend(checksum::encode(self.inline.as_deref().unwrap_or_default()));
        bytes
    }

    /// `None` if it is damaged. A damaged checksum shows only as a mismatch of its block.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let ((first, size), rest) = postcard::take_from_bytes::<([u8; 4], u64)>(bytes).ok()?;
        let (first, sums) = (u32::from_le_bytes(first), rest.strip_prefix(&check_bytes(&bytes[..bytes.len() - rest.len()]))?);
        let inline = (first & HAS_COMPANION == 0).then(|| checksum::decode(sums));
        Some(Self { mark: Mark(first & !HAS_COMPANION), size: size.checked_sub(1), inline })
    }

    /// Understands a damaged header of a file with this size. It counts as closed, so that it excuses no mismatch.
    pub fn salvage(bytes: &[u8], size: u64, has_companion: bool) -> Self {
        let start = Self { mark: Mark::CLOSED, size: Some(size), inline: None }.encode().len();
        Self { mark: Mark::CLOSED, size: None, inline: (!has_companion).then(|| checksum::decode(bytes.get(start..).unwrap_or_default())) }
    }
}

/// The recorded size and the checksums in a header, whatever its mark says. A damaged header has neither.
pub fn header_content(bytes: &[u8]) -> (Option<u64>, Vec<u32>) {
    Header::decode(bytes).map(|header| (header.size, header.inline.unwrap_or_default())).unwrap_or_default()
}

/// A mark stands twice in a companion.
pub(super) fn encode_mark(mark: Mark) -> Vec<u8> {
    checksum::encode(&[mark.0; 2])
}

pub(super) fn decode_mark(bytes: &[u8]) -> Mark {
    match checksum::decode(bytes)[..] {
        [] => Mark::default(),
        [first, second] if first == second => Mark(first),
        _ => Mark::CLOSED,
    }
}

pub const fn mark_offset(region: u64) -> u64 {
    region * REGION_STRIDE
}

pub const fn sum_offset(block: u64) -> u64 {
    mark_offset(block / REGION_BLOCKS) + MARK_BYTES + block % REGION_BLOCKS * SUM_BYTES
}

/// The first block whose checksum is not before this offset of the companion.
pub fn block_at(offset: u64) -> u64 {
    offset / REGION_STRIDE * REGION_BLOCKS + ((offset % REGION_STRIDE).saturating_sub(MARK_BYTES) / SUM_BYTES).min(REGION_BLOCKS)
}

/// The blocks that hold a range of bytes.
pub const fn blocks_of(offset: u64, len: u64) -> Range<u64> {
    offset / BLOCK_BYTES..if len == 0 { offset / BLOCK_BYTES } else { offset.saturating_add(len).div_ceil(BLOCK_BYTES) }
}

pub const fn blocks_of_region(region: u64) -> Range<u64> {
    region * REGION_BLOCKS..(region + 1) * REGION_BLOCKS
}

/// Splits blocks at the region boundaries. Each part comes with its region.
pub fn by_region(Range { start, end }: Range<u64>) -> impl DoubleEndedIterator<Item = (u64, Range<u64>)> {
    let part = move |region| (region, start.max(region * REGION_BLOCKS)..end.min((region + 1) * REGION_BLOCKS));
    (start / REGION_BLOCKS..end.div_ceil(REGION_BLOCKS)).map(part).filter(|(_, blocks)| !blocks.is_empty())
}

#[test]
fn the_format_page_has_the_constants() {
    let page = include_str!("../../../../FORMAT.md");
    for text in [format!("{REGION_STRIDE} bytes for each region of {REGION_BLOCKS} blocks"), format!("up to {INLINE_BLOCKS_MAX} blocks")] {
        assert!(page.contains(&text), "FORMAT.md lacks: {text}");
    }
}
