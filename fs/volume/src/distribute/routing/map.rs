//! What a mount knows of where things are, and how it learns more.

use super::Router;
use crate::config::known::Known;
use crate::distribute::backoff::{Backoff, RETRY_MAX};
use brickraft_driver as driver;
use brickraft_driver::sync::{RwLock, RwLockReadGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::translator::Translator;

/// Whoever knows more than the mount: what is known by now, or, given a version, after a search for a newer table.
pub(crate) type Source = Box<dyn Fn(Option<u64>) -> Known + Send + Sync>;

/// See the module's text.
pub(crate) struct Map {
    known: RwLock<Known>,
    source: Source,
}

impl Map {
    pub(crate) fn new(source: Source) -> Self {
        Self { known: RwLock::new(source(None)), source }
    }

    pub(crate) fn known(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read().expect("no panic holds it")
    }

    /// Takes in what is known by now; true when that is new. `search`: asks for it.
    fn learn(&self, search: bool) -> bool {
        let version = self.known().table.version;
        let next = (self.source)(search.then_some(version));
        let is_new = next != *self.known();
        if is_new {
            *self.known.write().expect("no panic holds it") = next;
        }
        is_new
    }
}

impl<V: Translator> Router<V> {
    /// Takes in the newest known table, and reopens the files that have moved.
    pub(crate) fn refresh(&self) {
        self.map.learn(false);
        self.follow_files(&Caller::process());
    }

    pub(crate) fn follow_as(&self, caller: &Caller) {
        if self.map.learn(false) {
            self.follow_files(caller);
        }
    }

    /// Has an object's home do something, wherever that is by then.
    pub(crate) fn at_home<T>(&self, caller: &Caller, of: Gfid, mut ask: impl FnMut(usize, &V) -> Result<T, Errno>) -> Result<T, Errno> {
        let (began, mut backoff) = (driver::now(), Backoff::default());
        loop {
            let home = self.home(of);
            match ask(home, self.group(home)?) {
                Err(Errno::EREMCHG) if driver::since(began) < RETRY_MAX => self.search(caller, &mut backoff, || self.home(of) != home),
                Err(Errno::EREMCHG) => return Err(Errno::ENOTCONN),
                other => return other,
            }
        }
    }

    /// Has a group do something in a bucket that it has just got. The table changes a moment before its gate does.
    pub(crate) fn on_arrival<T>(&self, of: Gfid, group: usize, ask: impl Fn(&V) -> Result<T, Errno>) -> Result<T, Errno> {
        let (began, mut backoff) = (driver::now(), Backoff::default());
        loop {
            match ask(self.group(group)?) {
                Err(Errno::EREMCHG) if self.home(of) == group && driver::since(began) < RETRY_MAX => {
                    backoff.sleep();
                    self.map.learn(true);
                }
                other => return other,
            }
        }
    }

    /// Asks for a newer table, and rests if `found` says that it was in vain.
    pub(super) fn search(&self, caller: &Caller, backoff: &mut Backoff, found: impl Fn() -> bool) {
        if self.map.learn(true) {
            self.follow_files(caller);
        }
        if !found() {
            backoff.sleep();
        }
    }
}
