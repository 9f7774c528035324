//! The schedule of the background scrub: which object is next, and when. The brick stores it, so a restart neither repeats a round nor
//! begins one early.

use crate::heal::{HealCall, HealStore, OBJECTS_MAX, Pass};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Gfid, TimeSpec};
use brickraft_vocabulary::walk::Walker;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::time::Duration;

/// The cursor is saved so often in one period: each minute if rounds are weekly.
const SAVES_MAX: u64 = 10_000;

/// Says whether a listing has to wait, because it is being prefetched.
pub(super) type Defer<'a, S> = &'a mut dyn FnMut(&mut S, &HealCall) -> bool;

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Record {
    walker: Walker,
    /// Seconds since 1970.
    began: i64,
    /// A brick's first round is not paced, because it has never verified its files.
    is_paced: bool,
    /// A round that begins with block checksums gives them to the older files.
    has_block_sums: bool,
}

#[derive(Default)]
pub(super) struct Round {
    record: Record,
    /// When this changes, the next round is a first one again, and begins at once.
    pub has_block_sums: bool,
    /// The record at the last save, if that stored an older one.
    held_back: Option<Record>,
    /// When `record.walker.elapsed` was last updated; `None` until the record is loaded.
    updated: Option<Time>,
    /// The elapsed time at the last save.
    saved: Duration,
    /// The upper byte of the next buckets to be counted; 256 once all are.
    part: u16,
    /// The filled buckets that are not listed to their end.
    buckets: VecDeque<Bucket>,
    page: VecDeque<Gfid>,
    /// The orphans that are left; `None` until they are listed. They come first, because they may get a name behind the cursor.
    orphans: Option<Vec<Gfid>>,
}

impl Round {
    /// When [`Round::next`] may be called. A round begins once in `every`, and is spread over half of it.
    pub fn due<S: HealStore + ?Sized>(&mut self, store: &mut S, now: Time, wall: TimeSpec, every: Duration) -> Time {
        let has_block_sums = self.has_block_sums;
        let fresh = |is_paced| Record { walker: Walker::default(), began: wall.sec, is_paced, has_block_sums };
        self.record.walker.elapsed = match self.updated.replace(now) {
            Some(last) => self.record.walker.elapsed + now.since(last),
            None => {
                self.record = postcard::from_bytes(&store.heal_cursor(Pass::Patrol)).unwrap_or(fresh(false));
                // After the clock was set back, the round counts as overdue.
                u64::try_from(wall.sec.saturating_sub(self.record.began)).map_or(every, Duration::from_secs)
            }
        };
        let is_upgraded = has_block_sums && !self.record.has_block_sums;
        if is_upgraded || (self.record.walker.is_done() && self.record.walker.elapsed >= every) {
            *self = Self { record: fresh(!is_upgraded), has_block_sums, updated: Some(now), ..Self::default() };
        }
        let Record { walker, is_paced, .. } = self.record;
        let is_saved = walker.is_done() && self.held_back.is_none();
        if !is_saved && walker.elapsed.saturating_sub(self.saved).as_secs() > every.as_secs() / SAVES_MAX {
            self.save(store);
        }
        if walker.is_done() {
            return now.after(every - walker.elapsed);
        }
        if is_paced { now.after(walker.pause(every / 2)) } else { now }
    }

    /// The next object; the previous one counts as done. `None`: this step has found none.
    pub fn next<S: HealStore + ?Sized>(&mut self, store: &mut S, defer: Defer<'_, S>) -> Option<Gfid> {
        if let Some(orphan) = self.orphans.get_or_insert_with(|| store.heal_orphans().unwrap_or_default()).pop() {
            return Some(orphan);
        }
        if self.page.is_empty() {
            self.list(store, defer);
        }
        let (gfid, walker) = (self.page.pop_front()?, &mut self.record.walker);
        walker.visit(gfid);
        Some(gfid)
    }

    /// What cannot be listed now is left to the next round.
    fn list<S: HealStore + ?Sized>(&mut self, store: &mut S, defer: Defer<'_, S>) {
        let walker = &mut self.record.walker;
        if let Ok(part) = u8::try_from(self.part) {
            let mut filled = store.heal_filled(part).unwrap_or_default();
            filled.sort_unstable();
            self.buckets.extend(filled.into_iter().filter(|bucket| *bucket >= walker.bucket()));
            self.part += 1;
        } else if let Some(&bucket) = self.buckets.front() {
            let after = walker.cursor_in(bucket);
            walker.buckets_total = walker.buckets_visited().saturating_add(self.buckets.len() as u64 - u64::from(after.is_some()));
            if !defer(store, &HealCall::Objects { bucket, after, max: OBJECTS_MAX as u32 }) {
                self.page = store.heal_objects(bucket, after, OBJECTS_MAX).unwrap_or_default().into();
                if self.page.len() < OBJECTS_MAX {
                    self.buckets.pop_front();
                }
            }
        } else {
            walker.finish();
            self.save(store);
        }
    }

    fn save<S: HealStore + ?Sized>(&mut self, store: &mut S) {
        let estimate = self.record.walker.estimate();
        let hour = |elapsed: Duration| elapsed.as_secs() / 3600;
        if hour(std::mem::replace(&mut self.saved, estimate.elapsed)) != hour(estimate.elapsed) {
            tracing::info!(objects = estimate.done, "background scrub: {estimate}");
        }
        // The checksums that the first round asks for become durable a little later, so its stored cursor is one save behind.
        let is_summing = self.record.has_block_sums && !self.record.is_paced;
        let record = if is_summing { self.held_back.replace(self.record) } else { Some(self.record) };
        if let Some(record) = record {
            self.held_back.take_if(|_| record.walker.is_done());
            store.heal_set_cursor(Pass::Patrol, &postcard::to_vec(&record).expect("plain data"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{BrickMeta, SimStore};
    use brickraft_vocabulary::fop::FileKind;

    /// The objects that a new process visits, one in a second, before it stops or has to wait.
    fn visits(store: &mut SimStore, started: i64, count: usize) -> Vec<Gfid> {
        let (mut round, mut seen) = (Round::default(), Vec::new());
        loop {
            let (now, wall) = (Time(seen.len() as u64 * 1_000_000), TimeSpec { sec: started + seen.len() as i64, nsec: 0 });
            if round.due(store, now, wall, Duration::from_secs(100)) > now || seen.len() == count {
                return seen;
            }
            seen.extend(round.next(store, &mut |_, _| false));
        }
    }

    #[test]
    fn a_restart_neither_repeats_a_round_nor_begins_one_early() {
        let (store, mut all) = (&mut SimStore::new(BrickMeta::default()), vec![Gfid::ROOT]);
        all.extend((1..10).map(|n| Gfid::in_bucket(Bucket(u16::from(n / 4) * 700), [n; 14])));
        all[1..].iter().for_each(|gfid| store.heal_make(*gfid, FileKind::File, 0, None).unwrap());
        assert_eq!([visits(store, 1000, 6), visits(store, 1020, 99)].concat(), all);
        assert_eq!(visits(store, 1099, 99), []);
        assert_eq!(visits(store, 1100, 99), all);
        assert_eq!(visits(store, 5, 99), all, "the clock was set back");
    }
}
