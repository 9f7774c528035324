//! What stands in a normal log entry: a command, and who waits for its outcome.

use crate::kv::auth::Identity;
use crate::kv::types::Command;
use crate::types::NodeId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// postcard into a buffer of just its size, behind `room` zeros: growing one by and by cost 4% of the time under puts.
pub(super) fn encode_sized(value: &impl Serialize, room: usize) -> Result<Vec<u8>, postcard1::Error> {
    let bytes = postcard::serialized_size(value).map_err(|_| postcard1::Error::SerdeSerCustom)?;
    let mut out = Vec::with_capacity(room + bytes);
    out.resize(room, 0);
    postcard::to_extend(value, &mut out).map_err(|_| postcard1::Error::SerdeSerCustom)?;
    Ok(out)
}

/// Names one request in the whole cluster and over restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestId {
    /// The member that answers the client.
    pub origin: NodeId,
    /// Drawn at random at each start of the member, so that a replayed entry of its former life is not
    /// taken for one of this life's.
    pub session: u32,
    /// Counts the member's requests.
    pub number: u64,
}

impl RequestId {
    /// Of what the leader proposes by itself: leases that ran out.
    pub const NOBODY: Self = Self { origin: NodeId(0), session: 0, number: 0 };
}

/// The data of an [`EntryKind::Normal`](crate::types::EntryKind::Normal) entry, in postcard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Envelope {
    /// Who waits.
    pub request: RequestId,
    /// What to do.
    pub command: Command,
}

impl Envelope {
    /// The bytes of a log entry.
    ///
    /// # Errors
    /// What postcard says; plain data in memory has no reason to fail.
    pub fn encode(&self) -> Result<Bytes, postcard1::Error> {
        encode_sized(self, 0).map(Bytes::from)
    }

    /// Reads the bytes of a log entry; keys and values that are put lie in them.
    ///
    /// # Errors
    /// When they are no envelope: an entry of a newer version, or damage that every checksum missed.
    pub fn decode(data: &Bytes) -> Result<Self, postcard1::Error> {
        crate::shared::decode(data)
    }
}

/// What an entry does to a lease, if it succeeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LeaseChange {
    Grant(i64),
    Revoke(i64),
}

/// The beginning of a [`Command`]: the same variants in the same order.
#[derive(Deserialize)]
enum Head {
    Put,
    DeleteRange,
    Txn,
    Compact,
    LeaseGrant(i64),
    LeaseRevoke(i64),
    MemberAttributes,
    Alarm,
    Auth,
    /// The inner command follows.
    As(#[allow(dead_code, reason = "read to skip it")] Option<Identity>),
}

impl LeaseChange {
    /// Reads only the beginning of an encoded envelope.
    pub(super) fn of(data: &[u8]) -> Option<Self> {
        let ((_, mut head), rest) = postcard::take_from_bytes::<(RequestId, Head)>(data).ok()?;
        if let Head::As(_) = head {
            head = postcard::from_bytes(rest).ok()?;
        }
        match head {
            Head::LeaseGrant(id) => Some(Self::Grant(id)),
            Head::LeaseRevoke(id) => Some(Self::Revoke(id)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::types::{Keyspace, PutRequest};

    #[test]
    fn lease_changes_are_read_from_the_beginning_of_an_entry() {
        for (command, expected) in [
            (Command::LeaseGrant { id: -7, ttl_s: 5 }, Some(LeaseChange::Grant(-7))),
            (Command::LeaseRevoke { id: i64::MAX }, Some(LeaseChange::Revoke(i64::MAX))),
            (Command::Put(Keyspace::User, PutRequest { lease: 7, ..PutRequest::default() }), None),
        ] {
            for command in [command.clone(), Command::As { who: None, command: Box::new(command) }] {
                assert_eq!(LeaseChange::of(&Envelope { request: RequestId::NOBODY, command }.encode().unwrap()), expected);
            }
        }
    }
}
