//! The model of one thing in a volume that one thread changes and everybody reads: a block, a mode, a name.
//!
//! Its versions only rise. So all that a reader needs is a lower bound from before the read, and an upper bound from after it.

use crate::checks::{acknowledged_or_error, no_stale_read, synced_data_survives};
use crate::os::{Process, current_process};
use crate::promises::Since;
use std::cell::Cell;
use std::rc::Rc;

/// A version, and when the call that wrote it began.
#[derive(Clone, Copy, Debug)]
pub struct Mark {
    pub version: u64,
    pub since: Since,
}

/// What is known to have happened to a register.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// The last change whose call returned success.
    pub acknowledged: Mark,
    /// The newest version that another mount than the writer's has read, and which has therefore reached the bricks.
    pub seen: Mark,
    /// The newest version that a successful fsync covered.
    pub synced: u64,
}

/// See the module's text. Version 0 is the state before the first change.
#[derive(Debug)]
pub struct Register {
    name: String,
    writer: Process,
    attempted: Cell<u64>,
    bounds: Cell<Bounds>,
}

/// A read that has begun.
pub struct Read<'a> {
    register: &'a Register,
    before: Bounds,
    since: Since,
}

/// A read that has ended, for the checks.
pub struct Observation<'a> {
    pub name: &'a str,
    pub version: u64,
    /// As of the read's start.
    pub before: Bounds,
    /// The newest version that anybody had tried to write when it ended.
    pub attempted: u64,
    /// The reader is the writer's mount.
    pub by_writer: bool,
}

impl Register {
    /// A register that the running process writes.
    pub fn new(name: String) -> Rc<Self> {
        let start = Mark { version: 0, since: Since::now() };
        let bounds = Cell::new(Bounds { acknowledged: start, seen: start, synced: 0 });
        Rc::new(Self { name, writer: current_process(), attempted: Cell::new(0), bounds })
    }

    fn update(&self, change: impl FnOnce(&mut Bounds)) {
        if current_process().is_alive() {
            let mut bounds = self.bounds.get();
            change(&mut bounds);
            self.bounds.set(bounds);
        }
    }

    pub fn attempted(&self) -> u64 {
        self.attempted.get()
    }

    /// A call that writes `version` begins.
    pub fn attempt(&self, version: u64) -> Mark {
        self.attempted.set(version);
        Mark { version, since: Since::now() }
    }

    /// That call has returned success.
    pub fn acknowledge(&self, mark: Mark) {
        self.update(|bounds| bounds.acknowledged = mark);
    }

    /// An fsync has returned success, and no fsync has failed since `version` was acknowledged.
    pub fn sync(&self, version: u64) {
        self.update(|bounds| bounds.synced = bounds.synced.max(version));
    }

    pub fn begin_read(&self) -> Read<'_> {
        Read { register: self, before: self.bounds.get(), since: Since::now() }
    }
}

impl Read<'_> {
    /// The lowest version that the read may return.
    pub fn floor(&self) -> u64 {
        let before = &self.before;
        before.synced.max(no_stale_read::floor(before)).max(acknowledged_or_error::floor(before))
    }

    /// Checks the version that the read returned.
    pub fn end(self, version: u64) {
        let Register { name, writer, attempted, .. } = self.register;
        let by_writer = *writer == current_process();
        let observation = Observation { name, version, before: self.before, attempted: attempted.get(), by_writer };
        synced_data_survives::check(&observation);
        no_stale_read::check(&observation);
        acknowledged_or_error::check(&observation);
        if !by_writer {
            self.register.update(|bounds| {
                if version > no_stale_read::floor(bounds) {
                    bounds.seen = Mark { version, since: self.since };
                }
            });
        }
    }
}
