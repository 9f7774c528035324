//! Keeps a primary's [`HoldRecords`] in the coordination store.

use super::store::{BATCH_RECORDS_MAX, RETRY_INTERVAL, SessionStore};
use crate::brick::BrickServer;
use brickraft_brick::replica::{HoldRecords, ReplicaEvent};
use brickraft_driver::task;
use std::rc::Rc;

impl BrickServer {
    pub(super) fn hold_records<T>(&self, work: impl FnOnce(&mut HoldRecords) -> T) -> Option<T> {
        self.core(|core| core.hold_records().map(work))?
    }
}

/// Runs for the whole tenure.
pub(super) async fn record_holds(server: Rc<BrickServer>, store: Rc<dyn SessionStore>) {
    let prefix = format!("hold:{}:", store.group());
    let stored = loop {
        match store.read(prefix.clone()).await {
            Some(stored) => break stored,
            None => task::sleep(RETRY_INTERVAL).await,
        }
    };
    server.hold_records(|records| records.load(stored.iter().filter_map(|(key, _)| u64::from_str_radix(key, 16).ok()).collect()));
    loop {
        // Requests for locks may be waiting.
        server.deliver(ReplicaEvent::StoreReady);
        let batch: Vec<_> = server.hold_records(|records| records.pending().take(BATCH_RECORDS_MAX).collect()).unwrap_or_default();
        let changes = batch.iter().map(|(hold, exists)| (format!("{prefix}{hold:016x}"), exists.then(Vec::new))).collect();
        if batch.is_empty() {
            server.roster.holds_changed.notified().await;
        } else if store.commit(changes).await {
            server.hold_records(|records| batch.into_iter().for_each(|(hold, exists)| records.confirm(hold, exists)));
        } else {
            task::sleep(RETRY_INTERVAL).await;
        }
    }
}
