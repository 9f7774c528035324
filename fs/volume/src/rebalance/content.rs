//! Copies content, disk space, attributes and extended attributes of objects that the target has already.

use super::each::{Batch, attributes, each};
use super::window::Window;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{
    Attr, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, Reply, SEEK_DATA, SEEK_HOLE, SetAttr,
};
use brickraft_vocabulary::steps::{LATE_MAX, Outcome};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// Files up to this size are copied whole, several at once, unless they have holes or reservations.
const SMALL_BYTES: u64 = 64 << 10;
/// What a file system may allocate beyond a small file's size: the rest of its last block, and one for extended attributes.
const SLACK_BYTES: u64 = 8 << 10;
/// Data of a large file in one request.
const PIECE_BYTES: u64 = 1 << 20;
/// Ranges of one file. Beyond, neighbours are joined.
const RANGES_MAX: usize = 4096;

/// What was copied.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Copied {
    pub(super) files: u64,
    pub(super) bytes: u64,
}

/// What of an object is to be copied, besides its attributes.
#[derive(Clone, Debug, Default)]
pub(super) struct Dirty {
    /// Start to end; they do not touch.
    ranges: BTreeMap<u64, u64>,
    /// The target has no content and no extended attributes of its own yet.
    is_new: bool,
}

impl Dirty {
    pub(super) fn new_object() -> Self {
        Self { ranges: BTreeMap::from([(0, u64::MAX)]), is_new: true }
    }

    pub(super) fn add(&mut self, range: Option<(u64, u64)>) {
        let Some((mut start, mut end)) = range else { return };
        while let Some((&from, &to)) = self.ranges.range(..=end).next_back().filter(|(_, to)| **to >= start) {
            self.ranges.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.ranges.insert(start, end);
        if self.ranges.len() > RANGES_MAX {
            let all: Vec<(u64, u64)> = std::mem::take(&mut self.ranges).into_iter().collect();
            let mut gaps: Vec<u64> = all.windows(2).map(|pair| pair[1].0 - pair[0].1).collect();
            let median = *gaps.select_nth_unstable(RANGES_MAX / 2).1;
            self.ranges = all.chunk_by(|a, b| b.0 - a.1 <= median).map(|run| (run[0].0, run[run.len() - 1].1)).collect();
        }
    }

    /// A range to the end of the file counts as one small file.
    pub(super) fn bytes(&self) -> u64 {
        self.ranges.iter().map(|(start, end)| if *end == u64::MAX { SMALL_BYTES } else { end - start }).fold(0, u64::saturating_add)
    }
}

/// A file that is copied range by range.
struct Large {
    attr: Attr,
    dirty: Dirty,
    has_size: bool,
    /// The source has data up to here, from the start of the first range.
    data_end: u64,
}

/// See the module's text. An object that is gone at the source is skipped: the removal of its names follows.
pub(super) struct Content<'a, V> {
    from: &'a V,
    to: &'a V,
    /// Files that have another gfid at the target.
    others: BTreeMap<Gfid, Gfid>,
    round: BTreeMap<Gfid, Dirty>,
    large: VecDeque<Large>,
    /// Large files whose attributes are set once their writes have arrived, and whether each is new.
    written: Vec<(Attr, bool)>,
    pub(super) window: Window<V>,
    /// Some directory of the target may have a default ACL, which new objects inherit.
    may_inherit: bool,
    pub(super) copied: Copied,
}

/// What an operation asked for, if its object is there.
fn answer(outcome: Outcome) -> Result<Option<Reply>, Errno> {
    match outcome {
        Ok((reply, _)) => Ok(Some(reply)),
        Err(Errno::ENOENT | Errno::ENODATA | Errno::ENXIO | Errno::EOPNOTSUPP) => Ok(None),
        Err(e) => Err(e),
    }
}

fn xattr_names(outcome: Outcome) -> Result<Vec<Bytes>, Errno> {
    Ok(match answer(outcome)? {
        Some(Reply::Data(list)) => list.split(|b| *b == 0).filter(|name| !name.is_empty()).map(Bytes::copy_from_slice).collect(),
        _ => Vec::new(),
    })
}

fn resize(gfid: Gfid, size: u64) -> Fop {
    Fop::SetAttr { gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } }
}

impl<'a, V: Translator> Content<'a, V> {
    pub(super) fn new(from: &'a V, to: &'a Arc<V>, others: BTreeMap<Gfid, Gfid>, may_inherit: bool) -> Self {
        let window = Window::new(Arc::clone(to));
        Self {
            from,
            to,
            others,
            window,
            written: Vec::new(),
            round: BTreeMap::new(),
            large: VecDeque::new(),
            may_inherit,
            copied: Copied::default(),
        }
    }

    fn there(&self, gfid: Gfid) -> Gfid {
        self.others.get(&gfid).copied().unwrap_or(gfid)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.round.is_empty() && self.large.is_empty() && self.written.is_empty() && self.window.is_empty()
    }

