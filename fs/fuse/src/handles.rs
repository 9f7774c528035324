//! Open files: who opened each, whose rights hold for whatever goes through it, and the fencing token that was put on it.

use super::sharded::Sharded;
use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::errseq::Cursor;
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use fuser::INodeNo;
use std::sync::atomic::{AtomicU64, Ordering};

/// `ioctl(fd, FENCE_IOCTL, &token)`, the token a u64: `_IOW('B', 1, __u64)`. It raises the file's fence to the token, and
/// from then on what goes through the handle is refused with `ESTALE` once somebody raised the fence further.
pub const FENCE_IOCTL: u32 = 0x4008_4201;

/// The fields of [`Handle`], by its number.
const HANDLES: Table<u64, (u64, User, u64, [bool; 3], Cursor)> = Table::new("handle");

/// A number above all that earlier processes of the mount gave out, since a RELEASE may come again after a crash.
pub(super) fn unused_number() -> u64 {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    now.tv_sec.cast_unsigned() * 1_000_000_000 + now.tv_nsec.cast_unsigned()
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Handle {
    pub(super) ino: INodeNo,
    pub(super) opener: User,
    /// 0: none.
    pub(super) token: u64,
    /// It created the file or may write to it.
    pub(super) writes: bool,
    /// It allows shared writable mappings.
    pub(super) maps: bool,
    /// Its writes bypass the kernel's cache.
    pub(super) is_direct: bool,
    /// It was opened with `O_SYNC` or `O_DSYNC`, or under the previous program. The kernel does not sync after a COPY_FILE_RANGE.
    pub(super) may_be_sync: bool,
    /// Which errors of deferred or lost changes it has been told.
    pub(super) errors: Cursor,
}

/// The handles of a mount, by number.
#[derive(Debug)]
pub(super) struct Handles {
    last: AtomicU64,
    open: Sharded<Handle>,
    journal: Journal,
}

impl Handles {
    pub(super) fn new(journal: &Journal) -> Self {
        Self { last: AtomicU64::default(), open: Sharded::default(), journal: journal.clone() }
    }

    /// Writes one handle to the journal. [`Self::update`] leaves that to its caller.
    pub(super) fn save_one(&self, number: u64) {
        if self.journal.is_on() {
            let open = self.open.of(number);
            let row = |h: &Handle| (h.ino.0, h.opener, h.token, [h.writes, h.maps, h.is_direct], h.errors);
            self.journal.set(HANDLES, number, || open.get(&number).map(row));
        }
    }

    pub(super) fn save(&self) {
        self.open.collect(|number, _| Some(number)).into_iter().for_each(|number| self.save_one(number));
    }

    pub(super) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        self.last.store(unused_number(), Ordering::Relaxed);
        for (number, (ino, opener, token, [writes, maps, is_direct], errors)) in saved.rows(HANDLES)? {
            self.open
                .of(number)
                .insert(number, Handle { ino: INodeNo(ino), opener, token, writes, maps, is_direct, may_be_sync: true, errors });
        }
        Ok(())
    }

    /// The node id of each saved handle.
    pub(super) fn saved_nodes(saved: &Saved) -> std::io::Result<Vec<u64>> {
        Ok(saved.rows(HANDLES)?.into_iter().map(|(_, row)| row.0).collect())
    }

    /// A number for a new handle.
    pub(super) fn open(&self, handle: Handle) -> u64 {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.open.of(number).insert(number, handle);
        self.save_one(number);
        number
    }

    pub(super) fn get(&self, number: u64) -> Option<Handle> {
        self.open.of(number).get(&number).copied()
    }

    pub(super) fn all(&self) -> Vec<Handle> {
        self.open.collect(|_, handle| Some(*handle))
    }

    pub(super) fn opener(&self, number: u64) -> Option<User> {
        self.get(number).map(|handle| handle.opener)
    }

    /// The handle's token; 0: none.
    pub(super) fn token(&self, number: u64) -> u64 {
        self.get(number).map_or(0, |handle| handle.token)
    }

    pub(super) fn update<T>(&self, number: u64, change: impl FnOnce(&mut Handle) -> T) -> Option<T> {
        self.open.of(number).get_mut(&number).map(change)
    }

    /// Whether a file may have dirty mapped pages. A mapping keeps its handle open.
    pub(super) fn may_map(&self, ino: INodeNo) -> bool {
        !self.open.collect(|_, handle| (handle.ino == ino && handle.maps).then_some(())).is_empty()
    }

    pub(super) fn close(&self, number: u64) {
        self.open.of(number).remove(&number);
        self.save_one(number);
    }
}
