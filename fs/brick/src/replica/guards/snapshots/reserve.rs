//! Deleting a file saves a version, and deleting a snapshot merges versions. Both need space, so writes may not take the last of it.

use super::{FOR_TRIM, is_own};
use crate::replica::guards::{fence::is_applier, projects::space::allocated_bytes};
use crate::replica::{ClientRequest, Cx};
use brickraft_vocabulary::fop::{Errno, FALLOC_PUNCH_HOLE, Fop, Reply, StatFs};
use brickraft_vocabulary::internal::effects::Change;
use brickraft_vocabulary::snapshot::layout::is_hidden;

/// The reserve is one part in so many of the disk's blocks and inodes, up to the two limits.
const SHARE: u64 = 32;
const BYTES_MAX: u64 = 4 << 30;
const INODES_MAX: u64 = 1 << 20;
/// What a change is assumed to take beside its data.
const OVERHEAD_BYTES: u64 = 4096;

/// What may still be admitted until the disk is asked again.
#[derive(Default)]
pub struct Reserve {
    room: Option<(u64, u64)>,
}

impl Reserve {
    pub fn admit(&mut self, cx: &mut Cx, r: &ClientRequest) -> Result<(), Errno> {
        let (bytes, inodes) = match r.fop.effects().change().map(|(_, change)| change) {
            _ if is_own(r, FOR_TRIM) => return Ok(()),
            Some(Change::Write(_) | Change::Append) => (r.payload.len() as u64, 0),
            Some(Change::Allocate { len, mode, .. }) if mode & FALLOC_PUNCH_HOLE == 0 => (len, 0),
            Some(Change::Allocate { .. } | Change::Attributes(_) | Change::Resize(..) | Change::Xattr(..)) => return Ok(()),
            Some(Change::Layout(_) | Change::Project) => return Ok(()),
            None => match r.fop {
                Fop::Create { gfid, .. } | Fop::MkDir { gfid, .. } if !is_hidden(gfid) && !gfid.is_per_group() => (0, 1),
                _ => return Ok(()),
            },
        };
        let take = |room: (u64, u64)| room.0.checked_sub(bytes.saturating_add(OVERHEAD_BYTES)).zip(room.1.checked_sub(inodes));
        self.room = match self.room.and_then(take) {
            Some(rest) => Some(rest),
            // Some file systems do not count inodes.
            None => {
                stat_fs(cx).map(|fs| take((fs.bavail.saturating_mul(fs.frsize.into()), if fs.files == 0 { u64::MAX } else { fs.ffree })))?
            }
        };
        if self.room.is_some() || (is_applier(r) && is_needed_for_undo(cx, r)?) { Ok(()) } else { Err(Errno::ENOSPC) }
    }
}

/// A restore or a round that has filled the disk must be able to undo its work. So any applier may overwrite allocated data, and use half
/// of the reserve to create objects.
fn is_needed_for_undo(cx: &mut Cx, r: &ClientRequest) -> Result<bool, Errno> {
    let len = r.payload.len() as u64;
    match r.fop {
        Fop::Write { gfid, offset } => Ok(allocated_bytes(cx, gfid, offset, offset.saturating_add(len))? >= len),
        _ => without_reserve(cx, 2).map(|fs| fs.bavail > 0 && (fs.ffree > 0 || fs.files == 0)),
    }
}

/// The disk's figures without the reserve.
pub fn stat_fs(cx: &mut Cx) -> Result<StatFs, Errno> {
    without_reserve(cx, 1)
}

fn without_reserve(cx: &mut Cx, divisor: u64) -> Result<StatFs, Errno> {
    let Reply::StatFs(fs) = cx.store.query(&Fop::StatFs)? else { return Err(Errno::EIO) };
    let blocks = (fs.blocks / SHARE).min(BYTES_MAX / u64::from(fs.frsize.max(1)));
    let inodes = (fs.files / SHARE).min(INODES_MAX);
    Ok(StatFs { bavail: fs.bavail.saturating_sub(blocks / divisor), ffree: fs.ffree.saturating_sub(inodes / divisor), ..fs })
}
