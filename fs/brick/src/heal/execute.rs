//! The far end of a heal: one call, executed on a brick's store.

use super::calls::{
    BATCH_CALLS_MAX, CALL_BYTES_MAX, CHUNK_BYTES, ENTRIES_MAX, ExactAttr, HealCall, HealResult, HealReturn, OBJECTS_MAX, ObjectInfo, Place,
    SUM_BYTES_MAX, Signature, XATTRS_BYTES_MAX,
};
use super::request::Request;
use super::scrub::{chunk_sum, signature, stored};
use super::store::{HealStore, Reader};
use brickraft_copy::content::UNREADABLE;
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{Errno, FileKind, FopResult, Gfid, Reply};
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::internal::copier;
use brickraft_vocabulary::internal::inspect::Inspect;
use bytes::Bytes;
use std::cell::RefCell;
use std::ops::Range;
use xxhash_rust::xxh3::Xxh3;

/// Executes one call of a heal on this brick.
///
/// # Errors
/// As [`HealCall`] says for each; `EINVAL` for a call that breaks a bound (it came from another machine).
pub fn execute<S: HealStore + ?Sized>(store: &mut S, call: &HealCall) -> HealResult {
    if let Request::Repair(repair) = Request::decode(call) {
        return repair.execute(store).map(|()| HealReturn::Done);
    }
    match call {
        HealCall::Batch(calls) => batch(calls, |call| execute(store, call)),
        _ if call.is_query() => query(store, call),
        HealCall::PlaceDir { gfid, parent, name } => {
            let before = store.heal_place_dir(*gfid, *parent, name)?;
            store.heal_set_signature(*parent, None)?;
            moved(store, before)
        }
        HealCall::ToLimbo { gfid } => {
            let before = store.heal_to_limbo(*gfid)?;
            moved(store, before)
        }
        _ => change(store, call).map(|()| HealReturn::Done),
    }
}

/// Answers [`Fop::Inspect`](brickraft_vocabulary::fop::Fop::Inspect).
pub(crate) fn inspect<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid, inspection: Inspection) -> FopResult {
    let answer = match Inspect::decode(inspection) {
        Inspect::Stat => HealReturn::Stats(vec![Some(stat(store, gfid)?.ok_or(Errno::ENOENT)?)]),
        Inspect::Xattrs => query(store, &HealCall::Xattrs { gfid })?,
        Inspect::Signature | Inspect::ReportMismatch => HealReturn::Signature(stored::load(store, gfid)?),
        // Unlike the heal call, it leaves a scrub's watch on the file alone.
        Inspect::Sums { offset, end } => sums(store, gfid, offset, end)?,
        Inspect::Allocated { offset, end } => query(store, &HealCall::Allocated { gfid, offset, end })?,
        // The primary answers these, not its store.
        Inspect::BucketSizes | Inspect::Orphans | Inspect::Snapshots => return Err(Errno::EINVAL),
    };
    postcard::to_vec(&answer).map(|encoded| Reply::Data(encoded.into())).map_err(|_| Errno::EIO)
}

/// A directory has left the place `before`, so the signature of the directory above it is void.
fn moved<S: HealStore + ?Sized>(store: &mut S, before: Option<Place>) -> HealResult {
    if let Some(Place::At { parent, .. }) = &before {
        store.heal_set_signature(*parent, None)?;
    }
    Ok(HealReturn::Moved(before))
}

pub(crate) fn batch(calls: &[HealCall], mut execute: impl FnMut(&HealCall) -> HealResult) -> HealResult {
    if calls.len() > BATCH_CALLS_MAX || calls.iter().any(|c| matches!(c, HealCall::Batch(_))) {
        return Err(Errno::EINVAL);
    }
    let mut returns = Vec::with_capacity(calls.len());
    for call in calls {
        match execute(call) {
            Ok(r) => returns.push(r),
            Err(e) => return Ok(HealReturn::Batch { returns, failed: Some(e) }),
        }
    }
    Ok(HealReturn::Batch { returns, failed: None })
}

