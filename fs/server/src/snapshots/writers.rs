//! The mounts that may have deferred changes, and whether they have delivered them for a [barrier](super::barrier).

use brickraft_driver::now;
use brickraft_vocabulary::wire::SILENCE_MAX;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::time::Instant;

#[derive(Default)]
pub(crate) struct Writers {
    /// The sessions that have had leases, each with its host and its last sign of life; `None` during its introduction.
    leased: RefCell<BTreeMap<u64, (String, Option<Instant>)>>,
    /// [`Listener::flushed`] of each session's newest notice connection.
    listeners: RefCell<BTreeMap<u64, Weak<Cell<Option<u64>>>>>,
}

/// One notice connection.
pub(crate) struct Listener<'a> {
    writers: &'a Writers,
    session: u64,
    /// The barrier for which the mount has delivered all changes, and defers none.
    pub flushed: Rc<Cell<Option<u64>>>,
}

impl Drop for Listener<'_> {
    fn drop(&mut self) {
        let mut listeners = self.writers.listeners.borrow_mut();
        if listeners.get(&self.session).is_some_and(|newest| newest.as_ptr() == Rc::as_ptr(&self.flushed)) {
            listeners.remove(&self.session);
        }
    }
}

impl Writers {
    pub(crate) fn listen(&self, session: u64) -> Listener<'_> {
        let flushed = Rc::default();
        self.leased.borrow_mut().entry(session).and_modify(|(_, heard)| *heard = Some(now()));
        self.listeners.borrow_mut().insert(session, Rc::downgrade(&flushed));
        Listener { writers: self, session, flushed }
    }

    /// A mount may bring changes from an earlier primary. It is silent for as long as the takeover lasts, so that time does not count.
    pub(crate) fn introduced(&self, session: u64, host: &str) {
        self.leased.borrow_mut().insert(session, (host.to_owned(), None));
    }

    /// A session has renewed its leases. It does so for as long as it has deferred changes.
    pub(crate) fn renewed(&self, session: u64, host: &str) {
        self.leased.borrow_mut().entry(session).or_insert_with(|| (host.to_owned(), None)).1 = Some(now());
    }

    pub(crate) fn forget(&self, session: u64) {
        self.leased.borrow_mut().remove(&session);
    }

    /// `None`: the session has no notice connection.
    pub(super) fn has_flushed(&self, session: u64, barrier: u64) -> Option<bool> {
        Some(self.listeners.borrow().get(&session)?.upgrade()?.get() == Some(barrier))
    }

    /// The host of a mount that the barrier has to wait for. One that neither listens nor renews is idle or cut off.
    pub(super) fn awaited(&self, barrier: u64) -> Option<String> {
        let (mut leased, now) = (self.leased.borrow_mut(), now());
        let mut awaited = None;
        for (session, (host, heard)) in leased.iter_mut() {
            if !self.has_flushed(*session, barrier).unwrap_or(now >= *heard.get_or_insert(now) + SILENCE_MAX) {
                awaited = Some(host);
            }
        }
        awaited.cloned()
    }
}
