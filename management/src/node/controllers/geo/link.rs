//! Calls to the other side of a session.

use super::side::Side;
use crate::geo::{Call, GeoRequest, Peer, Position, Session, attach, detach};
use crate::node::context::PEER_ANSWER;
use crate::node::context::platform::Channel;
use crate::protocol::{ANSWER_TIMEOUT, AskError, answer_within, decode};
use anyhow::{Error, Result, anyhow, ensure};
use bytes::Bytes;
use serde::de::DeserializeOwned;

/// A call gets more time for each part of this size in its attachment, since all lanes share the link.
const BYTES_PER_TIMEOUT: usize = 128 << 10;

/// A connection to one of its servers.
pub struct Link<'a> {
    side: &'a Side,
    peer: &'a Peer,
    address: String,
    channel: Box<dyn Channel + 'a>,
}

impl<'a> Link<'a> {
    pub async fn open(side: &'a Side, peer: &'a Peer, address: &str) -> Result<Self> {
        let credential = peer.credential.as_ref().map(|sealed| side.keys.unseal(sealed)).transpose()?;
        let channel = async { brickraft_driver::task::timeout(PEER_ANSWER, side.cx.network.channel(address.into(), credential)).await? };
        Ok(Self { side, peer, address: address.into(), channel: channel.await.map_err(|e: std::io::Error| anyhow!("{address}: {e}"))? })
    }

    /// Makes a call at the first server that accepts it.
    pub async fn reach(side: &'a Side, peer: &'a Peer, call: &Call) -> Result<(Self, Position)> {
        let mut addresses = side.servers();
        if peer.credential.is_some() {
            addresses = [&peer.address].into_iter().chain(peer.servers.iter().filter(|other| **other != peer.address)).cloned().collect();
        }
        let mut errors: Vec<Error> = Vec::new();
        for address in addresses {
            let attempt = async {
                let mut link = Self::open(side, peer, &address).await?;
                let theirs: Position = link.call(call.clone()).await?;
                ensure!(theirs.volume_id == peer.volume_id, "{peer} is not the volume with which the session was created");
                Ok((link, theirs))
            };
            match attempt.await {
                Ok(reached) => return Ok(reached),
                Err(e) => errors.push(e),
            }
        }
        // A refusal says more than a server that is down.
        Err(errors.into_iter().min_by_key(|e| !e.is::<AskError>()).unwrap_or_else(|| anyhow!("{peer} has no known server")))
    }

    /// Exchanges positions, and returns the record as it is after that.
    pub async fn greet(side: &'a Side, session: &'a Session) -> Result<(Self, Position, Session)> {
        let (link, theirs) = Self::reach(side, &session.peer, &Call::Hello(side.position(session))).await?;
        let session = side.update(&|session| session.meet(&theirs)).await?;
        Ok((link, theirs, session))
    }

    /// Opens another connection to the same server.
    pub fn another(&self) -> impl Future<Output = Result<Self>> + use<'a> {
        let (side, peer, address) = (self.side, self.peer, self.address.clone());
        async move { Self::open(side, peer, &address).await }
    }

    pub async fn call<T: DeserializeOwned>(&mut self, call: Call) -> Result<T> {
        Ok(self.call_with(call, &[]).await?.0)
    }

    pub async fn call_with<T: DeserializeOwned>(&mut self, call: Call, attachment: &[u8]) -> Result<(T, Bytes)> {
        let request = GeoRequest::GeoCall { volume: self.peer.volume.clone(), from: self.side.volume_id.clone(), call: call.into() };
        let request = attach(&serde_json::to_vec(&request)?, attachment);
        let timeout = ANSWER_TIMEOUT / 2 * (1 + (request.len() / BYTES_PER_TIMEOUT) as u32);
        let explain = |error| match error {
            // Their texts recommend flags of the command line.
            AskError::Unreachable { address, what } => anyhow!("{address}: {what}"),
            AskError::WrongPort { address } => anyhow!("{address}: the connection was closed"),
            refusal => Error::new(refusal).context(self.peer.to_string()),
        };
        let answer = answer_within(&self.address, timeout, self.channel.call(request)).await.map_err(explain)?;
        let (json, attachment) = detach(&answer);
        Ok((decode(&self.address, json).map_err(explain)?, answer.slice_ref(attachment)))
    }
}
