//! A lock for each object's versions. Saving and trimming are exclusive, so nothing that is not saved can change under a reader.
//! Nobody holds those of two users' objects at once.

use brickraft_vocabulary::fop::Gfid;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use tokio::sync::RwLock;

#[derive(Default)]
pub(super) struct ObjectLocks {
    locks: RefCell<BTreeMap<Gfid, Weak<RwLock<()>>>>,
    /// At this size the unused entries are removed.
    sweep_at: Cell<usize>,
}

impl ObjectLocks {
    pub fn of(&self, gfid: Gfid) -> Arc<RwLock<()>> {
        let mut locks = self.locks.borrow_mut();
        if locks.len() > self.sweep_at.get() {
            locks.retain(|_, lock| lock.strong_count() > 0);
            self.sweep_at.set(2 * locks.len());
        }
        let lock = locks.get(&gfid).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(gfid, Arc::downgrade(&lock));
        lock
    }
}
