//! Refuses what the file system of any member cannot hold, so that no brick falls behind for good.
//!
//! Free space is no such limit. Operations that may need much of it go to the secondaries first.

use super::{Admission, Guard};
use crate::heal::XATTRS_BYTES_MAX;
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use crate::store::{Limits, xattr_cost};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid};
use brickraft_vocabulary::internal::effects::{Change, NameChange};

/// Linux cannot list more than 64 KiB of attribute names, and a heal must list them. The rest is for our own attributes.
const XATTR_NAMES_BYTES_MAX: u64 = 65_536 - 256;

pub struct FileSystemLimits;

impl Guard for FileSystemLimits {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        fit_to_limits(cx, &mut r.fop).map_err(ReplicaError::Errno)
    }
}

/// Refuses a change that exceeds the group's limits, with the error of the file system that has the limit. Timestamps are
/// clamped instead, as on a local file system. Writes are checked once their offset is known.
fn fit_to_limits(cx: &mut Cx, fop: &mut Fop) -> Result<(), Errno> {
    let limits = cx.limits;
    let within = |value: u64, limit: u64, error: Errno| if value <= limit { Ok(()) } else { Err(error) };
    if let Some(NameChange::Add((_, name), ..) | NameChange::Move(_, (_, name), _)) = fop.effects().name_change() {
        within(name.len() as u64, limits.name_bytes, Errno::ENAMETOOLONG)?;
    }
    match fop {
        Fop::Symlink { target, .. } => within(target.len() as u64, limits.symlink_bytes, Errno::ENAMETOOLONG)?,
        Fop::Link { gfid, .. } => cx.attr(*gfid).map_or(Ok(()), |attr| within(u64::from(attr.nlink) + 1, limits.links, Errno::EMLINK))?,
        Fop::SetAttr { set, .. } => {
            // An invalid time stays as it is, for the store to refuse.
            for time in [&mut set.atime, &mut set.mtime].into_iter().flatten().filter(|time| time.nsec < 1_000_000_000) {
                *time = limits.clamp_time(*time);
            }
        }
        _ => {}
    }
    let Some((gfid, change)) = fop.effects().change() else { return Ok(()) };
    match change {
        Change::Resize(size, _) => within(size, limits.file_bytes, Errno::EFBIG),
        Change::Allocate { mode, .. } if !limits.supports_fallocate(mode) => Err(Errno::EOPNOTSUPP),
        Change::Allocate { offset, len, .. } => within(offset.saturating_add(len), limits.file_bytes, Errno::EFBIG),
        Change::Xattr(name, Some(value)) if !xattr_fits(cx, &limits, gfid, name, value) => Err(Errno::ENOSPC),
        Change::Attributes(_) | Change::Xattr(..) | Change::Write(_) | Change::Append | Change::Layout(_) | Change::Project => Ok(()),
    }
}

fn xattr_fits(cx: &mut Cx, limits: &Limits, gfid: Gfid, name: &[u8], value: &[u8]) -> bool {
    // If they cannot be read, the operation itself finds out why.
    let Ok(present) = cx.store.heal_xattrs(gfid) else { return true };
    let cost = xattr_cost(name, value.len());
    // What needs no more space than before is accepted also on a file that is over the limit.
    if present.iter().any(|(other, old)| other == name && cost <= xattr_cost(other, old.len())) {
        return true;
    }
    let others = || present.iter().filter(|(other, _)| other != name);
    let total = cost + others().map(|(other, value)| xattr_cost(other, value.len())).sum::<u64>();
    let names = others().map(|(other, _)| other.len()).chain([name.len()]).map(|bytes| bytes as u64 + 1).sum::<u64>();
    cost <= limits.xattr_bytes && total <= limits.xattrs_bytes.min(XATTRS_BYTES_MAX) && names <= XATTR_NAMES_BYTES_MAX
}
