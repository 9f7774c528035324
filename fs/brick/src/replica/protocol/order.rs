//! The order of operations on this brick's own disk: conflicting ones run in the order of admission,
//! the others as they come.
//!
//! Every operation names the objects that it works on, and stands in one queue for each. It may start when
//! nothing before it in any of its queues conflicts. What an operation finds out only when it is about to
//! start (the object behind a name) is asked with [`Order::blocked`]; then it is parked, and it tries again
//! when that object's queue moves. Waiting is always for something that was admitted earlier or that
//! runs already, and what runs ends by itself, so there is no deadlock.
//!
//! Writes conflict unless they are [overwrites](super::overwrites) of different blocks.
//!
//! An operation whose objects are being prefetched is *held*: it keeps its place and does not start. A change that is held, or
//! waits for a held operation, is a *barrier*: no later change starts before it. Changes without a common object can still depend
//! on each other (two renames of directories in one subtree), so a prefetch must not reorder them. Queries pass a barrier.

use super::overwrites::{Extent, Overwrites};
use crate::touches::{Touch, touches};
use brickraft_vocabulary::fop::{Fop, Gfid, TimeSpec};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// Writes to one file that are on the disk together.
const OVERWRITES_MAX: usize = 16;

/// An operation's place in the order of admission.
pub type Ticket = u64;

/// Whether others may work on the object at the same time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Shared,
    Exclusive,
}

/// The objects that an operation names, and whether others may work on them meanwhile.
pub fn keys(fop: &Fop) -> Vec<(Gfid, Mode)> {
    touches(fop).map(|(gfid, touch)| (gfid, if touch == Touch::Look { Mode::Shared } else { Mode::Exclusive })).collect()
}

#[derive(Debug, Default)]
pub struct Order {
    last: Ticket,
    queues: BTreeMap<Gfid, VecDeque<(Ticket, Mode)>>,
    keys: BTreeMap<Ticket, Vec<Gfid>>,
    running: BTreeSet<Ticket>,
    parked: BTreeMap<Gfid, BTreeSet<Ticket>>,
    candidates: BTreeSet<Ticket>,
    held: BTreeSet<Ticket>,
    barriers: BTreeSet<Ticket>,
    /// Changes that wait only for an earlier barrier.
    behind_barrier: BTreeSet<Ticket>,
    overwrites: Overwrites,
}

impl Order {
    /// Takes an operation in. A key that is named twice counts once, exclusive if either is.
    pub fn admit(&mut self, keys: &[(Gfid, Mode)]) -> Ticket {
        self.last += 1;
        let ticket = self.last;
        let mut own: BTreeMap<Gfid, Mode> = BTreeMap::new();
        for &(key, mode) in keys {
            let m = own.entry(key).or_insert(mode);
            if mode == Mode::Exclusive {
                *m = Mode::Exclusive;
            }
        }
        for (&key, &mode) in &own {
            self.queues.entry(key).or_default().push_back((ticket, mode));
        }
        if own.values().any(|mode| *mode == Mode::Exclusive) && own.keys().any(|key| self.has_held(*key)) {
            self.barriers.insert(ticket);
        }
        self.keys.insert(ticket, own.into_keys().collect());
        self.candidates.insert(ticket);
        ticket
    }

    /// The operation that was admitted last is a write to `file`.
    pub fn note_write(&mut self, ticket: Ticket, file: Gfid, extent: Extent, time: Option<TimeSpec>) {
        if self.queues.get(&file).is_some_and(|queue| queue.len() > 1) {
            self.overwrites.note_waiting(ticket, extent, time);
        }
    }

    /// A running write lies within its file of this `size`, and others may join it.
    pub fn begin_overwrite(&mut self, ticket: Ticket, file: Gfid, extent: Extent, time: TimeSpec, size: u64) {
        self.overwrites.note_running(ticket, extent, time, size);
        self.wake_next_write(file);
    }

    /// The latest time of a file's running overwrites.
    pub fn overwritten_at(&self, file: Gfid) -> Option<TimeSpec> {
        self.queues.get(&file)?.iter().map_while(|(ticket, _)| self.overwrites.time(*ticket)).max()
    }

    fn wake_next_write(&mut self, file: Gfid) {
        let mut queue = self.queues.get(&file).into_iter().flatten().map(|(ticket, _)| *ticket);
        self.candidates.extend(queue.find(|ticket| self.overwrites.time(*ticket).is_none()));
    }

    /// Keeps the operation that was admitted last from starting until [`Order::release`].
    pub fn hold(&mut self, ticket: Ticket) {
        self.held.insert(ticket);
        if self.is_change(ticket) {
            self.barriers.insert(ticket);
        }
    }

    pub fn release(&mut self, ticket: Ticket) {
        if self.held.remove(&ticket) {
            self.candidates.insert(ticket);
        }
    }

