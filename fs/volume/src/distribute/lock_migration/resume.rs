//! The mount's locks in the journal. It never lists a lock that the primary may have given to somebody else: reclaiming that would fail,
//! and lose all locks in the group.

use super::{File, Locks, State};
use brickraft_driver as driver;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::fop::{Errno, Gfid, LockHow};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::locks::{Held, Lock};
use brickraft_vocabulary::translator::Translator;
use std::io;

/// Each file's number, group, hold and locks.
const FILES: Table<Gfid, (u64, usize, u64, Vec<Lock>)> = Table::new("locks");
const LOST: Table<Gfid, Vec<Lock>> = Table::new("lost-locks");
const LAST_NUMBER: Table<(), u64> = Table::new("lock-number");

pub(super) fn forget(journal: &Journal, gfid: Gfid) {
    journal.set(FILES, gfid, || None);
}

impl State {
    pub(super) fn save(&self, gfid: Gfid) {
        let locks = || self.table.on(gfid).iter().map(|held| held.lock).collect();
        self.journal.set(LAST_NUMBER, (), || Some(self.last_number));
        self.journal.set(FILES, gfid, || self.files.get(&gfid).map(|file| (file.number, file.group, file.hold, locks())));
        self.journal
            .set(LOST, gfid, || Some(self.lost.on(gfid).iter().map(|held| held.lock).collect::<Vec<_>>()).filter(|lost| !lost.is_empty()));
    }

    /// Before a request: saves an unlock or a downgrade as done, and the file as one that may have a delegation.
    pub(super) fn save_before(&mut self, gfid: Gfid, lock: Lock, how: LockHow) {
        let Some(file) = self.journal.is_on().then(|| self.files.get(&gfid)).flatten() else { return };
        let wanted = Held { hold: file.number, lock };
        if how == LockHow::GiveUp {
            self.table.give_up(gfid, &wanted);
        } else if how != LockHow::Test && !lock.exclusive && self.table.on(gfid).iter().any(|held| held.covers(&wanted)) {
            // If the table is full, the request fails too.
            let _ = self.table.take(gfid, wanted);
        }
        self.save(gfid);
    }
}

impl<V: Translator> Locks<V> {
    pub(crate) fn save_locks(&self, journal: &Journal) {
        let mut state = self.state();
        state.journal = journal.clone();
        journal.set(LAST_NUMBER, (), || Some(state.last_number));
        state.files.keys().for_each(|gfid| state.save(*gfid));
    }

    /// `inherit` gives a group's client a file, its hold and its locks.
    pub(crate) fn restore_locks(&self, saved: &Saved, inherit: impl Fn(&V, Gfid, u64, &[Lock]) -> Result<(), Errno>) -> io::Result<()> {
        let mut state = self.state();
        state.last_number = saved.single(LAST_NUMBER)?.unwrap_or(0);
        for (gfid, (number, group, hold, locks)) in saved.rows(FILES)?.into_iter().filter(|_| !Mutation::DropResumedLocks.is_on()) {
            state.files.insert(gfid, File { number, group, hold, requests: 0, is_moving: false, used: driver::now() });
            state.by_number.insert(number, gfid);
            let taken = locks.iter().try_for_each(|&lock| state.table.take(gfid, Held { hold: number, lock }));
            taken.and_then(|()| inherit(self.router.group(group)?, gfid, hold, &locks)).map_err(io::Error::other)?;
        }
        for (gfid, locks) in saved.rows(LOST)? {
            locks.into_iter().try_for_each(|lock| state.lost.take(gfid, Held { hold: 0, lock })).map_err(io::Error::other)?;
        }
        Ok(())
    }
}
