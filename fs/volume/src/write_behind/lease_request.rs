//! Leases cost no round trip of their own: their steps travel with a request that is sent anyway.

use super::scope::Wanted;
use brickraft_vocabulary::fop::Reply;
use brickraft_vocabulary::steps::{Outcome, Step};

/// The leases that one request asks for, and the answers.
#[derive(Default)]
pub(super) struct LeaseRequest<'a> {
    /// These come before the request's own steps.
    buckets: &'a [Wanted],
    bucket_outcomes: Vec<Outcome>,
    /// These come after them, and ask for an object lease.
    object: Vec<Step>,
    object_outcomes: Vec<Outcome>,
}

impl<'a> LeaseRequest<'a> {
    pub(super) fn new(buckets: &'a [Wanted], object: Vec<Step>) -> Self {
        Self { buckets, object, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.buckets.is_empty() && self.object.is_empty()
    }

    /// Calls `send` with all steps, and returns the outcomes of `steps` alone.
    pub(super) fn send_with(&mut self, steps: &[Step], send: impl FnOnce(&[Step]) -> Vec<Outcome>) -> Vec<Outcome> {
        let leases = self.buckets.iter().map(|&(bucket, writes)| Step::Lease { bucket, writes });
        let mut outcomes = send(&leases.chain(steps.iter().chain(&self.object).cloned()).collect::<Vec<_>>());
        // An error there is that of the whole request.
        let answered = outcomes.iter().take(self.buckets.len()).take_while(|outcome| outcome.is_ok()).count();
        self.bucket_outcomes = outcomes.drain(..answered).collect();
        self.object_outcomes = outcomes.split_off(steps.len().min(outcomes.len()));
        outcomes
    }

    /// Each lease on a bucket, and whether it was granted.
    pub(super) fn buckets(&self) -> impl Iterator<Item = (Wanted, bool)> {
        let is_granted = |index| matches!(self.bucket_outcomes.get(index), Some(Ok((Reply::Leased, _))));
        self.buckets.iter().enumerate().map(move |(index, wanted)| (*wanted, is_granted(index)))
    }

    pub(super) fn object_outcomes(&self) -> &[Outcome] {
        &self.object_outcomes
    }
}