fn query<S: HealStore + ?Sized>(store: &mut S, call: &HealCall) -> HealResult {
    Ok(match call {
        HealCall::Objects { bucket, after, max } => {
            let max = (*max as usize).clamp(1, OBJECTS_MAX);
            let gfids = store.heal_objects(*bucket, *after, max)?;
            let end = gfids.len() < max;
            let after = gfids.last().copied();
            let mut objects = Vec::with_capacity(gfids.len());
            for gfid in gfids {
                // The caller asks again for an object without attributes, so that a damaged one fails alone.
                objects.push((gfid, stat(store, gfid).or_else(|e| if e == Errno::EIO { Ok(None) } else { Err(e) })?));
            }
            HealReturn::Objects { objects, after: if end { None } else { after } }
        }
        HealCall::Stat { gfids } if gfids.len() <= OBJECTS_MAX => {
            HealReturn::Stats(gfids.iter().map(|g| stat(store, *g)).collect::<Result<_, _>>()?)
        }
        HealCall::Entries { dir, cookie, max } => {
            if *cookie == 0 {
                store.heal_watch(*dir, Reader::Comparison);
            }
            let (entries, next) = store.heal_entries(*dir, *cookie, (*max as usize).clamp(1, ENTRIES_MAX))?;
            HealReturn::Entries { entries, next }
        }
        HealCall::Lookup { parent, name } => HealReturn::Entry(store.heal_lookup(*parent, name)?),
        HealCall::Xattrs { gfid } => {
            let xattrs = store.heal_xattrs(*gfid)?;
            // Earlier releases let a file have more than a message holds.
            if xattrs.iter().map(|(_, value)| value.len() as u64).sum::<u64>() > XATTRS_BYTES_MAX {
                return Err(Errno::E2BIG);
            }
            HealReturn::Xattrs(xattrs)
        }
        HealCall::Allocated { gfid, offset, end } => {
            let (ranges, next) = store.heal_allocated(*gfid, *offset, *end)?;
            HealReturn::Allocated { ranges, next }
        }
        HealCall::Sums { gfid, offset, end } => {
            if *offset == 0 {
                store.heal_watch(*gfid, Reader::Comparison);
            }
            sums(store, *gfid, *offset, *end)?
        }
        HealCall::Read { gfid, offset, len } if *len as usize <= CALL_BYTES_MAX => {
            HealReturn::Data { extents: extents(store, *gfid, *offset, offset.saturating_add(u64::from(*len)))? }
        }
        HealCall::Limbo => HealReturn::Gfids(store.heal_limbo()?),
        HealCall::Lost { gfids, named } if gfids.len() <= OBJECTS_MAX => {
            let mut lost = Vec::new();
            for gfid in gfids {
                if store.heal_lost(*gfid, *named)? {
                    lost.push(*gfid);
                }
            }
            HealReturn::Gfids(lost)
        }
        HealCall::Filled { part } => HealReturn::Buckets(store.heal_filled(*part)?),
        // A void one can still speak for another brick's copy.
        HealCall::Signature { gfid } => HealReturn::Signature(store.heal_signature(*gfid)?.and_then(|b| signature::decode(&b))),
        _ => return Err(Errno::EINVAL),
    })
}

fn change<S: HealStore + ?Sized>(store: &mut S, call: &HealCall) -> Result<(), Errno> {
    match call {
        HealCall::Make { gfid, kind, rdev, target } => store.heal_make(*gfid, *kind, *rdev, target.as_deref()),
        HealCall::Link { parent, name, gfid } => {
            store.heal_link(*parent, name, *gfid).and_then(|()| store.heal_set_signature(*parent, None))
        }
        HealCall::Unlink { parent, name } => store.heal_unlink(*parent, name).and_then(|()| store.heal_set_signature(*parent, None)),
        HealCall::Reserve { gfid, offset, len } => store.heal_reserve(*gfid, *offset, *len),
        HealCall::SetAttr { gfid, attr } => store.heal_set_attr(*gfid, attr),
        HealCall::SetXattr { gfid, name, value } => store.heal_set_xattr(*gfid, name, value.as_deref()),
        HealCall::Truncate { gfid, size } => {
            store.heal_set_signature(*gfid, None)?;
            store.heal_truncate(*gfid, *size)
        }
        HealCall::Write { gfid, hole, extents } => {
            store.heal_set_signature(*gfid, None)?;
            write_extents(store, *gfid, *hole, extents)
        }
        HealCall::Restore { parent, name, gfid, dir } => {
            let (around, _) = store.heal_stat(*parent)?;
            if let Some((attr, xattrs)) = dir {
                store.heal_place_dir(*gfid, *parent, name)?;
                store.heal_set_attr(*gfid, attr)?;
                xattrs.iter().try_for_each(|(name, value)| store.heal_set_xattr(*gfid, name, Some(value)))?;
            } else {
                store.heal_link(*parent, name, *gfid)?;
            }
            store.heal_set_attr(*parent, &ExactAttr::from(&around))
        }
        HealCall::Remove { gfid } if !gfid.is_top() => store.heal_remove(*gfid),
        HealCall::Sign { gfid, signature } => sign(store, *gfid, *signature),
        _ => Err(Errno::EINVAL),
    }
}

