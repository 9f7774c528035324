//! What 0.3.0 used to decide on read leases for single objects.

use crate::fop::{Attr, FileKind, Fop, Gfid};
use crate::stripe::StripeOp;

/// The only object whose lease conflicts with a change. `None`: any object lease in its buckets may.
#[must_use]
pub fn sole_change(change: &Fop) -> Option<Gfid> {
    match change {
        Fop::Create { parent, gfid, .. }
        | Fop::MkNod { parent, gfid, .. }
        | Fop::MkDir { parent, gfid, .. }
        | Fop::Symlink { parent, gfid, .. } => (!parent.is_per_group()).then_some(*gfid),
        Fop::Write { gfid, .. }
        | Fop::Append { gfid }
        | Fop::Fallocate { gfid, .. }
        | Fop::SetAttr { gfid, .. }
        | Fop::Stripe { gfid, op: StripeOp::Commit { .. } } => Some(*gfid),
        _ => None,
    }
}

/// Whether an object can be leased, and all that its lease covers is the same in both sets of attributes.
#[must_use]
pub fn is_unchanged(before: &Attr, now: &Attr) -> bool {
    let permissions = |attr: &Attr| (attr.gfid, attr.mode, attr.uid, attr.gid);
    match now.kind {
        // A file without a name ends with its last close, which recalls nothing.
        FileKind::File => now.nlink > 0 && before == now,
        FileKind::Dir => !now.gfid.is_per_group() && permissions(before) == permissions(now),
        _ => false,
    }
}
