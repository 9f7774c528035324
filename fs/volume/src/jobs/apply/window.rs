//! Runs reads in parallel, and returns their results mostly in order.
//!
//! Writing in order keeps the target's files contiguous. But on a long link one connection that has lost packets would leave all others idle,
//! so later reads overtake a slow one once many are waiting for it.

use super::{ApplyError, Res};
use brickraft_driver::sync::mpsc::{Receiver, Sender, channel};
use brickraft_driver::thread::{self, JoinHandle};
use brickraft_vocabulary::fop::Errno;
use std::collections::{BTreeMap, BTreeSet};

/// Reads whose results were not taken yet. They outnumber geo-replication's connections, so each of those finds its next read queued.
const READS_MAX: usize = 64;
/// Results that wait for an earlier read.
const WAITING_MAX: usize = 16;

/// Reports the end of a read, also if it panics.
struct Completion(Sender<u64>, u64);

impl Drop for Completion {
    fn drop(&mut self) {
        let _ = self.0.send(self.1);
    }
}

pub(super) struct ReadWindow<T> {
    started: u64,
    reads: BTreeMap<u64, JoinHandle<Res<T>>>,
    completed: BTreeSet<u64>,
    completions: (Sender<u64>, Receiver<u64>),
}

impl<T: Send + 'static> ReadWindow<T> {
    pub fn new() -> Self {
        Self { started: 0, reads: BTreeMap::new(), completed: BTreeSet::new(), completions: channel() }
    }

    pub fn has_room(&self) -> bool {
        self.reads.len() < READS_MAX
    }

    pub fn start(&mut self, read: impl FnOnce() -> Res<T> + Send + 'static) -> Res {
        self.started += 1;
        let (sender, number) = (self.completions.0.clone(), self.started);
        let thread = thread::spawn("apply-read", move || {
            let _completion = Completion(sender, number);
            read()
        });
        self.reads.insert(number, thread.map_err(|e| ApplyError::Failed("start a thread".into(), e.into()))?);
        Ok(())
    }

    /// Waits for a result. `None`: no read is left.
    pub fn take(&mut self) -> Option<Res<T>> {
        let oldest = self.reads.keys().next()?;
        while !self.completed.contains(oldest) && self.completed.len() < WAITING_MAX {
            self.completed.insert(self.completions.1.recv().expect("the window has a sender"));
        }
        let thread = self.completed.pop_first().and_then(|number| self.reads.remove(&number)).expect("it has completed");
        Some(thread.join().unwrap_or_else(|_| Err(ApplyError::Failed("read the snapshot".into(), Errno::EIO))))
    }
}

#[test]
fn a_slow_read_does_not_stop_the_others() {
    let (mut window, (release, released), mut results) = (ReadWindow::new(), channel(), BTreeSet::new());
    window.start(move || Ok(released.recv().unwrap())).unwrap();
    for number in 1..4 * READS_MAX {
        results.extend((!window.has_room()).then(|| window.take().unwrap().unwrap()));
        window.start(move || Ok(number)).unwrap();
    }
    release.send(0).unwrap();
    results.extend(std::iter::from_fn(|| window.take()).map(Result::unwrap));
    assert!(results.into_iter().eq(0..4 * READS_MAX));
}
