//! How leases travel (FORMAT.md, "brick protocol"). A request or notice begins with a tag that no released message has, and the
//! [`LeaseReply`] follows the outcomes of a compound request.

use super::{RANGES_MAX, Rights};
use crate::fop::Gfid;
use crate::wire::{LEASE, STILL_CACHED};
use brickraft_driver::compat::decode_error;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;

/// A feature: the server takes a [`LeaseRequest`].
pub const SPLIT_LEASES: u64 = 1 << 16;
/// Objects that one request may ask for in advance.
pub const WANTED_MAX: usize = 1024;
const TAG: u8 = 0x40;

/// Precedes a compound request, and asks for leases on what it shows and changes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseRequest {
    /// Further rights that the mount expects to need. They are not taken from a mount that is writing the object.
    pub wanted: Vec<(Gfid, Rights)>,
    /// They are not taken from any mount.
    pub is_optional: bool,
    /// The range of a striped file for which its layout is fetched, or which is committed. The file's size and times are not needed.
    pub range: Option<Range<u64>>,
}

/// Follows the outcomes, as an `Option`. A retried request gets none, because its outcomes may be old.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseReply {
    /// No other mount has changed these parts since the request began to run.
    pub granted: Vec<(Gfid, Rights)>,
    /// See [`Footprint::unlinked`](super::Footprint::unlinked).
    pub unlinked: Vec<Gfid>,
    /// The object and the host for whose lease the request has waited, and for how long.
    pub waited: Option<(Gfid, String, Duration)>,
}

/// One entry of a notice that recalls rights. Whole buckets are recalled by [`Notice::GiveBack`](crate::wire::Notice::GiveBack).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Recall {
    /// The object.
    pub gfid: Gfid,
    /// The rights to give up.
    pub rights: Rights,
    /// The host that waits for them; `None`: they were unused.
    pub host: Option<String>,
}

fn encode(message: &impl Serialize) -> Vec<u8> {
    crate::wire::append(message, vec![TAG])
}

fn decode<T: DeserializeOwned>(head: &[u8]) -> Result<(Option<T>, &[u8]), postcard1::Error> {
    let Some(tagged) = head.strip_prefix(&[TAG]) else { return Ok((None, head)) };
    postcard::take_from_bytes(tagged).map(|(message, rest)| (Some(message), rest)).map_err(decode_error)
}

impl LeaseRequest {
    /// A request for these rights in advance.
    #[must_use]
    pub fn wanting(wanted: Vec<(Gfid, Rights)>) -> Self {
        Self { wanted, ..Self::default() }
    }

    /// The start of a request's head.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Splits a request's head.
    ///
    /// # Errors
    /// The lease request is malformed, or asks for too much.
    pub fn decode(head: &[u8]) -> Result<(Option<Self>, &[u8]), postcard1::Error> {
        let (request, rest) = decode::<Self>(head)?;
        let wanted = request.as_ref().map_or(&[][..], |request| &request.wanted);
        // A request about one object may name its next records.
        let ranges_max = if wanted.len() == 1 { RANGES_MAX } else { 1 };
        let is_simple = |Rights { read, write }: &Rights| {
            read.is_valid() && write.is_valid() && read.ranges().len() <= 1 && write.ranges().len() <= ranges_max
        };
        let is_valid = wanted.len() <= WANTED_MAX && wanted.iter().all(|(_, rights)| is_simple(rights));
        if is_valid { Ok((request, rest)) } else { Err(postcard1::Error::DeserializeBadEncoding) }
    }
}

impl Recall {
    /// The head of a notice.
    #[must_use]
    pub fn encode(recalls: &[Self]) -> Vec<u8> {
        encode(&recalls)
    }

    /// `None`: it is another notice.
    #[must_use]
    pub fn decode(head: &[u8]) -> Option<Vec<Self>> {
        decode(head).ok()?.0
    }

    /// The answer that returns leases whose data the kernel may use for so much longer: one time for each object, or one for all.
    #[must_use]
    pub fn encode_answer(cached: &[Duration]) -> Vec<u8> {
        let ms: Vec<u16> = cached.iter().map(|time| time.as_micros().div_ceil(1000).try_into().unwrap_or(u16::MAX)).collect();
        match ms[..] {
            _ if ms.iter().all(|ms| *ms == 0) => Vec::new(),
            // Servers of 0.3.0 read the first of these bytes.
            [ms] => [STILL_CACHED].into_iter().chain((0..ms).step_by(255).map(|done| (ms - done).min(255) as u8)).collect(),
            _ => encode(&ms),
        }
    }

    /// Reads those times, up to about a second.
    #[must_use]
    pub fn decode_answer(head: &[u8]) -> Vec<Duration> {
        let ms: Vec<u16> = match *head {
            [STILL_CACHED, ref shares @ ..] => vec![shares.iter().take(4).copied().map(u16::from).sum()],
            _ => decode(head).ok().and_then(|(ms, _)| ms).unwrap_or_default(),
        };
        ms.into_iter().map(|ms| Duration::from_millis(ms.into()).min(3 * LEASE)).collect()
    }
}
