//! Finds the directories that several mounts use in turns, on which a lease would be recalled before it has saved a round trip.
//!
//! A directory is *contended* after a few recalls in quick succession, and for as long as conflicts go on. There a mount gets only the
//! [stable parts](Parts::STABLE), until it has made enough requests in a row without a conflict to pay for a recall. So hosts that
//! create files in one directory send their changes and recall nothing, whereas a host that works there in bursts still gets its lease.
//!
//! Files are not treated like this. Without a lease, a write to a striped file takes three round trips, which costs more than the recalls.

use super::{MARGIN, Parts, Rights};
use crate::fop::Gfid;
use brickraft_driver::collections::HashMap;
use std::time::{Duration, Instant};

/// Conflicts that are further apart cost little, and begin a new count.
const INTERVAL_MAX: Duration = MARGIN;
/// More than a handover from one mount to another causes.
const CONFLICTS_MIN: u32 = 4;
/// Requests that earn a lease. A recall and the requests after it cost about as much, and one system call makes fewer.
const STREAK_MIN: u32 = 6;
/// Further directories count as not contended.
const DIRS_MAX: usize = 16_384;

/// A session's uses of a directory since another session's last conflicting one.
#[derive(Debug, Default)]
struct Streak {
    session: u64,
    /// Their union.
    used: Rights,
    requests: u32,
}

#[derive(Debug)]
struct History {
    conflicts: u32,
    last_conflict: Instant,
    streaks: Vec<Streak>,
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
            self.0.insert(gfid, History { conflicts: 1, last_conflict: now, streaks: Vec::new() });
        }
    }

    /// Ends the streaks that conflict with a use, and adds so many `requests` to the session's own.
    pub fn note_use(&mut self, now: Instant, session: u64, gfid: Gfid, used: &Rights, requests: u32) {
        let Some(history) = self.0.get_mut(&gfid).filter(|history| history.is_recent(now)) else { return };
        let used = used.without(&Rights::exclusive(Parts::STABLE));
        if used.is_empty() {
            return;
        }
        let conflicts = |streak: &mut Streak| streak.session != session && !streak.used.conflict(&used).is_empty();
        if history.streaks.extract_if(.., conflicts).count() > 0 {
            history.last_conflict = now;
        }
        let own = history.streaks.iter().position(|streak| streak.session == session);
        let mut streak = own.map_or(Streak { session, ..Streak::default() }, |index| history.streaks.swap_remove(index));
        streak.used.add(&used);
        streak.requests = streak.requests.saturating_add(requests);
        history.streaks.push(streak);
    }

    /// Whether the session is to get only the stable parts of the object.
    pub fn withholds(&self, now: Instant, session: u64, gfid: Gfid) -> bool {
        let has_earned = |streak: &Streak| streak.session == session && streak.requests >= STREAK_MIN;
        let contended = self.0.get(&gfid).filter(|history| history.is_recent(now) && history.conflicts >= CONFLICTS_MIN);
        contended.is_some_and(|history| !history.streaks.iter().any(has_earned))
    }

    /// Forgets the directories whose conflicts have ended.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|_, history| history.is_recent(now));
    }
}
