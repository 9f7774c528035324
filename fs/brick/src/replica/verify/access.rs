//! Keeps requests from using data that does not match its block checksums.

use crate::checksums::layout::blocks_of;
use crate::checksums::{FileBlocks, HealExecutor};
use crate::heal::{CHUNK_BYTES, HealCall};
use crate::replica::guards::stripes::has_chunks;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use brickraft_vocabulary::checksum;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::internal::effects::Change;
use rustix::fs::OFlags;
use std::collections::BTreeSet;

fn is_repairable(cx: &Cx, gfid: Gfid) -> bool {
    cx.group.in_sync.len() > 1 && !cx.checksums.suspects.is_lost(gfid)
}

/// Also by a brick that is away.
fn may_become_repairable(cx: &Cx, gfid: Gfid) -> bool {
    is_repairable(cx, gfid) || cx.awaits_second_copy()
}

/// At the primary: refuses a change that would build on damage, with `Busy` while a repair may still succeed.
///
/// A write into a part of a bad block is admitted if another brick applies it too. The block stays bad here until it is repaired.
pub fn check_change(cx: &mut Cx, r: &ClientRequest) -> Result<(), ReplicaError> {
    if let Fop::Link { gfid, .. } = r.fop {
        // The mount would take the size in the reply.
        let waits = cx.checksums.has_wrong_size(&mut cx.store, gfid, &r.fop) && is_repairable(cx, gfid);
        return if waits { Err(ReplicaError::Busy) } else { Ok(()) };
    }
    // A truncation to nothing keeps no damaged byte.
    let keeps_data = |change: Change<'_>| change.range(0).is_some() && !matches!(change, Change::Resize(0, _));
    let Some((gfid, _)) = r.fop.effects().change().filter(|(_, change)| keeps_data(*change)) else { return Ok(()) };
    let has_no_good_copy = !is_repairable(cx, gfid);
    // A plain write does not depend on the size, and fails by itself if that is wrong.
    let is_damaged = (!matches!(r.fop, Fop::Write { .. }) && cx.checksums.has_wrong_size(&mut cx.store, gfid, &r.fop))
        || (has_no_good_copy && cx.checksums.splits_bad_block(&mut cx.store, gfid, &r.fop, &r.payload) == Ok(true));
    if is_damaged { Err(if has_no_good_copy { ReplicaError::Errno(Errno::EIO) } else { ReplicaError::Busy }) } else { Ok(()) }
}

/// The blocks that must be repaired before a query can be answered with this data.
pub fn damaged_blocks(cx: &mut Cx, fop: &Fop, data: &[u8]) -> Option<FileBlocks> {
    match *fop {
        Fop::Read { gfid, offset, len } => {
            let sums = cx.checksums.sums_for_read(&mut cx.store, gfid, offset, data.len()).transpose()?;
            (!sums.is_ok_and(|sums| checksum::matches(offset, data, &sums)))
                .then(|| (gfid, blocks_of(offset.min(u64::MAX / 2), len.into())))
        }
        Fop::Open { flags, .. } if flags & (OFlags::RWMODE | OFlags::PATH).bits() != 0 => None,
        // The kernel sends no read for a file that has lost all its content, and neither does a mover.
        Fop::Open { gfid, .. } | Fop::GetAttr { gfid } | Fop::Lseek { gfid, .. } | Fop::Inspect { gfid, query: Inspection::Stat } => {
            cx.checksums.has_wrong_size(&mut cx.store, gfid, fop).then_some((gfid, 0..1))
        }
        _ => None,
    }
}

/// Whether the disk fails to read a file's checksum header or its companion.
pub fn has_unreadable_checksums(cx: &mut Cx, gfid: Gfid) -> bool {
    cx.store.sums().is_some_and(|sums| sums.header(gfid).and_then(|_| sums.read_companion(gfid, 0, 1)) == Err(Errno::EIO))
}

/// Executes a query. A mover's questions about content are verified as a heal's are.
pub fn query(cx: &mut Cx, fop: &Fop) -> FopResult {
    let call = match *fop {
        _ if !cx.checksums.is_on() => return cx.store.query(fop),
        Fop::Lseek { gfid, offset, whence } => return cx.checksums.seek(&mut cx.store, gfid, offset, whence),
        Fop::Inspect { gfid, query: Inspection::Sums { offset, end } } if offset.is_multiple_of(CHUNK_BYTES) => {
            HealCall::Sums { gfid, offset, end }
        }
        Fop::Inspect { gfid, query: Inspection::Allocated { offset, end } } => HealCall::Allocated { gfid, offset, end },
        _ => return query_with_sizes(cx, fop),
    };
    let answer = HealExecutor { checksums: &mut cx.checksums, store: &mut cx.store }.execute(&call)?;
    Ok(Reply::Data(postcard::to_vec(&answer).expect("plain data").into()))
}

/// Asks the store. A file that has lost its end is shown with its recorded size, so that a reader meets the damage, and has it repaired.
pub fn query_with_sizes(cx: &mut Cx, fop: &Fop) -> FopResult {
    let take_resized = |cx: &mut Cx| cx.store.seals().map(|seals| seals.take_resized()).unwrap_or_default();
    take_resized(cx);
    let mut reply = cx.store.query(fop)?;
    let resized = BTreeSet::from_iter(take_resized(cx));
    let mut correct = |attr: &mut Attr| {
        if (resized.contains(&attr.gfid) || cx.checksums.suspects.is_damaged(attr.gfid))
            && let Some(recorded) = cx.checksums.wrong_size(&mut cx.store, attr.gfid)
            // The mount fails the reads of a short head, and its owner needs the actual size to accept the loss.
            && (attr.size == 0 || may_become_repairable(cx, attr.gfid) || !has_chunks(cx, attr.gfid))
        {
            attr.size = recorded.max(attr.size);
        }
    };
    match &mut reply {
        Reply::Attr(attr) => correct(attr),
        Reply::Entries { entries, .. } => entries.iter_mut().filter_map(|entry| entry.attr.as_mut()).for_each(correct),
        _ => {}
    }
    if let Reply::Entries { entries, .. } = &mut reply {
        entries.iter_mut().for_each(|entry| _ = entry.attr.take_if(|attr| is_too_long(cx, attr)));
    }
    Ok(reply)
}

/// Whether a file is longer than recorded, and another copy can tell which of the two sizes is right.
fn is_too_long(cx: &mut Cx, &Attr { gfid, size, .. }: &Attr) -> bool {
    cx.checksums.suspects.is_damaged(gfid)
        && may_become_repairable(cx, gfid)
        && cx.checksums.wrong_size(&mut cx.store, gfid).is_some_and(|recorded| recorded < size)
}

/// The blocks that must be repaired before a lookup or a `GetAttr` can give this answer. A listing leaves such attributes out.
pub fn damaged_entry(cx: &mut Cx, fop: &Fop, result: &FopResult) -> Option<FileBlocks> {
    let (Fop::Lookup { .. } | Fop::GetAttr { .. }, Ok(Reply::Attr(attr))) = (fop, result) else { return None };
    is_too_long(cx, attr).then_some((attr.gfid, 0..1))
}
