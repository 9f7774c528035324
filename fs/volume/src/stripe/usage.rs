//! `st_blocks` of a striped file. A stat asks no chunk: an extent counts as full, except for the holes that its last writer has recorded.
//!
//! The size of a torn file ([`super::loss`]) is corrected in the same pass.

use super::{Stripe, lock};
use crate::support::timeouts::OPTIONAL;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, StripeOp};
use brickraft_vocabulary::translator::Translator;

/// A smaller difference is not worth a change of the layout, unless the extent is nearly empty.
const TOLERANCE_BYTES: u64 = 64 << 10;

impl<V: Translator> Stripe<V> {
    /// Corrects all attributes in a reply. It fails only with [`ELSEWHERE`].
    pub(super) fn correct_attrs(&self, caller: &Caller, reply: &mut Reply) -> Result<(), Errno> {
        let correct = |attr: &mut Attr| {
            // A head is sparse, or has a reservation that may go on in chunks.
            let (size, space) = (attr.size, attr.blocks.saturating_mul(512));
            let may_be_head =
                attr.kind == FileKind::File && size.max(space) >= HEAD_BYTES_MIN && (space < size || space - size > TOLERANCE_BYTES);
            match (may_be_head && self.is_active()).then(|| self.groups.chunks.sized_head(caller, attr.gfid)) {
                Some(Ok(head)) => {
                    attr.size = self.torn_size(caller, &head)?.map_or(size, |intact| size.min(intact));
                    head.layout.add_blocks(attr);
                }
                Some(Err(ELSEWHERE)) => return Err(ELSEWHERE),
                // Without its layout nobody can tell that the file has no data.
                Some(Err(_)) => attr.blocks = attr.blocks.max(1),
                None => {}
            }
            Ok(())
        };
        match reply {
            Reply::Attr(attr) => correct(attr),
            Reply::Entries { entries, .. } => entries.iter_mut().filter_map(|entry| entry.attr.as_mut()).try_for_each(correct),
            _ => Ok(()),
        }
    }

    /// The same for an operation that must not be repeated on another thread.
    pub(super) fn with_blocks(&self, caller: &Caller, mut outcome: Outcome) -> Outcome {
        if outcome.as_mut().is_ok_and(|(reply, _)| self.correct_attrs(caller, reply).is_err()) {
            caller.answered_under(None);
        }
        outcome
    }

    /// Measures the chunks of a file, and records the result in its layout.
    pub(super) fn count_holes(&self, caller: &Caller, file: Gfid) {
        let space = |gfid| match self.groups.call_as(caller, &Fop::GetAttr { gfid }, &[])?.0 {
            Reply::Attr(attr) => Ok(attr.blocks * 512),
            _ => Err(Errno::EIO),
        };
        let count = || {
            let head = self.groups.chunks.head(caller, file)?;
            for extent in head.layout.live() {
                let used = extent.chunks().map(space).sum::<Result<u64, Errno>>()?;
                let holes = extent.covered(head.attr.size).wrapping_sub(used).cast_signed();
                if holes.abs_diff(extent.holes) > TOLERANCE_BYTES.min(used / 2) {
                    self.groups.call_as(caller, &StripeOp::SetHoles { id: extent.id, holes }.on(file), &[])?;
                }
            }
            Ok::<(), Errno>(())
        };
        let state = self.state(file);
        lock(&state).has_new_holes = false;
        if caller.within(OPTIONAL, count).is_err() {
            lock(&state).has_new_holes = true;
        }
    }
}
