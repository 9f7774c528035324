//! The writes that a client's streams have accepted, and whose results no caller has received yet.
//!
//! A stream may be dropped while it writes. The client's `sync` and `close` wait for that write and report its failure.

use std::collections::BTreeSet;
use std::io;
use tokio::sync::watch;

#[derive(Debug, Default)]
struct State {
    next_number: u64,
    /// At most one for each stream.
    running: BTreeSet<u64>,
    /// The first failure of a dropped stream since the last report.
    error: Option<io::Error>,
}

/// Shared by a client and its streams.
#[derive(Clone, Debug, Default)]
pub(super) struct BackgroundWrites(watch::Sender<State>);

/// Counts as running until it is dropped.
pub(super) struct RunningWrite {
    writes: BackgroundWrites,
    number: u64,
}

/// The result of a write. If it is dropped with its error, that is logged and passed to the client.
#[derive(Debug)]
pub(super) struct WriteResult {
    writes: BackgroundWrites,
    error: Option<io::Error>,
}

impl BackgroundWrites {
    pub(super) fn begin(&self) -> RunningWrite {
        let mut write = RunningWrite { writes: self.clone(), number: 0 };
        self.0.send_modify(|state| {
            write.number = state.next_number;
            state.next_number += 1;
            state.running.insert(write.number);
        });
        write
    }

    pub(super) fn track(&self, result: io::Result<()>) -> WriteResult {
        WriteResult { writes: self.clone(), error: result.err() }
    }

    /// Waits for the writes that have begun. Later ones do not delay it.
    pub(super) async fn wait(&self) {
        let end = self.0.borrow().next_number;
        // It cannot fail while there is a sender.
        let _ = self.0.subscribe().wait_for(|state| state.running.range(..end).next().is_none()).await;
    }

    /// Fails if a write of a dropped stream has failed since the last call.
    pub(super) fn report(&self) -> io::Result<()> {
        let mut error = None;
        self.0.send_modify(|state| error = state.error.take());
        error.map_or(Ok(()), Err)
    }
}

impl Drop for RunningWrite {
    fn drop(&mut self) {
        self.writes.0.send_modify(|state| _ = state.running.remove(&self.number));
    }
}

impl WriteResult {
    pub(super) fn report(mut self) -> io::Result<()> {
        self.error.take().map_or(Ok(()), Err)
    }
}

impl Drop for WriteResult {
    fn drop(&mut self) {
        if let Some(error) = self.error.take() {
            tracing::warn!("{error}");
            self.writes.0.send_modify(|state| _ = state.error.get_or_insert(error));
        }
    }
}
