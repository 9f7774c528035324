//! Estimates how far a run is, and how long it will take.
//!
//! The applier finds its work as it goes, so a second walk over the same differences sums them up. That reads only metadata, and runs for
//! a moment at each checkpoint until it has ended. A run that is over before its first checkpoint pays nothing for it.

use super::cursor::{Cursor, Listing, Progress};
use super::fill::chunks;
use super::source::{QUERIES_MAX, Reader};
use super::walk::{CHECKPOINT_INTERVAL, PENDING_MAX};
use super::{ApplyError, Observer, Plan, Res};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{Attr, Bucket, FileKind, Gfid};
use brickraft_vocabulary::snapshot::query;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A name or an object takes about as long as this much data.
const ITEM_BYTES: u64 = 16 << 10;
/// The walk's time at one checkpoint.
const SLICE: Duration = Duration::from_secs(CHECKPOINT_INTERVAL.as_secs() / 5);
/// Objects, and pages of names or objects, in one step of the walk.
const OBJECTS_MAX: usize = 8 * QUERIES_MAX;
const PAGES_MAX: usize = 32;

/// Names, objects and data in one unit.
fn work(Progress { names, objects, bytes, .. }: Progress) -> u64 {
    names.saturating_add(objects).saturating_mul(ITEM_BYTES).saturating_add(bytes)
}

fn take_last<T>(stack: &mut Vec<T>, count: usize) -> Vec<T> {
    stack.split_off(stack.len().saturating_sub(count))
}

/// The walk. Each list holds what it has yet to look at.
#[derive(Default)]
struct Count {
    total: Progress,
    /// The data of new files.
    new_bytes: BTreeMap<Bucket, u64>,
    next_bucket: Option<Bucket>,
    buckets: Vec<(Bucket, Option<query::Cursor>)>,
    /// Directories that lose names, and those that gain some.
    removed: Vec<Listing>,
    added: Vec<Listing>,
    /// Objects that only the second state may have. A chunk comes with the number of its file's names, each of which leads to it.
    new: Vec<(Gfid, u32)>,
    /// Files of both states, each with its size and the offset of its next changes.
    changed: Vec<(Gfid, u64, u64)>,
}

impl Count {
    fn of(plan: Plan) -> Self {
        let added = Vec::from_iter(plan.from.is_none().then_some(Listing::new(plan.root, true)));
        Self { next_bucket: plan.from.map(|_| Bucket(0)), added, ..Self::default() }
    }

