//! Finds the work of each pass, hands it out in batches, and stores the cursor.

use super::cursor::{Base, Cursor, Fill, Listing, Pass};
use super::estimate::Estimator;
use super::source::{Reader, unreadable};
use super::target::{Name, Target, leave, lookup};
use super::window::Limit;
use super::{ApplyError, Observer, Plan, Res, Source, attach, comparison, detach, fill, scope};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::pointer::{POINTER_ID, Pointer};
use brickraft_vocabulary::snapshot::{Cut, Object, query};
use brickraft_vocabulary::stripe::is_chunk;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A checkpoint leaves the link idle for a sync and a few round trips.
pub(super) const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(10);
/// A batch ends with the page that brings it to this many names or objects.
const BATCH_MAX: usize = 1024;
/// Pages that are asked for at once.
const PAGES_MAX: usize = 256;
/// A cursor with more directories or files does not fit into the store. A later one is stored instead.
const STORED_MAX: usize = 4096;
/// A source that leads to more directories at once is faulty.
pub(super) const PENDING_MAX: usize = 1 << 22;

/// Names, with what they stand for.
pub(super) type Names = BTreeMap<Name, query::Target>;

/// One attempt to carry out a plan.
pub(super) struct Run<'a> {
    pub plan: Plan,
    pub source: Reader,
    pub target: &'a mut Target,
    pub cursor: Cursor,
    pub observer: &'a mut dyn Observer,
    pub read_limit: Limit,
    estimator: Estimator,
    last_checkpoint: Instant,
    /// Pages to ask for next. Those that do not fit into a batch are asked for again.
    width: usize,
}

/// The last items of a stack, the last one first.
fn top<T: Copy>(stack: &[T], count: usize) -> Vec<T> {
    stack.iter().rev().take(count).copied().collect()
}

fn is_pointer(Object { attr, target, .. }: &Object) -> bool {
    (attr.kind, attr.uid, attr.gid) == (FileKind::Symlink, POINTER_ID, POINTER_ID) && Pointer::parse(target).is_some()
}

impl Plan {
    /// The two cuts, the earlier one first.
    pub(super) fn cuts(&self) -> Range<Cut> {
        self.from.min(self.to).unwrap_or_default()..self.from.max(self.to).unwrap_or_default()
    }

    /// The source changes with the target then, so it does not remember what a lost or interrupted step was about.
    pub(super) fn is_from_live(&self) -> bool {
        self.from == Some(Cut::LIVE)
    }

    /// Whether it returns the live tree to a snapshot of the same volume.
    pub(super) fn is_undo(&self) -> bool {
        self.is_from_live() && !self.compares
    }
}

impl<'a> Run<'a> {
    pub fn start(target: &'a mut Target, source: Arc<dyn Source>, plan: Plan, cursor: Cursor, observer: &'a mut dyn Observer) -> Res<Self> {
        target.await_claim()?;
        let (mut source, estimator) = (Reader::new(source, plan.derivation), Estimator::new(plan, &cursor));
        (source.scope, source.copies) = (target.scope.clone(), cursor.copies.clone().into());
        Ok(Self {
            plan,
            source,
            target,
            cursor,
            observer,
            read_limit: Limit::new(),
            estimator,
            last_checkpoint: now(),
            width: PAGES_MAX / 2,
        })
    }

    /// A run that removes the parked directories in its cursor, with all that the target has below them.
    pub fn removal(target: &'a mut Target, observer: &'a mut dyn Observer) -> Res<Self> {
        let (own, plan) = (target.client.clone(), Plan { to: None, ..Plan::restore(Cut::LIVE, Cut::LIVE) });
        Self::start(target, own, plan, Cursor::default(), observer)
    }

    pub fn finish(mut self) -> Res<Cursor> {
        while !self.cursor.is_done() {
            self.drain()?;
            self.next_pass()?;
        }
        if !self.cursor.strays.is_empty() {
            let mut removal = Run::removal(self.target, self.observer)?;
            removal.cursor.dirs.extend(self.cursor.strays.iter().map(|dir| Listing::new(*dir, true)));
            removal.drain().and_then(|()| removal.target.sync())?;
        }
        // This revokes the tickets of those who have read a head in its earlier state, and are about to free its chunks.
        self.target.await_claim()?;
        Ok(self.cursor)
    }

