//! Compares two copies of a file with each other and with their signatures, and repairs the one that is damaged.
//!
//! The copy that matches a signature wins, whichever brick is the primary. If neither matches, neither is overwritten.

use super::blocks::copy_file;
use super::calls::{CALL_BYTES_MAX, CHUNK_BYTES, HealCall, HealReturn, ObjectInfo, Signature};
use super::cx::Cx;
use super::judge::{Candidate, Integrity, Permit, Standing, judge};
use super::repair_call::RepairCall;
use super::request::Request;
use super::wire::{self, Side};
use brickraft_copy::content::{ContentSum, UNREADABLE};
use brickraft_copy::ranges;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Gfid};
use std::collections::BTreeMap;

/// Most ranges in which two copies differ. Beyond that, the closest ones are joined.
const RANGES_MAX: usize = 64;

/// One brick's copy of the file.
pub(super) struct FileCopy {
    side: Side,
    /// The signature that it had before it was read.
    signed: Option<Signature>,
    /// What it holds.
    pub found: Signature,
    /// False: its disk cannot read some of it.
    pub is_readable: bool,
}

impl FileCopy {
    /// Its signature, if its content does not match that.
    pub fn mismatch(&self) -> Option<Signature> {
        self.signed.filter(|signed| !self.found.has_content_of(signed))
    }
}

/// See the module's text.
pub(super) struct Comparison<'a> {
    cx: &'a Cx,
    gfid: Gfid,
    /// The source's, then the target's.
    pub copies: [FileCopy; 2],
    pub differing: Vec<(u64, u64)>,
}

impl<'a> Comparison<'a> {
    /// Reads both copies.
    pub async fn read(cx: &'a Cx, source: &Attr, target: &Attr) -> Result<Self, Errno> {
        let signed = [cx.signature(cx.source, source).await?, cx.signature(cx.target, target).await?];
        let (gfid, size) = (source.gfid, source.size.max(target.size));
        let (mut contents, mut differing, mut offset) = ([(); 2].map(|()| (ContentSum::default(), true)), Vec::new(), 0);
        loop {
            let (ours, our_next) = wire::sums(cx.ask(HealCall::Sums { gfid, offset, end: size }).await?)?;
            let (theirs, their_next) = wire::sums(cx.tell(HealCall::Sums { gfid, offset, end: our_next.unwrap_or(size) }).await?)?;
            // What only one of them has summed is asked for again.
            let next = our_next.into_iter().chain(their_next).min();
            let is_known = |(chunk, _): &(u64, u128)| next.is_none_or(|next| *chunk < next / CHUNK_BYTES);
            let sums = [ours, theirs].map(|sums| sums.into_iter().filter(is_known).collect::<BTreeMap<_, _>>());
            for ((content, is_readable), sums) in contents.iter_mut().zip(&sums) {
                sums.iter().for_each(|(chunk, sum)| content.chunk(*chunk, *sum));
                *is_readable &= sums.values().all(|sum| *sum != UNREADABLE);
            }
            let differ = sums.iter().flat_map(BTreeMap::keys).filter(|chunk| sums[0].get(chunk) != sums[1].get(chunk));
            differing.extend(differ.map(|chunk| (chunk * CHUNK_BYTES, (chunk + 1) * CHUNK_BYTES)));
            ranges::coarsen(&mut differing, RANGES_MAX);
            match next {
                Some(next) if next > offset => offset = next,
                Some(_) => return Err(wire::PROTOCOL),
                None => break,
            }
        }
        let copy = |side, attr: &Attr, signed, (content, is_readable): (ContentSum, bool)| FileCopy {
            side,
            signed,
            found: Signature { sum: content.finish(), size: attr.size, mtime: attr.mtime },
            is_readable,
        };
        let [ours, theirs] = contents;
        Ok(Self { cx, gfid, copies: [copy(cx.source, source, signed[0], ours), copy(cx.target, target, signed[1], theirs)], differing })
    }

