//! The bytes of the redo log. FORMAT.md, "Redo log", is the specification.
//!
//! Every block has a header of its own, so file content that remains from an earlier generation cannot pass for a record.

use brickraft_vocabulary::fop::{Fop, Gfid, TimeSpec};
use serde::Deserialize;

/// The size of the file, which was filled with zeros before its first use.
pub(super) const LOG_BYTES: usize = 16 << 20;
/// A commit writes whole blocks, so that a torn write cannot damage an earlier commit.
pub(super) const BLOCK_BYTES: usize = 4096;
/// CRC-32 4, generation 8, length 2.
const HEADER_BYTES: usize = 14;
const PAYLOAD_BYTES: usize = BLOCK_BYTES - HEADER_BYTES;

/// What a replay has to repeat.
#[derive(Debug, Deserialize)]
pub(super) enum Record {
    /// A change of names or attributes.
    Change { fop: Fop, time: TimeSpec, label: Vec<u8> },
    /// All data of a file.
    Content { gfid: Gfid, mtime: TimeSpec, data: bytes::Bytes },
}

/// The usable part of a log.
#[derive(Debug, Default)]
pub(super) struct Decoded {
    /// The records with their sequence numbers, in order.
    pub records: Vec<(u64, Record)>,
    /// Records of an acknowledged commit may be missing.
    pub is_damaged: bool,
}

impl Decoded {
    /// Adds the complete records of consecutive payloads, the first of which begins with a record.
    fn extend(&mut self, payloads: &[Option<&[u8]>]) {
        let stream = payloads.iter().flatten().copied().collect::<Vec<_>>().concat();
        let mut rest = &stream[..];
        let error = loop {
            match postcard::take_from_bytes(rest) {
                Ok((record, after)) => {
                    self.records.push(record);
                    rest = after;
                }
                Err(e) => break e,
            }
        };
        self.is_damaged |= !matches!(error, postcard::DeserializerError::Decode(postcard::DecodeError::Pop(_)));
    }
}

/// The generation and the payload of an intact block.
fn parse_block(block: &[u8]) -> Option<(u64, &[u8])> {
    let (_, rest) = block.split_first_chunk().filter(|(crc, rest)| u32::from_le_bytes(**crc) == crc32fast::hash(rest))?;
    let (generation, rest) = rest.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    Some((u64::from_le_bytes(*generation), rest.get(..u16::from_le_bytes(*len).into())?))
}

/// Decodes the latest generation. `applied` is the brick's attribute of that name.
///
/// A log is intact if it ends, even within a record, at a block that this generation has not written, and nothing of this generation
/// follows. A power cut can also tear a block or reorder the last ones, but that cannot be told from damage to an acknowledged commit.
pub(super) fn decode(file: &[u8], applied: Option<u64>) -> Decoded {
    let is_blank = |block: &[u8]| *block == [0; BLOCK_BYTES][..block.len()];
    let blocks: Vec<_> = file.chunks(BLOCK_BYTES).collect();
    if blocks.iter().skip(1).all(|block| is_blank(block)) {
        return Decoded::default();
    }
    let parsed: Vec<_> = blocks.iter().map(|block| parse_block(block)).collect();
    let latest = parsed.iter().flatten().map(|(generation, _)| *generation).max();
    let payloads: Vec<_> =
        parsed.iter().map(|block| block.and_then(|(generation, payload)| (Some(generation) == latest).then_some(payload))).collect();
    let end = 1 + payloads[1..].iter().take_while(|payload| payload.is_some()).count();
    let ends_at_invalid_block = blocks.get(end).is_some_and(|block| parsed[end].is_none() && !is_blank(block));
    let has_header = payloads[0].is_some();
    let mut log = Decoded { records: Vec::new(), is_damaged: ends_at_invalid_block || !has_header || file.len() < LOG_BYTES };
    log.extend(&payloads[1..end]);
    for run in payloads[end..].split(Option::is_none).filter(|run| !run.is_empty()) {
        log.is_damaged = true;
        // A block that is not full ends a commit, so the next one begins with a record.
        if let Some(last) = run.iter().flatten().position(|payload| payload.len() < PAYLOAD_BYTES) {
            log.extend(&run[last + 1..]);
        }
    }
    // Without the header, only a record that the file system lacks proves that no checkpoint has made these records obsolete.
    if !applied.is_some_and(|applied| has_header || log.records.iter().any(|(sequence, _)| *sequence > applied)) {
        log.is_damaged |= !log.records.is_empty();
        log.records.clear();
    }
    log
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(generation: u64, payload: &[u8]) -> Vec<u8> {
        let mut rest = [&generation.to_le_bytes()[..], &(payload.len() as u16).to_le_bytes(), payload].concat();
        rest.resize(BLOCK_BYTES - 4, 0);
        [&crc32fast::hash(&rest).to_le_bytes()[..], &rest].concat()
    }

    /// Two blocks with one `Content` record.
    fn commit(generation: u64, sequence: u64) -> Vec<u8> {
        let record = postcard::to_vec(&(sequence, 1_u8, Gfid::ROOT, TimeSpec::default(), vec![7_u8; 5000])).unwrap();
        record.chunks(PAYLOAD_BYTES).flat_map(|payload| block(generation, payload)).collect()
    }

    #[test]
    fn damage_is_told_from_an_unfinished_commit() {
        let used = [block(2, &[]), commit(2, 7), commit(2, 8), commit(2, 9), commit(1, 3)].concat();
        let (blank, invalid, earlier, header) = (vec![0; BLOCK_BYTES], vec![1; BLOCK_BYTES], block(1, &[]), block(2, &[]));
        // The block to replace, its new bytes, `applied`; the records and the verdict.
        let cases: [(usize, &[u8], Option<u64>, &[u64], bool); 13] = [
            (0, &header, Some(6), &[7, 8, 9], false),
            (0, &block(3, &[]), Some(9), &[], false),
            (6, &blank, Some(6), &[7, 8], false),
            (6, &earlier, Some(6), &[7, 8], false),
            (8, &invalid, Some(6), &[7, 8, 9], false),
            (6, &invalid, Some(6), &[7, 8], true),
            (3, &invalid, Some(6), &[7, 9], true),
            (3, &blank, Some(6), &[7, 9], true),
            (7, &block(2, &[10, 99, 0]), Some(6), &[7, 8, 9], true),
            (0, &invalid, Some(6), &[7, 8, 9], true),
            (0, &earlier, Some(6), &[7, 8, 9], true),
            (0, &invalid, Some(9), &[], true),
            (0, &header, None, &[], true),
        ];
        for (case, (number, bytes, applied, sequences, is_damaged)) in cases.into_iter().enumerate() {
            let mut file = vec![0; LOG_BYTES];
            file[..used.len()].copy_from_slice(&used);
            file[number * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(bytes);
            let log = decode(&file, applied);
            let found: Vec<_> = log.records.iter().map(|(sequence, _)| *sequence).collect();
            assert_eq!((&found[..], log.is_damaged), (sequences, is_damaged), "case {case}");
        }
        assert!(decode(&used[..3 * BLOCK_BYTES], Some(6)).is_damaged, "a truncated log");
        assert!(!decode(&[0; 3 * BLOCK_BYTES], None).is_damaged, "an unfinished allocation");
    }
}
