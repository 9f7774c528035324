//! The management requests that choose a volume's format level. Servers before 0.4.0 refuse them as unknown.

use crate::internal::request::send;
use crate::protocol::{ANSWER_TIMEOUT, AskError};
use crate::speaker::Speaker;
use brickraft_vocabulary::level::FormatLevel;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Encoded like an [`Ask`](crate::protocol::Ask).
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are the commands' arguments")]
pub enum LevelRequest {
    /// [`Ask::VolumeCreate`](crate::protocol::Ask::VolumeCreate) with a level.
    VolumeCreateAtLevel { name: String, replica: usize, bricks: Vec<String>, force: bool, level: FormatLevel },
    /// Raises a volume to `level`, or to the server's newest. The answer has `from`, `to` and `warning`.
    VolumeUpgrade { name: String, level: Option<FormatLevel>, force: bool, dry_run: bool },
}

impl LevelRequest {
    /// Sends it from a thread that may block.
    ///
    /// # Errors
    /// The server's refusal, or that it cannot be reached.
    pub fn send(&self, speaker: &Speaker, address: &str) -> Result<Value, AskError> {
        send(self, speaker, address, ANSWER_TIMEOUT)
    }
}
