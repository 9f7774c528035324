//! Work in which mounts compete: appends to one log, exclusive creates of one name, and renames within one tree.

use super::syscalls::{Descriptor, Mount, Result};
use crate::checks::acknowledged_or_error::check_error;
use crate::checks::appends_happen_once::{self, Append};
use crate::checks::operations_are_atomic::{check_second_winner, check_sector};
use crate::os::trace::note;
use crate::os::{current_process, pick};
use crate::promises::Promise::Retention;
use crate::promises::Since;
use brickraft_vocabulary::fop::{Errno, FileKind, RENAME_EXCHANGE, RENAME_NOREPLACE};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

/// The file that everybody appends to.
pub const LOG: &str = "/shared0/log";
/// The directory of exclusive creates.
pub const RACE: &str = "/race";
/// The directory in which [`MOVED_DIRS`] and [`MOVED_FILES`] move.
pub const MOVES: &str = "/moves";
pub const MOVED_DIRS: [&str; 3] = ["a", "b", "c"];
pub const MOVED_FILES: [&str; 3] = ["x", "y", "z"];

/// It divides a sector, so that a power cut tears no record.
const RECORD_BYTES: usize = 64;
const APPENDS_MAX: usize = 2_000;

/// What has happened in the races.
#[derive(Default)]
pub struct Races {
    appends: RefCell<Vec<Append>>,
    /// The name that is being competed for.
    round: Cell<u64>,
    /// When the create that won each round began.
    winners: RefCell<BTreeMap<u64, Since>>,
}

/// A thread's descriptor of the log.
pub struct Appender {
    descriptor: Descriptor,
    /// Indexes of the appends that were acknowledged since the last fsync.
    unsynced: Vec<usize>,
}

impl Appender {
    pub fn open(mount: &Mount) -> Result<Self> {
        const O_WRONLY: u32 = 1;
        Ok(Self { descriptor: mount.open(mount.resolve(LOG)?, O_WRONLY)?, unsynced: Vec::new() })
    }

    pub fn append(&mut self, mount: &Mount, races: &Races) {
        let (index, since) = (races.appends.borrow().len(), Since::now());
        if index == APPENDS_MAX {
            return;
        }
        races.appends.borrow_mut().push(Append { since, synced: false, certainly_once: false });
        let result = mount.write(&self.descriptor, None, &(index as u64 + 1).to_le_bytes().repeat(RECORD_BYTES / 8));
        note!("append {} -> {result:?}", index + 1);
        match result {
            Ok(()) => self.unsynced.push(index),
            Err(errno) => check_error("an append", errno, since),
        }
    }

    pub fn fsync(&mut self, mount: &Mount, races: &Races) {
        let result = mount.fsync(&mut self.descriptor).inspect_err(|errno| check_error("an fsync of the log", *errno, mount.since));
        for index in self.unsynced.drain(..).filter(|_| result.is_ok() && current_process().is_alive()) {
            let append = &mut races.appends.borrow_mut()[index];
            (append.synced, append.certainly_once) = (true, append.since.kept(&[Retention]));
        }
    }

    pub fn close(self, mount: &Mount) {
        mount.close(self.descriptor);
    }
}

impl Races {
    /// Reads the log while nobody appends.
    pub fn verify_log(&self, mount: &Mount) -> Result<()> {
        let log = mount.open(mount.resolve(LOG)?, 0)?;
        let content = mount.read(&log);
        mount.close(log);
        let number = |record: &[u8]| {
            let first = record.first_chunk().copied().unwrap_or_default();
            check_sector(LOG, record == first.repeat(RECORD_BYTES / 8));
            u64::from_le_bytes(first)
        };
        appends_happen_once::check(&self.appends.borrow(), &content?.chunks(RECORD_BYTES).map(number).collect::<Vec<_>>());
        Ok(())
    }

    /// Tries to create this round's name. The next round begins when somebody has lost.
    pub fn create_exclusively(&self, mount: &Mount) {
        let (round, since) = (self.round.get(), Since::now());
        let name = format!("n{round}");
        // The kernel looks first, which lets the mount cache that the name is free.
        let created = mount.resolve(RACE).and_then(|dir| match mount.lookup(dir, &name) {
            Err(Errno::ENOENT) => mount.create(dir, &name),
            found => found.and(Err(Errno::EEXIST)),
        });
        match created {
            Ok(file) => {
                if let Some(other) = self.winners.borrow_mut().insert(round, since) {
                    check_second_winner(&name, other.min(since));
                }
                mount.close(file);
            }
            Err(Errno::EEXIST) => self.round.set(self.round.get().max(round + 1)),
            Err(errno) => check_error("an exclusive create", errno, since),
        }
    }
}

/// Moves something below [`MOVES`] to another directory there. As the kernel does, it refuses a cycle that it can see, so only one
/// thread of a mount may call it. Losing a race with another mount is no error.
pub fn move_something(mount: &Mount) {
    let since = Since::now();
    let moved = mount.walk(MOVES, 4 * MOVED_DIRS.len()).and_then(|found| {
        let Some((path, _)) = (!found.is_empty()).then(|| pick(&found)) else { return Ok(()) };
        let (from, name) = path.rsplit_once('/').expect("it has a parent");
        let dirs = found.iter().filter(|(_, entry)| entry.kind == FileKind::Dir).map(|(dir, _)| dir.as_str()).chain([MOVES]);
        let targets: Vec<&str> = dirs.filter(|dir| *dir != from && !dir.split('/').any(|above| above == name)).collect();
        if targets.is_empty() {
            return Ok(());
        }
        let (from, to) = (mount.resolve(from)?, mount.resolve(pick::<&str>(&targets))?);
        mount.lookup(from, name)?;
        if from == to { Ok(()) } else { mount.rename((from, name), (to, name), RENAME_NOREPLACE) }
    });
    match moved {
        Ok(()) | Err(Errno::ENOENT | Errno::EINVAL | Errno::EEXIST | Errno::ENOTDIR) => {}
        Err(errno) => check_error("a rename", errno, since),
    }
}

/// Exchanges two things below [`MOVES`], under the same conditions as [`move_something`].
pub fn exchange_something(mount: &Mount) {
    let since = Since::now();
    let exchanged = mount.walk(MOVES, 4 * MOVED_DIRS.len()).and_then(|found| {
        let Some([a, b]) = (!found.is_empty()).then(|| [&pick(&found).0, &pick(&found).0]) else { return Ok(()) };
        let [from, to] = [a, b].map(|path| path.rsplit_once('/').expect("it has a parent"));
        if b.split('/').any(|above| above == from.1) || a.split('/').any(|above| above == to.1) {
            return Ok(());
        }
        mount.rename((mount.resolve(from.0)?, from.1), (mount.resolve(to.0)?, to.1), RENAME_EXCHANGE)
    });
    match exchanged {
        Ok(()) | Err(Errno::ENOENT | Errno::EINVAL | Errno::ENOTDIR) => {}
        Err(errno) => check_error("an exchange", errno, since),
    }
}
