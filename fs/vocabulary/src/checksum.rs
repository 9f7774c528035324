//! The checksums of file data: one for each stored block, and one for the payload of each message (FORMAT.md, "Checksums").

use bytes::Bytes;
use std::io;

/// The unit that has a checksum.
pub const BLOCK_BYTES: u64 = 4096;
/// In place of a checksum: the block is a hole, or was written before its volume had checksums.
pub const NO_SUM: u32 = 0;
/// The checksum of a block of zeros.
pub const SUM_OF_ZEROS: u32 = 0xc71c_0011;
/// A block of zeros.
pub static ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// Ends a head that carries its payload's checksum. No number in postcard's encoding ends with such a byte.
const TRAILER_MAGIC: [u8; 8] = *b"BRKCRC\xfe\xff";

/// The checksum of at most one block, padded with zeros. It is never [`NO_SUM`].
#[must_use]
pub fn block_sum(data: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(data);
    crc.update(ZEROS.get(data.len()..).unwrap_or_default());
    crc.finalize().max(1)
}

/// Splits the data at this offset of a file at the block boundaries.
pub fn pieces(offset: u64, data: &[u8]) -> impl Iterator<Item = &[u8]> {
    let (first, rest) = data.split_at(data.len().min((offset.wrapping_neg() % BLOCK_BYTES) as usize));
    (!first.is_empty()).then_some(first).into_iter().chain(rest.chunks(BLOCK_BYTES as usize))
}

/// Whether each of the data's [`pieces`] has the checksum that `sums` has for it.
#[must_use]
pub fn matches(offset: u64, data: &[u8], sums: &[u32]) -> bool {
    let mut sums = sums.iter();
    pieces(offset, data).all(|piece| sums.next().is_some_and(|sum| *sum == NO_SUM || *sum == block_sum(piece)))
}

/// Checksums as they are stored and sent.
#[must_use]
pub fn encode(sums: &[u32]) -> Vec<u8> {
    sums.iter().flat_map(|sum| sum.to_le_bytes()).collect()
}

/// The reverse of [`encode`].
#[must_use]
pub fn decode(bytes: &[u8]) -> Vec<u32> {
    bytes.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect()
}

/// A message's head, followed by the checksum of its payload, which must not be empty. Only for volumes of format level 4.
#[must_use]
pub fn with_trailer(head: &[u8], payload: &[u8]) -> Bytes {
    append_trailer(head, payload_crc(payload))
}

/// The checksum in a trailer.
#[doc(hidden)]
#[must_use]
pub fn payload_crc(payload: &[u8]) -> u32 {
    crc32fast::hash(payload)
}

/// [`with_trailer`] for a known checksum.
#[doc(hidden)]
#[must_use]
pub fn append_trailer(head: &[u8], crc: u32) -> Bytes {
    [head, &crc.to_le_bytes(), &TRAILER_MAGIC].concat().into()
}

/// Verifies the payload if the head has a trailer, and removes that.
///
/// # Errors
/// `InvalidData`: the payload has changed since it was sent.
pub fn verify_trailer(head: &mut Bytes, payload: &[u8]) -> io::Result<()> {
    take_trailer(head, payload).map_or(Ok(()), |expected| check_payload(expected, payload_crc(payload)))
}

/// Removes the head's trailer if it has one, and returns its checksum.
#[doc(hidden)]
pub fn take_trailer(head: &mut Bytes, payload: &[u8]) -> Option<u32> {
    let (rest, crc) = head.strip_suffix(&TRAILER_MAGIC).filter(|_| !payload.is_empty())?.split_last_chunk()?;
    let crc = u32::from_le_bytes(*crc);
    head.truncate(rest.len());
    Some(crc)
}

/// Compares a trailer's checksum with that of the payload.
#[doc(hidden)]
pub fn check_payload(expected: u32, found: u32) -> io::Result<()> {
    if expected == found {
        return Ok(());
    }
    let why = format!("data was corrupted in transit (checksum {found:08x}, expected {expected:08x}); check the network and the memory");
    Err(io::Error::new(io::ErrorKind::InvalidData, why))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_in_any_piece_is_found() {
        assert_eq!([block_sum(&[]), block_sum(&ZEROS)], [SUM_OF_ZEROS; 2]);
        let data = vec![7; 5000];
        assert_eq!(pieces(4000, &data).map(<[u8]>::len).collect::<Vec<_>>(), [96, 4096, 808]);
        let sums: Vec<_> = pieces(4000, &data).map(block_sum).collect();
        assert!(matches(4000, &data, &decode(&encode(&sums))) && !matches(4000, &data, &sums[..2]));
        for at in [0, 96, 4999] {
            let mut flipped = data.clone();
            flipped[at] ^= 1;
            assert!(!matches(4000, &flipped, &sums) && matches(4000, &flipped, &[NO_SUM; 3]));
        }
    }

    #[test]
    fn a_trailer_is_optional_and_finds_a_changed_payload() {
        for mut head in [with_trailer(b"head", b"data"), Bytes::from_static(b"head")] {
            verify_trailer(&mut head, b"data").expect("intact");
            assert_eq!(head, "head");
        }
        assert!(verify_trailer(&mut with_trailer(b"head", b"data"), b"date").is_err());
    }
}
