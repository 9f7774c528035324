//! SEEK_DATA and SEEK_HOLE. The kernel does not write dirty mapped pages back before it asks, so what the bricks call a hole may hold data.
//! Where a file can be mapped for writing, the pages over the hole are written back, and the bricks are asked again.

use super::device::write_back;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, SEEK_DATA};
use brickraft_vocabulary::translator::Translator;
use fuser::INodeNo;
use std::os::fd::OwnedFd;

/// What the bricks say.
pub(super) fn on_bricks(volume: &dyn Translator, caller: &Caller, gfid: Gfid, offset: u64, whence: u32) -> Result<u64, Errno> {
    i64::try_from(offset).map_err(|_| Errno::ENXIO)?;
    match volume.call_as(caller, &Fop::Lseek { gfid, offset, whence }, &[])? {
        (Reply::Offset(at), _) => Ok(at),
        _ => Err(Errno::EIO),
    }
}

/// The same with the kernel's dirty pages taken into account. Not for a thread that serves the kernel.
pub(super) fn with_dirty_pages(
    (volume, device): (&dyn Translator, &OwnedFd),
    caller: &Caller,
    (ino, gfid): (INodeNo, Gfid),
    offset: u64,
    whence: u32,
) -> Result<u64, Errno> {
    // Writes back the hole that begins at `start`; false if there is none.
    let flush_hole = |start: u64| match on_bricks(volume, caller, gfid, start, SEEK_DATA) {
        Ok(data) if data <= start => Ok(false),
        Ok(data) => write_back(device, ino, start, Some(data)).map(|()| true),
        Err(Errno::ENXIO) if i64::try_from(start).is_ok() => write_back(device, ino, start, None).map(|()| true),
        Err(e) => Err(e),
    };
    if whence == SEEK_DATA {
        return if flush_hole(offset)? { on_bricks(volume, caller, gfid, offset, whence) } else { Ok(offset) };
    }
    let mut hole = on_bricks(volume, caller, gfid, offset, whence)?;
    loop {
        flush_hole(hole)?;
        match on_bricks(volume, caller, gfid, offset, whence)? {
            next if next > hole => hole = next,
            same => return Ok(same),
        }
    }
}
