//! Lets one pass over a received payload serve three ends: its verification, the checksums of its blocks, and the trailer with which it
//! is forwarded. CRCs combine, so that of the message follows from those of its blocks.
//!
//! The parts of a payload travel through the core as plain [`Bytes`], and are recognized by their address. That is unambiguous, because an
//! entry counts only while its payload is alive.

use brickraft_vocabulary::checksum::{BLOCK_BYTES, payload_crc};
use bytes::Bytes;
use crc32fast::Hasher;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

const BLOCK: usize = BLOCK_BYTES as usize;
/// A smaller payload is cheaper to read again.
const PAYLOAD_BYTES_MIN: usize = 4 * BLOCK;
/// Further payloads are read again.
const PAYLOADS_MAX: usize = 512;

/// The CRC of each 4 KiB from the start of a payload, and of all of it.
struct Sums {
    blocks: Vec<u32>,
    all: u32,
    len: usize,
}

/// Fields are dropped in order, so the entry is dead before the memory can be used again.
struct Owner {
    _sums: Arc<Sums>,
    data: Bytes,
}

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// The checksums of the payloads that a brick has received, by their addresses.
#[derive(Default)]
pub struct PayloadSums(BTreeMap<usize, Weak<Sums>>);

fn combine(blocks: &[u32], data: &[u8]) -> u32 {
    let mut all = Hasher::new();
    for (crc, block) in blocks.iter().zip(data.chunks(BLOCK)) {
        all.combine(&Hasher::new_with_initial_len(*crc, block.len() as u64));
    }
    all.finalize()
}

impl PayloadSums {
    /// Returns the payload's CRC, and remembers those of its blocks for as long as any part of it is in use.
    pub fn compute(&mut self, payload: &mut Bytes) -> u32 {
        if payload.len() < PAYLOAD_BYTES_MIN {
            return payload_crc(payload);
        }
        let blocks: Vec<_> = payload.chunks(BLOCK).map(payload_crc).collect();
        let (start, len, all) = (payload.as_ptr().addr(), payload.len(), combine(&blocks, payload));
        self.0.extract_if(start..start + len, |_, _| true).for_each(drop);
        if self.0.len() >= PAYLOADS_MAX {
            self.0.retain(|_, sums| sums.strong_count() > 0);
        }
        if self.0.len() < PAYLOADS_MAX {
            let sums = Arc::new(Sums { blocks, all, len });
            self.0.insert(start, Arc::downgrade(&sums));
            *payload = Bytes::from_owner(Owner { _sums: sums, data: std::mem::take(payload) });
        }
        all
    }

    /// The payload that has `data` at the start of one of its blocks, and the number of that block.
    fn find(&self, data: &[u8]) -> Option<(Arc<Sums>, usize)> {
        let address = data.as_ptr().addr();
        let (start, sums) = self.0.range(..=address).next_back().filter(|_| data.len() >= BLOCK)?;
        let (sums, offset) = (sums.upgrade()?, address - start);
        (offset.is_multiple_of(BLOCK) && offset + data.len() <= sums.len).then_some((sums, offset / BLOCK))
    }

    /// The CRC of `data`, if it is known.
    #[must_use]
    pub fn crc(&self, data: &[u8]) -> Option<u32> {
        let (sums, first) = self.find(data)?;
        if data.len() == sums.len { Some(sums.all) } else { data.len().is_multiple_of(BLOCK).then(|| combine(&sums.blocks[first..], data)) }
    }

    /// The stored checksums of the whole blocks of a write; none if they are not known.
    pub(super) fn block_sums(&self, offset: u64, data: &[u8]) -> Vec<u32> {
        let Some((sums, first)) = self.find(data).filter(|_| offset.is_multiple_of(BLOCK_BYTES)) else { return Vec::new() };
        sums.blocks[first..first + data.len() / BLOCK].iter().map(|crc| *crc.max(&1)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::checksum::block_sum;

    #[test]
    fn parts_of_a_live_payload_have_the_checksums_that_a_pass_would_give() {
        let memory: &'static [u8] = Vec::from_iter((0..9 * BLOCK + 5).map(|n| (n % 251) as u8)).leak();
        let (mut payloads, mut payload) = (PayloadSums::default(), Bytes::from_static(memory));
        assert_eq!(payloads.compute(&mut payload), payload_crc(memory));
        let part = payload.slice(2 * BLOCK..5 * BLOCK + 7);
        assert_eq!(payloads.crc(&payload), Some(payload_crc(memory)));
        drop(payload);
        assert_eq!(payloads.block_sums(8192, &part), Vec::from_iter(part.chunks(BLOCK).take(3).map(block_sum)));
        assert_eq!(payloads.crc(&part[..2 * BLOCK]), Some(payload_crc(&part[..2 * BLOCK])));
        assert!(payloads.crc(&part).is_none() && payloads.block_sums(1, &part).is_empty() && payloads.block_sums(0, &part[1..]).is_empty());
        drop(part);
        assert_eq!(payloads.crc(memory), None, "its memory may hold something else by now");
    }
}
