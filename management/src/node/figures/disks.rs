//! The room on the disks of this server's bricks. A disk that hangs holds up nobody: it is asked on a thread of its own.

use brickraft_brick::replica::BrickId;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use tokio::task::{spawn_blocking, spawn_local};

/// Of the file system that a brick lies on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Room {
    pub(super) bytes: u64,
    /// What is left to the brick.
    pub(super) free_bytes: u64,
    /// 0 where the file system does not count them.
    pub(super) inodes: u64,
    pub(super) free_inodes: u64,
}

/// See the module's text.
#[derive(Default)]
pub(super) struct Disks {
    known: RefCell<BTreeMap<BrickId, Room>>,
    /// Asked, and silent so far.
    asked: RefCell<BTreeSet<BrickId>>,
}

impl Disks {
    /// What a disk said when it was last asked; nothing while it does not answer.
    pub(super) fn room(&self, brick: BrickId) -> Option<Room> {
        self.known.borrow().get(&brick).copied()
    }

    /// Asks the disks of these bricks. To be called now and then.
    pub(super) fn ask(self: &Rc<Self>, bricks: Vec<(BrickId, PathBuf)>) {
        self.known.borrow_mut().retain(|brick, _| !self.asked.borrow().contains(brick) && bricks.iter().any(|(id, _)| id == brick));
        for (brick, path) in bricks {
            if !self.asked.borrow_mut().insert(brick) {
                continue;
            }
            let this = self.clone();
            spawn_local(async move {
                let room = spawn_blocking(move || rustix::fs::statvfs(&path)).await;
                this.asked.borrow_mut().remove(&brick);
                if let Ok(Ok(s)) = room {
                    let (bytes, free_bytes) = (s.f_blocks * s.f_frsize, s.f_bavail * s.f_frsize);
                    let room = Room { bytes, free_bytes, inodes: s.f_files, free_inodes: s.f_favail };
                    this.known.borrow_mut().insert(brick, room);
                }
            });
        }
    }
}
