//! Each newer [`Message`] as the payload of a `NeedConfig` with an epoch that no group reaches. Earlier releases ignore that, whereas an
//! unknown variant would make them close the connection.

use crate::replica::PeerMsg;
use crate::replica::message::{Announcement, Message};
use bytes::Bytes;

const ANNOUNCEMENT: u64 = u64::MAX;
const ORPHANS: u64 = u64::MAX - 1;

impl Message {
    pub fn encode(self) -> (PeerMsg, Bytes) {
        let (epoch, payload) = match self {
            Self::Replication(msg, payload) => return (msg, payload),
            Self::Announcement(all) => (ANNOUNCEMENT, postcard::to_vec(&(all.wants_answer, all.limits, all.features))),
            Self::Orphans(paging) => (ORPHANS, postcard::to_vec(&paging)),
        };
        (PeerMsg::NeedConfig { epoch }, payload.expect("plain data").into())
    }

    /// `None`: the payload is malformed.
    pub fn decode(msg: PeerMsg, payload: Bytes) -> Option<Self> {
        Some(match msg {
            PeerMsg::NeedConfig { epoch: ANNOUNCEMENT } => {
                // An earlier release sends no features, and a later one may append fields.
                let ((wants_answer, limits), rest) = postcard::take_from_bytes(&payload).ok()?;
                let features = postcard::take_from_bytes(rest).map_or(0, |(features, _)| features);
                Self::Announcement(Announcement { wants_answer, limits, features })
            }
            PeerMsg::NeedConfig { epoch: ORPHANS } => Self::Orphans(postcard::from_bytes(&payload).ok()?),
            msg => Self::Replication(msg, payload),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::message::Paging;
    use brickraft_vocabulary::fop::Gfid;

    fn need_config(epoch: u64, payload: &[u8]) -> (PeerMsg, Bytes) {
        (PeerMsg::NeedConfig { epoch }, payload.to_vec().into())
    }

    #[test]
    fn each_message_has_the_encoding_of_the_releases() {
        let announcement = |features| Message::Announcement(Announcement { wants_answer: true, limits: None, features });
        let request = Message::Orphans(Paging::Request { hash: Gfid([0; 16]), at: 0 });
        assert_eq!(announcement(7).encode(), need_config(u64::MAX, &[1, 0, 7]));
        assert_eq!(request.encode(), need_config(u64::MAX - 1, &[0; 18]));

        let again = |(msg, payload)| Message::decode(msg, payload).map(Message::encode);
        for same in [need_config(u64::MAX, &[1, 0, 7]), need_config(u64::MAX - 1, &[0; 18]), need_config(5, &[])] {
            assert_eq!(again(same.clone()), Some(same));
        }
        assert_eq!(again(need_config(u64::MAX, &[1, 0])), Some(announcement(0).encode()));
        assert_eq!(again(need_config(u64::MAX, &[1, 0, 7, 9])), Some(announcement(7).encode()));
        assert_eq!(again(need_config(u64::MAX - 1, &[9])), None);
    }
}
