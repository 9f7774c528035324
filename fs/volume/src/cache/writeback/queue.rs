//! What was deferred, in order, and what waits for it.

mod ranges;
mod urgent;

pub(super) use ranges::DirtyRanges;

use super::resume::Dirty;
use crate::support::counts::count_down;
use brickraft_driver::buffer::Buffer;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::caller::{Caller, LockScope, User};
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, TimeSpec};
use brickraft_vocabulary::internal::effects::{Effects, NameChange, Named, Query};
use brickraft_vocabulary::pipeline::Request;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, STEPS_MAX, Step};
use brickraft_vocabulary::stripe::StripeOp;
use bytes::Bytes;
use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

/// Operations, and bytes of their data, that are deferred at most.
const WAITING_MAX: usize = 4 * LATE_MAX;
const BYTES_MAX: usize = 8 << 20;
/// Operations of a batch without fsyncs. Two such batches are in flight, so the bricks work on one while the other is confirmed.
const PIPELINED_MAX: usize = LATE_MAX / 2;
/// Objects whose last change is remembered, more than all that waits can touch.
const CHANGED_MAX: usize = 16 * WAITING_MAX;
/// So many of the last ones are looked through for the opening of a file.
const LOOKS_BACK_MAX: usize = 32;
/// Objects and names that a line of the log lists.
const DESCRIBED_MAX: usize = 20;

/// For whom an operation is sent. A request has one author.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Author {
    pub(super) user: User,
    /// See [`Caller::lock_scope`]. It matters only for changes.
    lock_scope: Option<LockScope>,
}

impl Author {
    pub(super) fn of(caller: &Caller) -> Self {
        Self { user: caller.user(), lock_scope: caller.lock_scope() }
    }

    /// No process waits for its requests, so nothing interrupts them.
    pub(super) fn caller(self) -> Caller {
        let caller = Caller::new(0, self.user);
        caller.set_lock_scope(self.lock_scope);
        caller
    }
}

/// An operation that was deferred.
#[derive(Debug)]
pub(super) struct Deferred {
    pub(super) fop: Fop,
    pub(super) data: Buffer,
    pub(super) author: Author,
    pub(super) time: TimeSpec,
    /// When its object was last changed: with it, or before.
    pub(super) changed: u64,
    /// What it changes and does not name.
    pub(super) also: Vec<Gfid>,
    /// Of an append: the file's size afterwards.
    pub(super) end: u64,
    /// It renames a directory, and so must not overtake the data of any file below that.
    pub(super) follows_all: bool,
    /// Set by the queue: its number among the changes, and whether it was [expedited](Queue::expedite).
    pub(super) number: u64,
    pub(super) is_urgent: bool,
}

impl Deferred {
    pub(super) fn new(caller: &Caller, fop: Fop, time: TimeSpec) -> Self {
        let (data, changed, also, end, follows_all, number, is_urgent) = Default::default();
        Self { fop, data, author: Author::of(caller), time, changed, also, end, follows_all, number, is_urgent }
    }

    pub(super) const fn is_change(&self) -> bool {
        !matches!(self.fop, Fop::Open { .. } | Fop::Release { .. } | Fop::Fsync { .. })
    }

    pub(super) fn touches(&self) -> impl Iterator<Item = Gfid> {
        touched(&self.fop).into_iter().flatten().flatten().chain(self.also.iter().copied())
    }
}

/// Operations that are sent in one request.
#[derive(Debug)]
pub(super) struct Batch {
    operations: Vec<Deferred>,
    bytes: usize,
    pub(super) author: Author,
}

impl Batch {
    /// Moves the operations' data into a request. That may copy it, so the state should not be locked.
    pub(super) fn into_request(self) -> (Vec<Deferred>, Request) {
        let mut operations = self.operations;
        let step = |deferred: &Deferred| Step::Late { fop: deferred.fop.clone(), bytes: deferred.data.len() as u32, time: deferred.time };
        let steps = operations.iter().map(step).collect();
        let mut parts: Vec<_> =
            operations.iter_mut().map(|deferred| std::mem::take(&mut deferred.data)).filter(|data| !data.is_empty()).collect();
        let join = |parts: &[Buffer]| Buffer::concat(&parts.iter().map(Buffer::as_ref).collect::<Vec<_>>());
        let payload = Bytes::from_owner(if parts.len() == 1 { parts.remove(0) } else { join(&parts) });
        (operations, Request { steps, payload })
    }

