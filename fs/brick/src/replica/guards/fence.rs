//! Fencing tokens: a client whose lock has passed to another one can no longer change the file.
//!
//! A file's fence is a number in an extended attribute, so it is replicated and healed like any other. It only rises. An
//! operation that goes through a handle with a token is refused when the fence is above the token. The primary looks when
//! the operation's turn has come, in the one order that all operations on the file have: a write that was late on its
//! way cannot slip in behind a higher fence. (M. Kleppmann, "How to do distributed locking", 2016, has the reasoning.)

use super::{Admission, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply, TimeSpec, XATTR_FENCE};
use brickraft_vocabulary::internal::effects::{Change, Effects, Query};
use brickraft_vocabulary::pointer::Pointer;
use brickraft_vocabulary::steps::ExpectedOwner;
use brickraft_vocabulary::stripe::StripeOp;
use bytes::Bytes;

/// The time of the deferred operations with which an applier restores, clones or receives a snapshot. The brick's server refuses it from
/// other sessions. An applier copies fences, layouts and labels as they are, and is exempt from quotas.
pub const APPLIER_TIME: TimeSpec = TimeSpec { sec: -4, nsec: 0 };

pub fn is_applier(r: &ClientRequest) -> bool {
    r.time == Some(APPLIER_TIME)
}

/// Parses a fence's decimal number.
fn parse(value: &[u8]) -> Option<u64> {
    let digits = (1..=20).contains(&value.len()) && value.iter().all(u8::is_ascii_digit);
    digits.then(|| std::str::from_utf8(value).ok()?.parse().ok()).flatten()
}

/// The file that an operation through a handle changes.
const fn file_of(fop: &Fop) -> Option<Gfid> {
    match fop.effects() {
        Effects::Change(gfid, change) => match change {
            Change::Write(_) | Change::Append | Change::Allocate { .. } => Some(gfid),
            Change::Attributes(_) | Change::Resize(..) | Change::Layout(_) => Some(gfid),
            Change::Xattr(..) | Change::Project => None,
        },
        // A mount asks the head before it changes a chunk.
        Effects::Query(gfid, Query::Layout(_)) => Some(gfid),
        _ => None,
    }
}

pub struct Fence;

impl Guard for Fence {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        check_owner(cx, r).and_then(|()| check_pointer(cx, r)).and_then(|()| check_token(cx, r)).map_err(ReplicaError::Errno)
    }

    fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        matches!(r.fop, Fop::Stripe { op: StripeOp::Authorize, .. }).then(|| check_token(cx, r).map(|()| Reply::Done))
    }
}

/// Refuses an outdated token, and a change that would lower the fence.
fn check_token(cx: &mut Cx, r: &ClientRequest) -> Result<(), Errno> {
    match &r.fop {
        _ if is_applier(r) => Ok(()),
        Fop::SetXattr { gfid, name, value, .. } if name.as_ref() == XATTR_FENCE => {
            let token = parse(value).filter(|&token| token != 0).ok_or(Errno::EINVAL)?;
            if token < fence(cx, *gfid)? { Err(Errno::ESTALE) } else { Ok(()) }
        }
        Fop::RemoveXattr { name, .. } if name.as_ref() == XATTR_FENCE => Err(Errno::EPERM),
        fop if r.fence != 0 => match file_of(fop) {
            Some(gfid) if fence(cx, gfid)? > r.fence => Err(Errno::ESTALE),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

/// Enforces the request's [`ExpectedOwner`], if it has one.
fn check_owner(cx: &mut Cx, r: &ClientRequest) -> Result<(), Errno> {
    let (Fop::SetAttr { gfid, .. } | Fop::SetXattr { gfid, .. } | Fop::RemoveXattr { gfid, .. }) = r.fop else { return Ok(()) };
    let Some(owner) = ExpectedOwner::decode(&r.payload) else { return Ok(()) };
    match cx.store.query(&Fop::GetAttr { gfid })? {
        Reply::Attr(attr) if owner.matches(&attr) => Ok(()),
        _ => Err(Errno::ESTALE),
    }
}

/// A mount that removes a pointer because it leads nowhere sends its text. A repair may have corrected that since.
fn check_pointer(cx: &mut Cx, r: &ClientRequest) -> Result<(), Errno> {
    let (Fop::Leave { gfid, .. }, Some(_)) = (&r.fop, Pointer::parse(&r.payload)) else { return Ok(()) };
    if cx.store.query(&Fop::ReadLink { gfid: *gfid })? == Reply::Data(r.payload.clone()) { Ok(()) } else { Err(Errno::ENOENT) }
}

/// The file's fence; 0 where it has none, or where there is no such file: the operation itself finds that out.
fn fence(cx: &mut Cx, gfid: Gfid) -> Result<u64, Errno> {
    match cx.store.query(&Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_FENCE) }) {
        Ok(Reply::Data(value)) => Ok(parse(&value).unwrap_or(0)),
        Ok(_) | Err(Errno::ENODATA | Errno::ENOENT) => Ok(0),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fence_is_a_plain_number() {
        assert_eq!((parse(b"0"), parse(b"18446744073709551615")), (Some(0), Some(u64::MAX)));
        for wrong in [&b""[..], b"-1", b"+1", b" 1", b"1\n", b"0x1", b"18446744073709551616", b"000000000000000000001"] {
            assert_eq!(parse(wrong), None, "{wrong:?}");
        }
    }
}
