//! Stores an immutable value with its checksum as the text of a symbolic link.
//!
//! A link is created atomically, also by a heal, and the file system's journal makes it durable no later than the changes that follow it.
//! A long value continues in further links, which must be complete before the first one is created.

use crate::fop::{Errno, Fop, FopResult, Gfid, Reply, if_any};
use bytes::Bytes;

/// The bytes of a value in one link. XFS allows texts of 1,023 bytes.
const LINK_BYTES_MAX: usize = 960;
/// A record does not match its checksum, or lacks a part.
pub const DAMAGED: Errno = Errno(rustix::io::Errno::BADMSG.raw_os_error());

/// The checksum of the whole value, the number of links after this one, and this link's bytes.
type Link = ([u8; 4], usize, Vec<u8>);

/// The checksum is part of the name, so that the links of an interrupted attempt cannot pass for those of another value.
fn continuation(name: &[u8], sum: [u8; 4], remaining: usize) -> Bytes {
    [name, format!(".{:08x}.{remaining}", u32::from_le_bytes(sum)).as_bytes()].concat().into()
}

/// The names and texts of the links for a value that is not empty. The first has `name`.
#[must_use]
pub fn encode(name: &Bytes, value: &[u8]) -> Vec<(Bytes, Bytes)> {
    let (sum, count) = (crc32fast::hash(value).to_le_bytes(), value.len().div_ceil(LINK_BYTES_MAX));
    let link = |(bytes, remaining): (&[u8], usize)| {
        let text = cobs::encode_vec(&postcard::to_vec(&(sum, remaining, bytes)).expect("plain data"));
        (if remaining + 1 == count { name.clone() } else { continuation(name, sum, remaining) }, text.into())
    };
    value.chunks(LINK_BYTES_MAX).zip((0..count).rev()).map(link).collect()
}

/// Whether `text` is a damaged copy of the link `other`, which holds a whole value that matches its checksum.
///
/// A part of a long value cannot be verified by itself. So a text that shares nothing with `other` is not taken for damaged.
#[doc(hidden)]
#[must_use]
pub fn is_damaged_copy(text: &[u8], other: &[u8]) -> bool {
    let Some((sum, 0, value)) = decode(other) else { return false };
    text != other && crc32fast::hash(&value).to_le_bytes() == sum && decode(text).is_none_or(|link| link.0 == sum || link.2 == value)
}

fn decode(text: &[u8]) -> Option<Link> {
    let mut bytes = text.to_vec();
    let len = cobs::decode_in_place(&mut bytes).ok()?;
    postcard::from_bytes(&bytes[..len]).ok()
}

/// The value of this name, if it exists.
///
/// # Errors
/// [`DAMAGED`], or the error of `query`.
pub fn read(mut query: impl FnMut(&Fop) -> FopResult, parent: Gfid, name: &Bytes) -> Result<Option<Vec<u8>>, Errno> {
    let mut link = |name| {
        let Some(found) = if_any(query(&Fop::Lookup { parent, name }))? else { return Ok(None) };
        let Some(Reply::Data(text)) = if_any(query(&Fop::ReadLink { gfid: found.object().ok_or(DAMAGED)? }))? else { return Err(DAMAGED) };
        decode(&text).map(Some).ok_or(DAMAGED)
    };
    let Some((sum, others, mut value)) = link(name.clone())? else { return Ok(None) };
    for remaining in (0..others).rev() {
        value.extend(link(continuation(name, sum, remaining))?.ok_or(DAMAGED)?.2);
    }
    if crc32fast::hash(&value).to_le_bytes() == sum { Ok(Some(value)) } else { Err(DAMAGED) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(value: &[u8]) -> Vec<Bytes> {
        encode(&Bytes::from_static(b"name"), value).into_iter().map(|(_, text)| text).collect()
    }

    #[test]
    fn a_flipped_link_loses_to_a_whole_one_and_an_intact_link_never_loses() {
        let (good, intact) = (texts(b"daily").remove(0), [texts(b"weekly"), texts(&[7; 2 * LINK_BYTES_MAX + 1])].concat());
        for index in 0..good.len() {
            let mut flipped = good.to_vec();
            flipped[index] ^= 0x10;
            assert!(is_damaged_copy(&flipped, &good) && !is_damaged_copy(&good, &flipped), "byte {index}");
        }
        for text in intact.iter().chain([&good]) {
            assert!(!is_damaged_copy(text, &good) && !is_damaged_copy(&good, text));
        }
    }
}
