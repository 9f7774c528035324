//! The bytes of the redo log. FORMAT.md, "Redo log", is the specification.
//!
//! Every block has a header of its own, so file content that remains from an earlier generation cannot pass for a record.

use brickraft_vocabulary::fop::{Fop, Gfid, TimeSpec};
use serde::{Deserialize, Serialize};

/// A commit writes whole blocks, so that a torn write cannot damage an earlier commit.
pub(super) const BLOCK_BYTES: usize = 4096;
/// CRC-32 4, generation 8, length 2.
const HEADER_BYTES: usize = 14;
const PAYLOAD_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;

/// What a replay has to repeat.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) enum Record {
    /// A change of names or attributes.
    Change { fop: Fop, time: TimeSpec, label: Vec<u8> },
    /// All data of a file.
    Content { gfid: Gfid, mtime: TimeSpec, data: bytes::Bytes },
}

/// Appends a record with its sequence number.
pub(super) fn encode(sequence: u64, record: &Record, records: &mut Vec<u8>) {
    *records = postcard::to_extend(&(sequence, record), std::mem::take(records)).expect("plain data");
}

/// Splits encoded records into one block or more.
pub(super) fn to_blocks(generation: u64, records: &[u8]) -> Vec<u8> {
    let mut blocks = vec![0; records.len().div_ceil(PAYLOAD_BYTES).max(1) * BLOCK_BYTES];
    let mut payloads = records.chunks(PAYLOAD_BYTES);
    for block in blocks.chunks_mut(BLOCK_BYTES) {
        let payload = payloads.next().unwrap_or_default();
        block[4..12].copy_from_slice(&generation.to_le_bytes());
        block[12..HEADER_BYTES].copy_from_slice(&u16::try_from(payload.len()).expect("less than a block").to_le_bytes());
        block[HEADER_BYTES..][..payload.len()].copy_from_slice(payload);
        let crc = crc32fast::hash(&block[4..]);
        block[..4].copy_from_slice(&crc.to_le_bytes());
    }
    blocks
}

/// The generation and the payload of an intact block.
fn parse_block(block: &[u8]) -> Option<(u64, &[u8])> {
    let (_, rest) = block.split_first_chunk().filter(|(crc, rest)| u32::from_le_bytes(**crc) == crc32fast::hash(rest))?;
    let (generation, rest) = rest.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    Some((u64::from_le_bytes(*generation), rest.get(..u16::from_le_bytes(*len).into())?))
}

/// The complete records of the first block's generation. Fails on a record that this version does not know.
pub(super) fn decode(file: &[u8]) -> postcard::Result<Vec<(u64, Record)>> {
    let mut blocks = file.chunks(BLOCK_BYTES).map_while(parse_block);
    let Some((current, _)) = blocks.next() else { return Ok(Vec::new()) };
    let stream = blocks.map_while(|(generation, payload)| (generation == current).then_some(payload)).collect::<Vec<_>>().concat();
    let (mut rest, mut records) = (&stream[..], Vec::new());
    loop {
        match postcard::take_from_bytes(rest) {
            Ok((record, after)) => {
                records.push(record);
                rest = after;
            }
            Err(postcard::Error::DeserializeUnexpectedEnd) => return Ok(records),
            Err(e) => return Err(e),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two blocks.
    fn commit(generation: u64, sequence: u64) -> Vec<u8> {
        let mut records = Vec::new();
        encode(sequence, &Record::Content { gfid: Gfid::ROOT, mtime: TimeSpec::default(), data: vec![7; 5000].into() }, &mut records);
        to_blocks(generation, &records)
    }

    #[test]
    fn the_log_ends_at_a_torn_block_or_an_earlier_generation() {
        let sequences = |file: &[u8]| decode(file).unwrap().into_iter().map(|(sequence, _)| sequence).collect::<Vec<_>>();
        let file = [to_blocks(2, &[]), commit(2, 8), commit(2, 9), commit(1, 3)].concat();
        assert_eq!(sequences(&file), [8, 9]);
        for sector in 0..5 * BLOCK_BYTES / 512 {
            let mut torn = file.clone();
            torn[sector * 512] ^= 1;
            assert_eq!(sequences(&torn), [8][..usize::from(sector * 512 >= 3 * BLOCK_BYTES)], "sector {sector}");
        }
        assert!(sequences(&[0; 3 * BLOCK_BYTES]).is_empty());
    }

    #[test]
    fn an_unknown_record_is_an_error() {
        assert!(decode(&[to_blocks(1, &[]), to_blocks(1, &[1, 99, 0])].concat()).is_err());
    }
}
