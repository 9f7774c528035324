//! The connections on which members compare and refill their stores. Each has a member's greeting, one request, and its replies.

use super::{Addresses, MemberHello, Tls, Who, connect};
use crate::frame::{FrameReader, MAGIC, encode};
use crate::stream::Stream;
use brickraft_engine::member::repair::{Checks, Peers, Replies};
use brickraft_engine::types::NodeId;
use bytes::Bytes;
use std::io;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;

/// The first bytes of such a connection. The released [`crate::frame::Preface`] cannot get another variant.
pub(super) const PREFACE: [u8; 8] = {
    let mut preface = [9; 8];
    preface.split_at_mut(MAGIC.len()).0.copy_from_slice(&MAGIC);
    preface
};

/// Opens these connections for one member.
#[derive(Clone, Debug)]
pub struct RepairClient {
    who: Who,
    tls: Tls,
    addresses: watch::Receiver<Addresses>,
}

impl RepairClient {
    /// It reaches the members that are in `addresses` at the time.
    #[must_use]
    pub fn new(who: Who, tls: Tls, addresses: watch::Receiver<Addresses>) -> Self {
        Self { who, tls, addresses }
    }
}

/// A connection that a [`RepairClient`] has opened.
pub struct RepairReplies(FrameReader<Stream>);

impl Peers for RepairClient {
    type Replies = RepairReplies;

    async fn call(&self, to: NodeId, request: Bytes) -> io::Result<RepairReplies> {
        let address = self.addresses.borrow().get(&to).cloned().ok_or_else(|| io::Error::other("its address is unknown"))?;
        let mut stream = connect(&address, self.tls.told.as_ref()).await?;
        if let Some(connector) = self.tls.pool.as_ref().filter(|_| !address.tls).and_then(|pool| pool.towards(to.0)) {
            stream = connector.connect(&address.address, stream).await?;
        }
        let hello = MemberHello { cluster_id: self.who.cluster_id, from: self.who.id, to, kind: self.who.kind };
        let hello = postcard::to_vec(&hello).expect("plain data");
        stream.write_all(&[&PREFACE[..], &encode(0, &hello, 0), &encode(0, &request, 0)].concat()).await?;
        stream.flush().await?;
        Ok(RepairReplies(FrameReader::new(stream)))
    }
}

impl Replies for RepairReplies {
    async fn next(&mut self) -> io::Result<Bytes> {
        let closed =
            || io::Error::other("it has closed the connection: it has stopped, does not admit this member, or is older than 0.5.0");
        Ok(self.0.next().await?.ok_or_else(closed)?.head)
    }
}

/// Answers the request of a member that has been admitted.
pub(super) async fn answer(checks: &Checks<RepairClient>, request: &[u8], mut write: impl AsyncWrite + Unpin) -> io::Result<()> {
    let send = async |reply: Bytes| {
        write.write_all(&encode(0, &reply, 0)).await?;
        write.flush().await
    };
    checks.serve(request, send).await
}
