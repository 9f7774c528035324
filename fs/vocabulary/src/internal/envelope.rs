//! All that a mount or a server's client can ask of a brick on a connection for requests.
//!
//! The head of a frame is a sequence of [tagged](Tagged) parts, which may end with a released [`ClientMessage`]. A new kind of request gets
//! a tag and a variant of [`Request`]. It is sent only to a brick that has the feature, since an older one hangs up.

use crate::caller::User;
use crate::fop::Fop;
use crate::leases::LeaseRequest;
use crate::session::{Conditions, SessionRequest, Tagged};
use crate::steps::Step;
use crate::user_groups;
use crate::volume::Through;
use crate::wire::{Behind, ClientMessage, NoAtime};

/// A decoded head.
#[derive(Debug, PartialEq, Eq)]
pub enum Request<'a> {
    /// States the mount's protocol, and asks for the brick's.
    Negotiate { version: u32, features: u64 },
    /// Renews or releases a grant, or reports to the operator; from format level 5.
    Session(SessionRequest),
    /// Below level 5: renews the lease on the whole group.
    RenewExclusive,
    /// Below level 5: the same, or else renews the leases on objects.
    RenewLeases,
    /// Ends the session.
    Goodbye,
    /// A file operation. Beside the system calls, that can be an [`Inspect`](super::inspect::Inspect) or a
    /// [`SizeOp`](crate::stripe::SizeOp).
    Operation(Envelope<'a>, Through, Fop),
    /// File operations and requests for leases in order, up to the first that is refused; or [pieces](crate::copy::Piece) of a copy.
    Compound(Envelope<'a>, Vec<Step>),
    /// Deferred operations that are executed only if the compound before them was.
    Pipelined(Envelope<'a>, Vec<Step>),
}

/// An operation's position in its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    /// Its number, from 1. Further steps follow it.
    pub op: u64,
    /// All operations up to this one have been answered.
    pub acked: u64,
    /// It may have been sent before.
    pub retry: bool,
    /// The group's epoch as the mount knows it.
    pub epoch: u64,
}

impl Position {
    /// The position of a compound's step.
    #[must_use]
    pub const fn step(self, index: usize) -> Self {
        Self { op: self.op.saturating_add(index as u64), ..self }
    }
}

/// What a request carries beside its operations.
#[derive(Debug, PartialEq, Eq)]
pub struct Envelope<'a> {
    pub position: Position,
    /// `None`: a mount of 0.1.0.
    pub user: Option<User>,
    pub no_atime: NoAtime,
    pub leases: Option<LeaseRequest>,
    pub conditions: Conditions,
    /// The head from the released message on.
    message: &'a [u8],
}

impl Envelope<'_> {
    /// The user's supplementary groups. Only a brick that squashes users needs them, so they are decoded on demand.
    pub fn groups(&self) -> Option<Vec<u32>> {
        user_groups::decode(self.message)
    }
}

impl<'a> Request<'a> {
    /// # Errors
    /// The head is malformed, or is of a kind that this release does not know.
    pub fn decode(head: &'a [u8]) -> Result<Self, postcard1::Error> {
        if let (Some(request), _) = SessionRequest::split(head)? {
            return Ok(Self::Session(request));
        }
        let (conditions, head) = Conditions::split(head)?;
        let (leases, head) = LeaseRequest::decode(head)?;
        let (message, Behind { hold, user }, no_atime) = ClientMessage::read_with(head)?;
        let envelope = |position| Envelope { position, user, no_atime, leases, conditions: conditions.unwrap_or_default(), message: head };
        Ok(match message {
            ClientMessage::Session { version, features } => Self::Negotiate { version, features },
            ClientMessage::Alone => Self::RenewExclusive,
            ClientMessage::Here => Self::RenewLeases,
            ClientMessage::Goodbye => Self::Goodbye,
            ClientMessage::Op { op, acked, retry, epoch, fence, fop } => {
                Self::Operation(envelope(Position { op, acked, retry, epoch }), Through { fence, hold }, fop)
            }
            ClientMessage::Several { first, acked, retry, epoch, steps } => {
                Self::Compound(envelope(Position { op: first, acked, retry, epoch }), steps)
            }
            ClientMessage::Following { first, acked, epoch, steps } => {
                Self::Pipelined(envelope(Position { op: first, acked, retry: false, epoch }), steps)
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_of_a_head_reaches_the_envelope() {
        let (conditions, leases) =
            (Conditions { deadline: None, replay_of: Some(2) }, LeaseRequest { is_optional: true, ..Default::default() });
        let (user, no_atime, steps) = (User { uid: 5, gid: 6 }, NoAtime { files: true, dirs: false }, vec![Step::plain(Fop::StatFs)]);
        let message = ClientMessage::Several { first: 9, acked: 7, retry: true, epoch: 3, steps: steps.clone() };
        let head = [conditions.encode(), leases.encode(), user_groups::encode(&message, 0, user, no_atime, &[0, 4])].concat();
        let Ok(Request::Compound(envelope, decoded)) = Request::decode(&head) else { panic!("a compound") };
        assert_eq!((envelope.position, decoded), (Position { op: 9, acked: 7, retry: true, epoch: 3 }, steps));
        assert_eq!((envelope.user, envelope.no_atime, envelope.groups()), (Some(user), no_atime, Some(vec![0, 4])));
        assert_eq!((envelope.conditions, envelope.leases), (conditions, Some(leases)));
    }

    #[test]
    fn a_tag_selects_its_request_and_an_unknown_one_is_refused() {
        assert_eq!(Request::decode(&SessionRequest::Clock.encode()), Ok(Request::Session(SessionRequest::Clock)));
        assert_eq!(Request::decode(&ClientMessage::Goodbye.encode(Behind::default())), Ok(Request::Goodbye));
        for head in [&[][..], &[0x7f], &Conditions::default().encode()] {
            assert!(Request::decode(head).is_err(), "{head:?}");
        }
    }
}
