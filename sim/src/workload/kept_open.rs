//! Locks and unlinked files that an application keeps for a long time, while their files move between groups.

use super::files::{STRIPED, encode_block};
use super::syscalls::{Descriptor, Mount};
use crate::checks::files_in_use_follow::{check_exclusive, check_kept};
use crate::os::{chance, pick};
use crate::promises::Since;
use brickraft_vocabulary::fop::{Errno, Gfid};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The files that are locked. They are in different buckets.
pub const LOCKED: [&str; 3] = ["/span0/lock", "/span1/lock", "/wide/lock"];

/// How often each file's lock was granted.
#[derive(Default)]
pub struct Grants(RefCell<BTreeMap<Gfid, u64>>);

impl Grants {
    fn count(&self, gfid: Gfid) -> u64 {
        self.0.borrow().get(&gfid).copied().unwrap_or(0)
    }
}

/// An exclusive lock on one of [`LOCKED`].
pub struct HeldLock {
    file: Descriptor,
    owner: u64,
    hold: u64,
    /// The grants of the file up to this one.
    grants: u64,
    since: Since,
}

impl HeldLock {
    /// `None`: somebody else has it, or a call failed.
    pub fn take(mount: &Mount, owner: u64, all: &Grants) -> Option<Self> {
        let (since, file) = (Since::now(), mount.resolve(pick::<&str>(&LOCKED)).and_then(|gfid| mount.open(gfid, 0)).ok()?);
        let (gfid, mut this) = (file.attr.gfid, Self { file, owner, hold: 0, grants: 0, since });
        // A mount may grant a lock under a delegation that has expired. Only a write proves that it holds.
        let before = all.count(gfid);
        let taken = mount.lock(&this.file, owner).and_then(|hold| mount.write_locked(&this.file, hold, 0).map(|()| hold));
        match taken {
            // Otherwise the order of the two grants is unknown.
            Ok(hold) if all.count(gfid) == before => {
                (this.hold, this.grants) = (hold, before + 1);
                all.0.borrow_mut().insert(gfid, before + 1);
                Some(this)
            }
            _ => {
                this.release(mount);
                None
            }
        }
    }

    /// Writes under the lock, and perhaps releases it.
    pub fn work(self, mount: &Mount, all: &Grants) -> Option<Self> {
        let gfid = self.file.attr.gfid;
        let (was_granted_again, written) =
            (all.count(gfid) != self.grants, mount.write_locked(&self.file, self.hold, *pick(&[0, STRIPED])));
        check_exclusive(gfid, was_granted_again, written);
        check_kept("a write under a lock", written, self.since);
        if written.is_ok() && chance(0.9) {
            return Some(self);
        }
        self.release(mount);
        None
    }

    pub fn release(self, mount: &Mount) {
        mount.unlock(&self.file, self.owner);
        mount.close(self.file);
    }
}

/// An open file without a name.
pub struct Scratch {
    file: Descriptor,
    number: u64,
    version: u64,
    since: Since,
}

impl Scratch {
    pub fn create(mount: &Mount, dir: &str, number: u64) -> Option<Self> {
        let (since, dir, name) = (Since::now(), mount.resolve(dir).ok()?, format!("scratch{number}"));
        let this = Self { file: mount.create(dir, &name).ok()?, number, version: 0, since };
        check_kept("the unlink of an open file", mount.unlink(dir, &name), since);
        Some(this)
    }

    /// Reads what was written last, and writes the next version.
    pub fn work(&mut self, mount: &Mount) {
        let is_intact = |content| self.version == 0 || content == encode_block(self.number, self.version);
        let read = mount.read(&self.file).and_then(|content| if is_intact(content) { Ok(()) } else { Err(Errno::EIO) });
        check_kept("a read of an unlinked file", read, self.since);
        self.version += 1;
        check_kept("a write to an unlinked file", mount.write(&self.file, Some(0), &encode_block(self.number, self.version)), self.since);
    }

    pub fn close(self, mount: &Mount) {
        mount.close(self.file);
    }
}
