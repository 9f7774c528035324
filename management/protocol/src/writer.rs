//! Single writers: of the mounts of a directory that ask for it, only one at a time may write. Servers before 0.4.0 refuse the request.
//!
//! A [`Writer`] record names that mount's session. Another mount *challenges* it, and the writer, which polls its record, takes it again.
//! A writer that leaves a challenge unanswered for its timeout is *evicted*: all bricks refuse its session from then on. Each change is a
//! compare-and-swap, so a delayed request undoes nothing, and no clocks are compared.

use crate::internal::request::send;
use crate::protocol::AskError;
use crate::speaker::Speaker;
use brickraft_vocabulary::key::SessionKey;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// Part of the error of a mount whose challenge was answered.
pub const IN_USE: &str = "allows one writer, and is in use by";

/// The record `writer/<volume id>/<path>`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Writer {
    pub session: u64,
    /// Its host and mount point. A mount with the same name is its successor, and need not challenge it.
    pub name: String,
    /// How long it may take to answer a challenge.
    pub timeout_ms: u64,
    pub is_challenged: bool,
}

/// The record `evicted/<volume id>`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evicted {
    /// Oldest first.
    pub sessions: Vec<u64>,
    /// For each session, a hash of the directory to which its evictor was confined.
    pub tenants: Vec<u32>,
}

impl Evicted {
    /// Adds a session. Beyond `max`, the tenant with the most evictions loses its oldest, so that none can push out those of others.
    pub fn push(&mut self, session: u64, tenant: u32, max: usize) {
        self.tenants.resize(self.sessions.len(), 0);
        self.sessions.push(session);
        self.tenants.push(tenant);
        let mut counts = std::collections::BTreeMap::<u32, usize>::new();
        self.tenants.iter().for_each(|tenant| *counts.entry(*tenant).or_default() += 1);
        if let Some(oldest) = (0..self.tenants.len()).rev().max_by_key(|at| counts[&self.tenants[*at]]).filter(|_| self.tenants.len() > max)
        {
            self.sessions.remove(oldest);
            self.tenants.remove(oldest);
        }
    }
}

/// A change applies only if the record is still at `revision`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    Get,
    /// Becomes the writer if there is none, or answers a challenge.
    Take {
        revision: u64,
        name: String,
        timeout_ms: u64,
    },
    Challenge {
        revision: u64,
    },
    /// Removes the record. The writer is evicted, unless it asks itself.
    Remove {
        revision: u64,
    },
}

/// The answer: the state after the action, whether or not that applied.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct State {
    pub writer: Option<Writer>,
    /// Of the record; 0 without one.
    pub revision: u64,
    /// Whether the asking session was evicted.
    pub is_evicted: bool,
}

/// Encoded like an [`Ask`](crate::protocol::Ask). Whoever may mount the directory may send it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "ask", rename_all = "kebab-case")]
pub enum WriterRequest {
    /// `source` is `VOLUME[/DIRECTORY]`, and `key` that of the asking mount.
    Writer { source: String, key: Option<SessionKey>, action: Action },
}

impl WriterRequest {
    /// Sends it from a thread that may block.
    ///
    /// # Errors
    /// The server's refusal, or that it cannot be reached.
    pub fn send(&self, speaker: &Speaker, address: &str, timeout: Duration) -> Result<State, AskError> {
        send(self, speaker, address, timeout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_cannot_push_out_the_evictions_of_another() {
        let mut evicted = Evicted::default();
        (0..10).for_each(|session| evicted.push(session, u32::from(session > 0), 3));
        assert_eq!(evicted.sessions, [0, 8, 9]);
    }
}
