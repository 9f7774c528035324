//! Operations on names, whose objects may be in other groups.

pub(super) mod create;
mod listing;
mod lost_found;
mod remove;
mod rename;

use super::CHANGED;
use super::lock_migration::Locks;
use super::placement::Placement;
use super::placement::capacity::Capacity;
use super::pointers::{At, Entry, Named, Pointers};
use super::routing::Router;
use super::transactions::Transactions;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, if_any};
use brickraft_vocabulary::translator::Translator;
use std::sync::Arc;

/// Looks up, lists, creates, removes and renames.
pub(crate) struct Namespace<V> {
    router: Arc<Router<V>>,
    locks: Arc<Locks<V>>,
    capacity: Arc<Capacity<V>>,
    placement: Arc<Placement<V>>,
    pointers: Arc<Pointers<V>>,
    pub(super) transactions: Arc<Transactions<V>>,
}

impl<V: Translator> Namespace<V> {
    pub(crate) fn new(
        router: Arc<Router<V>>,
        locks: Arc<Locks<V>>,
        capacity: Arc<Capacity<V>>,
        placement: Arc<Placement<V>>,
        pointers: Arc<Pointers<V>>,
        transactions: Arc<Transactions<V>>,
    ) -> Self {
        Self { router, locks, capacity, placement, pointers, transactions }
    }

    /// The object behind a name. A name that points to nothing is taken away first.
    pub(super) fn look(&self, caller: &Caller, at: At<'_>) -> Result<Named, Errno> {
        self.transactions.retry(caller, || {
            let pointer = match self.pointers.entry(caller, at)? {
                Entry::Here(attr) => return Ok(Named { attr, pointer: None }),
                Entry::Elsewhere(pointer) => pointer,
            };
            match self.pointers.stands(caller, pointer, at.parent) {
                Err(Errno::ENOENT) => self.pointers.mend(caller, at, pointer).and(Err(CHANGED)),
                found => found.map(|attr| Named { attr, pointer: Some(pointer.own) }),
            }
        })
    }

    /// The same for a name that may be free.
    pub(crate) fn look_for(&self, caller: &Caller, at: At<'_>) -> Result<Option<Named>, Errno> {
        if_any(self.look(caller, at))
    }
}
