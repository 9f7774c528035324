//! What the kernel would cache of a mount's lookups. Any change through the mount empties it, so only other mounts can make it stale.

use super::syscalls::{Result, caller};
use crate::os::elapsed;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Gfid};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

/// See the module's text.
#[derive(Default)]
pub struct Dentries {
    /// Each with the time when it expires.
    found: RefCell<BTreeMap<(Gfid, String), (Attr, Duration)>>,
    begun: Cell<u64>,
    ended: Cell<u64>,
}

impl Dentries {
    pub fn lookup(&self, parent: Gfid, name: &str, ask: impl FnOnce(&Caller) -> Result<Attr>) -> Result<Attr> {
        let (key, caller, ended) = ((parent, name.to_owned()), caller(), self.ended.get());
        if let Some((attr, _)) = self.found.borrow().get(&key).filter(|(_, expiry)| elapsed() < *expiry) {
            return Ok(attr.clone());
        }
        let attr = ask(&caller)?;
        if self.begun.get() == ended {
            // Shorter than under the exclusive lease, so that most lookups still reach the client.
            self.found.borrow_mut().insert(key, (attr.clone(), elapsed() + caller.cache_timeout(Duration::from_millis(50))));
        }
        Ok(attr)
    }

    pub fn change<T>(&self, change: impl FnOnce() -> T) -> T {
        self.found.take();
        self.begun.set(self.begun.get() + 1);
        let result = change();
        self.ended.set(self.ended.get() + 1);
        result
    }
}
