//! Checks that a copy has room, and reserves disk space for files that had it for their whole length, as after fallocate.
//!
//! A snapshot records how much space a file had, but not where. So a file that was reserved in part only gets the space of its data.

use super::fill::Item;
use super::target::Target;
use super::{ApplyError, Res};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::snapshot::Object;
use brickraft_vocabulary::snapshot::layout::BLOCK_BYTES;
use brickraft_vocabulary::stripe::{Layout, UNIT, XATTR_LAYOUT, is_chunk};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::ops::Range;

/// File systems differ by less in what they count for the same file.
const SLACK_BYTES: u64 = BLOCK_BYTES;

/// Fails if a group has less free space than its buckets need.
pub(super) fn check_room(target: &Target, needs: BTreeMap<Bucket, u64>) -> Res {
    let mut by_group = BTreeMap::<usize, u64>::new();
    for (bucket, bytes) in needs {
        let sum = by_group.entry(target.home(Gfid::placeholder(bucket))).or_default();
        *sum = sum.saturating_add(bytes);
    }
    for (number, needed) in by_group {
        let failed = |e| ApplyError::Failed(format!("read the free space of group {number}"), e);
        let group = target.client.groups.router.group(number).map_err(failed)?;
        let (Reply::StatFs(disk), _) = group.call_as(&Caller::process(), &Fop::StatFs, &[]).map_err(failed)? else {
            return Err(failed(Errno::EIO));
        };
        let free = disk.bavail.saturating_mul(disk.frsize.into());
        if needed > free {
            let what =
                format!("the copy needs {} MiB in replica group {number}, which has {} MiB free", needed.div_ceil(1 << 20), free >> 20);
            return Err(ApplyError::Failed(what, Errno::ENOSPC));
        }
    }
    Ok(())
}

fn length(ranges: &[Range<u64>]) -> u64 {
    ranges.iter().map(|range| range.end - range.start).sum()
}

/// The ranges in which an object keeps data, if it had space for all of them.
fn reserved(object: &Object) -> Option<Vec<Range<u64>>> {
    let (size, space) = (object.attr.size, object.attr.blocks.saturating_mul(512));
    let layout = object.xattr(XATTR_LAYOUT).map_or(Some(Layout::default()), |value| Some(Layout::decode(value, size).ok()?.0))?;
    // An extent can begin within the first unit of a chunk.
    let mut at = if is_chunk(object.attr.gfid) { size.saturating_sub(space).min(UNIT - 1) } else { 0 };
    let mut ranges = Vec::new();
    while at < size {
        let (extent, end) = layout.segment(at);
        ranges.extend(extent.is_none().then_some(at..end.min(size)));
        at = end;
    }
    (object.attr.kind == FileKind::File && (SLACK_BYTES..=space).contains(&length(&ranges))).then_some(ranges)
}

/// The items have their content. Without room they stay sparse: the data of the others matters more.
pub(super) fn reserve(target: &mut Target, items: &[&Item]) -> Res {
    let files = Vec::from_iter(items.iter().filter_map(|(fill, new)| Some((fill.gfid, new.attr.size, reserved(new)?))));
    let found = target.run_except(&[], files.iter().map(|&(gfid, ..)| Fop::GetAttr { gfid }))?;
    let mut requests = Vec::new();
    for ((gfid, size, ranges), reply) in files.into_iter().zip(found) {
        let Some(Reply::Attr(found)) = reply else { continue };
        // A longer file has not been truncated yet.
        let space = found.blocks.saturating_mul(512).saturating_sub(found.size.saturating_sub(size));
        if space <= length(&ranges) - SLACK_BYTES {
            requests.extend(ranges.into_iter().map(|range| Fop::Fallocate {
                gfid,
                offset: range.start,
                len: range.end - range.start,
                mode: 0,
            }));
        }
    }
    let failed =
        target.run_except(&[Errno::ENOSPC, Errno::EDQUOT, Errno::EOPNOTSUPP], requests)?.iter().filter(|reply| reply.is_none()).count();
    if failed > 0 {
        tracing::warn!(ranges = failed, "cannot reserve the disk space that files had in the snapshot; their data is complete");
    }
    Ok(())
}