    pub(super) fn begin(&mut self, round: BTreeMap<Gfid, Dirty>) {
        self.round = round;
    }

    /// The target does not have the object any more.
    pub(super) fn forget(&mut self, gfid: Gfid) {
        self.round.remove(&gfid);
        self.large.retain(|large| large.attr.gfid != gfid);
        self.written.retain(|(attr, _)| attr.gfid != gfid);
    }

    /// Copies some small objects, or a piece of a large file. False: nothing was left.
    pub(super) fn step(&mut self) -> Result<bool, Errno> {
        self.try_step().inspect_err(|_| _ = self.window.drain())
    }

    fn try_step(&mut self) -> Result<bool, Errno> {
        if let Some(mut large) = self.large.pop_front() {
            if self.copy_piece(&mut large)? {
                self.large.push_front(large);
            }
            return Ok(true);
        }
        if !self.written.is_empty() {
            return self.finish_written().map(|()| true);
        }
        if self.round.is_empty() {
            return self.window.drain().map(|()| false);
        }
        let some: Vec<(Gfid, Dirty)> = std::iter::from_fn(|| self.round.pop_first()).take(LATE_MAX).collect();
        let questions: Vec<Fop> = some.iter().map(|(gfid, _)| Fop::GetAttr { gfid: *gfid }).collect();
        let mut small = Vec::new();
        for (attr, (_, mut dirty)) in attributes(self.from, &questions)?.into_iter().zip(some) {
            let Some(attr) = attr else { continue };
            self.copied.files += u64::from(dirty.is_new && attr.kind != FileKind::Dir);
            if attr.kind != FileKind::File {
                dirty.ranges.clear();
            }
            let is_dense = (attr.size..attr.size.saturating_add(SLACK_BYTES)).contains(&attr.blocks.saturating_mul(512));
            if dirty.ranges.is_empty() || (attr.size <= SMALL_BYTES && is_dense) {
                small.push((attr, dirty));
            } else {
                self.large.push_back(Large { attr, dirty, has_size: false, data_end: 0 });
            }
        }
        self.copy_small(&small)?;
        Ok(true)
    }

    fn finish_written(&mut self) -> Result<(), Errno> {
        self.window.drain()?;
        let (written, mut batch) = (std::mem::take(&mut self.written), Batch::new(self.to));
        for (attr, _) in &written {
            // Setting the size has released what was reserved beyond it.
            self.reserve(attr.gfid, (attr.size, u64::MAX), &mut batch)?;
        }
        self.copy_attributes(&written.iter().map(|(attr, is_new)| (attr, *is_new)).collect::<Vec<_>>(), batch)
    }

    fn copy_small(&mut self, objects: &[(Attr, Dirty)]) -> Result<(), Errno> {
        let filled: Vec<_> = objects.iter().filter(|(attr, dirty)| !dirty.ranges.is_empty() && (attr.size > 0 || !dirty.is_new)).collect();
        let reads: Vec<Fop> = filled.iter().map(|(attr, _)| Fop::Read { gfid: attr.gfid, offset: 0, len: attr.size as u32 }).collect();
        let mut batch = Batch::new(self.to);
        for ((attr, dirty), outcome) in filled.into_iter().zip(each(self.from, &reads)) {
            let (gfid, data) = match outcome {
                Err(Errno::ENOENT) => continue,
                read => (self.there(attr.gfid), read?.1),
            };
            if !dirty.is_new {
                batch.push(resize(gfid, 0))?;
            }
            self.copied.bytes += data.len() as u64;
            batch.push_with(Fop::Write { gfid, offset: 0 }, &data)?;
        }
        self.copy_attributes(&objects.iter().map(|(attr, dirty)| (attr, dirty.is_new)).collect::<Vec<_>>(), batch)
    }

    /// One hole or one request's worth of data. False: the file is done.
    fn copy_piece(&mut self, large: &mut Large) -> Result<bool, Errno> {
        let (gfid, there, size, mut batch) = (large.attr.gfid, self.there(large.attr.gfid), large.attr.size, Batch::new(self.to));
        if !std::mem::replace(&mut large.has_size, true) {
            batch.push(resize(there, size))?;
        }
        let Some((start, end)) = large.dirty.ranges.pop_first().filter(|(start, _)| *start < size) else {
            self.written.push((large.attr.clone(), large.dirty.is_new));
            return self.window.start(batch).map(|()| false);
        };
        let (end, mut at) = (end.min(size), start);
        if large.data_end <= start {
            at = self.seek(gfid, start, SEEK_DATA)?.unwrap_or(size).clamp(start, end);
            large.data_end = if at < end { self.seek(gfid, at, SEEK_HOLE)?.unwrap_or(size) } else { 0 };
        }
        if at > start {
            if !large.dirty.is_new {
                batch.push(Fop::Fallocate { gfid: there, offset: start, len: at - start, mode: FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE })?;
            }
            self.reserve(gfid, (start, at), &mut batch)?;
        }
        let len = large.data_end.min(end).saturating_sub(at).min(PIECE_BYTES);
        if len > 0 {
            let data = match self.from.call_as(&Caller::process(), &Fop::Read { gfid, offset: at, len: len as u32 }, &[]) {
                Err(Errno::ENOENT) => return Ok(false),
                read => read?.1,
            };
            self.copied.bytes += data.len() as u64;
            batch.push_with(Fop::Write { gfid: there, offset: at }, &data)?;
        }
        large.dirty.ranges.extend((at + len < end).then_some((at + len, end)));
        self.window.start(batch).map(|()| true)
    }

