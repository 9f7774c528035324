//! Writes the [`journal`](super::journal) ahead to the store's change log, from which the next process recovers it if this one is killed.
//!
//! **Invariant**: while a log exists, it covers every change of the disk that has begun since the group's checkpoint.

use crate::heal::ChangeSet;
use crate::replica::Disk;

/// After this many appended bytes the log starts over with the journal, in which repeated changes are merged.
const APPENDED_BYTES_MAX: usize = 4 << 20;

#[derive(Default)]
pub struct ChangeLog {
    /// Noted, and not written yet.
    pub pending: ChangeSet,
    /// The last record. It often covers the next changes too, such as the writes to a new file.
    last: ChangeSet,
    /// The bytes that may be appended until it starts over.
    room: usize,
}

impl ChangeLog {
    /// Must precede the pending changes.
    pub fn write(&mut self, store: &mut dyn Disk) {
        let pending = std::mem::take(&mut self.pending);
        if !self.last.covers(&pending) {
            let record = pending.encode();
            store.append_change_log(&record);
            (self.last, self.room) = (pending, self.room.saturating_sub(record.len()));
        }
    }

    /// The same between two events, when `journal` has all changes that have begun, and so can replace the log.
    pub fn write_or_restart(&mut self, store: &mut dyn Disk, journal: &ChangeSet) {
        if self.room > 0 {
            return self.write(store);
        }
        store.start_change_log(&journal.encode());
        *self = Self { room: APPENDED_BYTES_MAX, ..Self::default() };
    }

    /// The journal has become shorter.
    pub const fn request_restart(&mut self) {
        self.room = 0;
    }
}