    /// False: the total is complete.
    fn step(&mut self, source: &Reader, plan: Plan) -> Res<bool> {
        if !self.new.is_empty() {
            self.count_new(source, plan)?;
        } else if !self.changed.is_empty() {
            self.count_ranges(source, plan)?;
        } else if !self.removed.is_empty() || !self.added.is_empty() {
            self.count_names(source, plan)?;
        } else if !self.buckets.is_empty() {
            self.find_changed(source, plan)?;
        } else if let Some(first) = self.next_bucket {
            let (buckets, next) = source.changed_buckets(plan.cuts(), first)?;
            (self.buckets, self.next_bucket) = (buckets.into_iter().map(|bucket| (bucket, None)).collect(), next);
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn count_new(&mut self, source: &Reader, plan: Plan) -> Res {
        let (objects, visits): (Vec<_>, Vec<_>) = take_last(&mut self.new, OBJECTS_MAX).into_iter().unzip();
        let found = source.describe(plan.to, &objects)?.into_iter().zip(source.exist(plan.from, &objects)?);
        for (object, visits) in found.zip(visits).filter_map(|((object, existed), visits)| Some((object.filter(|_| !existed)?, visits))) {
            let Attr { gfid, kind, size, blocks, nlink, .. } = object.attr;
            self.total.objects += 1;
            self.added.extend((kind == FileKind::Dir).then_some(Listing::new(gfid, true)));
            if kind == FileKind::File {
                let share = size.min(blocks.saturating_mul(512)) / u64::from(nlink.max(visits));
                self.total.bytes = self.total.bytes.saturating_add(share);
                let in_bucket = self.new_bytes.entry(gfid.bucket()).or_default();
                *in_bucket = in_bucket.saturating_add(share);
                self.new.extend(chunks(&object)?.into_iter().map(|chunk| (chunk, nlink.max(1))));
            }
        }
        Ok(())
    }

    fn count_ranges(&mut self, source: &Reader, plan: Plan) -> Res {
        let files = take_last(&mut self.changed, OBJECTS_MAX);
        let pages = source.changed_ranges(plan.cuts(), files.iter().map(|&(gfid, _, offset)| (gfid, offset)))?;
        for ((gfid, size, _), (ranges, next)) in files.into_iter().zip(pages) {
            let lengths = ranges.iter().map(|range| range.end.min(size).saturating_sub(range.start));
            self.total.bytes = lengths.fold(self.total.bytes, u64::saturating_add);
            self.changed.extend(next.filter(|next| *next < size).map(|next| (gfid, size, next)));
        }
        Ok(())
    }

    fn count_names(&mut self, source: &Reader, plan: Plan) -> Res {
        let adds = self.removed.is_empty();
        let (pending, cut, other) = if adds { (&mut self.added, plan.to, plan.from) } else { (&mut self.removed, plan.from, plan.to) };
        let (dirs, mut targets) = (take_last(pending, PAGES_MAX), Vec::new());
        for (listing, page) in dirs.iter().zip(source.names(cut.unwrap_or_default(), other, &dirs)?) {
            let (names, at) = page.unwrap_or_default();
            pending.extend(at.map(|_| Listing { at, ..*listing }));
            targets.extend(names.into_iter().map(|(_, target)| target));
        }
        self.total.names += targets.len() as u64;
        let below = Vec::from_iter(targets.into_iter().filter(|(_, kind)| adds || *kind == FileKind::Dir).map(|(gfid, _)| gfid));
        if adds {
            self.new.extend(below.into_iter().map(|gfid| (gfid, 1)));
        } else {
            let gone = below.iter().zip(source.exist(other, &below)?).filter(|(_, stays)| !stays);
            self.removed.extend(gone.map(|(dir, _)| Listing::new(*dir, true)));
        }
        Ok(())
    }

    fn find_changed(&mut self, source: &Reader, plan: Plan) -> Res {
        let (buckets, mut objects) = (take_last(&mut self.buckets, PAGES_MAX), Vec::new());
        for (&(bucket, _), (page, next)) in buckets.iter().zip(source.changed_objects(plan.cuts(), &buckets)?) {
            self.buckets.extend(next.map(|_| (bucket, next)));
            objects.extend(page);
        }
        let found = source.describe(plan.to, &objects)?.into_iter().zip(source.exist(plan.from, &objects)?);
        for object in found.filter_map(|(object, existed)| object.filter(|_| existed)) {
            let Attr { gfid, kind, size, .. } = object.attr;
            self.total.objects += 1;
            if kind == FileKind::Dir {
                self.removed.push(Listing::new(gfid, false));
                self.added.push(Listing::new(gfid, false));
            } else if kind == FileKind::File {
                self.changed.extend((size > 0).then_some((gfid, size, 0)));
                self.new.extend(chunks(&object)?.into_iter().map(|chunk| (chunk, 1)));
            }
        }
        Ok(())
    }
}

/// The bytes that the plan's new files need in each bucket.
pub(super) fn new_bytes(source: &Reader, plan: Plan, observer: &mut dyn Observer) -> Res<BTreeMap<Bucket, u64>> {
    let mut count = Count::of(plan);
    while count.added.len() <= PENDING_MAX && count.step(source, plan)? {
        observer.go_on().then_some(()).ok_or(ApplyError::Cancelled)?;
    }
    Ok(count.new_bytes)
}

/// The estimate of one attempt. The total is stored in the cursor, so a later attempt need not walk again.
pub(super) struct Estimator {
    /// `None` once the walk has ended or failed.
    count: Option<Count>,
    began: Instant,
    /// The work before this attempt.
    inherited: u64,
    /// The walk's share of the time since `began`.
    walked: Duration,
}

impl Estimator {
    pub fn new(plan: Plan, cursor: &Cursor) -> Self {
        // Such a run stores no cursor, and changes its own source.
        let count = (cursor.total.is_none() && !plan.is_from_live()).then(|| Count::of(plan));
        Self { count, began: now(), inherited: work(cursor.progress), walked: Duration::ZERO }
    }

    /// Continues the walk, and writes the estimate into the cursor's progress.
    pub fn update(&mut self, source: &Reader, plan: Plan, cursor: &mut Cursor) {
        let began = now();
        while let Some(count) = self.count.as_mut().filter(|_| since(began) < SLICE) {
            match count.step(source, plan) {
                Ok(true) if count.added.len() + count.removed.len() <= PENDING_MAX => continue,
                Ok(false) => cursor.total = Some(work(count.total)),
                // The applier meets the same obstacle, and reports it.
                Ok(true) | Err(_) => {}
            }
            self.count = None;
        }
        self.walked += since(began);
        let elapsed = since(self.began).saturating_sub(self.walked);
        (cursor.progress.percent, cursor.progress.left_s) = forecast(cursor.total, work(cursor.progress), self.inherited, elapsed);
    }
}

/// The percentage that is done, and the seconds left at the rate since `inherited`. A run that has passed its total has no time left.
fn forecast(total: Option<u64>, done: u64, inherited: u64, elapsed: Duration) -> (Option<u64>, Option<u64>) {
    let Some(total) = total else { return (None, None) };
    let percent = (100.0 * done as f64 / total.max(1) as f64).min(99.0) as u64;
    let left = total.checked_sub(done).filter(|_| done > inherited);
    (Some(percent), left.map(|left| (elapsed.as_secs_f64() * left as f64 / (done - inherited) as f64).ceil() as u64))
}

#[test]
fn the_time_left_follows_the_rate_of_this_attempt() {
    let after_a_minute = |total, done| forecast(total, done, 400, Duration::from_secs(60));
    assert_eq!(after_a_minute(Some(1000), 600), (Some(60), Some(120)));
    assert_eq!(after_a_minute(Some(1000), 400), (Some(40), None));
    assert_eq!(after_a_minute(Some(500), 600), (Some(99), None));
    assert_eq!(after_a_minute(None, 600), (None, None));
}
