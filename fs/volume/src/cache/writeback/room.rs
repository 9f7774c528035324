//! What a mount knows of the free space on its group's bricks. A change that needs space is deferred only while this is recent and ample.
//!
//! With a session, a batch of deferred changes carries the next question, so that measuring costs no request of its own.

use crate::group::lease::RENEW_INTERVAL;
use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::fop::{Fop, Reply, StatFs};
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::pipeline::Request;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, Step};
use brickraft_vocabulary::wire::LEASE;
use std::time::{Duration, Instant};

/// What must stay free, in bytes and in inodes. It covers what others use up between two measurements.
const RESERVE_BYTES: u64 = 256 << 20;
const RESERVE_INODES: u64 = 10_000;
/// A measurement counts for so long. (Unit tests count requests, and must not depend on the machine's load.)
pub(crate) const AGE_MAX: Duration = if cfg!(test) { Duration::from_secs(20) } else { LEASE.saturating_add(MARGIN) };

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Room(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// When the last measurement was requested.
    measured: Option<Instant>,
    /// A change has relied on it, so the next one is likely to be needed.
    was_used: bool,
    /// When a batch has last carried the question.
    carried: Option<Instant>,
    /// Bytes that this mount has written or allocated so far.
    used: u64,
    /// How far `used` may grow.
    limit: u64,
}

impl Room {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    pub(super) fn measured(&self) -> Option<Instant> {
        self.state().measured
    }

    pub(crate) fn used(&self) -> u64 {
        self.state().used
    }

    pub(super) fn note_use(&self) {
        self.state().was_used = true;
    }

    /// Appends the question to a batch, if a measurement is due. Returns what [`Self::take_answer`] needs then.
    pub(super) fn add_question(&self, request: &mut Request) -> Option<u64> {
        let mut state = self.state();
        let is_due = state.was_used && state.measured.max(state.carried).is_none_or(|last| driver::since(last) >= RENEW_INTERVAL);
        (is_due && request.steps.len() < LATE_MAX).then(|| {
            request.steps.push(Step::independent(Fop::StatFs));
            state.carried = Some(driver::now());
            state.used
        })
    }

    /// Removes that question and its answer. It counts from its arrival, or a group whose replies are slow would never be deferred to.
    pub(super) fn take_answer(&self, used: Option<u64>, request: &mut Request, outcomes: &mut Vec<Outcome>) {
        let Some(used) = used else { return };
        let is_answered = outcomes.len() == request.steps.len();
        request.steps.pop();
        if let Some(Ok((Reply::StatFs(free), _))) = outcomes.pop_if(|_| is_answered) {
            self.measure(Some(free), driver::now(), used);
        }
    }

    pub(super) fn is_outdated(&self) -> bool {
        self.measured().is_none_or(|measured| driver::since(measured) >= AGE_MAX)
    }

    pub(super) fn is_ample(&self) -> bool {
        let state = self.state();
        state.used < state.limit && state.measured.is_some_and(|measured| driver::since(measured) < AGE_MAX)
    }

    /// Counts an operation with `bytes` of payload.
    pub(crate) fn charge(&self, fop: &Fop, bytes: usize) {
        // No disk is so large, and the counter must not overflow.
        const CHARGE_MAX: u64 = 1 << 48;
        let mut state = self.state();
        state.used = state.used.wrapping_add(if let Fop::Fallocate { len, .. } = fop { CHARGE_MAX.min(*len) } else { bytes as u64 });
    }

    /// Takes a measurement that was requested at `asked`, when `used` bytes had been counted.
    pub(crate) fn measure(&self, free: Option<StatFs>, asked: Instant, used: u64) {
        let free = free.filter(|free| free.files == 0 || free.ffree >= RESERVE_INODES);
        let spare = free.map_or(0, |free| free.bavail.saturating_mul(free.frsize.into()).saturating_sub(RESERVE_BYTES));
        let mut state = self.state();
        (state.measured, state.limit, state.was_used) = (Some(asked), used.saturating_add(spare), false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::fop::{Errno, Gfid};
    use bytes::Bytes;

    #[test]
    fn a_batch_carries_the_question_only_after_a_use_and_loses_it_again() {
        let free = StatFs { blocks: 1 << 30, bfree: 1 << 30, bavail: 1 << 30, files: 0, ffree: 0, bsize: 4096, frsize: 4096, namelen: 255 };
        let done = || Ok((Reply::Done, Bytes::new()));
        for (mut outcomes, is_ample) in [(vec![done(), Ok((Reply::StatFs(free), Bytes::new()))], true), (vec![Err(Errno::ENOTCONN)], false)]
        {
            let step = Step::independent(Fop::Release { gfid: Gfid::ROOT });
            let (room, mut request) = (Room::default(), Request { steps: vec![step], payload: Bytes::new() });
            assert_eq!(room.add_question(&mut request), None);
            room.note_use();
            let asked = room.add_question(&mut request);
            assert_eq!(request.steps.len(), 2);
            room.take_answer(asked, &mut request, &mut outcomes);
            assert_eq!((request.steps.len(), outcomes.len(), room.is_ample()), (1, 1, is_ample));
        }
    }
}
