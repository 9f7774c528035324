//! Locks on ranges of files: who has which, and what a new one would meet.
//!
//! The primary of a group decides by such a table, and each mount keeps one of its own locks, to say them again to another
//! primary. A lock belongs to an *owner* (a process for fcntl(2), an open file for flock(2)) within a *hold*: all that one
//! mount has locked since it last lost its locks.

use crate::fop::{Errno, Gfid};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most locks on one file; beyond, ENOLCK.
pub const FILE_LOCKS_MAX: usize = 4096;
/// Most locks of one mount; beyond, ENOLCK.
pub const HOLD_LOCKS_MAX: usize = 65_536;

/// The last byte of a lock without an end.
pub const WHOLE_FILE: u64 = i64::MAX as u64;

/// A lock that somebody has or wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lock {
    /// The kernel's number for who has it, unique within a mount.
    pub owner: u64,
    /// By flock(2), which knows nothing of fcntl(2)'s.
    pub flock: bool,
    /// Nobody else may have one there.
    pub exclusive: bool,
    /// The first byte.
    pub start: u64,
    /// The last byte, in the range; [`WHOLE_FILE`]: none.
    pub end: u64,
    /// The process, as its mount's host calls it.
    pub pid: u32,
}

impl Lock {
    /// A mount's *cover*: it bars every lock of other mounts, and none of its own, about which it decides by itself meanwhile.
    pub const COVER: Self = Self { owner: u64::MAX, flock: false, exclusive: true, start: 0, end: WHOLE_FILE, pid: u32::MAX };

    /// Keeps a file that has moved to another group for the mount that had locks on it in `hold`. It bars nothing, but the primary lets
    /// only holders of a reservation lock a file that has one.
    #[must_use]
    pub const fn reservation(hold: u64) -> Self {
        Self { owner: hold, pid: u32::MAX - 1, ..Self::COVER }
    }

    /// Whether it is a [`Lock::reservation`].
    #[must_use]
    pub fn is_reservation(&self) -> bool {
        *self == Self::reservation(self.owner)
    }

    const fn overlaps(&self, other: &Self) -> bool {
        self.start <= other.end && other.start <= self.end
    }

    const fn is_kin(&self, other: &Self) -> bool {
        self.owner == other.owner && self.flock == other.flock
    }
}

/// A lock, and the hold that it belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Held {
    /// See the module's text.
    pub hold: u64,
    /// The lock.
    pub lock: Lock,
}

impl Held {
    fn is_kin(&self, other: &Self) -> bool {
        self.hold == other.hold && self.lock.is_kin(&other.lock)
    }

    /// Whether it is of the same owner, and has all of the other's range.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        self.is_kin(other) && self.lock.start <= other.lock.start && other.lock.end <= self.lock.end
    }

    /// Whether both cannot be held at once.
    #[must_use]
    pub fn bars(&self, other: &Self) -> bool {
        let (a, b) = (&self.lock, &other.lock);
        if a.is_reservation() || b.is_reservation() {
            return false;
        }
        if *a == Lock::COVER || *b == Lock::COVER {
            return self.hold != other.hold;
        }
        a.flock == b.flock && (a.exclusive || b.exclusive) && a.overlaps(b) && !self.is_kin(other)
    }
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct LockTable {
    files: BTreeMap<Gfid, Vec<Held>>,
    /// Locks of each hold.
    counts: BTreeMap<u64, usize>,
}

impl LockTable {
    /// The locks that bar `wanted`.
    pub fn bars<'a>(&'a self, gfid: Gfid, wanted: &'a Held) -> impl Iterator<Item = &'a Held> {
        self.files.get(&gfid).into_iter().flatten().filter(move |held| held.bars(wanted))
    }

    /// The locks on a file.
    #[must_use]
    pub fn on(&self, gfid: Gfid) -> &[Held] {
        self.files.get(&gfid).map_or(&[], Vec::as_slice)
    }

    /// The files with locks.
    pub fn files(&self) -> impl Iterator<Item = Gfid> {
        self.files.keys().copied()
    }

    /// All locks on the `wanted` files.
    pub fn among(&self, wanted: impl Fn(Gfid) -> bool) -> impl Iterator<Item = (Gfid, Held)> {
        self.files.iter().filter(move |(gfid, _)| wanted(**gfid)).flat_map(|(&gfid, held)| held.iter().map(move |held| (gfid, *held)))
    }

