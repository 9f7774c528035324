//! `volume heal NAME split-brain source-brick`: the operator's choice among copies whose attributes or names are in doubt.

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError};
use crate::speaker::Speaker;
use brickraft_brick::replica::BrickId;
use serde::{Deserialize, Serialize};

/// Encoded like an [`Ask`](crate::protocol::Ask), and answered with a [`Remaining`]. It is repeated until nothing is left.
/// `path` selects one object, as `status` names it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the variants describe their fields")]
pub enum SourceRequest {
    /// `source` is `HOST:/DIR`.
    VolumeChooseSource { name: String, source: String, path: Option<String> },
    /// To the server of the group's primary.
    BrickChooseSource { primary: BrickId, source: BrickId, path: Option<String> },
}

/// What a group has still to settle.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Remaining {
    /// Those that are still in doubt.
    pub objects: usize,
    /// A group forgets what is in doubt when its epoch changes.
    pub epoch: u64,
}

impl SourceRequest {
    /// Sends it from a thread that may block.
    ///
    /// # Errors
    /// The server's refusal, or that it cannot be reached.
    pub fn send(&self, speaker: &Speaker, address: &str) -> Result<Remaining, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}
