//! The management requests that choose a volume's format level. Servers before 0.4.0 refuse them as unknown.

use crate::protocol::{ANSWER_TIMEOUT, Ask, AskError, call_encoded, decode, within_frame};
use crate::speaker::Speaker;
use brickraft_vocabulary::level::FormatLevel;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Encoded like an [`Ask`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are the commands' arguments")]
pub enum LevelRequest {
    /// [`Ask::VolumeCreate`] with a level.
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
        let request = serde_json::to_vec(self).map_err(|e| e.to_string()).and_then(|json| within_frame("request", json));
        decode(address, &call_encoded(speaker, address, &request.map_err(AskError::Refused)?, ANSWER_TIMEOUT)?)
    }

    /// A request that is permitted exactly when this one is.
    #[doc(hidden)]
    pub fn checked_as(&self) -> Ask {
        match self.clone() {
            Self::VolumeCreateAtLevel { name, replica, bricks, force, .. } => Ask::VolumeCreate { name, replica, bricks, force },
            Self::VolumeUpgrade { name, .. } => Ask::VolumeSet { name, options: Vec::new() },
        }
    }
}