    /// Whether it is full of data, so that more is likely to follow.
    pub(super) const fn is_bulk(&self) -> bool {
        self.bytes >= PAYLOAD_BYTES_MAX
    }

    pub(super) fn fsyncs(&self) -> usize {
        self.operations.iter().filter(|deferred| is_fsync(deferred)).count()
    }
}

const fn is_fsync(deferred: &Deferred) -> bool {
    matches!(deferred.fop, Fop::Fsync { .. })
}

/// The deferred operations that a request must wait for.
#[derive(Debug, Default)]
pub(crate) struct Needs {
    all: bool,
    /// All changes of names.
    all_names: bool,
    objects: Vec<Gfid>,
    range: Option<(Gfid, Range<u64>)>,
    names: Vec<(Gfid, Bytes)>,
    buckets: Vec<Bucket>,
    lock_scope: Option<u32>,
}

/// The directory and the object that an operation touches; `None`: there may be others.
fn touched(fop: &Fop) -> Option<[Option<Gfid>; 2]> {
    Some(match fop.effects() {
        Effects::None if matches!(fop, Fop::StatFs | Fop::KeepLocks { .. }) => [None, None],
        Effects::None | Effects::Lookup(_) | Effects::Lock(..) | Effects::Query(_, Query::Inspection) => return None,
        Effects::Query(gfid, _) | Effects::Change(gfid, _) | Effects::Close(gfid) | Effects::Sync(gfid) => [None, Some(gfid)],
        Effects::Names(change) => match change {
            NameChange::Add((parent, _), gfid, Named::New) | NameChange::Remove((parent, _), Some(gfid)) => [Some(parent), Some(gfid)],
            NameChange::Move((from, _), (to, _), _) => [Some(from), Some(to)],
            NameChange::Add(..) | NameChange::Remove(..) => return None,
        },
    })
}

/// The names that an operation makes, takes or moves.
fn names(fop: &Fop) -> impl Iterator<Item = (Gfid, Bytes)> + use<> {
    let mut changed = fop.names().filter(|_| fop.effects().is_change()).map(|(dir, name)| (dir, name.clone()));
    [changed.next(), changed.next()].into_iter().flatten()
}

impl Needs {
    pub(super) fn of(steps: &[Step]) -> Self {
        let mut needs = Self::default();
        for step in steps {
            match (step, step.fop()) {
                (Step::DropSetId { gfid, .. }, _) => needs.objects.push(*gfid),
                (_, Some(Fop::Lookup { parent, name })) if name == ".." => needs.objects.push(*parent),
                // What stands behind the name shows afterwards ([`Needs::shown`]).
                (_, Some(Fop::Lookup { parent, name })) => needs.names.push((*parent, name.clone())),
                // It may take the place of a directory in which something is being made.
                (_, Some(Fop::Rename { .. })) => needs.all = true,
                // A refresh of the usage must see the removals and closes.
                (_, Some(Fop::Project { .. })) if step.bytes() > 0 => needs.all = true,
                // The steps of an operation on several groups hold locks, so they do not wait for the data of other files.
                (_, Some(Fop::Unlink { parent: Gfid::INTENTS, .. })) => needs.all_names = true,
                (_, Some(Fop::Point { parent, to, .. })) => {
                    needs.all_names = true;
                    needs.objects.extend([*parent, *to]);
                }
                (_, Some(fop)) => match touched(fop) {
                    Some(objects) => needs.objects.extend(objects.into_iter().flatten()),
                    None => needs.all = true,
                },
                _ => {}
            }
        }
        needs
    }