    /// Whether a prefetch delays any change.
    pub fn has_barrier(&self) -> bool {
        !self.barriers.is_empty()
    }

    fn has_held(&self, key: Gfid) -> bool {
        !self.held.is_empty() && self.queues.get(&key).into_iter().flatten().any(|(t, _)| self.held.contains(t))
    }

    fn is_change(&self, ticket: Ticket) -> bool {
        self.keys.get(&ticket).into_iter().flatten().any(|key| self.mode(*key, ticket) == Mode::Exclusive)
    }

    fn lift_barrier(&mut self, ticket: Ticket) {
        if self.barriers.remove(&ticket) {
            let next = self.barriers.first().map_or(Ticket::MAX, |next| next + 1);
            let still_behind = self.behind_barrier.split_off(&next);
            self.candidates.extend(std::mem::replace(&mut self.behind_barrier, still_behind));
        }
    }

    /// The next operation that may start; it counts as running from now on.
    pub fn next_ready(&mut self) -> Option<Ticket> {
        while let Some(ticket) = self.candidates.pop_first() {
            if self.running.contains(&ticket) || self.held.contains(&ticket) || !self.is_free(ticket) {
                continue;
            }
            if self.barriers.first().is_some_and(|first| *first < ticket) && self.is_change(ticket) {
                self.behind_barrier.insert(ticket);
                continue;
            }
            self.lift_barrier(ticket);
            self.running.insert(ticket);
            return Some(ticket);
        }
        None
    }

    fn is_free(&self, ticket: Ticket) -> bool {
        let Some(keys) = self.keys.get(&ticket) else { return false };
        keys.iter().all(|key| {
            let before = || self.queues.get(key).into_iter().flatten().take_while(|(t, _)| *t != ticket);
            // What is parked has no place in the queue, and would wait for as long as overwrites keep coming.
            let joins = |(count, (earlier, _)): (usize, &(Ticket, Mode))| {
                count + 1 < OVERWRITES_MAX && self.overwrites.allow(*earlier, ticket) && !self.parked.contains_key(key)
            };
            before().enumerate().all(joins) || (self.mode(*key, ticket) == Mode::Shared && before().all(|e| e.1 == Mode::Shared))
        })
    }

    fn mode(&self, key: Gfid, ticket: Ticket) -> Mode {
        let own = self.queues.get(&key).into_iter().flatten().find(|(t, _)| *t == ticket);
        own.map_or(Mode::Shared, |&(_, mode)| mode)
    }

    /// For an operation that [`Order::next_ready`] gave: must it wait for something on `key`, which it did
    /// not name? Then it is parked, and comes again from `next_ready`.
    pub fn blocked(&mut self, ticket: Ticket, key: Gfid) -> bool {
        if self.keys.get(&ticket).is_some_and(|k| k.contains(&key)) {
            return false;
        }
        let queue = self.queues.get(&key).into_iter().flatten();
        let blocked = queue.into_iter().any(|&(t, _)| t < ticket || self.running.contains(&t));
        if blocked {
            self.running.remove(&ticket);
            self.parked.entry(key).or_default().insert(ticket);
            if self.has_held(key) {
                self.barriers.insert(ticket);
            }
        }
        blocked
    }

    /// The operation has ended, or is given up.
    pub fn done(&mut self, ticket: Ticket) {
        self.running.remove(&ticket);
        self.candidates.remove(&ticket);
        self.held.remove(&ticket);
        self.behind_barrier.remove(&ticket);
        self.lift_barrier(ticket);
        self.overwrites.remove(ticket);
        for key in self.keys.remove(&ticket).unwrap_or_default() {
            if let Some(queue) = self.queues.get_mut(&key) {
                queue.retain(|&(t, _)| t != ticket);
                let mut front = queue.iter();
                if let Some(&(t, mode)) = front.next() {
                    self.candidates.insert(t);
                    if mode == Mode::Shared {
                        self.candidates.extend(front.take_while(|e| e.1 == Mode::Shared).map(|e| e.0));
                    }
                }
                if queue.is_empty() {
                    self.queues.remove(&key);
                }
            }
            if !self.overwrites.is_empty() {
                self.wake_next_write(key);
            }
            self.candidates.extend(self.parked.remove(&key).unwrap_or_default());
        }
    }

    /// Gives up all operations but those that `keep` names.
    pub fn retain(&mut self, keep: impl Fn(Ticket) -> bool) {
        let given_up: Vec<Ticket> = self.keys.keys().copied().filter(|ticket| !keep(*ticket)).collect();
        given_up.into_iter().for_each(|ticket| self.done(ticket));
    }

