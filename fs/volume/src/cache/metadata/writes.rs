//! What the reply to a write still tells when other writes to the file overlap it in time.
//!
//! Its size and times may be outdated, but writes leave the mode and the owner alone. Those are all that is needed to defer the next
//! write. Otherwise an application that always has several writes in flight would never get back to deferring them.

use super::{Accuracy, MetadataCache};
use crate::cache::writeback::single;
use brickraft_driver as driver;
use brickraft_vocabulary::fop::{Attr, Fop, Gfid};
use brickraft_vocabulary::leases::Parts;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::stripe::StripeOp;

/// A write may clear these bits of the mode.
const SET_ID: u32 = 0o6000;

/// The file, if a request only writes to it.
pub(super) fn written_by(steps: &[Step]) -> Option<Gfid> {
    match *single(steps)?.0 {
        Fop::Write { gfid, .. } | Fop::Stripe { gfid, op: StripeOp::Commit { grows: true, .. } } => Some(gfid),
        _ => None,
    }
}

impl MetadataCache {
    /// As [`Self::touch`], for a write.
    pub(super) fn touch_for_write(&mut self, gfid: Gfid) -> u64 {
        self.as_write(gfid, |cache| cache.touch(gfid))
    }

    /// As [`Self::predict`], for a write.
    pub(crate) fn predict_write(&mut self, attr: Attr, accuracy: Accuracy) -> u64 {
        self.as_write(attr.gfid, |cache| cache.predict(attr, accuracy))
    }

    fn as_write(&mut self, gfid: Gfid, note: impl FnOnce(&mut Self) -> u64) -> u64 {
        let before = self.entry(gfid).changed_otherwise;
        let time = note(self);
        self.entry(gfid).changed_otherwise = before;
        time
    }

    /// Takes the permissions from the reply to a write that `began` then, if only other writes have overlapped it.
    pub(super) fn learn_permissions(&mut self, attr: &Attr, began: u64) {
        let gfid = attr.gfid;
        let had_only_writes = self.changing.get(&gfid) == self.writing.get(&gfid) && self.entry(gfid).changed_otherwise <= began;
        if had_only_writes && attr.mode & SET_ID == 0 && self.leases.covers(gfid, &Parts::PERMISSIONS, began) {
            let object = self.entry(gfid);
            (object.attr, object.accuracy, object.seen) = (Some(attr.clone()), Accuracy::Permissions, Some(driver::now()));
            (object.has_size, object.is_head_current) = (false, false);
        }
    }
}
