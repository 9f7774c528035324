//! Keeps several requests to the target in flight, so that it receives one while it replicates another.

use super::each::{Batch, Request};
use brickraft_driver::thread::{self, JoinHandle};
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::translator::Translator;
use std::collections::VecDeque;
use std::sync::Arc;

/// Requests in flight, each on a thread and a connection of its own.
const IN_FLIGHT_MAX: usize = 6;

/// The requests may be carried out in any order.
pub(super) struct Window<V> {
    group: Arc<V>,
    in_flight: VecDeque<JoinHandle<Result<(), Errno>>>,
}

impl<V: Translator> Window<V> {
    pub(super) const fn new(group: Arc<V>) -> Self {
        Self { group, in_flight: VecDeque::new() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Starts what is left of a batch, once there is room. An error may be that of an earlier one.
    pub(super) fn start(&mut self, mut batch: Batch<'_, V>) -> Result<(), Errno> {
        let request: Request = batch.take();
        if request.is_empty() {
            return Ok(());
        }
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            self.in_flight.pop_front().map_or(Ok(()), finish)?;
        }
        let group = Arc::clone(&self.group);
        self.in_flight.push_back(thread::spawn("copy", move || request.send(&*group))?);
        Ok(())
    }

    /// Waits for all of them, also after a failure.
    pub(super) fn drain(&mut self) -> Result<(), Errno> {
        let results: Vec<_> = self.in_flight.drain(..).map(finish).collect();
        results.into_iter().collect()
    }
}

fn finish(request: JoinHandle<Result<(), Errno>>) -> Result<(), Errno> {
    request.join().unwrap_or(Err(Errno::EIO))
}
