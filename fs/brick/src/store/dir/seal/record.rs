//! The value of `trusted.brickraft.gfid` (FORMAT.md, "Seals"). With a seal it fills the free space of a 256-byte ext4 inode, so it also
//! takes a short checksum header. Its length never changes, so updates need no space.

use crate::checksums::layout::{check_bytes, header_content};
use crate::store::dir::sys::{self, At, Res};
use crate::store::seals::{Digests, Seal};
use crate::store::{XATTR_CHECKSUMS, XATTR_GFID};
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::{Buf, BufMut};

pub const RECORD_BYTES: usize = 56;
/// The room for a directory's sum or a file's header.
pub const TAIL_BYTES: usize = 13;
const CHECKED_BYTES: usize = RECORD_BYTES - 2;
/// The flags. Their lower half is the length of the header in the tail.
const HAS_DIGESTS: u8 = 0x10;
const HAS_NAMES: u8 = 0x20;
const HEADER_IS_APART: u8 = 0x40;
const IS_UNCONFIRMED: u8 = 0x80;
/// One more flag, in the version.
const IS_UNFINISHED: u64 = 1 << 63;

/// No object matches this.
pub const BROKEN: Seal = Seal {
    version: 0,
    is_unconfirmed: false,
    is_unfinished: false,
    digests: Some(Digests { identity: 0, rights: 0, xattrs: 0, layout: 0 }),
    names: None,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub gfid: Gfid,
    pub seal: Option<Seal>,
    /// A file's checksum header, which is empty if it has none. `None`: it is in `trusted.brickraft.ck`.
    pub header: Option<Vec<u8>>,
}

impl Record {
    /// `None` if it is not ours.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let (gfid, mut rest) = value.split_first_chunk().map(|(gfid, rest)| (Gfid(*gfid), rest))?;
        if value.len() != RECORD_BYTES {
            return rest.is_empty().then_some(Self { gfid, seal: None, header: None });
        }
        let (flags, version) = (rest.get_u8(), rest.get_u64_le());
        let [identity, rights, xattrs, layout] = [(); 4].map(|()| rest.get_u32_le());
        let header = (flags & HEADER_IS_APART == 0).then(|| rest[..usize::from(flags & 15).min(TAIL_BYTES)].to_vec());
        let digests = (flags & HAS_DIGESTS != 0).then_some(Digests { identity, rights, xattrs, layout });
        let seal = Seal {
            version: version & !IS_UNFINISHED,
            is_unconfirmed: flags & IS_UNCONFIRMED != 0,
            is_unfinished: version & IS_UNFINISHED != 0,
            digests,
            names: (flags & HAS_NAMES != 0).then(|| rest.get_u64_le()),
        };
        let is_valid = check_bytes(&value[..CHECKED_BYTES]) == value[CHECKED_BYTES..];
        // The digests may still show that the layout is whole.
        let damaged = Seal { digests: Some(Digests { rights: 0, ..digests.unwrap_or_default() }), ..BROKEN };
        Some(Self { gfid, seal: Some(if is_valid { seal } else { damaged }), header })
    }

    fn encode(&self) -> Vec<u8> {
        let mut value = Vec::with_capacity(RECORD_BYTES);
        value.put_slice(&self.gfid.0);
        let Some(Seal { version, is_unconfirmed, is_unfinished, digests, names }) = self.seal else { return value };
        let header = self.header.as_ref().map_or(HEADER_IS_APART, |header| header.len() as u8);
        value.put_u8(
            header | digests.map_or(0, |_| HAS_DIGESTS) | names.map_or(0, |_| HAS_NAMES) | if is_unconfirmed { IS_UNCONFIRMED } else { 0 },
        );
        value.put_u64_le(version | if is_unfinished { IS_UNFINISHED } else { 0 });
        let Digests { identity, rights, xattrs, layout } = digests.unwrap_or_default();
        [identity, rights, xattrs, layout].into_iter().for_each(|digest| value.put_u32_le(digest));
        match names {
            Some(sum) => value.put_u64_le(sum),
            None => value.put_slice(self.header.as_deref().unwrap_or_default()),
        }
        value.resize(CHECKED_BYTES, 0);
        value.extend(check_bytes(&value));
        value
    }

    pub fn read(at: At<'_>) -> Res<Option<Self>> {
        match at.get_xattr(XATTR_GFID.as_bytes()) {
            Err(Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(None),
            value => Ok(Self::decode(&value?)),
        }
    }

    /// The size in the checksum header of the file with this record.
    pub fn size(self, at: At<'_>) -> Res<Option<u64>> {
        Ok(resolve_header(self.header, at)?.and_then(|header| header_content(&header).0))
    }

    pub fn write(&self, at: At<'_>) -> Res<()> {
        at.set_xattr(XATTR_GFID.as_bytes(), &self.encode(), 0)
    }
}

/// A file's checksum header, wherever it is.
pub fn read_header(at: At<'_>) -> Res<Option<Vec<u8>>> {
    resolve_header(Record::read(at)?.and_then(|record| record.header), at)
}

fn resolve_header(in_record: Option<Vec<u8>>, at: At<'_>) -> Res<Option<Vec<u8>>> {
    match in_record {
        Some(header) => Ok(Some(header).filter(|header| !header.is_empty())),
        None => sys::except(Errno::ENODATA, at.get_xattr(XATTR_CHECKSUMS.as_bytes())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_flipped_bit_breaks_the_seal() {
        let digests = Some(Digests { identity: 1, rights: 2, xattrs: 3, layout: 4 });
        for (names, header) in [(Some(5), Some(vec![])), (None, Some(vec![6; TAIL_BYTES])), (None, None)] {
            let seal = Seal { version: 8, is_unconfirmed: names.is_some(), is_unfinished: header.is_none(), digests, names };
            let record = Record { gfid: Gfid([7; 16]), seal: Some(seal), header };
            assert_eq!(Record::decode(&record.encode()).as_ref(), Some(&record));
            for bit in 0..RECORD_BYTES * 8 {
                let mut value = record.encode();
                value[bit / 8] ^= 1 << (bit % 8);
                let found = Record::decode(&value).and_then(|record| record.seal?.digests);
                assert!(found.is_some() && found != digests, "bit {bit}");
            }
        }
    }
}
