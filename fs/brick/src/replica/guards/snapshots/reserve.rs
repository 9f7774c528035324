//! Deleting a file saves a version, and deleting a snapshot merges versions. Both need space, so writes may not take the last of it.

use super::{FOR_TRIM, is_own};
use crate::replica::{ClientRequest, Cx};
use brickraft_vocabulary::fop::{Errno, FALLOC_PUNCH_HOLE, Fop, Reply, StatFs};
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
        let (bytes, inodes) = match r.fop {
            _ if is_own(r, FOR_TRIM) => return Ok(()),
            Fop::Write { .. } | Fop::Append { .. } => (r.payload.len() as u64, 0),
            Fop::Fallocate { len, mode, .. } if mode & FALLOC_PUNCH_HOLE == 0 => (len, 0),
            Fop::Create { gfid, .. } | Fop::MkDir { gfid, .. } if !is_hidden(gfid) && !gfid.is_per_group() => (0, 1),
            _ => return Ok(()),
        };
        let take = |room: (u64, u64)| room.0.checked_sub(bytes.saturating_add(OVERHEAD_BYTES)).zip(room.1.checked_sub(inodes));
        self.room = match self.room.and_then(take) {
            Some(rest) => Some(rest),
            // Some file systems do not count inodes.
            None => {
                stat_fs(cx).map(|fs| take((fs.bavail.saturating_mul(fs.frsize.into()), if fs.files == 0 { u64::MAX } else { fs.ffree })))?
            }
        };
        self.room.map(drop).ok_or(Errno::ENOSPC)
    }
}

/// The disk's figures without the reserve.
pub fn stat_fs(cx: &mut Cx) -> Result<StatFs, Errno> {
    let Reply::StatFs(fs) = cx.store.query(&Fop::StatFs)? else { return Err(Errno::EIO) };
    let blocks = (fs.blocks / SHARE).min(BYTES_MAX / u64::from(fs.frsize.max(1)));
    Ok(StatFs { bavail: fs.bavail.saturating_sub(blocks), ffree: fs.ffree.saturating_sub((fs.files / SHARE).min(INODES_MAX)), ..fs })
}
