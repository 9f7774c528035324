//! Makes operations on several buckets atomic.
//!
//! Groups lose power independently, and a mount may die at any step. So each such operation ([`super::namespace`])
//! follows three rules:
//!
//! - It has one commit point, a conditional step in one group.
//! - It records an intent ([`brickraft_vocabulary::intent`]) before it changes anything. From that, anybody can finish it or undo it
//!   ([`resolve`]). The mount does so in the background ([`pending`]), and a server if the mount falls silent.
//! - A step that destroys a name or a link waits until the step that makes it safe is durable. This relies on the bricks' file systems
//!   keeping changes of names in order, as their journals do.

pub(super) mod commit;
pub(super) mod pending;
mod resolve;

use super::CHANGED;
use super::backoff::{Backoff, RETRY_MAX};
use super::chunks::Chunks;
use super::namespace::Namespace;
use super::pointers::Pointers;
use super::routing::Router;
use super::routing::requests::{Fenced, intents_directory};
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Errno, Gfid, Reply};
use brickraft_vocabulary::intent::{Intent, Part, Transaction, UNCACHED};
use brickraft_vocabulary::translator::Translator;
use pending::Pending;
use std::sync::{Arc, Weak};

/// The intent that lets a transaction create its pointer in `dir`.
pub(super) fn permit_in(dir: Gfid, id: Transaction) -> Intent {
    Intent { gfid: id.gfid(dir.bucket(), 0), pointer: id.gfid(dir.bucket(), 0x80), part: Part::Permit(dir) }
}

/// Records, commits and resolves intents.
pub(crate) struct Transactions<V> {
    router: Arc<Router<V>>,
    pointers: Arc<Pointers<V>>,
    chunks: Arc<Chunks<V>>,
    /// Mends the names that an interrupted operation leaves, and adopts its orphans.
    namespace: Weak<Namespace<V>>,
    /// Those of the whole mount.
    pub(super) errors: Arc<WriteErrors>,
    pending: Arc<Pending>,
}

impl<V: Translator> Transactions<V> {
    pub(crate) fn new(
        router: Arc<Router<V>>,
        pointers: Arc<Pointers<V>>,
        chunks: Arc<Chunks<V>>,
        namespace: Weak<Namespace<V>>,
        errors: Arc<WriteErrors>,
    ) -> Self {
        Self { pending: Arc::clone(&router.pending), router, pointers, chunks, namespace, errors }
    }

    fn namespace(&self) -> Result<Arc<Namespace<V>>, Errno> {
        self.namespace.upgrade().ok_or(Errno::ENOTCONN)
    }

    /// Repeats `attempt` while it fails with [`CHANGED`], or with `EBUSY` because of another operation's intent.
    pub(super) fn retry<T>(&self, caller: &Caller, mut attempt: impl FnMut() -> Result<T, Errno>) -> Result<T, Errno> {
        let (mut first_failure, mut backoff) = (None, Backoff::default());
        loop {
            let e = match attempt() {
                Err(e @ (CHANGED | Errno::EBUSY)) => e,
                other => return other,
            };
            let is_first = first_failure.is_none();
            if driver::since(*first_failure.get_or_insert_with(driver::now)) >= caller.limit(|| false).unwrap_or(RETRY_MAX) {
                return Err(Errno::EBUSY);
            }
            if caller.is_killed() {
                return Err(Errno::EINTR);
            }
            if e == Errno::EBUSY && caller.limit(|| false).is_none() {
                // The intent may be this mount's own.
                let _ = caller.within(OPTIONAL, || self.settle(caller, |intent| matches!(intent.part, Part::Create(_))));
            }
            if !is_first {
                caller.waits()?;
                backoff.sleep();
            }
        }
    }

    /// Records an intent, and sends `then` in the same request. The replies to those.
    pub(super) fn record(&self, caller: &Caller, intent: &Intent, then: impl IntoIterator<Item = Fenced>) -> Result<Vec<Reply>, Errno> {
        self.record_labelled(caller, intent, then, &[])
    }

    /// The same with a `label` as in [`Router::send_labelled`].
    pub(super) fn record_labelled(
        &self,
        caller: &Caller,
        intent: &Intent,
        then: impl IntoIterator<Item = Fenced>,
        label: &[u8],
    ) -> Result<Vec<Reply>, Errno> {
        let all: Vec<Fenced> = std::iter::once((intent.record(), UNCACHED)).chain(then).collect();
        let mut replies = Vec::new();
        // A group may have no directory for intents yet, and the bucket may move on to another such group meanwhile.
        let mut prepared = None;
        while let Err(e) = self.router.send_rest(caller, intent.gfid, &all, label, &mut replies) {
            let home = self.router.home(intent.gfid);
            if e != Errno::ENOENT || !replies.is_empty() || prepared.replace(home) == Some(home) {
                return Err(e);
            }
            self.router.send(caller, intent.gfid, (intents_directory(), UNCACHED))?;
        }
        Ok(replies.split_off(1))
    }
}
