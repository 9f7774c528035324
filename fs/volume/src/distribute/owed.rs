//! What an fsync of a directory has to sync besides: what this mount has given names in it, at other groups.

use super::Distribute;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};

/// Objects that are remembered; of one more, the names are made durable at once.
const OWED_MAX: usize = 65_536;

#[derive(Debug, Default)]
pub(super) struct Owed(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// By directory.
    objects: BTreeMap<Gfid, BTreeSet<Gfid>>,
    count: usize,
}

impl Owed {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    /// False: there are too many.
    fn note(&self, dir: Gfid, object: Gfid) -> bool {
        let mut state = self.state();
        if state.count >= OWED_MAX {
            return false;
        }
        let is_new = state.objects.entry(dir).or_default().insert(object);
        state.count += usize::from(is_new);
        true
    }

    /// Nobody will ask for them later.
    pub(super) fn take(&self, dir: Gfid) -> BTreeSet<Gfid> {
        let mut state = self.state();
        let objects = state.objects.remove(&dir).unwrap_or_default();
        state.count -= objects.len();
        objects
    }
}

impl<V: Translator> Distribute<V> {
    /// Remembers that a name in `dir` has come to point to `object`.
    pub(super) fn owe(&self, caller: &Caller, dir: Gfid, object: Gfid) {
        if !self.owed.note(dir, object)
            && let Err(e) = self.sync(caller, object)
        {
            tracing::warn!(%object, %e, "a new name is not durable yet");
        }
    }

    /// Makes durable what names in `dir` point to.
    pub(super) fn pay(&self, caller: &Caller, dir: Gfid) -> Result<(), Errno> {
        let objects = self.owed.take(dir);
        let outcome = objects.iter().try_for_each(|object| self.sync(caller, *object));
        if outcome.is_err() {
            for object in objects {
                self.owed.note(dir, object);
            }
        }
        outcome
    }

    fn sync(&self, caller: &Caller, object: Gfid) -> Result<(), Errno> {
        match self.ask(caller, object, &Fop::Fsync { gfid: object, data_only: false }) {
            Ok(_) | Err(Errno::ENOENT) => Ok(()),
            // Neither a file nor a directory: it has nothing but its names.
            Err(Errno::EINVAL) => self.ask(caller, object, &Fop::Fsync { gfid: Gfid::FAR, data_only: false }).map(drop),
            Err(e) => Err(e),
        }
    }
}