    /// The reservations on a file.
    pub fn reservations(&self, gfid: Gfid) -> impl Iterator<Item = &Held> {
        self.on(gfid).iter().filter(|held| held.lock.is_reservation())
    }

    /// Passes an existing reservation to the hold that claims it.
    ///
    /// # Errors
    /// `ENOLCK`: it has expired, or was never made.
    pub fn claim(&mut self, gfid: Gfid, claim: Held) -> Result<(), Errno> {
        let reserved = *self.reservations(gfid).find(|held| held.lock == claim.lock).ok_or(Errno::ENOLCK)?;
        self.give_up(gfid, &reserved);
        self.take(gfid, claim)
    }

    /// Notes a lock that nothing bars. It takes the place of what its owner had in that range.
    ///
    /// # Errors
    /// `ENOLCK`: there are too many.
    pub fn take(&mut self, gfid: Gfid, new: Held) -> Result<(), Errno> {
        let file = self.files.get(&gfid).map_or(0, Vec::len);
        if file >= FILE_LOCKS_MAX || self.counts.get(&new.hold).is_some_and(|&n| n >= HOLD_LOCKS_MAX) {
            return Err(Errno::ENOLCK);
        }
        self.give_up(gfid, &new);
        let mut new = new;
        self.change(gfid, |held| {
            // Neighbours of one kind become one, so that who locks a file bit by bit has few.
            held.retain(|other| {
                let joins = other.is_kin(&new) && other.lock.exclusive == new.lock.exclusive;
                let touches =
                    other.lock.end.checked_add(1) == Some(new.lock.start) || new.lock.end.checked_add(1) == Some(other.lock.start);
                if joins && touches {
                    (new.lock.start, new.lock.end) = (new.lock.start.min(other.lock.start), new.lock.end.max(other.lock.end));
                }
                !(joins && touches)
            });
            held.push(new);
        });
        Ok(())
    }

    /// Takes the range of `given` from its owner.
    pub fn give_up(&mut self, gfid: Gfid, given: &Held) {
        let gone = given.lock;
        self.change(gfid, |held| {
            let mut rest = Vec::new();
            held.retain(|other| {
                if !other.is_kin(given) || !other.lock.overlaps(&gone) {
                    return true;
                }
                if other.lock.start < gone.start {
                    rest.push(Held { lock: Lock { end: gone.start - 1, ..other.lock }, ..*other });
                }
                if other.lock.end > gone.end {
                    rest.push(Held { lock: Lock { start: gone.end + 1, ..other.lock }, ..*other });
                }
                false
            });
            held.extend(rest);
        });
    }

    /// All locks of a hold are gone.
    pub fn end(&mut self, hold: u64) {
        if self.counts.remove(&hold).is_some() {
            self.files.retain(|_, held| {
                held.retain(|h| h.hold != hold);
                !held.is_empty()
            });
        }
    }

    /// All locks of a hold.
    pub fn of(&self, hold: u64) -> impl Iterator<Item = (Gfid, Lock)> {
        let all = self.files.iter().flat_map(|(&gfid, held)| held.iter().map(move |h| (gfid, h)));
        all.filter(move |(_, h)| h.hold == hold).map(|(gfid, h)| (gfid, h.lock))
    }

    /// Whether the owner of `lock` has any lock of that kind on the file.
    #[must_use]
    pub fn has(&self, gfid: Gfid, lock: &Held) -> bool {
        self.files.get(&gfid).is_some_and(|held| held.iter().any(|h| h.is_kin(lock)))
    }

