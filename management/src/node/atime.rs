//! Keeps reads from updating access times for mounts with `noatime`, `nodiratime` or `ro`.
//!
//! Access times are left to the brick's file system. A brick keeps one descriptor for each object, so `O_NOATIME` is set or cleared on it
//! before each read. When mounts with different options read an object at the same moment, the later request decides for both.

use super::bricks::Bricks;
use brickraft_brick::replica::BrickId;
use brickraft_vocabulary::fop::Fop;
use brickraft_vocabulary::wire::NoAtime;
use rustix::fs::{OFlags, fcntl_setfl};

/// Prepares the descriptor that `fop` is about to read.
pub(super) fn prepare(bricks: &Bricks, brick: BrickId, fop: &Fop, no_atime: NoAtime) {
    let (open, keeps) = match *fop {
        Fop::Read { gfid, .. } => (bricks.with_core(brick, |core, _, _| core.store().file(gfid)), no_atime.files),
        Fop::ReadDir { gfid, .. } => (bricks.with_core(brick, |core, _, _| core.store().directory(gfid)), no_atime.dirs),
        _ => return,
    };
    // The read itself reports what is wrong with the object.
    if let Some(Ok(file)) = open {
        let _ = fcntl_setfl(&*file, if keeps { OFlags::NOATIME } else { OFlags::empty() });
    }
}
