//! Keeps deferred operations in the queue when their group is unreachable or no longer has their buckets, until they have been
//! [replayed](crate::distribute::replay). Meanwhile nothing more is deferred, and callers that depend on them wait up to their timeout.

use super::WriteBack;
use super::queue::{Author, Deferred};
use crate::cache::unsynced::with_data;
use crate::cache::writeback::undelivered::Undelivered;
use crate::config::client_options::ClientOptions;
use crate::group::lease::LeaseClient;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, Reply};
use brickraft_vocabulary::pipeline::Request;
use brickraft_vocabulary::session::CONFLICT;
use brickraft_vocabulary::steps::{Outcome, Step};
use bytes::Bytes;

/// Replays operations, and returns the result of each.
pub(crate) type Replayer = Box<dyn Fn(&Caller, &[Undelivered<'_>]) -> Vec<Result<(), Errno>> + Send + Sync>;

/// A batch whose request has ended.
pub(super) struct Sent {
    pub(super) operations: Vec<Deferred>,
    pub(super) request: Request,
    pub(super) outcomes: Vec<Outcome>,
}

/// A removal misses its name if a rebalance has replaced that with a pointer.
const fn is_undelivered(deferred: &Deferred, outcome: &Outcome) -> bool {
    matches!(outcome, Err(Errno::ENOTCONN | Errno::EREMCHG | Errno::EREMOTE | CONFLICT))
        || matches!((&deferred.fop, outcome), (Fop::Leave { .. }, Err(Errno::ENOENT)))
}

impl Sent {
    pub(super) fn needs_replay(&self) -> bool {
        self.operations.iter().zip(&self.outcomes).any(|(deferred, outcome)| is_undelivered(deferred, outcome))
    }
}

impl<V: LeaseClient> WriteBack<V> {
    /// Replays the first undelivered operation of `batches` and all later ones that failed, since they may depend on it.
    pub(super) fn redeliver(&self, author: Author, mut batches: Vec<Sent>) {
        let is_removed = self.volume.is_removed();
        let was_removed = {
            let mut state = self.state();
            if state.suspended_until.is_none_or(|from| from <= driver::now()) && state.queue.has_changes() {
                tracing::warn!(
                    "a group is unreachable, its files have moved, or the session has expired; retrying {}",
                    state.queue.describe()
                );
            }
            state.is_replaying = true;
            std::mem::replace(&mut state.is_removed, is_removed)
        };
        let (mut undelivered, mut places) = (Vec::new(), Vec::new());
        for Sent { operations, request, outcomes } in &mut batches {
            outcomes.resize(operations.len(), outcomes.last().cloned().unwrap_or(Err(Errno::EIO)));
            for ((deferred, (_, data)), outcome) in operations.iter().zip(with_data(&request.steps, &request.payload)).zip(outcomes) {
                if is_undelivered(deferred, outcome) || (outcome.is_err() && !places.is_empty()) {
                    let is_in_doubt = *outcome == Err(Errno::ENOTCONN) || (is_removed && !was_removed);
                    let Deferred { fop, time, also, end, .. } = deferred;
                    undelivered.push(Undelivered {
                        fop,
                        data,
                        time: *time,
                        renamed: also,
                        end: *end,
                        is_in_doubt,
                        is_conflict: *outcome == Err(CONFLICT),
                    });
                    places.push(outcome);
                }
            }
        }
        let results = self.replayer.get().map(|replay| replay(&author.caller(), &undelivered)).unwrap_or_default();
        places.into_iter().zip(results).for_each(|(place, result)| *place = result.map(|()| (Reply::Done, Bytes::new())));
        let mut state = self.state();
        batches.iter().for_each(|sent| state.ended(&sent.operations, &sent.request, &sent.outcomes));
        state.is_replaying = false;
        state.suspend();
        self.done.notify_all();
    }

    pub(crate) fn set_replayer(&self, replayer: Replayer) {
        self.replayer.get_or_init(|| replayer);
    }

    /// Whether a replay should end. Servers that start or are being recovered refuse a volume as if it were deleted, so a refusal counts
    /// only after the unmount, and once it has lasted for the default timeout.
    pub(crate) fn gives_up(&self, is_refused: bool) -> bool {
        let mut state = self.state();
        state.refused_since = is_refused.then(|| state.refused_since.unwrap_or_else(driver::now));
        let is_final = state.refused_since.is_some_and(|since| driver::since(since) >= ClientOptions::default().op_timeout);
        state.is_closed || (state.is_draining && is_final)
    }

    /// Sends a request of a replay, past the queue and the cache.
    pub(crate) fn send_replayed(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        let outcomes = self.request(caller, steps, payload);
        self.state().suspend();
        outcomes
    }

    /// The buckets with unconfirmed changes.
    pub(crate) fn dirty_buckets(&self) -> Vec<Bucket> {
        self.state().queue.unconfirmed()
    }
}