    fn change(&mut self, gfid: Gfid, change: impl FnOnce(&mut Vec<Held>)) {
        let held = self.files.entry(gfid).or_default();
        let before: Vec<u64> = held.iter().map(|h| h.hold).collect();
        change(held);
        held.iter().for_each(|h| *self.counts.entry(h.hold).or_default() += 1);
        if held.is_empty() {
            self.files.remove(&gfid);
        }
        for hold in before {
            if let Some(n) = self.counts.get_mut(&hold) {
                *n -= 1;
                if *n == 0 {
                    self.counts.remove(&hold);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Gfid = Gfid([3; 16]);

    fn lock(hold: u64, owner: u64, exclusive: bool, start: u64, end: u64) -> Held {
        Held { hold, lock: Lock { owner, flock: false, exclusive, start, end, pid: 0 } }
    }

    fn ranges(t: &LockTable, hold: u64) -> Vec<(u64, u64, bool)> {
        let mut all: Vec<_> = t.of(hold).map(|(_, l)| (l.start, l.end, l.exclusive)).collect();
        all.sort_unstable();
        all
    }

    #[test]
    fn only_another_owner_is_barred_and_only_where_they_meet() {
        let mut t = LockTable::default();
        t.take(FILE, lock(1, 7, true, 10, 19)).expect("room");
        let bars = |t: &LockTable, wanted| t.bars(FILE, &wanted).count() > 0;
        assert!(bars(&t, lock(1, 8, false, 19, 30)) && bars(&t, lock(2, 7, false, 0, 10)), "another process, another mount");
        assert!(!bars(&t, lock(1, 7, true, 0, WHOLE_FILE)) && !bars(&t, lock(2, 7, true, 20, 30)) && !bars(&t, lock(2, 7, true, 0, 9)));
        let mut whole = lock(2, 9, true, 0, WHOLE_FILE);
        whole.lock.flock = true;
        assert!(!bars(&t, whole), "flock and fcntl do not meet");
        t.take(FILE, lock(1, 7, false, 0, WHOLE_FILE)).expect("room");
        assert!(!bars(&t, lock(2, 7, false, 5, 5)) && bars(&t, lock(2, 7, true, 5, 5)));
    }

    #[test]
    fn ranges_are_cut_joined_and_changed_in_kind() {
        let mut t = LockTable::default();
        t.take(FILE, lock(1, 7, true, 0, 99)).expect("room");
        t.give_up(FILE, &lock(1, 7, false, 40, 59));
        assert_eq!(ranges(&t, 1), [(0, 39, true), (60, 99, true)]);
        t.take(FILE, lock(1, 7, false, 30, 69)).expect("room");
        assert_eq!(ranges(&t, 1), [(0, 29, true), (30, 69, false), (70, 99, true)]);
        t.take(FILE, lock(1, 7, true, 30, 69)).expect("room");
        assert_eq!(ranges(&t, 1), [(0, 99, true)]);
        assert!(t.has(FILE, &lock(1, 7, false, 0, 0)) && !t.has(FILE, &lock(1, 8, false, 0, 0)));
        t.take(FILE, lock(2, 7, true, 100, WHOLE_FILE)).expect("room");
        t.end(1);
        assert_eq!((ranges(&t, 1), ranges(&t, 2)), (vec![], vec![(100, WHOLE_FILE, true)]));
        t.give_up(FILE, &lock(2, 7, true, 0, WHOLE_FILE));
        assert!(t.files.is_empty() && t.counts.is_empty());
    }

    #[test]
    fn a_table_of_bytes_agrees_with_it() {
        use rand::{RngExt, SeedableRng};
        let mut rng = rand::rngs::SmallRng::seed_from_u64(5);
        let (mut t, mut model) = (LockTable::default(), [[None::<bool>; 24]; 4]);
        for step in 0..20_000 {
            let (who, start) = (rng.random_range(0..4_usize), rng.random_range(0..24_usize));
            let (end, exclusive) = (rng.random_range(start..24), rng.random_bool(0.5));
            let wanted = lock(who as u64 / 2, who as u64 % 2, exclusive, start as u64, end as u64);
            if rng.random_bool(0.4) {
                t.give_up(FILE, &wanted);
                model[who][start..=end].fill(None);
                continue;
            }
            let barred = (0..4).any(|o| o != who && model[o][start..=end].iter().any(|l| l.is_some_and(|other| other || exclusive)));
            assert_eq!(t.bars(FILE, &wanted).count() > 0, barred, "step {step}");
            if !barred {
                t.take(FILE, wanted).expect("room");
                model[who][start..=end].fill(Some(exclusive));
            }
        }
    }

    #[test]
    fn there_are_not_endlessly_many() {
        let mut t = LockTable::default();
        for n in 0..FILE_LOCKS_MAX as u64 {
            t.take(FILE, lock(1, 7, true, 2 * n, 2 * n)).expect("room");
        }
        assert_eq!(t.take(FILE, lock(1, 7, true, 1 << 40, 1 << 40)), Err(Errno::ENOLCK));
        assert_eq!(t.take(Gfid([4; 16]), lock(1, 7, true, 0, 0)), Ok(()), "another file");
    }
}