    /// Operations that wait or run.
    pub fn len(&self) -> usize {
        self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Mode::{Exclusive, Shared};

    const A: Gfid = Gfid([1; 16]);
    const B: Gfid = Gfid([2; 16]);

    #[test]
    fn conflicting_operations_keep_their_order_and_others_do_not_wait() {
        let mut o = Order::default();
        let w1 = o.admit(&[(A, Exclusive)]);
        let r1 = o.admit(&[(A, Shared)]);
        let r2 = o.admit(&[(A, Shared), (B, Shared)]);
        let w2 = o.admit(&[(A, Exclusive), (B, Exclusive)]);
        let b = o.admit(&[(B, Shared)]);
        assert_eq!(o.next_ready(), Some(w1));
        assert_eq!(o.next_ready(), None);
        o.done(w1);
        assert_eq!((o.next_ready(), o.next_ready(), o.next_ready()), (Some(r1), Some(r2), None));
        o.done(r2);
        assert_eq!(o.next_ready(), None);
        o.done(r1);
        assert_eq!((o.next_ready(), o.next_ready()), (Some(w2), None));
        o.done(w2);
        assert_eq!(o.next_ready(), Some(b));
        o.done(b);
        assert_eq!(o.len(), 0);
    }

    #[test]
    fn only_overwrites_of_other_blocks_run_together_and_they_starve_nobody() {
        let at = |sec| TimeSpec { sec, nsec: 0 };
        let start = |o: &mut Order, extent, sec| {
            let ticket = o.admit(&[(A, Exclusive)]);
            o.note_write(ticket, A, extent, Some(at(sec)));
            (ticket, o.next_ready().inspect(|ready| o.begin_overwrite(*ready, A, extent, at(sec), 1 << 20)) == Some(ticket))
        };
        for (extent, sec, joins) in [((8192, 10), 5, true), ((4095, 10), 5, false), ((8192, 1 << 20), 5, false), ((8192, 10), 4, false)] {
            let mut o = Order::default();
            let (first, _) = start(&mut o, (0, 10), 5);
            let (second, is_running) = start(&mut o, extent, sec);
            assert_eq!((is_running, o.overwritten_at(A)), (joins, Some(at(5))), "{extent:?} at {sec}");
            let sync = o.admit(&[(A, Exclusive)]);
            o.done(first);
            assert_eq!((o.next_ready(), o.next_ready()), ((!joins).then_some(second), None));
            o.done(second);
            assert_eq!(o.next_ready(), Some(sync));
        }
        let mut o = Order::default();
        let (first, _) = start(&mut o, (0, 10), 5);
        let unlink = o.admit(&[(B, Exclusive)]);
        assert!(o.next_ready() == Some(unlink) && o.blocked(unlink, A));
        let (second, is_running) = start(&mut o, (8192, 10), 5);
        o.done(first);
        assert!(!is_running && run(&mut o) == [unlink, second]);
    }

    /// Runs each operation to its end, as changes of names do.
    fn run(o: &mut Order) -> Vec<Ticket> {
        std::iter::from_fn(|| o.next_ready().inspect(|ticket| o.done(*ticket))).collect()
    }

    #[test]
    fn a_prefetch_does_not_reorder_changes_and_queries_pass() {
        const C: Gfid = Gfid([3; 16]);
        for mode in [Shared, Exclusive] {
            let mut o = Order::default();
            let cold = o.admit(&[(A, mode)]);
            o.hold(cold);
            let same = o.admit(&[(A, Exclusive)]);
            let other = o.admit(&[(B, Exclusive)]);
            let query = o.admit(&[(C, Shared)]);
            assert_eq!(run(&mut o), [query]);
            o.release(cold);
            assert_eq!(run(&mut o), [cold, same, other]);
            assert!(!o.has_barrier() && o.len() == 0);
        }
    }

    #[test]
    fn a_held_query_delays_only_what_conflicts_with_it() {
        let mut o = Order::default();
        let cold = o.admit(&[(A, Shared)]);
        o.hold(cold);
        let (query, change) = (o.admit(&[(A, Shared)]), o.admit(&[(B, Exclusive)]));
        assert_eq!(run(&mut o), [query, change]);
        let rename = o.admit(&[(B, Exclusive)]);
        assert!(o.next_ready() == Some(rename) && o.blocked(rename, A) && o.has_barrier());
        o.done(cold);
        assert_eq!(run(&mut o), [rename]);
    }

    #[test]
    fn what_is_found_late_parks_behind_what_runs() {
        let mut o = Order::default();
        let w = o.admit(&[(B, Exclusive)]);
        let u = o.admit(&[(A, Exclusive)]);
        assert_eq!((o.next_ready(), o.next_ready()), (Some(w), Some(u)));
        assert!(o.blocked(u, B));
        let later = o.admit(&[(A, Exclusive)]);
        assert_eq!(o.next_ready(), None, "{later} must stay behind {u}");
        o.done(w);
        assert_eq!(o.next_ready(), Some(u));
        assert!(!o.blocked(u, B));
        o.done(u);
        assert_eq!(o.next_ready(), Some(later));
    }
}