    /// The objects that only the answers to look-ups and listings tell, and whose attributes stand in them.
    pub(super) fn shown(steps: &[Step], outcomes: &[Outcome]) -> Self {
        let mut shown = Self::default();
        if steps.iter().all(|step| matches!(step.fop(), Some(Fop::Lookup { .. } | Fop::ReadDir { .. } | Fop::GetAttr { .. }))) {
            for (step, outcome) in steps.iter().zip(outcomes) {
                match (step.fop(), outcome) {
                    (Some(Fop::Lookup { .. }), Ok((Reply::Attr(attr), _))) => shown.objects.push(attr.gfid),
                    (_, Ok((Reply::Entries { entries, .. }, _))) => {
                        shown.objects.extend(entries.iter().filter(|entry| entry.attr.is_some()).map(|entry| entry.gfid));
                    }
                    _ => {}
                }
            }
        }
        shown
    }

    pub(crate) fn all() -> Self {
        Self { all: true, ..Self::default() }
    }

    pub(crate) fn object(gfid: Gfid) -> Self {
        Self { objects: vec![gfid], ..Self::default() }
    }

    pub(super) fn objects(objects: Vec<Gfid>) -> Self {
        Self { objects, ..Self::default() }
    }

    /// What affects these bytes of a file. Its size may still depend on other writes.
    pub(crate) fn range(gfid: Gfid, range: Range<u64>) -> Self {
        Self { range: Some((gfid, range)), ..Self::default() }
    }

    /// The changes that rely on these locks.
    pub(crate) fn lock_scope(scope: u32) -> Self {
        Self { lock_scope: Some(scope), ..Self::default() }
    }

    pub(super) fn buckets(buckets: &[Bucket]) -> Self {
        Self { buckets: buckets.to_vec(), ..Self::default() }
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    waiting: VecDeque<Deferred>,
    bytes: usize,
    /// Operations that are under way.
    sent: usize,
    sent_bytes: usize,
    /// How many of all these touch an object.
    touched: HashMap<Gfid, usize>,
    /// How many of them make, take or move a name.
    names: HashMap<(Gfid, Bytes), usize>,
    /// How many of them rely on the locks of a scope.
    lock_scopes: HashMap<u32, usize>,
    /// Counts the changes that were deferred. The servers have answered all up to `confirmed`, and these later ones.
    changes: u64,
    confirmed: u64,
    overtaking: BTreeSet<u64>,
    /// The last change of each object, if it came after the one that is `forgotten`.
    changed: HashMap<Gfid, u64>,
    forgotten: u64,
    /// Callers that a stream of later changes would hold up for ever. While there are any, the queue counts as full.
    pub(super) starving: usize,
    pub(super) dirty: Dirty,
    pub(super) ranges: DirtyRanges,
}

impl Queue {
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.starving == 0 && self.waiting.len() < WAITING_MAX && self.bytes + bytes <= BYTES_MAX
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Whether something waits to be sent, and all of it closes files.
    pub(super) fn has_only_closes(&self) -> bool {
        !self.is_empty() && self.waiting.iter().all(|deferred| matches!(deferred.fop, Fop::Release { .. }))
    }

    /// Whether several requests full of data are in flight.
    pub(super) const fn is_streaming(&self) -> bool {
        self.sent_bytes > 2 * PAYLOAD_BYTES_MAX
    }

    /// Whether more would need another request.
    pub(super) fn is_full(&self) -> bool {
        self.waiting.len() >= LATE_MAX || self.bytes >= PAYLOAD_BYTES_MAX
    }

    /// Whether something has not been done that `needs` waits for.
    pub(crate) fn blocks(&self, needs: &Needs) -> bool {
        (needs.all && self.sent + self.waiting.len() > 0)
            || needs.lock_scope.is_some_and(|scope| self.lock_scopes.contains_key(&scope))
            || (needs.all_names && !self.names.is_empty())
            || needs.objects.iter().any(|gfid| self.touched.contains_key(gfid))
            || needs.range.as_ref().is_some_and(|(gfid, range)| self.ranges.overlaps(*gfid, range))
            || needs.names.iter().any(|name| self.names.contains_key(name))
            || (!needs.buckets.is_empty() && self.touched.keys().any(|gfid| needs.buckets.contains(&gfid.bucket())))
    }

    /// Fsyncs that are not sent yet.
    pub(super) fn fsyncs(&self) -> usize {
        self.waiting.iter().filter(|deferred| is_fsync(deferred)).count()
    }

    pub(super) const fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) const fn confirmed(&self) -> u64 {
        self.confirmed
    }

