//! Members tell each other the addresses that they know, outside the log.
//!
//! A member takes its peers' addresses from its applied membership. One that missed a change of it (the leader has another URL now,
//! or is a new member) could never catch up by the log alone, because it must answer the leader to get the log. So each member
//! announces its addresses on every new connection and after every change, and a member that is behind uses them until it has
//! applied as much. Only a peer that was let in is believed: it could send log entries just as well.

use super::{Addresses, PeerAddress};
use crate::frame::Frame;
use brickraft_engine::member::{PeerMessage, SnapshotProgress};
use brickraft_engine::types::{Index, NodeId};
use serde::{Deserialize, Serialize};

/// Members that an announcement may name.
const MEMBERS_MAX: usize = 4096;

/// The members' addresses as of a log index. The default is older than every member's own.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    applied: Index,
    /// Id, `host:port`, and whether the URL is https.
    members: Vec<(NodeId, String, bool)>,
}

impl Announcement {
    pub fn new(applied: Index, addresses: &Addresses) -> Self {
        Self { applied, members: addresses.iter().map(|(id, at)| (*id, at.address.clone(), at.tls)).collect() }
    }

    /// It travels as the payload of a message without effect. Older releases ignore both.
    pub fn to_frame(&self) -> Frame {
        let carrier = PeerMessage::SnapshotAck { transfer: u64::MAX, ack: SnapshotProgress::Received(0) };
        let head = carrier.encode_behind(0).expect("plain data");
        Frame { id: 0, head: head.into(), payload: postcard::to_vec(self).expect("plain data").into() }
    }

    pub fn from_frame(frame: &Frame) -> Option<Self> {
        postcard::from_bytes(&frame.payload).ok().filter(|new: &Self| new.members.len() <= MEMBERS_MAX)
    }

    /// Keeps the later one of this and `new`, and neither if this member has `applied` as much itself. True: something changed.
    pub fn update(&mut self, new: Self, applied: Index) -> bool {
        let replaces = new.applied >= self.applied && new.applied > applied && new != *self;
        if replaces {
            *self = new;
        }
        self.expire(applied) || replaces
    }

    /// Forgets what is no newer than the member's own membership. True: there was something to forget.
    pub fn expire(&mut self, applied: Index) -> bool {
        self.applied <= applied && !std::mem::take(self).members.is_empty()
    }

    /// Whether it names `id`, and is newer than what the member has `applied`.
    pub fn admits(&self, id: NodeId, applied: Index) -> bool {
        self.applied > applied && self.members.iter().any(|(member, ..)| *member == id)
    }

    /// The member's `own` addresses, with the announced ones in their place or added.
    pub fn over(&self, mut own: Addresses) -> Addresses {
        own.extend(self.members.iter().map(|(id, address, tls)| (*id, PeerAddress { address: address.clone(), tls: *tls })));
        own
    }
}
