//! Layouts of striped files under a lease: they are cached, and commits are deferred like the writes that they stand for.

use super::State;
use super::clock::next_ctime;
use super::predict::plain;
use crate::cache::metadata::Accuracy;
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::fop::{Attr, Gfid, Reply};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::stripe::{ChunkSizes, HEAD_BYTES_MIN, Head, Layout, SizeOp, StripeOp, UNIT, is_chunk};

impl State {
    fn layout(&self, gfid: Gfid) -> Option<&(Layout, u64)> {
        self.cache.object(gfid)?.layout.as_ref()
    }

    /// Whether a write of `len` bytes (without an offset: at the end) touches no extent. `None`: the layout is needed to tell.
    pub(super) fn misses_extents(&self, attr: &Attr, offset: Option<u64>, len: usize) -> Option<bool> {
        let start = offset.unwrap_or(attr.size);
        let end = start.saturating_add(len as u64);
        Some(end <= HEAD_BYTES_MIN || is_chunk(attr.gfid) || !self.layout(attr.gfid)?.0.overlaps(start, end))
    }

    /// Answers from the cache, if that is possible.
    pub(super) fn stripe_op(
        &mut self,
        caller: &Caller,
        gfid: Gfid,
        op: &StripeOp,
        payload: &[u8],
        alone: Option<Alone>,
    ) -> Option<Outcome> {
        let (attr, (layout, generation)) = (self.cache.attr(gfid, Accuracy::Permissions)?, self.layout(gfid)?);
        let (accuracy, is_current) = (self.cache.accuracy(gfid).min(Accuracy::Predicted), self.cache.object(gfid)?.is_head_current);
        match *op {
            StripeOp::Get if caller.range().map_or(is_current, |range| self.cache.leases_content(gfid, range)) => {
                caller.answered_under(alone);
                let head =
                    Head { attr: attr.clone(), layout: layout.clone(), is_deleted: false, generation: is_current.then_some(*generation) };
                Some(Ok((Reply::Head(Box::new(head)), self.cache.object(gfid)?.chunk_sizes.clone())))
            }
            // It can then share a request with the fsync that follows, and the layout stays cached.
            StripeOp::SetHoles { .. } if is_current && self.queue.has_room(payload.len()) => {
                let SizeOp::Checkpoint(report) = SizeOp::decode(op, payload)? else { return None };
                let mut sizes = ChunkSizes::decode(&self.cache.object(gfid)?.chunk_sizes).ok()?;
                sizes.record_checkpoint(layout, attr.size, &report);
                // To applications it is no change, so they keep seeing the same ctime.
                let (attr, time) = (self.cache.shown(attr), self.clock.now()?);
                let changed = self.cache.predict(attr.clone(), accuracy);
                self.cache.learn_chunk_sizes(gfid, &sizes.encode());
                self.defer(caller, op.clone().on(gfid), payload, time, changed);
                Some(plain(Reply::Attr(attr)))
            }
            StripeOp::Commit { id, end, grows: true } if layout.reaches(id, end) && self.queue.has_room(0) => {
                let (attr, time) = (attr.clone(), self.clock.now()?);
                // The primary learns from a commit which chunk has grown, so each new unit needs its own.
                let starts_unit = end.div_ceil(UNIT) > attr.size.div_ceil(UNIT);
                let stays_synced = end <= attr.size && self.cache.object(gfid)?.is_synced;
                let attr = Attr { size: attr.size.max(end), mtime: time, ctime: next_ctime(&attr, time), ..attr };
                let changed = self.cache.predict_write(attr.clone(), accuracy);
                if stays_synced {
                    self.cache.learn_synced(gfid, changed);
                }
                if starts_unit || !self.queue.merge_commit(gfid, (id, end), (super::queue::Author::of(caller), time), changed) {
                    self.defer(caller, op.clone().on(gfid), &[], time, changed);
                }
                caller.answered_under(None);
                Some(plain(Reply::Attr(attr)))
            }
            _ => None,
        }
    }
}
