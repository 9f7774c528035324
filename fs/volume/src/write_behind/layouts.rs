//! Layouts of striped files under a lease: they are cached, and commits are deferred like the writes that they stand for.

use super::State;
use super::cache::Sure;
use super::clock::next_ctime;
use super::foresee::plain;
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::fop::{Attr, Gfid, Reply};
use brickraft_vocabulary::steps::Outcome;
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, Head, Layout, StripeOp, is_chunk};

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
    pub(super) fn stripe_op(&mut self, caller: &Caller, gfid: Gfid, op: &StripeOp, alone: Option<Alone>) -> Option<Outcome> {
        let (attr, (layout, generation)) = (self.cache.attr(gfid, Sure::Roughly)?, self.layout(gfid)?);
        match *op {
            StripeOp::Get => {
                caller.answered_under(alone);
                let head = Head { attr: attr.clone(), layout: layout.clone(), is_deleted: false, generation: Some(*generation) };
                Some(plain(Reply::Head(Box::new(head))))
            }
            StripeOp::Commit { id, end, grows: true }
                if layout.reaches(id, end) && self.cache.writes(&[gfid]) && self.queue.has_room(0) =>
            {
                let attr = attr.clone();
                let (time, sure) =
                    (self.clock.now()?, if self.cache.attr(gfid, Sure::Nearly).is_some() { Sure::Nearly } else { Sure::Roughly });
                let attr = Attr { size: attr.size.max(end), mtime: time, ctime: next_ctime(&attr, time), ..attr };
                let changed = self.cache.foresee(attr.clone(), sure);
                if !self.queue.merge_commit(gfid, (id, end), (caller.user(), time), changed) {
                    self.defer(caller, op.clone().on(gfid), &[], time, changed);
                }
                caller.answered_under(None);
                Some(plain(Reply::Attr(attr)))
            }
            _ => None,
        }
    }
}
