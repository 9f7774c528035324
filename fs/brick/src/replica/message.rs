//! All that a brick can send to another. [`crate::compat`] has the encodings.

use super::{BrickId, Cx, PeerMsg};
use crate::store::Limits;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A message between two bricks of a group.
pub(crate) enum Message {
    /// With its payload, which for a heal is a [`Request`](crate::heal::request::Request). That enum is released, so it cannot grow.
    Replication(PeerMsg, Bytes),
    Announcement(Announcement),
    Orphans(Paging),
}

/// What a brick and its file system can do.
#[derive(Clone, Copy)]
pub(crate) struct Announcement {
    pub wants_answer: bool,
    /// `None`: they could not be measured.
    pub limits: Option<Limits>,
    pub features: u64,
}

/// Transfers a long list of orphans, which is known by its hash.
#[derive(Serialize, Deserialize)]
pub(crate) enum Paging {
    Request { hash: Gfid, at: usize },
    Page { hash: Gfid, at: usize, gfids: Vec<Gfid>, is_last: bool },
}

impl Message {
    pub(super) fn send(self, cx: &mut Cx, to: BrickId) {
        let (msg, payload) = self.encode();
        cx.send_with(to, msg, payload);
    }
}
