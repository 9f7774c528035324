//! Copies one object: existence, data, disk space, attributes and extended attributes, in this order.
//!
//! Attributes come after the data because writing moves the mtime and drops set-id bits; extended attributes come
//! after the owner because changing the owner drops `security.capability`.

use crate::calls::{CALL_BYTES_MAX, CHUNK_BYTES, ExactAttr, HealCall, HealReturn, ObjectInfo};
use crate::content::{ContentSum, UNREADABLE};
use crate::ranges::Ranges;
use crate::wire::{self, Window};
use crate::{Copier, Purpose};
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Gfid};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, PoisonError};

/// Copies of up to [`CALL_BYTES_MAX`] in flight for one file.
const COPIES_MAX: usize = 4;
/// Short ranges in flight for one file.
const RANGES_MAX: usize = 32;
/// All of a file.
const WHOLE: (u64, u64) = (0, u64::MAX);

/// Whether the target's attributes must be set. Access times do not count.
#[must_use]
pub fn attr_differs(source: &Attr, target: &Attr) -> bool {
    let key = |a: &Attr| (a.mode, a.uid, a.gid, a.mtime);
    key(source) != key(target)
}

impl Copier {
    /// Makes an object equal, with the content in `ranges`. Without a `target` it is created, nameless; that cannot be a directory.
    pub async fn copy(&self, source: &ObjectInfo, target: Option<&ObjectInfo>, ranges: &[(u64, u64)]) -> Result<(), Errno> {
        let Some(target) = target else { return self.create(source).await.map(drop) };
        let (s, t) = (&source.attr, &target.attr);
        if (s.kind, s.rdev, &source.target) != (t.kind, t.rdev, &target.target) {
            return Err(Errno::EEXIST); // A gfid is never reused, so this is damage.
        }
        let changed = s.kind == FileKind::File && self.copy_content(s, t.size, ranges).await?;
        self.copy_attributes(source, Some(target), changed).await
    }

    /// As [`Self::copy`], but ranges that the source cannot read stay as they are at the target, and are returned.
    pub async fn copy_readable(&self, source: &ObjectInfo, target: Option<&ObjectInfo>, ranges: &[(u64, u64)]) -> Result<Ranges, Errno> {
        let skipped = Arc::default();
        Self { skipped: Some(Arc::clone(&skipped)), ..self.clone() }.copy(source, target, ranges).await?;
        Ok(skipped.lock().unwrap_or_else(PoisonError::into_inner).to_vec())
    }

    /// Copies all of an object that the target has just created, without content or extended attributes.
    pub async fn fill(&self, source: &ObjectInfo) -> Result<(), Errno> {
        self.fill_after(Vec::new(), source).await.map(drop)
    }

    /// Creates an object at the target, nameless, and fills it as [`Self::fill_after`] does.
    pub(crate) async fn create(&self, source: &ObjectInfo) -> Result<Option<u128>, Errno> {
        let Attr { gfid, kind, rdev, .. } = source.attr;
        self.counts.add_object();
        self.fill_after(vec![HealCall::Make { gfid, kind, rdev, target: source.target.clone() }], source).await
    }

    /// `calls` go first. A small file needs only one call to the target. For a large one it returns the sum of the content.
    pub(crate) async fn fill_after(&self, mut calls: Vec<HealCall>, source: &ObjectInfo) -> Result<Option<u128>, Errno> {
        let (attr, gfid, size) = (&source.attr, source.attr.gfid, source.attr.size);
        let is_file = attr.kind == FileKind::File;
        let is_large = is_file && size > CALL_BYTES_MAX as u64;
        let extents = if is_file && size > 0 && !is_large { self.read(gfid, 0, size).await?.unwrap_or_default() } else { Vec::new() };
        if is_file && extents.last().map_or(0, |(at, data)| at + data.len() as u64) < size {
            calls.push(HealCall::Truncate { gfid, size });
        }
        let is_complete = !is_file || !(is_large || self.space_differs(attr, &extents).await?);
        calls.extend((!extents.is_empty()).then_some(HealCall::Write { gfid, hole: None, extents }));
        calls.extend(is_complete.then(|| HealCall::SetAttr { gfid, attr: ExactAttr::from(attr) }));
        self.batch(calls).await?;
        if is_complete {
            return if source.xattr_sum == 0 { Ok(None) } else { self.copy_xattrs(gfid, false).await.map(|_| None) };
        }
        let sum = if is_large { Some(self.copy_chunks(gfid, (0, size), true).await?.1) } else { None };
        self.copy_space(attr, WHOLE).await?;
        self.copy_attributes(source, None, true).await.map(|()| sum)
    }