    /// Repairs `copies[index]`, which does not match `signature`. `ESTALE`: it has changed since it was read. `ENOSYS`: its brick runs
    /// an earlier release. False: the other copy does not match either.
    pub async fn repair(&self, index: usize, signature: Signature) -> Result<bool, Errno> {
        let (cx, gfid, bad, other) = (self.cx, self.gfid, &self.copies[index], &self.copies[1 - index]);
        if other.signed == Some(other.found) && other.found == bad.found {
            // The content is right, and the signature is what was damaged.
            return cx.wire.call(bad.side, HealCall::Sign { gfid, signature: other.found }).await.map(|_| true);
        }
        let content = |signature: Signature| Some((signature.sum, signature.size));
        let copies = [
            Candidate { recorded: content(signature), ..Candidate::new(content(bad.found), Integrity::Damaged, Standing::Current) },
            Candidate::new(content(other.found), Integrity::Unverified, Standing::Stale),
        ];
        let Some(verdict) = judge(&copies) else { return Ok(false) };
        self.overwrite(verdict.into(), index, signature).await.map(|()| true)
    }

    async fn overwrite(&self, _: Permit, index: usize, signature: Signature) -> Result<(), Errno> {
        let (cx, gfid, bad, other) = (self.cx, self.gfid, &self.copies[index], &self.copies[1 - index]);
        for &(start, end) in &self.differing {
            let end = end.min(signature.size);
            for offset in (start..end).step_by(CALL_BYTES_MAX) {
                let len = (end - offset).min(CALL_BYTES_MAX as u64);
                let extents = wire::data(cx.wire.call(other.side, HealCall::Read { gfid, offset, len: len as u32 }).await?)?;
                // A write of part of a bad block would have to read it first.
                let needs_hole = !bad.is_readable || extents.first().is_none_or(|(_, data)| (data.len() as u64) < len);
                let write = HealCall::Write { gfid, hole: needs_hole.then(|| (offset, len.next_multiple_of(CHUNK_BYTES))), extents };
                let repair = Request::Repair(RepairCall { gfid, signature, writes: &[write] }).encode();
                if cx.wire.call(bad.side, repair).await? != HealReturn::Done {
                    return Err(Errno::ENOSYS);
                }
            }
        }
        if cx.content_sum(bad.side, gfid, signature.size).await? == signature.sum { Ok(()) } else { Err(Errno::EIO) }
    }
}

/// Heals an object that is not a directory, as [`brickraft_copy::Copier::copy`] does, but never from a damaged source.
pub(super) async fn copy_verified(
    cx: &Cx,
    permit: Permit,
    source: &ObjectInfo,
    target: Option<&ObjectInfo>,
    ranges: &[(u64, u64)],
) -> Result<(), Errno> {
    let gfid = source.attr.gfid;
    if [source].into_iter().chain(target).any(|object| object.attr.kind != FileKind::File) {
        return cx.copier(permit).copy(source, target, ranges).await;
    }
    // Clients wait for heals between in-sync bricks, which copy only what was being written or has just been compared.
    let is_verified = ranges.contains(&(0, u64::MAX)) || (cx.peers.is_target_stale && !ranges.is_empty());
    if let Some(target) = target.filter(|_| is_verified)
        && cx.signature(cx.source, &source.attr).await?.is_some()
    {
        match update(cx, permit, source, target, ranges).await {
            // A client has written to it. The next round brings only the range that was written.
            Err(Errno::ESTALE) => {}
            other => return other,
        }
        let source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
        return copy_file(cx, permit, &source, cx.stat(cx.target, gfid).await?.as_ref(), ranges).await;
    }
    copy_file(cx, permit, source, target, ranges).await
}

async fn update(cx: &Cx, permit: Permit, source: &ObjectInfo, target: &ObjectInfo, ranges: &[(u64, u64)]) -> Result<(), Errno> {
    let comparison = Comparison::read(cx, &source.attr, &target.attr).await?;
    let [ours, theirs] = &comparison.copies;
    if let Some(signature) = ours.mismatch()
        && (comparison.repair(0, signature).await? || theirs.signed == Some(signature))
    {
        return cx.copier(permit).copy_attributes(source, Some(target), false).await;
    }
    let mut ranges =
        if comparison.differing.is_empty() && ours.is_readable { Vec::new() } else { [ranges, &comparison.differing].concat() };
    ranges::merge(&mut ranges);
    copy_file(cx, permit, source, Some(target), &ranges).await
}
