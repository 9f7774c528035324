//! The translator that lets a mount with leases answer without the servers. It composes parts that own their state:
//!
//! - [`crate::cache::writeback`] answers from the [cache](crate::cache::metadata), defers changes, and orders all other requests behind them.
//! - [`crate::cache::prefetch`] fetches listings and small files before they are needed.
//! - [`direct_reads`] sends reads straight to a brick.
//!
//! Each has its own lock. That of write-back is taken first, and no lock is held during a request.

mod direct_reads;
pub(crate) mod leases;
pub(crate) mod metadata;
mod prefetch;
#[cfg(test)]
mod shared_tests;
#[cfg(test)]
mod tests;
mod unsynced;
pub(crate) mod writeback;

use crate::cache::prefetch::Prefetcher;
use crate::cache::writeback::{Needs, Replayer, WriteBack, last_outcome};
use crate::config::client_options::Behind;
use crate::group::lease::LeaseClient;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::errseq::WriteErrors;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::internal::inspect::Inspect;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::{Locked, Through};
use std::sync::Arc;

/// See the module's text. `V` is the client of one replica group.
pub(crate) struct WriteBehind<V: Translator> {
    writeback: Arc<WriteBack<V>>,
    prefetcher: Arc<Prefetcher<V>>,
    reader: Arc<direct_reads::Reader<V>>,
}

impl<V: LeaseClient> WriteBehind<V> {
    #[cfg(test)]
    pub(crate) fn new(volume: V, options: impl Fn() -> Behind + Send + Sync + 'static) -> Self {
        Self::with_errors(volume, Arc::default(), options)
    }

    /// `errors` are those of the whole mount.
    pub(crate) fn with_errors(volume: V, errors: Arc<WriteErrors>, options: impl Fn() -> Behind + Send + Sync + 'static) -> Self {
        let writeback = WriteBack::new(volume, errors, Box::new(options));
        Self { reader: direct_reads::Reader::new(Arc::clone(&writeback)), prefetcher: Prefetcher::new(Arc::clone(&writeback)), writeback }
    }

    /// Without a replayer, undelivered changes fail.
    pub(crate) fn with_replayer(self, replayer: Replayer) -> Self {
        self.writeback.set_replayer(replayer);
        self
    }

    /// Frees prefetched files that nobody reads, and does [`crate::cache::unsynced::Unsynced::tend`].
    pub(crate) fn tend(&self) {
        if self.writeback.is_in_use() {
            self.prefetcher.expire()
        } else {
            self.prefetcher.clear()
        }
        self.writeback.unsynced().tend(self.client(), driver::now());
    }

    /// Answers a request from the caches, if necessary after filling them. `None`: it must be forwarded.
    fn answer_locally(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Option<Vec<Outcome>> {
        let attempt = || match self.prefetcher.read(caller, steps) {
            Some(outcome) => Some(vec![outcome]),
            None => self.writeback.answer(caller, steps, payload).inspect(|outcomes| self.prefetcher.observe(steps, outcomes)),
        };
        let (outcomes, stats) = (attempt(), self.client().stats());
        match (steps.iter().filter_map(Step::fop).any(|fop| fop.effects().is_change()), &outcomes) {
            (false, Some(_)) => stats.cache_hit(),
            (false, None) if caller.may_wait() => stats.cache_miss(),
            _ => {}
        }
        let fill = |caller: &Caller| self.writeback.acquire(caller, steps).unwrap_or_else(|| self.prefetcher.fetch(caller, steps));
        // The answer comes from the cache either way, so the requests that fill it must not shorten its validity: they get a copy.
        outcomes.or_else(|| (caller.may_wait() && fill(&caller.clone())).then(attempt)?)
    }

    fn forward(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Result<Vec<Outcome>, Errno> {
        self.writeback.ask(caller, steps, payload, &[]).inspect(|outcomes| self.prefetcher.observe(steps, outcomes))
    }
}

/// Syncs, replays and handovers concern only the deferred changes, so the layers above address write-back directly.
impl<V: Translator> std::ops::Deref for WriteBehind<V> {
    type Target = WriteBack<V>;

    fn deref(&self) -> &WriteBack<V> {
        &self.writeback
    }
}

impl<V: Translator> Drop for WriteBehind<V> {
    fn drop(&mut self) {
        self.writeback.stop();
        self.prefetcher.stop();
    }
}

impl<V: LeaseClient> Translator for WriteBehind<V> {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        // No deferred change and no lease concerns a snapshot.
        if matches!(Inspect::of(fop), Some((_, Inspect::Snapshots))) {
            return self.client().call_through_as(caller, fop, payload, through);
        }
        let steps = [Step::Do { fop: fop.clone(), through, bytes: u32::try_from(payload.len()).map_err(|_| Errno::EINVAL)? }];
        let outcome = match (self.answer_locally(caller, &steps, payload), fop) {
            (Some(outcomes), _) => last_outcome(outcomes),
            (None, Fop::Read { gfid, offset, len }) if through == Through::default() => self.reader.read(caller, (*gfid, *offset, *len)),
            (None, &Fop::Fsync { gfid, data_only }) => self.writeback.fsync(caller, (gfid, data_only), &steps),
            (None, _) => self.forward(caller, &steps, payload).and_then(last_outcome),
        };
        // The object may be missing because its creation failed or was lost.
        if let (Fop::Fsync { gfid, .. }, Ok(_) | Err(Errno::ENOENT)) = (fop, &outcome) {
            self.writeback.failure(*gfid)?;
        }
        outcome
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        if let [Step::Do { fop: Fop::Fsync { gfid, data_only }, through, .. }] = *steps
            && through == Through::default()
        {
            return vec![self.writeback.fsync(caller, (gfid, data_only), steps)];
        }
        self.answer_locally(caller, steps, payload).unwrap_or_else(|| self.forward(caller, steps, payload).unwrap_or_else(|e| vec![Err(e)]))
    }

    fn submit_read(&self, caller: &Caller, gfid: Gfid, offset: u64, read: Box<dyn PendingRead>) {
        self.reader.submit_read(caller, gfid, offset, read);
    }

    fn has_projects(&self) -> bool {
        self.client().has_projects()
    }

    fn has_locks(&self) -> bool {
        self.client().has_locks()
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.writeback.lock_as(caller, gfid, lock, how)
    }

    fn keeps(&self, hold: u64) -> bool {
        self.client().keeps(hold)
    }

    fn order_of(&self, dir: Gfid) -> Order {
        self.client().order_of(dir)
    }

    fn undisturbed(&self) -> Option<Alone> {
        self.client().undisturbed()
    }

    fn flush_as(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        if !self.writeback.options().flushes {
            self.writeback.settle(caller, &Needs::object(gfid))?;
        }
        self.writeback.unsynced().verify(caller, self.client())?;
        self.client().flush_as(caller, gfid)
    }

    fn close(&self) {
        self.writeback.drain();
        self.writeback.stop();
        self.prefetcher.stop();
        self.client().close();
    }
}
