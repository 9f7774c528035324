//! What clients ask a primary about snapshots. The queries need no lease, since their answers never change.
//!
//! A request is a single [`Inspect::Snapshots`] with a list of queries as its payload. The primary answers at least
//! the first. Every list is *at least once*: a page may repeat earlier items, or be empty although more follow. A [`Cursor`] stays usable
//! after a failover or a move; the list of that directory or bucket then starts again.

use super::{Cut, Object};
use crate::caller::Caller;
use crate::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, Reply};
use crate::internal::inspect::Inspect;
use crate::translator::Translator;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use std::time::Duration;

/// Queries in one request.
pub const QUERIES_MAX: usize = 256;
/// See [`Query::Pin`].
#[doc(hidden)]
pub const PIN_DURATION: Duration = Duration::from_secs(10);

/// The object that a name stands for.
pub type Target = (Gfid, FileKind);

/// A position in a list. Clients do not interpret it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// The primary that the cookie belongs to.
    pub primary: (u64, u64),
    /// The version that is being listed. Lists go from the newest to the oldest, which is the direction in which versions are merged.
    pub cut: Cut,
    /// The position in that version's directory.
    pub cookie: u64,
}

/// A question to the group that has its [subject](Self::subject). An object that is not in the snapshot gives `ENOENT`.
///
/// `Describe` and the queries about changes are refused to confined and squashed clients. Their `cuts` may end at [`Cut::LIVE`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the variants explain their fields")]
#[non_exhaustive]
pub enum Query {
    /// [`Answer::Reply`] to `Lookup`, `GetAttr`, `ReadLink`, `GetXattr`, `ListXattr`, `Lseek`, `Read`, `Open` or `StripeOp::Get`.
    ///
    /// A lookup gives [`Reply::Pointer`] if another group has the object. `Open` only checks permissions, and needs no release. `Read` and
    /// `Lseek` ignore the layout of a striped file: they see the head's own bytes.
    At(Cut, Fop),
    /// [`Answer::Entries`] of a directory.
    List { cut: Cut, dir: Gfid, cursor: Option<Cursor> },
    /// [`Answer::Snapshots`]: those that have this directory.
    Snapshots(Gfid),
    /// [`Answer::Object`].
    Describe(Cut, Gfid),
    /// [`Answer::Buckets`]: those of `first..=last` in which something has changed. The client's table must have all in one group.
    ChangedBuckets { cuts: Range<Cut>, first: Bucket, last: Bucket },
    /// [`Answer::Objects`]: those that may have changed or gone, chunks included. Newer objects are found by their names.
    ChangedObjects { cuts: Range<Cut>, bucket: Bucket, cursor: Option<Cursor> },
    /// [`Answer::Names`] of a directory that exists at the first cut.
    ChangedNames { cuts: Range<Cut>, dir: Gfid, cursor: Option<Cursor> },
    /// [`Answer::Ranges`] from `offset` on, of a file that exists or is retired at each of the cuts.
    ChangedRanges { cuts: Range<Cut>, gfid: Gfid, offset: u64 },
    /// [`Reply::Done`]. Asks geo-replication to keep a replaced round for another [`PIN_DURATION`]. Release 0.4.0 answers `EINVAL`.
    Pin(Cut),
}

/// The answer to a [`Query`]. A list comes with the position of its next page, unless it ends.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Answer {
    /// As for the live object.
    Reply(Reply),
    /// Names, with attributes unless another group has the object.
    Entries(Vec<(Bytes, Target, Option<Attr>)>, Option<Cursor>),
    /// Ready snapshots with their names and times, oldest first.
    Snapshots(Vec<(Cut, String, i64)>),
    /// Everything but names and data.
    Object(Box<Object>),
    /// Buckets in ascending order.
    Buckets(Vec<Bucket>, Option<Bucket>),
    /// Objects in any order.
    Objects(Vec<Gfid>, Option<Cursor>),
    /// Names that differ, each with its target at the first and at the second cut.
    Names(Vec<(Bytes, Option<Target>, Option<Target>)>, Option<Cursor>),
    /// Sorted byte ranges outside of which the content is equal. The last one may end at `u64::MAX`.
    Ranges(Vec<Range<u64>>, Option<u64>),
}

/// An answer with its payload.
pub type Answered = Result<(Answer, Bytes), Errno>;
/// The content of the response's [`Reply::Data`]: each answer with the length of its part of the payload.
pub type Answers = Vec<Result<(Answer, u32), Errno>>;

impl Query {
    /// A gfid in the bucket that it is about.
    #[must_use]
    pub fn subject(&self) -> Gfid {
        match *self {
            Self::At(
                _,
                Fop::Lookup { parent: gfid, .. }
                | Fop::GetAttr { gfid }
                | Fop::ReadLink { gfid }
                | Fop::GetXattr { gfid, .. }
                | Fop::ListXattr { gfid }
                | Fop::Lseek { gfid, .. }
                | Fop::Read { gfid, .. }
                | Fop::Open { gfid, .. }
                | Fop::Stripe { gfid, .. },
            )
            | Self::List { dir: gfid, .. }
            | Self::Snapshots(gfid)
            | Self::Describe(_, gfid)
            | Self::ChangedNames { dir: gfid, .. }
            | Self::ChangedRanges { gfid, .. } => gfid,
            Self::ChangedBuckets { first: bucket, .. } | Self::ChangedObjects { bucket, .. } => Gfid::placeholder(bucket),
            Self::At(..) | Self::Pin(_) => Gfid::ROOT,
        }
    }
}

/// Sends one request to a group, and returns the answers to one or more of the first `queries`.
///
/// # Errors
/// The request has failed as a whole; `EREMCHG` if the subject of the first query has moved.
pub fn ask(group: &(impl Translator + ?Sized), caller: &Caller, queries: &[&Query]) -> Result<Vec<Answered>, Errno> {
    let payload = postcard::to_vec(&queries[..queries.len().min(QUERIES_MAX)]).expect("plain data");
    let (reply, mut data) = group.call_as(caller, &Inspect::Snapshots.on(Gfid::FAR), &payload)?;
    let Reply::Data(answers) = reply else { return Err(Errno::EIO) };
    let answers: Answers = postcard::from_bytes(&answers).map_err(|_| Errno::EIO)?;
    if !(1..=queries.len()).contains(&answers.len()) || answers.iter().flatten().map(|(_, len)| *len as usize).sum::<usize>() != data.len()
    {
        return Err(Errno::EIO);
    }
    Ok(answers.into_iter().map(|answer| answer.map(|(answer, len)| (answer, data.split_to(len as usize)))).collect())
}
