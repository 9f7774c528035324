//! Runs reads in parallel, and returns their results mostly in order.
//!
//! Writing in order keeps the target's files contiguous. But on a long link one connection that has lost packets would leave all others idle,
//! so later reads overtake a slow one once many are waiting for it.
//!
//! A checkpoint waits for all reads in flight, and an interruption wastes them. So their number follows the link: see [`Limit`].

use super::walk::CHECKPOINT_INTERVAL;
use super::{ApplyError, Res};
use brickraft_driver::sync::mpsc::{Receiver, Sender, channel};
use brickraft_driver::thread::{self, JoinHandle};
use brickraft_driver::{now, since};
use brickraft_vocabulary::fop::{Errno, PAYLOAD_BYTES_MAX};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Reads whose results were not taken yet. They outnumber geo-replication's connections, so each of those finds its next read queued.
const READS_MAX: usize = 64;
const READS_MIN: usize = 2;

/// How many reads may be in flight. It grows until they queue up for a good part of a checkpoint's interval.
pub(super) struct Limit {
    reads: usize,
    /// The time of the fastest large read. Where delay and loss limit each connection, reads are slow, but more of them still help.
    fastest: Duration,
}

impl Limit {
    pub const fn new() -> Self {
        Self { reads: 2 * READS_MIN, fastest: Duration::MAX }
    }

    fn on_read(&mut self, bytes: u64, took: Duration) {
        if bytes > PAYLOAD_BYTES_MAX as u64 / 2 {
            self.fastest = self.fastest.min(took);
        }
        let is_queued = took > CHECKPOINT_INTERVAL / 2 && (took / 2 > self.fastest || self.fastest == Duration::MAX);
        self.reads = if is_queued { self.reads - 1 } else { self.reads + 1 }.clamp(READS_MIN, READS_MAX);
    }

    /// Results that may wait for an earlier read.
    fn waiting_max(&self) -> usize {
        (self.reads / 4).max(READS_MIN)
    }
}

/// Reports the end of a read, also if it panics.
struct Completion(Sender<u64>, u64);

impl Drop for Completion {
    fn drop(&mut self) {
        let _ = self.0.send(self.1);
    }
}

/// A read's result, its bytes and its time.
type Outcome<T> = (Res<T>, u64, Duration);

pub(super) struct ReadWindow<'a, T> {
    limit: &'a mut Limit,
    started: u64,
    reads: BTreeMap<u64, JoinHandle<Outcome<T>>>,
    completed: BTreeSet<u64>,
    completions: (Sender<u64>, Receiver<u64>),
}

impl<'a, T: Send + 'static> ReadWindow<'a, T> {
    pub fn new(limit: &'a mut Limit) -> Self {
        Self { limit, started: 0, reads: BTreeMap::new(), completed: BTreeSet::new(), completions: channel() }
    }

    pub fn has_room(&self) -> bool {
        self.reads.len() < self.limit.reads
    }

    pub fn start(&mut self, bytes: u64, read: impl FnOnce() -> Res<T> + Send + 'static) -> Res {
        self.started += 1;
        let (sender, number) = (self.completions.0.clone(), self.started);
        let thread = thread::spawn("apply-read", move || {
            let (_completion, began) = (Completion(sender, number), now());
            (read(), bytes, since(began))
        });
        self.reads.insert(number, thread.map_err(|e| ApplyError::Failed("start a thread".into(), e.into()))?);
        Ok(())
    }

    /// Waits for a result. `None`: no read is left.
    pub fn take(&mut self) -> Option<Res<T>> {
        let oldest = self.reads.keys().next()?;
        while !self.completed.contains(oldest) && self.completed.len() < self.limit.waiting_max() {
            self.completed.insert(self.completions.1.recv().expect("the window has a sender"));
        }
        let thread = self.completed.pop_first().and_then(|number| self.reads.remove(&number)).expect("it has completed");
        let Ok((result, bytes, took)) = thread.join() else { return Some(Err(ApplyError::Failed("read the snapshot".into(), Errno::EIO))) };
        self.limit.on_read(bytes, took);
        Some(result)
    }
}

#[test]
fn a_slow_read_does_not_stop_the_others() {
    let mut limit = Limit::new();
    let (mut window, (release, released), mut results) = (ReadWindow::new(&mut limit), channel(), BTreeSet::new());
    window.start(0, move || Ok(released.recv().unwrap())).unwrap();
    for number in 1..4 * READS_MAX {
        results.extend((!window.has_room()).then(|| window.take().unwrap().unwrap()));
        window.start(0, move || Ok(number)).unwrap();
    }
    release.send(0).unwrap();
    results.extend(std::iter::from_fn(|| window.take()).map(Result::unwrap));
    assert!(results.into_iter().eq(0..4 * READS_MAX));
}

#[test]
fn the_limit_follows_the_link() {
    // The limits of the last reads, where one of 1 MiB takes so many milliseconds beside the others.
    let settled = |milliseconds: fn(u64) -> u64| {
        let mut limit = Limit::new();
        let next = |_| {
            limit.on_read(PAYLOAD_BYTES_MAX as u64, Duration::from_millis(milliseconds(limit.reads as u64)));
            limit.reads
        };
        Vec::from_iter((0..200).map(next)).split_off(100)
    };
    assert!(settled(|reads| 10 * reads).iter().all(|reads| *reads == READS_MAX), "a fast link");
    assert!(settled(|_| 12_000).iter().all(|reads| *reads == READS_MAX), "slow connections that do not hinder each other");
    assert!(settled(|reads| 2000 * reads).iter().all(|reads| *reads < 10), "4 Mbit/s");
}
