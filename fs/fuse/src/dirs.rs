//! Open directories: what one answer of the servers held beyond what the kernel's buffer took.

use brickraft_vocabulary::errseq;
use brickraft_vocabulary::fop::DirEntry;
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::listing::{Cursor, Order};
use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The kernel's offset of `.`; servers' cookies never reach it (ext4 ends one below 2^63).
pub(super) const DOT: u64 = i64::MAX as u64 - 3;
/// The offset after `.` and before the first real name.
pub(super) const DOTDOT: u64 = i64::MAX as u64 - 2;

/// The kernel sends the position with each request.
const DIRS: Table<u64, (Order, errseq::Cursor)> = Table::new("dir");

/// A position in a listing with the entries already fetched behind it.
#[derive(Debug, Default)]
pub(super) struct DirStream {
    /// The cookie that the kernel will come back with if it goes on where it stopped.
    pub(super) position: u64,
    pub(super) ahead: VecDeque<DirEntry>,
    /// Until when the kernel may cache those.
    pub(super) valid_until: Option<Instant>,
    /// Behind those.
    pub(super) cursor: Cursor,
    pub(super) end: bool,
    pub(super) plus: bool,
    /// Which errors of deferred or lost changes it has been told.
    pub(super) errors: errseq::Cursor,
}

#[derive(Debug, Default)]
pub(super) struct Dirs {
    open: Mutex<(u64, HashMap<u64, Arc<Mutex<DirStream>>>)>,
    journal: Journal,
}

fn stream(order: Order, errors: errseq::Cursor) -> Arc<Mutex<DirStream>> {
    Arc::new(Mutex::new(DirStream { cursor: Cursor::new(order), errors, ..DirStream::default() }))
}

impl Dirs {
    pub(super) fn new(journal: &Journal) -> Self {
        Self { journal: journal.clone(), ..Self::default() }
    }

    pub(super) fn save(&self) {
        for (handle, stream) in &self.open.lock().expect("no panic holds it").1 {
            let stream = stream.lock().expect("no panic holds it");
            self.journal.set(DIRS, *handle, || Some((stream.cursor.order(), stream.errors)));
        }
    }

    pub(super) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        let streams = saved.rows(DIRS)?.into_iter().map(|(handle, (order, errors))| (handle, stream(order, errors)));
        *self.open.lock().expect("no panic holds it") = (super::handles::unused_number(), streams.collect());
        Ok(())
    }

    pub(super) fn open(&self, order: Order, errors: errseq::Cursor) -> u64 {
        let mut open = self.open.lock().expect("no panic holds it");
        open.0 += 1;
        let handle = open.0;
        open.1.insert(handle, stream(order, errors));
        self.journal.set(DIRS, handle, || Some((order, errors)));
        handle
    }

    pub(super) fn get(&self, handle: u64) -> Option<Arc<Mutex<DirStream>>> {
        self.open.lock().expect("no panic holds it").1.get(&handle).cloned()
    }

    pub(super) fn close(&self, handle: u64) {
        self.open.lock().expect("no panic holds it").1.remove(&handle);
        self.journal.set(DIRS, handle, || None);
    }
}