    /// Size, data and disk space of a file. Whether anything was changed.
    #[doc(hidden)]
    pub async fn copy_content(&self, source: &Attr, target_size: u64, ranges: &[(u64, u64)]) -> Result<bool, Errno> {
        let (gfid, size) = (source.gfid, source.size);
        if size != target_size {
            self.tell(HealCall::Truncate { gfid, size }).await?;
        }
        // What the file has gained since is a later change. Following it would never end for a file that grows fast.
        let within = ranges.iter().map(|&(start, end)| (start, end.min(size))).filter(|(start, end)| start < end);
        let (short, long): (Vec<_>, Vec<_>) = within.partition(|(start, end)| self.purpose == Purpose::Move && end - start <= CHUNK_BYTES);
        let changed = AtomicBool::new(size != target_size || !short.is_empty());
        Window::run_all(RANGES_MAX, short.into_iter().map(|range| self.copy_range(gfid, range, false))).await?;
        for range in long {
            changed.fetch_or(self.copy_chunks(gfid, range, false).await?.0, Relaxed);
        }
        // Truncation has released the space beyond the end. Without a range, space alone may have changed, anywhere.
        let beyond = (size != target_size).then_some((size, u64::MAX));
        let spaces = if ranges.is_empty() { vec![WHOLE] } else { ranges.iter().copied().chain(beyond).collect() };
        let noted = &changed;
        let copy_space = |range| async move { self.copy_space(source, range).await.map(|differed| _ = noted.fetch_or(differed, Relaxed)) };
        Window::run_all(RANGES_MAX, spaces.into_iter().map(copy_space)).await?;
        Ok(changed.into_inner())
    }

    pub(crate) async fn batch(&self, calls: Vec<HealCall>) -> Result<(), Errno> {
        if calls.is_empty() {
            return Ok(());
        }
        match self.tell(HealCall::Batch(calls)).await? {
            HealReturn::Batch { failed: None, .. } => Ok(()),
            HealReturn::Batch { failed: Some(e), .. } => Err(e),
            _ => Err(wire::PROTOCOL),
        }
    }

    /// Attributes and extended attributes of any object, if it was `changed` or they differ. A directory whose times alone differ is
    /// not counted: each brick's root has times of its own at first.
    pub async fn copy_attributes(&self, source: &ObjectInfo, target: Option<&ObjectInfo>, mut changed: bool) -> Result<(), Errno> {
        let (s, mut counts) = (&source.attr, changed);
        let differs = |t: &ObjectInfo| attr_differs(s, &t.attr) || (self.purpose == Purpose::Move && s.atime != t.attr.atime);
        if changed || target.is_none_or(differs) {
            self.tell(HealCall::SetAttr { gfid: s.gfid, attr: ExactAttr::from(s) }).await?;
            changed = true;
            let rights = |a: &Attr| (a.mode, a.uid, a.gid);
            counts |= s.kind != FileKind::Dir || target.is_some_and(|t| rights(s) != rights(&t.attr));
        }
        let sum = target.map_or(0, |t| t.xattr_sum);
        if (changed && source.xattr_sum != 0) || source.xattr_sum != sum {
            counts |= self.copy_xattrs(s.gfid, target.is_some()).await?;
        }
        if counts && target.is_some() {
            self.counts.add_object();
        }
        Ok(())
    }

    async fn copy_xattrs(&self, gfid: Gfid, compare: bool) -> Result<bool, Errno> {
        let wanted: BTreeMap<Bytes, Bytes> = wire::xattrs(self.ask(HealCall::Xattrs { gfid }).await?)?.into_iter().collect();
        let found: BTreeMap<Bytes, Bytes> =
            if compare { wire::xattrs(self.tell(HealCall::Xattrs { gfid }).await?)?.into_iter().collect() } else { BTreeMap::new() };
        let removed = found.keys().filter(|n| !wanted.contains_key(*n)).map(|n| (n.clone(), None));
        let set = wanted.iter().filter(|(n, v)| found.get(*n) != Some(v)).map(|(n, v)| (n.clone(), Some(v.clone())));
        let changes = removed.chain(set).filter(|(name, _)| !is_local_xattr(name));
        let calls: Vec<_> = changes.map(|(name, value)| HealCall::SetXattr { gfid, name, value }).collect();
        // A value is at most 64 KiB, so eight of them fit a message.
        for part in calls.chunks(8) {
            self.batch(part.to_vec()).await?;
        }
        Ok(!calls.is_empty())
    }

