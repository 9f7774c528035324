//! Remembers which snapshots mounts have [pinned](brickraft_vocabulary::snapshot::query::Query::Pin).

use brickraft_driver::{now, since};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::query::PIN_DURATION;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Instant;

/// When each was last pinned.
#[derive(Default)]
pub(super) struct Pins(RefCell<BTreeMap<Cut, Instant>>);

impl Pins {
    pub fn renew(&self, cut: Cut) {
        self.expire();
        self.0.borrow_mut().insert(cut, now());
    }

    /// Oldest first.
    pub fn current(&self) -> Vec<Cut> {
        self.expire();
        self.0.borrow().keys().copied().collect()
    }

    fn expire(&self) {
        self.0.borrow_mut().retain(|_, at| since(*at) < PIN_DURATION);
    }
}
