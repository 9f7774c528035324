//! What members ask each other outside Raft: FORMAT.md, "Repair".

use crate::raft::Membership;
use crate::types::{Index, NodeId, Revision, Term};
use brickraft_driver::task::timeout;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::io;
use std::ops::RangeInclusive;
use std::time::Duration;

/// A peer that reads or sends nothing of a snapshot for so long is given up.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(30);
/// The same for a request that reads no data.
pub(super) const QUICK_REPLY_MAX: Duration = Duration::from_secs(3);

/// Carries requests to other members, which answer with [`super::Checks::serve`].
pub trait Peers {
    /// A connection.
    type Replies: Replies;

    /// Connects to a member, and sends it one request.
    fn call(&self, to: NodeId, request: Bytes) -> impl Future<Output = io::Result<Self::Replies>>;
}

/// The messages that answer one request, in order.
pub trait Replies {
    /// The end of the connection is an error.
    fn next(&mut self) -> impl Future<Output = io::Result<Bytes>>;
}

/// What members hash in order to compare it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Subject {
    /// What applying these entries has done.
    Outcomes(RangeInclusive<Index>),
    /// The keys and values at the revisions that the asker had after this entry.
    Content(Index, [Revision; 2]),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) enum Request {
    Term,
    Digest(Subject),
    /// A snapshot that includes this entry. `None`: one that includes an entry which is proposed after the request has arrived.
    Snapshot(Option<Index>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Reply {
    Refused(String),
    Term(Term),
    Digest(u64),
    /// The stream's chunks follow, and an empty message.
    Snapshot(Membership),
}

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    postcard::to_vec(message).expect("plain data").into()
}

/// Runs a step of an exchange for at most `limit`.
pub(super) async fn within<T>(limit: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, step).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Returns the first reply and the connection. A refusal is an error.
pub(super) async fn ask<P: Peers>(peers: &P, to: NodeId, request: &Request, limit: Duration) -> io::Result<(Reply, P::Replies)> {
    let mut replies = within(QUICK_REPLY_MAX, peers.call(to, encode(request))).await?;
    match postcard::from_bytes(&within(limit, replies.next()).await?).map_err(io::Error::other)? {
        Reply::Refused(why) => Err(io::Error::other(why)),
        reply => Ok((reply, replies)),
    }
}
