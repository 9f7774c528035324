//! How far a brick's data goes in the history of its replica group, so that two copies can be compared without the store.
//!
//! A history lists the primaries whose changes the brick has applied, each with its last sequence number, like the timeline
//! history of PostgreSQL. One position in it is *agreed*: every brick that was in sync had it in its durable history.
//!
//! **Invariant**: a brick that is rightly in sync contains the agreed position of every other brick of its group, because each
//! in-sync set descends from the one before. A brick that lacks it went back in time, or was promoted by outdated records.
//! Positions after the agreed one prove nothing: they may be operations that were in flight at a crash.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// Primaries that a history remembers. A brick that missed more failovers than this is reported as diverged.
pub const PRIMARIES_MAX: usize = 128;

/// A change in a group's history.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    /// The incarnation of the primary that ordered it. Its random bits keep histories apart when a restored store reuses epochs.
    pub primary: u64,
    /// The operation's sequence number; the upper half is the epoch in which that brick became primary.
    pub seq: u64,
}

impl Position {
    const fn same_primary(self, other: Self) -> bool {
        self.primary == other.primary && self.seq >> 32 == other.seq >> 32
    }
}

/// See the module's text. Stored and sent as postcard (FORMAT.md, "History").
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The last change of each primary, oldest first.
    applied: Vec<Position>,
    agreed: Option<Position>,
    changed_at: i64,
    healing: bool,
}

impl History {
    /// The history in `bytes`; `None` if there is none, as from a release before 0.3.0.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(bytes).ok().filter(|history: &Self| history.applied.len() <= PRIMARIES_MAX)
    }

    pub(crate) fn encode(&self) -> Bytes {
        postcard::to_vec(self).expect("plain data").into()
    }

    /// The last change that the brick applied.
    #[must_use]
    pub fn last(&self) -> Option<Position> {
        self.applied.last().copied()
    }

    /// The latest position that all in-sync bricks are known to have recorded.
    #[must_use]
    pub const fn agreed(&self) -> Option<Position> {
        self.agreed
    }

    /// When the last change was made, in seconds since 1970 by its primary's clock.
    #[must_use]
    pub fn changed_at(&self) -> Option<i64> {
        self.last().map(|_| self.changed_at)
    }

    /// A heal began and did not finish, so the brick may hold a mix of older and newer data.
    #[must_use]
    pub const fn is_healing(&self) -> bool {
        self.healing
    }

    /// Whether this brick has everything that `other` must not lose. Only then may it heal `other`.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        other.agreed.is_none_or(|position| self.contains(position))
    }

    /// Whether this brick has all changes of `other`, and agreed ones that `other` lacks.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        !other.covers(self) && other.last().is_none_or(|position| self.contains(position))
    }

    fn contains(&self, position: Position) -> bool {
        self.rank(position).is_some()
    }

    /// Orders the positions that this history contains.
    fn rank(&self, position: Position) -> Option<(usize, u64)> {
        let at = self.applied.iter().rposition(|last| last.same_primary(position) && last.seq >= position.seq)?;
        Some((at, position.seq))
    }

    /// How far this brick has followed the primary of `position`, up to `position`.
    pub(crate) fn common_with(&self, position: Position) -> Option<Position> {
        let last = self.applied.iter().rfind(|last| last.same_primary(position))?;
        Some(Position { seq: last.seq.min(position.seq), ..position })
    }

    /// Records a change made at `time`.
    pub(crate) fn apply(&mut self, position: Position, time: i64) {
        (self.changed_at, self.healing) = (time, false);
        match self.applied.last_mut() {
            Some(last) if last.same_primary(position) => last.seq = last.seq.max(position.seq),
            _ => {
                if self.applied.len() == PRIMARIES_MAX {
                    self.applied.remove(0);
                }
                self.applied.push(position);
            }
        }
    }

    /// Advances the agreed position if this history contains the new one. True: it moved.
    pub(crate) fn agree(&mut self, position: Option<Position>) -> bool {
        let rank = |position: Option<Position>| self.rank(position?);
        let advances = rank(position) > rank(self.agreed);
        if advances {
            self.agreed = position;
        }
        advances
    }

    /// The same changes with another agreed position, as a brick in sync has them.
    pub(crate) fn with_agreed(&self, agreed: Option<Position>) -> Self {
        Self { agreed, healing: false, ..self.clone() }
    }

    /// True: it was not marked before.
    pub(crate) const fn begin_heal(&mut self) -> bool {
        !std::mem::replace(&mut self.healing, true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Changes as (primary, epoch, count), all agreed.
    fn history(changes: &[(u64, u64, u64)]) -> History {
        let mut history = History::default();
        for &(primary, epoch, count) in changes {
            history.apply(Position { primary, seq: epoch << 32 | count }, 1);
        }
        history.agree(history.last());
        history
    }

    #[test]
    fn older_newer_and_diverged_copies_are_told_apart() {
        let (backup, current) = (history(&[(1, 2, 5)]), history(&[(1, 2, 9)]));
        assert!(current.covers(&backup) && current.supersedes(&backup) && !backup.covers(&current));
        assert!(current.supersedes(&History::default()) && !current.supersedes(&current));
        let written_since = history(&[(1, 2, 5), (7, 4, 100)]);
        assert!(!written_since.covers(&current) && !current.covers(&written_since) && !current.supersedes(&written_since));
        let same_epoch_after_a_restore = history(&[(1, 2, 5), (8, 4, 200)]);
        assert!(!same_epoch_after_a_restore.covers(&written_since));
    }

    #[test]
    fn operations_in_flight_at_a_crash_are_no_divergence() {
        let mut crashed = history(&[(1, 2, 5)]);
        crashed.apply(Position { primary: 1, seq: 2 << 32 | 8 }, 2);
        assert!(history(&[(1, 2, 6), (7, 3, 1)]).covers(&crashed));
    }

    #[test]
    fn the_agreed_position_only_advances_within_the_history() {
        let mut h = history(&[(1, 2, 5), (7, 3, 4)]);
        assert!(!h.agree(Some(Position { primary: 1, seq: 2 << 32 | 5 })) && !h.agree(None));
        assert!(!h.agree(Some(Position { primary: 7, seq: 3 << 32 | 5 })));
        assert_eq!(h.agreed(), h.last());
    }

    #[test]
    fn the_longest_history_fits_its_slot() {
        let changes: Vec<_> = (0..1000).map(|n| (u64::MAX - n, u64::from(u32::MAX) - n, 1)).collect();
        let longest = history(&changes);
        assert!(longest.encode().len() <= crate::store::HISTORY_BYTES_MAX);
        assert_eq!(History::decode(&longest.encode()), Some(longest));
        assert_eq!(History::decode(&[]), None);
    }
}
