//! The lease manager of one brick. [`LeaseTable`] holds the rules; this wakes the requests that wait ([`permit`]) and the connections
//! that carry recalls.

mod permit;

pub(crate) use permit::{Operations, Permit};

use brickraft_driver::now;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::leases::{LeaseTable, Recalls, Ticket};
use bytes::Bytes;
use std::cell::{Ref, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// See the module's text.
#[derive(Default)]
pub(crate) struct LeaseManager {
    table: RefCell<LeaseTable>,
    /// Wakes the notice connection of each session.
    recall_channels: RefCell<BTreeMap<u64, Rc<Notify>>>,
    /// Notified when a lease was returned or will end sooner.
    released: Notify,
    /// The names that running requests change. Another request for one of them waits, or it could not tell which object it affects.
    changing_names: RefCell<BTreeSet<(Gfid, Bytes)>>,
    names_released: Notify,
    /// Requests whose outcome nobody waits for any more, each with the time when it counts as finished.
    abandoned: RefCell<Vec<(Instant, Ticket)>>,
}

/// Carries the recalls for one session.
pub(crate) struct RecallChannel {
    manager: Rc<LeaseManager>,
    session: u64,
    wake: Rc<Notify>,
}

impl RecallChannel {
    /// Returns when there may be new recalls.
    pub(crate) async fn changed(&self) {
        self.wake.notified().await;
    }

    pub(crate) fn pending(&self) -> Option<Recalls> {
        self.manager.table().recalls(self.session)
    }

    /// False if the session has opened a newer channel.
    pub(crate) fn is_current(&self) -> bool {
        self.manager.recall_channels.borrow().get(&self.session).is_some_and(|wake| Rc::ptr_eq(wake, &self.wake))
    }

    /// See [`LeaseTable::suspend`].
    pub(crate) fn suspend(self) {
        if self.is_current() {
            self.manager.update(|table| table.suspend(self.session));
        }
    }

    /// The mount has returned the leases, and its kernel has their data `cached` for so much longer.
    pub(crate) fn answered(&self, recalls: &Recalls, cached: &[Duration]) {
        self.manager.release(|table| table.answered(now(), self.session, recalls, cached));
    }
}

impl Drop for RecallChannel {
    fn drop(&mut self) {
        if self.is_current() {
            self.manager.recall_channels.borrow_mut().remove(&self.session);
            self.manager.release(|table| table.disconnected(now(), self.session));
        }
    }
}

impl LeaseManager {
    pub(crate) fn table(&self) -> Ref<'_, LeaseTable> {
        self.table.borrow()
    }

    /// Changes the table, and sends the recalls that result.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut LeaseTable) -> T) -> T {
        let (table, channels) = (&mut *self.table.borrow_mut(), self.recall_channels.borrow());
        let result = change(table);
        table.news().iter().filter_map(|session| channels.get(session)).for_each(|wake| wake.notify_one());
        result
    }

    /// The same for a change that may let waiting requests run.
    pub(crate) fn release<T>(&self, change: impl FnOnce(&mut LeaseTable) -> T) -> T {
        let result = self.update(change);
        self.released.notify_waiters();
        result
    }

    pub(crate) fn open_recall_channel(self: &Rc<Self>, session: u64, host: &str) -> RecallChannel {
        let wake = Rc::<Notify>::default();
        self.recall_channels.borrow_mut().insert(session, wake.clone());
        self.update(|table| table.connected(session, host));
        // Recalls may be pending already.
        wake.notify_one();
        RecallChannel { manager: self.clone(), session, wake }
    }

    /// Removes expired leases and abandoned requests. To be called periodically.
    pub(crate) fn expire(&self) {
        let now = now();
        self.release(|table| {
            table.expire(now);
            self.abandoned.borrow_mut().extract_if(.., |(at, _)| *at <= now).for_each(|(_, ticket)| table.finish(ticket));
        });
    }
}