/// The data of a [`HealCall::Write`].
pub(super) fn write_extents<S: HealStore + ?Sized>(
    store: &mut S,
    gfid: Gfid,
    hole: Option<(u64, u64)>,
    extents: &[(u64, Bytes)],
) -> Result<(), Errno> {
    if let Some((offset, len)) = hole {
        store.heal_punch(gfid, offset, len)?;
    }
    extents.iter().try_for_each(|(offset, data)| store.heal_write(gfid, *offset, data))
}

fn sign<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid, signature: Signature) -> Result<(), Errno> {
    let (attr, _) = store.heal_stat(gfid)?;
    let is_file = attr.kind == FileKind::File;
    if (is_file && attr.size != signature.size) || attr.mtime != signature.mtime || !store.heal_unchanged(gfid, Reader::Comparison) {
        return Err(Errno::ESTALE);
    }
    if is_file {
        store.heal_flush(gfid)?;
    }
    stored::save(store, gfid, &signature)
}

fn stat<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid) -> Result<Option<ObjectInfo>, Errno> {
    let (attr, place) = match store.heal_stat(gfid) {
        Ok(found) => found,
        Err(Errno::ENOENT) => return Ok(None),
        Err(e) => return Err(e),
    };
    let target = if attr.kind == FileKind::Symlink { Some(store.heal_readlink(gfid)?) } else { None };
    // `HealCall::Xattrs` still lists the aliases: an earlier release would remove them from its own copy otherwise.
    let mut xattrs = store.heal_xattrs(gfid)?;
    xattrs.retain(|(name, _)| !is_local_xattr(name));
    let xattr_sum = xattr_sum(&xattrs);
    Ok(Some(ObjectInfo { attr, place, target, xattr_sum }))
}

/// xxh3-128 over each name and value, each behind its length (4 bytes, little endian); 0 where there is none.
#[must_use]
pub fn xattr_sum(xattrs: &[(Bytes, Bytes)]) -> u128 {
    if xattrs.is_empty() {
        return 0;
    }
    let mut hash = Xxh3::new();
    for part in xattrs.iter().flat_map(|(name, value)| [name, value]) {
        hash.update(&u32::try_from(part.len()).unwrap_or(u32::MAX).to_le_bytes());
        hash.update(part);
    }
    hash.digest128()
}

/// The data in `start..end`, in order, holes left out.
fn extents<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid, start: u64, end: u64) -> Result<Vec<(u64, Bytes)>, Errno> {
    let (store, mut found) = (RefCell::new(store), Vec::new());
    let next_data = |offset| Ok(store.borrow_mut().heal_next_data(gfid, offset)?.map(|(from, to)| from..to));
    copier::copy_extents(start..end, next_data, |Range { start, end }| {
        let data = store.borrow_mut().heal_read(gfid, start, (end - start).min(CALL_BYTES_MAX as u64) as usize)?;
        let len = data.len() as u64;
        found.extend((len > 0).then_some((start, data)));
        Ok::<_, Errno>(len)
    })?;
    Ok(found)
}

/// A chunk's sum is that of its bytes with holes as zeros, cut at the end of the file.
fn sums<S: HealStore + ?Sized>(store: &mut S, gfid: Gfid, offset: u64, end: u64) -> HealResult {
    let next_data = |store: &mut S, at| Ok(store.heal_next_data(gfid, at)?.map(|(from, _)| from));
    chunk_sums(store, (offset, end), next_data, |store, at| store.heal_read(gfid, at, CHUNK_BYTES as usize))
}

/// Hashes the chunks of a range that hold data. Equal CRCs would not prove equal content: all blocks that end with their own CRC have the same.
pub(crate) fn chunk_sums<S: ?Sized>(
    source: &mut S,
    (offset, end): (u64, u64),
    next_data: impl Fn(&mut S, u64) -> Result<Option<u64>, Errno>,
    read_chunk: impl Fn(&mut S, u64) -> Result<Bytes, Errno>,
) -> HealResult {
    if !offset.is_multiple_of(CHUNK_BYTES) {
        return Err(Errno::EINVAL);
    }
    let (mut at, mut read, mut chunks) = (offset, 0, Vec::new());
    while at < end {
        let Some(from) = next_data(source, at)? else { break };
        let chunk = from / CHUNK_BYTES;
        at = chunk * CHUNK_BYTES;
        if at >= end {
            break;
        }
        if read >= SUM_BYTES_MAX {
            return Ok(HealReturn::Sums { chunks, next: Some(at) });
        }
        let sum = match read_chunk(source, at) {
            // It differs from the other copy's chunk then, and is rewritten.
            Err(Errno::EIO) => Some(UNREADABLE),
            // Zeros are as good as a hole: only what they read as counts.
            data => chunk_sum(&data?),
        };
        chunks.extend(sum.map(|sum| (chunk, sum)));
        read += CHUNK_BYTES;
        at += CHUNK_BYTES;
    }
    Ok(HealReturn::Sums { chunks, next: None })
}
