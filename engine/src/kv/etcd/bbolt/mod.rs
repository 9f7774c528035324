//! bbolt's file format, as far as etcd uses it: top-level buckets of keys and values. See FORMAT.md, "Snapshot file".

mod read;
mod write;

pub(in crate::kv) use read::{Input, Reader, Record, is_bbolt};
pub(super) use write::{Builder, Layout, Output};

const MAGIC: u32 = 0xED0C_DAED;
const VERSION: u32 = 2;

/// Page id, flags, element count and number of overflow pages.
const HEADER_BYTES: usize = 16;
const ELEMENT_BYTES: usize = 16;
/// A meta page up to its checksum, and with it.
const CHECKSUM_AT: usize = HEADER_BYTES + 56;
const META_BYTES: usize = CHECKSUM_AT + 8;
/// A bucket's root page and its sequence number.
const BUCKET_BYTES: usize = 16;

const BRANCH_PAGE: u16 = 0x01;
const LEAF_PAGE: u16 = 0x02;
const META_PAGE: u16 = 0x04;
const FREELIST_PAGE: u16 = 0x10;
/// The flag of a leaf element whose value is a bucket.
const BUCKET_ELEMENT: u32 = 0x01;

/// The largest page with its overflow pages. It holds at most a few values.
const NODE_BYTES_MAX: u64 = 256 << 20;

/// FNV-1a, the checksum of meta pages.
fn checksum(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3))
}
