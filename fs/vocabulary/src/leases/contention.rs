//! Finds the directories that several mounts use in turns, on which a lease would be recalled before it has saved a round trip.
//!
//! A directory is *contended* after a few recalls in quick succession, and for as long as conflicts go on. There a mount gets only the
//! [stable parts](Parts::STABLE), until it has made enough requests in a row without a conflict to pay for a recall. So hosts that
//! create files in one directory send their changes and recall nothing, whereas a host that works there in bursts still gets its lease.
//!
//! Files are not treated like this, since writes without a lease cost more than the recalls. Mounts ask for their next records instead.

use super::{MARGIN, Parts, Rights};
use crate::fop::Gfid;
use brickraft_driver::collections::HashMap;
use std::time::{Duration, Instant};

/// Conflicts that are further apart cost little, and begin a new count.
const INTERVAL_MAX: Duration = MARGIN;
/// More than a handover from one mount to another causes.
const CONFLICTS_MIN: u32 = 4;
/// Requests in a row after which a lease is granted. A recall and the requests after it cost about as much, and one system call makes fewer.
const REQUESTS_MIN: u32 = 6;
/// Further directories count as not contended.
const DIRS_MAX: usize = 16_384;

/// A session's uses of a directory since another session's last conflicting one.
#[derive(Debug, Default)]
struct Sequence {
    session: u64,
    /// Their union.
    used: Rights,
    requests: u32,
}

#[derive(Debug)]
struct History {
    conflicts: u32,
    last_conflict: Instant,
    sequences: Vec<Sequence>,
}

impl History {
    fn is_recent(&self, now: Instant) -> bool {
        now < self.last_conflict + INTERVAL_MAX
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Contention(HashMap<Gfid, History>);

impl Contention {
    /// A change of names has had to recall a lease on the directory.
    pub fn note_recall(&mut self, now: Instant, gfid: Gfid) {
        if let Some(history) = self.0.get_mut(&gfid).filter(|history| history.is_recent(now)) {
            (history.conflicts, history.last_conflict) = (history.conflicts.saturating_add(1), now);
        } else if self.0.len() < DIRS_MAX {
            self.0.insert(gfid, History { conflicts: 1, last_conflict: now, sequences: Vec::new() });
        }
    }

    /// Ends the sequences that conflict with a use, and adds so many `requests` to the session's own.
    pub fn note_use(&mut self, now: Instant, session: u64, gfid: Gfid, used: &Rights, requests: u32) {
        let Some(history) = self.0.get_mut(&gfid).filter(|history| history.is_recent(now)) else { return };
        let used = used.without(&Rights::exclusive(Parts::STABLE));
        if used.is_empty() {
            return;
        }
        let conflicts = |sequence: &mut Sequence| sequence.session != session && !sequence.used.conflict(&used).is_empty();
        if history.sequences.extract_if(.., conflicts).count() > 0 {
            history.last_conflict = now;
        }
        let own = history.sequences.iter().position(|sequence| sequence.session == session);
        let mut sequence = own.map_or(Sequence { session, ..Sequence::default() }, |index| history.sequences.swap_remove(index));
        sequence.used.add(&used);
        sequence.requests = sequence.requests.saturating_add(requests);
        history.sequences.push(sequence);
    }

    /// Whether the session is to get only the stable parts of the object.
    pub fn limits_lease(&self, now: Instant, session: u64, gfid: Gfid) -> bool {
        let qualifies = |sequence: &Sequence| sequence.session == session && sequence.requests >= REQUESTS_MIN;
        let contended = self.0.get(&gfid).filter(|history| history.is_recent(now) && history.conflicts >= CONFLICTS_MIN);
        contended.is_some_and(|history| !history.sequences.iter().any(qualifies))
    }

    /// Forgets the directories whose conflicts have ended.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, history| history.is_recent(now));
    }
}
