//! Which bytes of each file the unconfirmed operations affect, so that a read of other bytes need not wait for them.

use super::Deferred;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::stripe::StripeOp;
use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// What an operation means for reads of the objects that it touches.
enum Effect {
    /// It changes no existing byte, but may extend the file.
    None,
    /// It writes from this offset.
    Write(u64),
    /// No read may overtake it.
    Barrier,
}

impl Effect {
    const fn of(fop: &Fop) -> Self {
        match fop {
            Fop::Write { offset, .. } => Self::Write(*offset),
            Fop::Fsync { .. } | Fop::Release { .. } | Fop::Stripe { op: StripeOp::Commit { .. } | StripeOp::SetHoles { .. }, .. } => {
                Self::None
            }
            _ => Self::Barrier,
        }
    }
}

const fn overlap(a: &Range<u64>, b: &Range<u64>) -> bool {
    a.start < b.end && b.start < a.end
}

#[derive(Debug, Default)]
struct Unconfirmed {
    /// In the queue's order, in which they are also confirmed.
    writes: VecDeque<Range<u64>>,
    barriers: usize,
}

/// Identifies a read in flight.
pub(crate) type Watch = (Gfid, u64);

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct DirtyRanges {
    files: HashMap<Gfid, Unconfirmed>,
    /// The reads in flight that no change has overlapped.
    watches: BTreeMap<Watch, Range<u64>>,
    last_watch: u64,
}

impl DirtyRanges {
    pub(super) fn add(&mut self, deferred: &Deferred) {
        for gfid in deferred.touches() {
            match Effect::of(&deferred.fop) {
                Effect::None => {}
                Effect::Write(offset) => {
                    self.files.entry(gfid).or_default().writes.push_back(offset..offset);
                    self.extend_last_write(gfid, deferred.data.len());
                }
                Effect::Barrier => {
                    self.files.entry(gfid).or_default().barriers += 1;
                    if deferred.is_change() {
                        self.cancel_watches(gfid, &(0..u64::MAX));
                    }
                }
            }
        }
    }

    pub(super) fn extend_last_write(&mut self, gfid: Gfid, bytes: usize) {
        if let Some(last) = self.files.get_mut(&gfid).and_then(|file| file.writes.back_mut()) {
            last.end += bytes as u64;
            let written = last.clone();
            self.cancel_watches(gfid, &written);
        }
    }

    pub(super) fn remove(&mut self, deferred: &Deferred) {
        for gfid in deferred.touches() {
            let Entry::Occupied(mut file) = self.files.entry(gfid) else { continue };
            match Effect::of(&deferred.fop) {
                Effect::None => {}
                Effect::Write(_) => drop(file.get_mut().writes.pop_front()),
                Effect::Barrier => file.get_mut().barriers -= 1,
            }
            if file.get().writes.is_empty() && file.get().barriers == 0 {
                file.remove();
            }
        }
    }

    pub(super) fn overlaps(&self, gfid: Gfid, range: &Range<u64>) -> bool {
        self.files.get(&gfid).is_some_and(|file| file.barriers > 0 || file.writes.iter().any(|write| overlap(write, range)))
    }

    fn cancel_watches(&mut self, gfid: Gfid, changed: &Range<u64>) {
        let of_file = self.watches.range((gfid, 0)..=(gfid, u64::MAX));
        let overlapped: Vec<Watch> = of_file.filter(|(_, read)| overlap(read, changed)).map(|(watch, _)| *watch).collect();
        overlapped.iter().for_each(|watch| _ = self.watches.remove(watch));
    }

    /// Registers a read, until [`Self::unwatch`].
    pub(crate) fn watch(&mut self, gfid: Gfid, range: Range<u64>) -> Watch {
        self.last_watch += 1;
        self.watches.insert((gfid, self.last_watch), range);
        (gfid, self.last_watch)
    }

    /// False if a change of the range was deferred meanwhile, even one that is confirmed by now.
    pub(crate) fn unwatch(&mut self, watch: Watch) -> bool {
        self.watches.remove(&watch).is_some()
    }
}
