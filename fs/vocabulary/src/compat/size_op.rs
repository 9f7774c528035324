//! A [`SizeOp`] is the payload of a released [`StripeOp`], which is harmless on servers of 0.3.0.

use crate::fop::{Fop, Gfid};
use crate::stripe::{SizeOp, StripeOp};

impl SizeOp {
    /// The operation on this file, and its payload.
    #[must_use]
    pub fn on(&self, file: Gfid) -> (Fop, Vec<u8>) {
        (self.carrier().on(file), postcard::to_vec(self).unwrap_or_default())
    }

    /// The request in the payload of `op`, if there is one.
    #[must_use]
    pub fn decode(op: &StripeOp, payload: &[u8]) -> Option<Self> {
        postcard::from_bytes::<Self>(payload).ok().filter(|request| request.carrier() == *op)
    }

    const fn carrier(&self) -> StripeOp {
        if matches!(self, Self::Checkpoint(_)) { StripeOp::SetHoles { id: 0, holes: 0 } } else { StripeOp::Seal }
    }
}
