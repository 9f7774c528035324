//! Loads what a request needs from the disk before the server itself looks at it.
//!
//! The core prefetches for the requests that it executes. But the server also reads the store directly: for access times, for the
//! objects behind names when other mounts hold leases, for zero-copy reads, and for the checks of compound steps. On a cold cache that
//! would block the brick's thread, and with it every other request.

use crate::brick::BrickServer;
use crate::leases::Operations;
use brickraft_driver::task;
use brickraft_vocabulary::fop::Fop;
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::oneshot;

/// A prefetch is only a hint. After this long the request goes on without it, and gets its error from the core.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(10);

impl BrickServer {
    /// Waits until `query` can be answered from the cache.
    pub(crate) async fn prefetch(&self, query: &Fop) {
        wait(self.start_prefetch(query)).await;
    }

    /// Waits until the server can prepare `operations` of `session` from the cache. All loads are in flight at once.
    pub(crate) async fn prefetch_for(&self, session: u64, operations: &Operations<'_>) {
        let loads = RefCell::new(Vec::new());
        self.plan_queries(session, operations, |query| loads.borrow_mut().extend(self.start_prefetch(query)));
        wait(loads.into_inner()).await;
    }
}

/// A load also ends when the brick closes.
pub(crate) async fn wait(loads: impl IntoIterator<Item = oneshot::Receiver<()>>) {
    let mut loads = loads.into_iter().peekable();
    if loads.peek().is_none() {
        return;
    }
    let all = async {
        for load in loads {
            let _ = load.await;
        }
    };
    let _ = Box::pin(task::timeout(PREFETCH_TIMEOUT, all)).await;
}
