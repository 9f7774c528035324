//! The room on the disks of this server's bricks. A disk that hangs holds up nobody: it is asked on a thread of its own.

use brickraft_brick::replica::BrickId;
use rustix::fs::StatVfs;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use tokio::task::{spawn_blocking, spawn_local};

/// See the module's text.
#[derive(Default)]
pub(super) struct Disks {
    known: RefCell<BTreeMap<BrickId, Arc<StatVfs>>>,
    /// Asked, and silent so far.
    asked: RefCell<BTreeSet<BrickId>>,
}

impl Disks {
    /// What a disk said when it was last asked; nothing while it does not answer.
    pub(super) fn room(&self, brick: BrickId) -> Option<Arc<StatVfs>> {
        self.known.borrow().get(&brick).cloned()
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
                if let Ok(Ok(room)) = room {
                    this.known.borrow_mut().insert(brick, Arc::new(room));
                }
            });
        }
    }
}
