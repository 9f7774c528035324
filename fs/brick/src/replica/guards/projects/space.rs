//! Reads from the disk what an object's attributes do not tell: its reserved space, and the size of its extended attributes.

use super::accounts::{Entry, XATTR_RESERVED};
use crate::replica::Cx;
use crate::replica::guards::stripes::is_hidden_xattr;
use crate::store::extents::{Ranges, normalize, round_down, round_up};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::quota::Usage;

/// The extended attributes of an object are free up to this size, like its inode. So ACLs and security labels need no stored entry.
const FREE_XATTR_BYTES: u64 = 4096;
/// What [`end_of_zeros`] reads at a time, and how often. It blocks the brick's thread.
static ZEROS: [u8; 1 << 16] = [0; _];
const READS_MAX: usize = 1 << 14;

/// The value of [`XATTR_RESERVED`].
pub fn reserved_end(cx: &mut Cx, gfid: Gfid) -> u64 {
    match cx.store.query(&Fop::GetXattr { gfid, name: XATTR_RESERVED.into() }) {
        Ok(Reply::Data(end)) => end[..].try_into().map_or(0, u64::from_be_bytes),
        _ => 0,
    }
}

/// The ranges within `start..end` that have data or reserved space.
pub fn allocated(cx: &mut Cx, gfid: Gfid, start: u64, end: u64) -> Result<Ranges, Errno> {
    let (mut all, mut next) = (Vec::new(), Some(start));
    while let Some(at) = next.filter(|at| *at < end) {
        let (page, after) = match cx.store.heal_allocated(gfid, at, end) {
            // This store reserves nothing.
            Err(Errno::EOPNOTSUPP) => {
                let data = cx.store.heal_next_data(gfid, at)?.map(|(from, to)| (round_down(from), round_up(to)));
                (normalize(Vec::from_iter(data), at, end), data.map(|(_, to)| to))
            }
            page => page?,
        };
        all.extend(page);
        next = after.filter(|after| *after > at);
    }
    Ok(all)
}

/// An offset up to which `start..end` holds only zeros. `SEEK_DATA` is not enough: it takes reserved space with cached pages for data.
pub fn end_of_zeros(cx: &mut Cx, gfid: Gfid, start: u64, end: u64) -> Result<u64, Errno> {
    // All pieces are listed before any is read, because read-ahead caches more pages.
    let (mut pieces, mut at) = (Vec::new(), start);
    while at < end && pieces.len() < READS_MAX {
        let (from, to) = cx.store.heal_next_data(gfid, at)?.filter(|(_, to)| *to > at).unwrap_or((end, end));
        at = to.min(end).min(from.saturating_add(((READS_MAX - pieces.len()) * ZEROS.len()) as u64));
        pieces.extend((from..at).step_by(ZEROS.len()).map(|offset| (offset, ZEROS.len().min((at - offset) as usize))));
    }
    for (offset, len) in pieces {
        if !ZEROS.starts_with(&cx.store.heal_read(gfid, offset, len)?) {
            return Ok(offset);
        }
    }
    Ok(at)
}

/// The sum of [`allocated`].
pub fn allocated_bytes(cx: &mut Cx, gfid: Gfid, start: u64, end: u64) -> Result<u64, Errno> {
    Ok(allocated(cx, gfid, start, end)?.iter().map(|(from, to)| to - from).sum())
}

/// The bytes of a range that the file is not charged for yet. This is exact, whereas [`Entry::growth`] needs no system call.
pub fn unpaid(cx: &mut Cx, gfid: Gfid, entry: &Entry, offset: u64, len: u64) -> Usage {
    if entry.is_dense {
        return entry.growth(offset, len);
    }
    let (start, end) = (round_down(offset), round_up(offset.saturating_add(len)));
    let charged_end = round_up(entry.size.max(reserved_end(cx, gfid)));
    let paid = allocated_bytes(cx, gfid, start, end.min(charged_end)).unwrap_or_default();
    Usage::bytes((end - start).saturating_sub(paid))
}

/// The charge for an object's extended attributes once the name and value `new` are set. It goes by their lengths, so it is the same on
/// every file system. Attributes that cannot be read are free.
pub fn xattr_charge(cx: &mut Cx, gfid: Gfid, new: Option<(&[u8], &[u8])>) -> u64 {
    let stored = cx.store.heal_xattrs(gfid).unwrap_or_default();
    let kept = stored.iter().map(|(name, value)| (&name[..], &value[..])).filter(|(name, _)| new.is_none_or(|(new, _)| new != *name));
    let bytes: usize = kept.chain(new).filter(|(name, _)| !is_hidden_xattr(name)).map(|(name, value)| name.len() + value.len()).sum();
    round_up(bytes as u64).saturating_sub(FREE_XATTR_BYTES)
}