    /// Does the work in the cursor, and all that it leads to in this pass.
    pub fn drain(&mut self) -> Res {
        loop {
            self.observer.go_on().then_some(()).ok_or(ApplyError::Cancelled)?;
            if self.cursor.dirs.len() + self.cursor.absent.len() > PENDING_MAX {
                return Err(ApplyError::Failed("walk the snapshot, whose tree has no end".into(), Errno::E2BIG));
            } else if !self.cursor.fills.is_empty() {
                let batch = self.cursor.fills.split_off(self.cursor.fills.len().saturating_sub(2 * BATCH_MAX));
                fill::fill(self, batch)?;
            } else if !self.cursor.dirs.is_empty() {
                self.next_names()?;
            } else if !self.cursor.buckets.is_empty() {
                self.next_objects()?;
            } else if let Some(first) = self.cursor.next_bucket {
                let (buckets, next) = self.source.changed_buckets(self.plan.cuts(), first)?;
                (self.cursor.buckets, self.cursor.next_bucket) = (buckets.into_iter().rev().map(|bucket| (bucket, None)).collect(), next);
            } else {
                return Ok(());
            }
            if since(self.last_checkpoint) >= CHECKPOINT_INTERVAL && self.cursor.dirs.len().max(self.cursor.fills.len()) <= STORED_MAX {
                self.estimator.update(&self.source, self.plan, &mut self.cursor);
                self.checkpoint()?;
            }
        }
    }

    fn checkpoint(&mut self) -> Res {
        self.target.sync()?;
        if !self.source.copies.is_empty() {
            let pending = self.cursor.dirs.iter().map(|listing| listing.dir).chain(self.cursor.fills.iter().map(|fill| fill.gfid));
            self.cursor.copies = pending.filter(|gfid| self.source.copies.contains(gfid)).collect();
            self.source.copies = self.cursor.copies.clone().into();
        }
        if !self.plan.is_undo() {
            self.observer.checkpoint(&self.cursor).map_err(ApplyError::Checkpoint)?;
        }
        self.last_checkpoint = now();
        Ok(())
    }

    /// No step of a pass is repeated once the next pass has begun.
    fn next_pass(&mut self) -> Res {
        let Self { cursor, plan, target, source, .. } = self;
        cursor.absent.clear();
        cursor.pass = match (cursor.pass, plan.from) {
            (Pass::Start, None) => {
                let ((parent, name), gfid) = (target.parking(plan.root), plan.root);
                target.run((gfid != Gfid::ROOT).then_some(Fop::MkDir { parent, name, gfid, mode: 0o700, uid: 0, gid: 0 }))?;
                cursor.dirs.push(Listing::new(gfid, true));
                Pass::Attach
            }
            (Pass::Start, Some(_)) => Pass::Detach,
            (Pass::Detach, _) => Pass::Attach,
            (Pass::Attach, Some(_)) => {
                let files = Vec::from_iter(cursor.retries.iter().map(|gap| gap.gfid));
                let in_both = source.exist(plan.to, &files)?.into_iter().zip(target.has(files.iter().copied())?);
                let left = files.into_iter().zip(in_both).filter(|(_, in_both)| *in_both == (true, true));
                cursor.fills.extend(left.map(|(gfid, _)| Fill::new(gfid, Base::Known)));
                Pass::Update
            }
            _ => Pass::Done,
        };
        if cursor.is_done() {
            (cursor.progress.percent, cursor.progress.left_s) = (None, None);
        }
        cursor.next_bucket = plan.from.filter(|_| !cursor.is_done()).map(|_| Bucket(0));
        if cursor.is_done() || cursor.progress.names > 0 { self.checkpoint() } else { Ok(()) }
    }

    /// How many pages of these sizes make a batch.
    fn fit(&mut self, sizes: impl ExactSizeIterator<Item = usize>) -> usize {
        let asked = sizes.len();
        let count = sizes.scan(0, |sum, size| (std::mem::replace(sum, *sum + size) < BATCH_MAX).then_some(())).count();
        self.width = if count < asked { count } else { PAGES_MAX.min(2 * self.width) };
        count
    }

    /// Finds changed objects that both states have. The others are found by their names.
    fn next_objects(&mut self) -> Res {
        let buckets = top(&self.cursor.buckets, self.width);
        let pages = self.source.changed_objects(self.plan.cuts(), &buckets)?;
        let (count, mut changed) = (self.fit(pages.iter().map(|(page, _)| page.len())), BTreeSet::new());
        self.cursor.buckets.truncate(self.cursor.buckets.len() - count);
        for ((bucket, _), (page, next)) in buckets.into_iter().zip(pages).take(count) {
            self.cursor.buckets.extend(next.map(|_| (bucket, next)));
            changed.extend(page);
        }
        let updates = self.cursor.pass == Pass::Update;
        let later = self.source.describe(Some(self.plan.cuts().end), &Vec::from_iter(changed))?.into_iter().flatten();
        // Pointers go with their names. The two sides of a comparison can have derived the same gfid for one.
        let later = later.filter(|object| !is_pointer(object));
        let (later, files): (Vec<_>, Vec<_>) = later.partition(|object| updates || object.attr.kind == FileKind::Dir);
        if self.cursor.pass == Pass::Detach && self.plan.is_undo() {
            self.shrink_first(files)?;
        }
        let (mut objects, mut equal) = (Vec::from_iter(later.iter().map(|object| object.attr.clone())), BTreeSet::new());
        if self.plan.compares {
            let pairs = self.with_final_states(later)?;
            objects = pairs.iter().map(|(live, _)| live.attr.clone()).collect();
            equal = if updates { comparison::equal(&self.source, self.plan.cuts(), pairs)? } else { equal };
        }
        if updates {
            // A file that has lost one of several names is still parked.
            let parked = self.target.run_if_any(Vec::from_iter(objects.iter().map(|attr| match attr.kind {
                FileKind::Dir => lookup(self.target.parking(attr.gfid)),
                _ => leave(self.target.parking(attr.gfid), attr.gfid),
            })))?;
            self.cursor.strays.extend(parked.iter().flatten().filter_map(Reply::object));
        }
        objects.retain(|attr| !equal.contains(&attr.gfid));
        // A source also lists objects to which no path or layout leads, and which were therefore never copied.
        let present = self.target.has(objects.iter().map(|attr| attr.gfid))?;
        for gfid in objects.iter().zip(present).filter(|(_, has)| *has).map(|(attr, _)| attr.gfid) {
            if updates { self.cursor.fills.push(Fill::new(gfid, Base::Known)) } else { self.cursor.dirs.push(Listing::new(gfid, false)) }
        }
        Ok(())
    }

