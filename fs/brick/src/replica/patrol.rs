//! The brick's own files, read again in the background: see [`crate::heal::scrub::Patrol`].

use super::prefetch::Waiter;
use super::{Disk, ReplicaCore, Role};
use crate::heal::scrub::{Job, Next, Pace};
use crate::store::Access;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, TimeSpec};
use std::time::Duration;

/// A brick that is out of sync has other things to do.
const AWAY: Duration = Duration::from_secs(5);
/// Between two checks whether the prefetch of a listing has ended.
const PREFETCH_PAUSE: Duration = Duration::from_millis(5);

impl<S: Disk> ReplicaCore<S> {
    /// The next file to be read and summed.
    pub fn next_to_read(&mut self, now: Time, wall: TimeSpec, pace: Pace) -> Next {
        if self.role == Role::Outsider || self.wiped || self.dead {
            return Next::At(now.after(AWAY));
        }
        let (prefetches, tokens, last) = (&mut self.prefetches, &mut self.tokens, &mut self.patrol_prefetch);
        let next = self.patrol.next_or_defer(&mut self.store, (now, wall), pace, &mut |store, call| {
            *last = match *last {
                Some(token) => Some(token).filter(|token| prefetches.is_running(*token)),
                None => prefetches.start(store, tokens, Access::Heal(call), || Waiter::Patrol),
            };
            last.is_some()
        });
        let waits = self.patrol_prefetch.is_some_and(|token| self.prefetches.is_running(token));
        if waits && next == Next::At(now) { Next::At(now.after(PREFETCH_PAUSE)) } else { next }
    }

    /// A file was read: the sum of its content, and its length. True: this copy is not what was signed, and the primary, which
    /// is another brick, must hear of it ([`super::AdminRequest::Mend`]).
    pub fn was_read(&mut self, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool {
        self.patrol.new_signatures = self.signature_state();
        if self.role == Role::Outsider || self.wiped || self.dead || !self.patrol.done(&mut self.store, now, job, read) {
            return false;
        }
        self.note_about(job.gfid, "does not match its checksum");
        self.note_rotten(job.gfid);
        self.role != Role::Primary
    }
}