    fn seek(&self, gfid: Gfid, offset: u64, whence: u32) -> Result<Option<u64>, Errno> {
        let found = answer(self.from.call_as(&Caller::process(), &Fop::Lseek { gfid, offset, whence }, &[]))?;
        Ok(if let Some(Reply::Offset(at)) = found { Some(at) } else { None })
    }

    /// Reserves what has disk space at the source, in a range without data.
    fn reserve(&self, gfid: Gfid, (start, end): (u64, u64), batch: &mut Batch<'_, V>) -> Result<(), Errno> {
        let mut at = Some(start);
        while let Some(offset) = at {
            let asked = self.from.call_as(&Caller::process(), &Fop::Allocated { gfid, offset, end }, &[]);
            let Some(Reply::Allocated { ranges, next }) = answer(asked)? else { break };
            for (from, to) in ranges.into_iter().map(|(from, to)| (from.max(start), to.min(end))).filter(|(from, to)| from < to) {
                batch.push(Fop::Fallocate { gfid: self.there(gfid), offset: from, len: to - from, mode: FALLOC_KEEP_SIZE })?;
            }
            at = next.filter(|next| (offset + 1..end).contains(next));
        }
        Ok(())
    }

    /// Sends `batch` with owner, mode, times and extended attributes behind it. Each object comes with whether it is new.
    fn copy_attributes(&mut self, objects: &[(&Attr, bool)], mut batch: Batch<'_, V>) -> Result<(), Errno> {
        let lists: Vec<Fop> = objects.iter().map(|(attr, _)| Fop::ListXattr { gfid: attr.gfid }).collect();
        let wanted = each(self.from, &lists).into_iter().map(xattr_names).collect::<Result<Vec<_>, _>>()?;
        let compared: Vec<usize> = (0..objects.len()).filter(|index| self.may_inherit || !objects[*index].1).collect();
        let lists: Vec<Fop> = compared.iter().map(|index| Fop::ListXattr { gfid: self.there(objects[*index].0.gfid) }).collect();
        for (index, outcome) in compared.into_iter().zip(each(self.to, &lists)) {
            // Writing and changing the owner remove this one by themselves.
            let is_spare = |name: &Bytes| !wanted[index].contains(name) && name != "security.capability";
            for name in xattr_names(outcome)?.into_iter().filter(is_spare) {
                batch.push(Fop::RemoveXattr { gfid: self.there(objects[index].0.gfid), name })?;
            }
        }
        for (attr, _) in objects {
            let (mode, atime, mtime) = ((attr.kind != FileKind::Symlink).then_some(attr.mode), Some(attr.atime), Some(attr.mtime));
            let set = SetAttr { mode, uid: Some(attr.uid), gid: Some(attr.gid), size: None, atime, mtime };
            batch.push(Fop::SetAttr { gfid: self.there(attr.gfid), set })?;
        }
        let pairs: Vec<(&Attr, Bytes)> =
            objects.iter().zip(wanted).flat_map(|((attr, _), names)| names.into_iter().map(move |n| (*attr, n))).collect();
        let questions: Vec<Fop> = pairs.iter().map(|(attr, name)| Fop::GetXattr { gfid: attr.gfid, name: name.clone() }).collect();
        for ((attr, name), outcome) in pairs.into_iter().zip(each(self.from, &questions)) {
            if let Some(Reply::Data(value)) = answer(outcome)? {
                self.may_inherit |= attr.kind == FileKind::Dir;
                batch.push(Fop::SetXattr { gfid: self.there(attr.gfid), name, value, flags: 0 })?;
            }
        }
        self.window.start(batch)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_and_stay_few_without_losing_a_byte() {
        let mut dirty = Dirty::default();
        [(10, 20), (30, 40), (50, 60), (20, 35)].into_iter().for_each(|range| dirty.add(Some(range)));
        assert_eq!(dirty.ranges, BTreeMap::from([(10, 40), (50, 60)]));
        let starts = (0..3 * RANGES_MAX as u64).map(|n| 100 + n * n * 2);
        starts.clone().for_each(|start| dirty.add(Some((start, start + 1))));
        assert!(dirty.ranges.len() <= RANGES_MAX);
        assert!(starts.into_iter().all(|start| dirty.ranges.range(..=start).next_back().is_some_and(|(_, end)| *end > start)));
    }
}
