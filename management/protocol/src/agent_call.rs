//! Calls of a brick's [`Agent`](brickraft_migrate::Agent) in the management protocol.
//!
//! They carry file data, which would be slow to pass through JSON. So a request or an answer follows its JSON as it is, after a zero byte.

use crate::protocol::{ANSWER_TIMEOUT, Ask, AskError, call_as, decode};
use crate::speaker::Speaker;
use brickraft_engine::types::NodeId;
use brickraft_migrate::Poll;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Where a call goes.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Route {
    /// From a command to the agent on this host.
    To(String),
    /// From this server, with its ticket, to the receiver's agent.
    From(NodeId, [u8; 16]),
}

/// A request for an agent.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct AgentCall {
    /// Which agent.
    pub route: Route,
    /// The brick's directory.
    pub path: String,
    /// Random. A call that is repeated with the same ID asks for its result.
    pub id: u64,
    /// Opaque.
    #[serde(skip)]
    pub request: Bytes,
}

impl AgentCall {
    /// Sends it to the server at `address`, and blocks.
    pub fn send(self, speaker: &Speaker, address: &str) -> Result<Poll, AskError> {
        decode_answer(address, &call_as(speaker, address, &Ask::MigrationAgent { call: self }, ANSWER_TIMEOUT)?)
    }
}

#[doc(hidden)]
pub fn attach(json: &[u8], attachment: &[u8]) -> Vec<u8> {
    [json, &[0], attachment].concat()
}

/// The JSON, and the attachment if there is one.
#[doc(hidden)]
pub fn detach(message: &[u8]) -> (&[u8], &[u8]) {
    message.iter().position(|byte| *byte == 0).map_or((message, &[]), |at| (&message[..at], &message[at + 1..]))
}

/// The JSON has the progress of a call that is pending.
#[doc(hidden)]
pub fn encode_answer(answer: anyhow::Result<Poll>) -> Vec<u8> {
    let (result, attachment) = match answer {
        Ok(Poll::Pending(done)) => (Ok(Some(done)), Bytes::new()),
        Ok(Poll::Ready(answer)) => (Ok(None), answer),
        Err(e) => (Err(format!("{e:#}")), Bytes::new()),
    };
    attach(&serde_json::to_vec(&result).expect("plain data"), &attachment)
}

#[doc(hidden)]
pub fn decode_answer(address: &str, message: &Bytes) -> Result<Poll, AskError> {
    let (json, attachment) = detach(message);
    Ok(decode::<Option<u64>>(address, json)?.map_or_else(|| Poll::Ready(message.slice_ref(attachment)), Poll::Pending))
}
