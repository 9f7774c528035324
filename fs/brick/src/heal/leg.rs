//! One leg of a heal or a scrub of everything ([`brickraft_vocabulary::walk`]).
//!
//! A leg first lists the local brick to choose its end, and then covers that range of gfids on both bricks.

use super::calls::HealCall;
use super::cx::Cx;
use super::healer::HealPlan;
use super::loss::Restored;
use super::request::Request;
use super::wire::{self, Side};
use super::work::Lister;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use brickraft_vocabulary::walk::{Estimate, LEG_OBJECTS, Walker};
use bytes::Bytes;
use std::sync::{Arc, OnceLock};

/// A leg ends at this weight: one for each object, and one for each MiB. Tests have many short legs.
const WEIGHT_MAX: u64 = if cfg!(test) { 8 } else { LEG_OBJECTS };
const BLOCKS_PER_MIB: u64 = 2048;

/// A range of gfids. The default has all.
#[derive(Clone, Copy, Default)]
pub(super) struct Span {
    pub after: Option<Gfid>,
    pub last: Option<Gfid>,
}

impl Span {
    /// Whether the object is left to a later leg.
    pub fn ends_before(self, gfid: Gfid) -> bool {
        self.last.is_some_and(|last| last < gfid)
    }

    /// Whether the object is in this range.
    pub fn contains(self, gfid: Gfid) -> bool {
        self.after < Some(gfid) && !self.ends_before(gfid)
    }

    /// Drops the bounds that lie in other buckets.
    pub fn within(self, bucket: Bucket) -> Self {
        let [after, last] = [self.after, self.last].map(|bound| bound.filter(|gfid| gfid.bucket() == bucket));
        Self { after, last }
    }
}

/// Clones share their end, so they cover the same range.
#[derive(Clone)]
pub(crate) struct Leg {
    pub start: Walker,
    /// What the other brick must store to resume at `start`. It arrives before any other call of the leg.
    pub record: Option<Bytes>,
    began: Time,
    weight_max: u64,
    end: Arc<OnceLock<Walker>>,
    restored: Restored,
}

impl Leg {
    pub fn new(start: Walker, now: Time) -> Self {
        Self { start, record: None, began: now, weight_max: WEIGHT_MAX, end: Arc::default(), restored: Restored::default() }
    }

    /// The following leg, once this one has finished.
    pub fn next(&self, now: Time) -> Self {
        Self { restored: self.restored.clone(), ..Self::new(self.end(now), now) }
    }

    /// A leg from the same start to the end of the pass.
    pub fn extended(&self) -> Self {
        Self { weight_max: u64::MAX, restored: self.restored.clone(), ..Self::new(self.start, self.began) }
    }

    /// The start of the next leg, once this one has finished.
    pub fn end(&self, now: Time) -> Walker {
        let mut end = self.end.get().copied().unwrap_or(self.start);
        end.elapsed = self.start.elapsed.saturating_add(now.since(self.began));
        end
    }

    /// The progress of the whole pass when this leg has compared `objects`.
    pub fn estimate(&self, now: Time, objects: u64) -> Estimate {
        let end = self.end(now).estimate();
        Estimate::new(self.start.estimate().done.saturating_add(objects).min(end.done), end.total, end.elapsed)
    }

    /// The same as buckets done and left. Large buckets count as several, so that the ratio gives the time left.
    pub fn buckets(&self, now: Time, objects: u64) -> (u64, u64) {
        let estimate = self.estimate(now, objects);
        let total = self.end(now).buckets_total.max(estimate.total / WEIGHT_MAX);
        let done = (total as f64 * estimate.share()) as u64;
        (done, total.saturating_sub(done))
    }

    /// Sends the record, and makes this leg the plan of `cx`.
    pub(super) async fn enter(&self, cx: &mut Cx) -> Result<(), Errno> {
        if let Some(record) = &self.record {
            // Without the record, the pass resumes at an earlier leg.
            let _ = cx.wire.call(Side::Remote, Request::StoreCursor(record).encode()).await;
        }
        if self.start.is_done() {
            return Ok(());
        }
        let end = match self.end.get() {
            Some(end) => end,
            None => self.choose_end(cx).await.map(|end| self.end.get_or_init(|| end))?,
        };
        cx.restored = self.restored.clone();
        cx.span = Span { after: self.start.cursor(), last: end.cursor().filter(|_| !end.is_done()) };
        let last = cx.span.last.map_or(u16::MAX, |gfid| gfid.bucket().0);
        cx.plan = Arc::new(HealPlan::buckets((self.start.bucket().0..=last).map(Bucket)));
        Ok(())
    }

    async fn choose_end(&self, cx: &Cx) -> Result<Walker, Errno> {
        let (mut walker, mut weight, first) = (self.start, 0, self.start.bucket());
        // The first leg also counts the buckets behind its end.
        let counts_buckets = walker.buckets_total == 0;
        for part in first.0.to_be_bytes()[0]..=u8::MAX {
            let mut buckets = wire::buckets(cx.wire.call(Side::Local, HealCall::Filled { part }).await?)?;
            buckets.sort_unstable();
            walker.buckets_total += if counts_buckets { buckets.len() as u64 } else { 0 };
            for bucket in buckets.into_iter().filter(|bucket| *bucket >= first) {
                let mut objects = Lister::new(cx, Side::Local, bucket, Span { after: walker.cursor(), last: None });
                while weight < self.weight_max
                    && let Some(gfid) = objects.peek().await?
                {
                    weight += 1 + objects.take(gfid).flatten().map_or(0, |object| object.attr.blocks / BLOCKS_PER_MIB);
                    walker.visit(gfid);
                }
            }
            if weight >= self.weight_max && !counts_buckets {
                break;
            }
        }
        if weight < self.weight_max {
            walker.finish();
        }
        Ok(walker)
    }
}