    /// Whether a change is unconfirmed. Opens and closes do not count.
    pub(crate) const fn has_changes(&self) -> bool {
        self.changes > self.confirmed
    }

    /// The same for one object.
    pub(crate) fn has_changes_of(&self, gfid: Gfid) -> bool {
        self.changed.get(&gfid).is_some_and(|change| *change > self.confirmed)
    }

    /// The unconfirmed changes, for the log.
    pub(super) fn describe(&self) -> String {
        let objects = self.changed.iter().filter(|(_, change)| **change > self.confirmed).map(|(gfid, _)| gfid);
        let objects: Vec<_> = objects.take(DESCRIBED_MAX).collect();
        let names: Vec<_> = self.names.keys().take(DESCRIBED_MAX).map(|(_, name)| String::from_utf8_lossy(name)).collect();
        let (changes, bytes) = (self.changes - self.confirmed, self.bytes + self.sent_bytes);
        format!("{changes} unwritten changes with {bytes} bytes of data, among them to the gfids {objects:?} and the names {names:?}")
    }

    /// Whether an answer that shows these objects may lack a change, if it was asked for when so many were `confirmed`.
    pub(super) fn changed_since(&self, confirmed: u64, shown: &Needs) -> bool {
        shown.objects.iter().any(|gfid| *self.changed.get(gfid).unwrap_or(&self.forgotten) > confirmed)
    }