    /// Pairs objects with what they have to become, and leaves out those that have to go.
    fn with_final_states(&self, objects: Vec<Object>) -> Res<Vec<(Object, Object)>> {
        let wanted = self.source.describe(self.plan.to, &Vec::from_iter(objects.iter().map(|object| object.attr.gfid)))?;
        Ok(objects.into_iter().zip(wanted).filter_map(|(object, wanted)| Some((object, wanted?))).collect())
    }

    /// An undo often finds the disk full, so it frees space before it needs any.
    fn shrink_first(&mut self, files: Vec<Object>) -> Res {
        let has_grown = |(live, old): &(Object, Object)| {
            live.attr.size > old.attr.size || live.attr.blocks.saturating_sub(old.attr.blocks) > PAYLOAD_BYTES_MAX as u64 / 512
        };
        let grown = self.with_final_states(files)?.into_iter().filter(has_grown);
        self.cursor.fills.extend(grown.map(|(live, _)| Fill::new(live.attr.gfid, Base::Known)));
        Ok(())
    }

    fn next_names(&mut self) -> Res {
        let (attaches, Plan { from, to, .. }) = (self.cursor.pass == Pass::Attach, self.plan);
        let ((cut, other), dirs) = (if attaches { (to, from) } else { (from, to) }, top(&self.cursor.dirs, self.width));
        let pages = self.source.names(cut.unwrap_or_default(), other, &dirs)?;
        let count = self.fit(pages.iter().map(|page| page.as_ref().map_or(0, |(names, _)| names.len())));
        let (mut names, mut unfinished, mut finished) = (Names::new(), Vec::new(), Vec::new());
        for (listing, page) in dirs.into_iter().zip(pages).take(count) {
            // A dangling pointer can be removed, but not copied.
            let (page, at) = page.or((!attaches).then(Default::default)).ok_or_else(|| unreadable(listing.dir, Errno::ENOENT))?;
            names.extend(page.into_iter().map(|(name, target)| ((listing.dir, name), target)));
            unfinished.extend(at.map(|_| Listing { at, ..listing }));
            finished.extend((listing.is_whole && at.is_none()).then_some(listing.dir));
        }
        let objects: Vec<Gfid> = names.values().map(|(gfid, _)| *gfid).collect();
        let in_both = objects.iter().zip(self.source.exist(other, &objects)?).filter(|(_, exists)| *exists).map(|(gfid, _)| *gfid);
        // A chunk has a name only if it has lost its file. If that file comes back, it needs the chunk with all its content.
        let kept: BTreeSet<Gfid> = in_both.filter(|gfid| !self.cursor.absent.contains(gfid) && !is_chunk(*gfid)).collect();
        let present = self.target.has(kept.iter().copied().filter(|_| attaches))?;
        if present.contains(&false) {
            // Once they are created, only the cursor can tell that they need all their content.
            self.cursor.absent.extend(kept.iter().zip(present).filter(|(_, has)| !has).map(|(gfid, _)| *gfid));
            return self.checkpoint();
        }
        self.cursor.dirs.splice(self.cursor.dirs.len() - count.., unfinished);
        self.cursor.progress.names += names.len() as u64;
        if attaches {
            objects.iter().for_each(|gfid| _ = self.cursor.absent.remove(gfid));
            self.cursor.fills.extend(finished.into_iter().map(|dir| Fill::new(dir, Base::Empty)));
            scope::substitute_copies(self, &mut names, &kept)?;
            return attach::attach(self, names, &kept);
        }
        detach::detach(self, names, &kept)?;
        self.target.run_if_any(finished.into_iter().map(|dir| leave(self.target.parking(dir), dir)).collect::<Vec<_>>()).map(drop)
    }
}