    /// Copies the chunks of a range whose checksums differ. Returns whether there were any, and the source's sum of the range.
    /// `is_blank`: the target holds no data.
    async fn copy_chunks(&self, gfid: Gfid, (start, end): (u64, u64), is_blank: bool) -> Result<(bool, u128), Errno> {
        let end = end.checked_next_multiple_of(CHUNK_BYTES).unwrap_or(u64::MAX);
        let mut at = start / CHUNK_BYTES * CHUNK_BYTES;
        let (mut changed, mut content) = (false, ContentSum::default());
        let mut copies = Window::new(COPIES_MAX);
        while at < end {
            let (wanted, source_next) = wire::sums(self.ask(HealCall::Sums { gfid, offset: at, end }).await?)?;
            let until = source_next.unwrap_or(end);
            let (found, target_next) =
                if is_blank { (Vec::new(), None) } else { wire::sums(self.tell(HealCall::Sums { gfid, offset: at, end: until }).await?)? };
            let next = until.min(target_next.unwrap_or(end));
            if next <= at {
                return Err(wire::PROTOCOL);
            }
            for &(chunk, sum) in wanted.iter().filter(|(chunk, _)| *chunk < next / CHUNK_BYTES) {
                content.chunk(chunk, sum);
            }
            for (from, to) in runs(&wanted, &found, next / CHUNK_BYTES) {
                changed = true;
                copies.push(self.copy_range(gfid, (from * CHUNK_BYTES, to * CHUNK_BYTES), is_blank)).await?;
            }
            for (from, to) in holes(&wanted, &found, next / CHUNK_BYTES) {
                changed = true;
                let hole = Some((from * CHUNK_BYTES, (to - from) * CHUNK_BYTES));
                wire::done(self.tell(HealCall::Write { gfid, hole, extents: Vec::new() }).await?)?;
            }
            at = next;
        }
        copies.drain().await?;
        Ok((changed, content.finish()))
    }

    async fn copy_range(&self, gfid: Gfid, (from, to): (u64, u64), is_blank: bool) -> Result<(), Errno> {
        let Some(extents) = self.read(gfid, from, to - from).await? else { return Ok(()) };
        let hole = (!is_blank && length(&extents) < to - from).then_some((from, to - from));
        wire::done(self.tell(HealCall::Write { gfid, hole, extents }).await?)
    }

    /// Reads up to [`CALL_BYTES_MAX`] that are about to be sent. `None`: the range is skipped.
    async fn read(&self, gfid: Gfid, offset: u64, len: u64) -> Result<Option<Vec<(u64, Bytes)>>, Errno> {
        let answer = self.ask(HealCall::Read { gfid, offset, len: len as u32 }).await;
        if let (Err(Errno::EIO), Some(skipped)) = (&answer, &self.skipped) {
            skipped.lock().unwrap_or_else(PoisonError::into_inner).add((offset, offset + len));
            return Ok(None);
        }
        let extents = wire::data(answer?)?;
        self.counts.bytes.fetch_add(length(&extents), Relaxed);
        Ok(Some(extents))
    }
}

pub(crate) fn length(extents: &[(u64, Bytes)]) -> u64 {
    extents.iter().map(|(_, data)| data.len() as u64).sum()
}

/// Runs of chunks below `limit` that differ and hold data at the source, as (first, behind the last), each within one call.
fn runs(wanted: &[(u64, u128)], found: &[(u64, u128)], limit: u64) -> Vec<(u64, u64)> {
    let found: BTreeMap<u64, u128> = found.iter().copied().collect();
    let differ = wanted.iter().filter(|(c, sum)| *c < limit && (*sum == UNREADABLE || found.get(c) != Some(sum))).map(|(c, _)| *c);
    join(differ, CALL_BYTES_MAX as u64 / CHUNK_BYTES)
}

/// Runs of chunks below `limit` that only the target has.
fn holes(wanted: &[(u64, u128)], found: &[(u64, u128)], limit: u64) -> Vec<(u64, u64)> {
    let wanted: BTreeMap<u64, u128> = wanted.iter().copied().collect();
    join(found.iter().map(|(c, _)| *c).filter(|c| *c < limit && !wanted.contains_key(c)), u64::MAX)
}

fn join(chunks: impl Iterator<Item = u64>, max: u64) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for c in chunks {
        match runs.last_mut() {
            Some((from, to)) if *to == c && *to - *from < max => *to += 1,
            _ => runs.push((c, c + 1)),
        }
    }
    runs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differing_chunks_are_sent_in_runs_and_the_rest_becomes_a_hole() {
        let wanted: Vec<_> = (0..20).map(|c| (c, 1)).collect();
        assert_eq!(runs(&wanted, &[], 100), [(0, 8), (8, 16), (16, 20)]);
        let found = [(0, 1), (1, 2), (2, 1), (30, 1), (31, 1), (40, 1)];
        assert_eq!(runs(&wanted, &found, 5), [(1, 2), (3, 5)]);
        assert_eq!(holes(&wanted, &found, 35), [(30, 32)]);
    }
}