    /// Where there are changes that the servers have not answered.
    pub(super) fn unconfirmed(&self) -> Vec<Bucket> {
        // `FAR` is in no bucket. Claiming one for it could displace the mount that has changes there.
        let buckets =
            self.changed.iter().filter(|(gfid, change)| **change > self.confirmed && !gfid.is_per_group()).map(|(gfid, _)| gfid.bucket());
        buckets.collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn push(&mut self, mut deferred: Deferred) {
        deferred.author.lock_scope.inspect(|scope| *self.lock_scopes.entry(scope.id).or_default() += 1);
        if deferred.is_change() {
            self.changes += 1;
            deferred.number = self.changes;
            self.dirty.add(&deferred, self.changes);
            self.changed.extend(deferred.touches().map(|gfid| (gfid, self.changes)));
        }
        for gfid in deferred.touches() {
            *self.touched.entry(gfid).or_default() += 1;
        }
        for name in names(&deferred.fop) {
            *self.names.entry(name).or_default() += 1;
        }
        self.ranges.add(&deferred);
        self.bytes += deferred.data.len();
        self.waiting.push_back(deferred);
    }

    /// Adds a write to the last one, if it goes on where that ends: one that comes in small pieces costs the servers no more than in large ones.
    /// The same for the owner, mode and times of one file.
    pub(super) fn extend(&mut self, fop: &Fop, payload: &[u8], author: Author, time: TimeSpec, changed: u64) -> bool {
        let Some(last) = self.waiting.back_mut() else { return false };
        let goes_on = match (fop, &last.fop) {
            (Fop::Write { gfid, offset }, Fop::Write { gfid: before, offset: start }) => {
                (gfid, *offset) == (before, start + last.data.len() as u64)
            }
            (Fop::Append { gfid }, Fop::Append { gfid: before }) => gfid == before,
            (Fop::SetAttr { gfid, .. }, Fop::SetAttr { gfid: before, .. }) => gfid == before,
            _ => false,
        };
        if !goes_on || last.author != author || last.data.len() + payload.len() > PAYLOAD_BYTES_MAX {
            return false;
        }
        if let (Fop::SetAttr { set: new, .. }, Fop::SetAttr { set, .. }) = (fop, &mut last.fop) {
            // Their order is of no matter: no size is deferred, and nothing for a file with set-id bits.
            (set.mode, set.uid, set.gid) = (new.mode.or(set.mode), new.uid.or(set.uid), new.gid.or(set.gid));
            (set.atime, set.mtime) = (new.atime.or(set.atime), new.mtime.or(set.mtime));
        }
        if let Fop::Write { gfid, .. } = fop {
            self.ranges.extend_last_write(*gfid, payload.len());
        }
        last.data.extend_from_slice(payload);
        (last.time, last.changed) = (time, changed);
        self.bytes += payload.len();
        true
    }

    /// Sets [`Deferred::end`] of the last operation.
    pub(super) fn set_end(&mut self, end: u64) {
        if let Some(last) = self.waiting.back_mut() {
            last.end = end;
        }
    }

    /// Merges a commit into the file's last operation, if that is a commit of the same extent.
    pub(super) fn merge_commit(&mut self, gfid: Gfid, (id, end): (u64, u64), (author, time): (Author, TimeSpec), changed: u64) -> bool {
        let last = self.waiting.iter_mut().rev().take(LOOKS_BACK_MAX).find(|deferred| deferred.touches().any(|other| other == gfid));
        let Some(last) = last.filter(|last| last.author == author) else { return false };
        match &mut last.fop {
            Fop::Stripe { op: StripeOp::Commit { id: same, end: before, .. }, .. } if *same == id => *before = end.max(*before),
            _ => return false,
        }
        (last.time, last.changed) = (time, changed);
        true
    }

    /// Whether all that is deferred for a file is one open, which has not been sent.
    pub(crate) fn has_only_open(&self, file: Gfid) -> bool {
        let opens = |deferred: &Deferred| matches!(deferred.fop, Fop::Open { gfid, .. } if gfid == file);
        self.touched.get(&file) == Some(&1) && self.waiting.iter().rev().take(LOOKS_BACK_MAX).any(opens)
    }

    /// A file is closed before the servers have heard that it was opened: they need hear of neither, if it was made then, or nothing was done to it.
    pub(super) fn take_back_open(&mut self, gfid: Gfid) -> bool {
        let mut is_changed = false;
        for at in (0..self.waiting.len()).rev().take(LOOKS_BACK_MAX) {
            if !self.waiting[at].touches().any(|other| other == gfid) {
                continue;
            }
            match &mut self.waiting[at].fop {
                Fop::Write { .. } | Fop::Append { .. } | Fop::SetAttr { .. } => is_changed = true,
                Fop::Create { open, .. } => return std::mem::take(open),
                Fop::Open { .. } if !is_changed => return self.waiting.remove(at).inspect(|open| self.leave(open)).is_some(),
                _ => break,
            }
        }
        false
    }

    fn next_author(&self) -> Author {
        let lock_scope = self.waiting.iter().take(LATE_MAX).find(|deferred| deferred.is_change()).and_then(|first| first.author.lock_scope);
        Author { lock_scope, ..self.waiting.front().map(|first| first.author).unwrap_or_default() }
    }

    /// The next ones that fit into one request. With those in flight they are no more than one request could hold, so a failover has
    /// to repeat no more.
    fn next_batch(&self) -> impl Iterator<Item = &Deferred> {
        let (author, is_urgent, mut bytes) = (self.next_author(), self.has_urgent(), 0);
        let fits = move |(number, deferred): &(usize, &Deferred)| {
            bytes += deferred.data.len();
            // Where all bricks died together, a rename that is said again is only taken for done among the first ones.
            let is_sure = *number < STEPS_MAX || !matches!(deferred.fop, Fop::Rename { .. });
            let is_same = deferred.author == author || (deferred.author.user == author.user && !deferred.is_change());
            is_same && deferred.is_urgent == is_urgent && bytes <= PAYLOAD_BYTES_MAX && is_sure
        };
        (self.sent..LATE_MAX).zip(&self.waiting).take_while(fits).map(|(_, deferred)| deferred)
    }

    /// Whether the next batch may join those of `author` that are in flight.
    pub(super) fn can_follow(&self, author: Author) -> bool {
        self.next_batch().next().is_some() && self.next_author() == author && !self.next_batch().any(is_fsync)
    }

    /// The next batch. Its operations count until [`Queue::done`].
    pub(super) fn take(&mut self) -> Option<Batch> {
        let operations_max = if self.next_batch().any(is_fsync) { LATE_MAX } else { PIPELINED_MAX };
        let count = self.next_batch().take(operations_max).count();
        let author = (count > 0).then(|| self.next_author())?;
        let operations: Vec<Deferred> = self.waiting.drain(..count).collect();
        let bytes: usize = operations.iter().map(|deferred| deferred.data.len()).sum();
        (self.sent, self.sent_bytes, self.bytes) = (self.sent + count, self.sent_bytes + bytes, self.bytes - bytes);
        Some(Batch { operations, bytes, author })
    }

    /// The oldest batch in flight, with `bytes` of data, was answered.
    pub(super) fn done(&mut self, batch: &[Deferred], bytes: usize) {
        (self.sent, self.sent_bytes) = (self.sent - batch.len(), self.sent_bytes - bytes);
        for change in batch.iter().filter(|deferred| deferred.is_change()) {
            self.overtaking.insert(change.number);
            while self.overtaking.remove(&(self.confirmed + 1)) {
                self.confirmed += 1;
            }
        }
        if self.changed.len() > CHANGED_MAX {
            self.changed.retain(|_, change| *change > self.confirmed);
            self.forgotten = self.confirmed;
        }
        batch.iter().for_each(|deferred| self.leave(deferred));
    }

    fn leave(&mut self, deferred: &Deferred) {
        self.ranges.remove(deferred);
        deferred.author.lock_scope.inspect(|scope| count_down(&mut self.lock_scopes, scope.id));
        deferred.touches().for_each(|gfid| count_down(&mut self.touched, gfid));
        names(&deferred.fop).for_each(|name| count_down(&mut self.names, name));
    }

    /// Files need not be closed any more.
    pub(super) fn drop_closes(&mut self) {
        let (closes, rest) = self.waiting.drain(..).partition(|deferred| matches!(deferred.fop, Fop::Release { .. }));
        self.waiting = rest;
        let closes: VecDeque<Deferred> = closes;
        closes.iter().for_each(|deferred| self.leave(deferred));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(queue: &mut Queue, fop: &Fop) {
        while queue.has_room(0) {
            queue.push(Deferred::new(&Caller::process(), fop.clone(), TimeSpec::default()));
        }
    }

    #[test]
    fn a_read_depends_only_on_the_writes_that_overlap_it() {
        let (mut queue, gfid, caller, time) = (Queue::default(), Gfid([7; 16]), &Caller::process(), TimeSpec::default());
        let reads = [0..10, 19..20, 29..40, 30..40];
        let blocked = |queue: &Queue| reads.clone().map(|range| queue.blocks(&Needs::range(gfid, range)));
        let watches = reads.clone().map(|range| queue.ranges.watch(gfid, range));
        let (fop, data) = (Fop::Write { gfid, offset: 10 }, Buffer::concat(&[&[0; 10]]));
        queue.push(Deferred { data, ..Deferred::new(caller, fop, time) });
        assert!(queue.extend(&Fop::Write { gfid, offset: 20 }, &[0; 10], Author::of(caller), time, 0));
        let batch = queue.take().expect("one write");
        assert_eq!(blocked(&queue), [false, true, true, false]);
        queue.done(&batch.operations, 20);
        assert_eq!(blocked(&queue), [false; 4]);
        assert_eq!(watches.map(|watch| queue.ranges.unwatch(watch)), [true, false, false, true]);
        fill(&mut queue, &Fop::Open { gfid, flags: 0 });
        assert_eq!(blocked(&queue), [true; 4]);
    }

    #[test]
    fn the_removal_of_a_subtree_claims_only_its_own_bucket() {
        let (mut queue, gfid) = (Queue::default(), Gfid([7; 16]));
        fill(&mut queue, &Fop::Leave { parent: Gfid::FAR, name: "d".into(), gfid });
        assert_eq!(queue.unconfirmed(), [gfid.bucket()]);
    }

    #[test]
    fn a_backlog_has_two_batches_in_flight_unless_it_has_fsyncs() {
        let (gfid, size) = (Gfid([7; 16]), |batch: Batch| batch.operations.len());
        let in_flight = |fop: Fop| {
            let mut queue = Queue::default();
            fill(&mut queue, &fop);
            std::iter::from_fn(|| queue.take()).map(size).collect::<Vec<_>>()
        };
        assert_eq!(in_flight(Fop::Release { gfid }), [LATE_MAX / 2; 2]);
        assert_eq!(in_flight(Fop::Fsync { gfid, data_only: false }), [LATE_MAX]);
    }
}
