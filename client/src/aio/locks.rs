//! Lock requests that can be cancelled.
//!
//! A request runs on a thread, and may be granted after its future is dropped. It is then undone. Calls on overlapping ranges of one
//! file take turns, so that the undo cannot remove a lock that a later call has taken.

use super::pool::Pool;
use crate::LockKind;
use crate::file::{Extent, guard};
use brickraft_vocabulary::fop::LockHow;
use brickraft_vocabulary::locks::Lock;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use tokio::sync::watch;

/// The lock calls of one file that run or wait, in their order.
#[derive(Debug, Default)]
pub(super) struct Turns(watch::Sender<BTreeMap<u64, Extent>>);

/// Keeps later calls on overlapping ranges waiting until it is dropped.
pub(super) struct Turn {
    calls: watch::Sender<BTreeMap<u64, Extent>>,
    number: u64,
}

impl Turns {
    pub(super) async fn take(&self, extent: Extent) -> Turn {
        let mut turn = Turn { calls: self.0.clone(), number: 0 };
        self.0.send_modify(|calls| {
            turn.number = calls.last_key_value().map_or(0, |(last, _)| last + 1);
            calls.insert(turn.number, extent.clone());
        });
        let overlaps = |other: &Extent| match (&extent, other) {
            (Some(a), Some(b)) => a.start < b.end && b.start < a.end,
            (a, b) => a == b,
        };
        // It cannot fail while there is a sender.
        let _ = self.0.subscribe().wait_for(|calls| !calls.range(..turn.number).any(|(_, other)| overlaps(other))).await;
        turn
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.calls.send_modify(|calls| _ = calls.remove(&self.number));
    }
}

/// Shared by a future and its thread. The last of them undoes a request whose result the caller has not received.
struct Request {
    file: Arc<crate::File>,
    extent: Extent,
    /// The file's locks before the request, while that may have to be undone.
    undo: Mutex<Option<Vec<Lock>>>,
    /// Declared last, so that `close` finds the file unshared.
    _turn: Turn,
}

impl Drop for Request {
    fn drop(&mut self) {
        if let Some(before) = guard(&self.undo).take()
            && let Err(e) = self.file.restore_locks(self.extent.clone(), &before)
        {
            tracing::warn!("{e}");
        }
    }
}

/// The future's share of a request. It is dropped on the pool, because an undo blocks.
struct Pending<'a>(Option<Arc<Request>>, &'a Pool);

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        if let Some(request) = self.0.take() {
            // The thread that opened the file still exists, so this cannot fail.
            let _ = self.1.spawn(Box::new(move || drop(request)));
        }
    }
}

/// Runs [`crate::File::request_lock`] on the pool.
pub(super) async fn request(
    pool: &Pool,
    (file, turns): (&Arc<crate::File>, &Turns),
    extent: Extent,
    kind: LockKind,
    how: LockHow,
) -> io::Result<bool> {
    let permit = if how == LockHow::Wait { Arc::clone(&pool.lock_waits).acquire_owned().await.ok() } else { None };
    let turn = turns.take(extent.clone()).await;
    let request = Arc::new(Request { file: Arc::clone(file), extent, undo: Mutex::default(), _turn: turn });
    let mut pending = Pending(Some(Arc::clone(&request)), pool);
    let call = move || {
        let before = request.file.held_locks();
        let granted = request.file.request_lock(request.extent.clone(), kind, how);
        *guard(&request.undo) = (!matches!(granted, Ok(false))).then_some(before);
        drop(permit);
        granted
    };
    let granted = pool.run(call).await;
    if let Some(request) = pending.0.take() {
        *guard(&request.undo) = None;
    }
    granted
}
