//! Checks a direct read against this brick's copy of the file, and finds the checksums that the mount verifies.

use crate::checksums::layout::blocks_of;
use crate::replica::guards::stripes::layout;
use crate::replica::{Cx, Role};
use brickraft_vocabulary::checksum;
use brickraft_vocabulary::fop::{Errno, FopResult, Reply};
use brickraft_vocabulary::stripe::HEAD_BYTES_MIN;
use brickraft_vocabulary::wire::DirectRead;

/// Whether the copy is as the reader knows the file, and holds the range itself.
pub fn has_version(cx: &mut Cx, read: &DirectRead) -> bool {
    let DirectRead { gfid, offset, len, size, mtime, .. } = *read;
    let Ok(attr) = cx.attr(gfid) else { return false };
    cx.checksums.begin_direct_read(&attr);
    if offset < attr.size && is_in_chunks(cx, read) != Ok(false) {
        return false;
    }
    if mtime == DirectRead::MISMATCH && cx.checksums.is_on() {
        cx.checksums.suspects.add(gfid, blocks_of(offset.min(attr.size), len.into()));
        return false;
    }
    if mtime == DirectRead::ANY_MTIME { cx.role == Role::Primary && attr.size >= size } else { (attr.size, attr.mtime) == (size, mtime) }
}

fn is_in_chunks(cx: &mut Cx, &DirectRead { gfid, offset, len, .. }: &DirectRead) -> Result<bool, Errno> {
    let end = offset.saturating_add(len.into());
    if end <= HEAD_BYTES_MIN {
        return Ok(false);
    }
    if let Some(layout) = cx.checksums.reads.layout(gfid) {
        return Ok(layout.overlaps(offset, end));
    }
    let layout = layout(cx, gfid)?;
    let overlaps = layout.overlaps(offset, end);
    cx.checksums.reads.set_layout(gfid, layout);
    Ok(overlaps)
}

/// The reply, which has the stored checksums.
pub fn direct_reply(cx: &mut Cx, read: &DirectRead) -> FopResult {
    let (gfid, len) = (read.gfid, read.bytes() as u64);
    let sums = match cx.checksums.reads.sums(gfid, read.offset, len) {
        None if cx.has_broken_seal(gfid, false) => return Err(Errno::EIO),
        None => cx.checksums.sums_for_direct_read(&mut cx.store, gfid, read.offset, len)?,
        cached => cached,
    };
    Ok(sums.map_or(Reply::Payload, |sums| Reply::Data(checksum::encode(&sums).into())))
}
