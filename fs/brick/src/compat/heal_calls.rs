//! Each [`Request`] as a [`HealCall`] that is invalid otherwise, and that a brick which does not know the request refuses.

use crate::checksums::calls::{BlockCall, Report, WINDOW_BLOCKS};
use crate::heal::repair_call::RepairCall;
use crate::heal::request::Request;
use crate::heal::scrub::signature;
use crate::heal::{HealCall, HealReturn};
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use std::ops::Range;

// The remainders of the offset of a `Sums`.
const CHECK: u64 = 1;
const FETCH: u64 = 2;
// The names of a `SetXattr`.
const FIX: &[u8] = b"trusted.brickraft.blocks";
const REPAIR: &[u8] = b"trusted.brickraft.rewrite";
const CURSOR: &[u8] = b"trusted.brickraft.walk";

impl<'a> Request<'a> {
    pub fn encode(&self) -> HealCall {
        let set = |gfid, name, value: Vec<u8>| HealCall::SetXattr { gfid, name: Bytes::from_static(name), value: Some(value.into()) };
        let sums = |gfid, blocks: &Range<u64>, kind| HealCall::Sums {
            gfid,
            offset: blocks.start * BLOCK_BYTES + kind,
            end: blocks.end * BLOCK_BYTES,
        };
        match *self {
            Self::Basic(call) => call.clone(),
            Self::Blocks(gfid, BlockCall::Check(ref blocks)) => sums(gfid, blocks, CHECK),
            Self::Blocks(gfid, BlockCall::Fetch(ref blocks)) => sums(gfid, blocks, FETCH),
            Self::Blocks(gfid, BlockCall::Fix(ref fix)) => set(gfid, FIX, postcard::to_vec(fix).expect("plain data")),
            Self::Repair(repair) => {
                HealCall::Batch([&[set(repair.gfid, REPAIR, signature::encode(&repair.signature).into())], repair.writes].concat())
            }
            Self::StoreCursor(record) => set(Gfid::ROOT, CURSOR, record.into()),
        }
    }

    pub fn decode(call: &'a HealCall) -> Self {
        Self::decode_newer(call).unwrap_or(Self::Basic(call))
    }

    fn decode_newer(call: &'a HealCall) -> Option<Self> {
        match *call {
            HealCall::Sums { gfid, offset, end } => {
                let blocks = offset / BLOCK_BYTES..(end / BLOCK_BYTES).min(offset / BLOCK_BYTES + WINDOW_BLOCKS);
                match offset % BLOCK_BYTES {
                    CHECK => Some(Self::Blocks(gfid, BlockCall::Check(blocks))),
                    FETCH => Some(Self::Blocks(gfid, BlockCall::Fetch(blocks))),
                    _ => None,
                }
            }
            HealCall::SetXattr { gfid, ref name, value: Some(ref value) } => match &name[..] {
                FIX => Some(Self::Blocks(gfid, BlockCall::Fix(postcard::from_bytes(value).ok()?))),
                CURSOR => Some(Self::StoreCursor(value)),
                _ => None,
            },
            HealCall::Batch(ref calls) => {
                let [HealCall::SetXattr { gfid, name, value: Some(value) }, writes @ ..] = &calls[..] else { return None };
                Some(Self::Repair(RepairCall { gfid: *gfid, signature: signature::decode(value).filter(|_| name == REPAIR)?, writes }))
            }
            _ => None,
        }
    }
}

impl Report {
    pub fn encode(&self) -> HealReturn {
        HealReturn::Data { extents: vec![(0, postcard::to_vec(self).expect("plain data").into())] }
    }

    pub fn decode(answer: &HealReturn) -> Option<Self> {
        let HealReturn::Data { extents } = answer else { return None };
        postcard::from_bytes(&extents.first()?.1).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksums::calls::Fix;
    use crate::heal::Signature;
    use brickraft_vocabulary::fop::TimeSpec;

    #[test]
    fn each_request_has_the_encoding_of_the_releases() {
        let (gfid, signature) = (Gfid([7; 16]), Signature { sum: 1, size: 2, mtime: TimeSpec::default() });
        let set =
            |gfid, name: &str, value: &[u8]| HealCall::SetXattr { gfid, name: name.to_owned().into(), value: Some(value.to_vec().into()) };
        let writes = [HealCall::Write { gfid, hole: Some((0, 4096)), extents: Vec::new() }];
        let repair = HealCall::Batch(vec![set(gfid, "trusted.brickraft.rewrite", &signature::encode(&signature)), writes[0].clone()]);
        let basic =
            [HealCall::Sums { gfid, offset: 0, end: 9 }, set(gfid, "user.a", b"b"), HealCall::Batch(vec![set(gfid, "user.a", b"b")])];
        let newer = [
            (Request::Blocks(gfid, BlockCall::Check(1..3)), HealCall::Sums { gfid, offset: 4097, end: 12288 }),
            (Request::Blocks(gfid, BlockCall::Fetch(0..0)), HealCall::Sums { gfid, offset: 2, end: 0 }),
            (Request::Blocks(gfid, BlockCall::Fix(Fix::Resize(5))), set(gfid, "trusted.brickraft.blocks", &[0, 5])),
            (Request::Repair(RepairCall { gfid, signature, writes: &writes }), repair),
            (Request::StoreCursor(b"here"), set(Gfid::ROOT, "trusted.brickraft.walk", b"here")),
        ];
        for (request, call) in newer.into_iter().chain(basic.iter().map(|call| (Request::Basic(call), call.clone()))) {
            assert_eq!(request.encode(), call);
            assert_eq!(Request::decode(&call), request);
        }
    }
}
