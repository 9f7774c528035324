//! Finds the difference between the target's live tree and a snapshot elsewhere, without relying on what either side has recorded.
//!
//! It answers the applier's queries about changes by reading both sides. Of equal data only hashes cross the link. It holds the names of the
//! directories in one batch in memory.

use super::Res;
use super::source::{Reader, Source};
use crate::jobs::compare::Hashed;
use crate::jobs::maintenance::Maintenance;
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SEEK_DATA, TimeSpec, if_any};
use brickraft_vocabulary::snapshot::layout::BLOCK_BYTES;
use brickraft_vocabulary::snapshot::query::{Answer, Answered, Cursor, QUERIES_MAX, Query, Target};
use brickraft_vocabulary::snapshot::{Cut, Object};
use brickraft_vocabulary::stripe::{XATTR_LAYOUT, is_chunk};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

/// Of one file, for one answer.
const WINDOW_BYTES: u64 = 64 << 20;

/// A [`Source`] whose [`Cut::LIVE`] is the target, and whose other cut is the snapshot.
pub(super) struct Comparison {
    pub own: Arc<Maintenance>,
    pub data: Arc<dyn Source>,
    /// The same, with its reads [`Hashed`].
    pub hashes: Arc<dyn Source>,
    pub cut: Cut,
}

type Answers = Result<Vec<Answered>, Errno>;
/// The names of one directory; `None` if a side lacks it.
type Listed = Option<BTreeMap<Bytes, Target>>;

fn plain(answer: Answer) -> Answered {
    Ok((answer, Bytes::new()))
}

/// Which way a query is answered.
fn route(query: &Query) -> u8 {
    match *query {
        Query::At(cut, _) | Query::List { cut, .. } | Query::Describe(cut, _) => (cut == Cut::LIVE).into(),
        Query::ChangedNames { .. } => 2,
        Query::ChangedRanges { .. } => 3,
        _ => 4,
    }
}

impl Source for Comparison {
    fn ask(&self, queries: &[Query]) -> Answers {
        let mut answers = Vec::new();
        for alike in queries.chunk_by(|a, b| route(a) == route(b)) {
            answers.extend(match alike[0] {
                Query::At(Cut::LIVE, _) | Query::List { cut: Cut::LIVE, .. } | Query::Describe(Cut::LIVE, _) => self.own.ask(alike)?,
                Query::At(..) | Query::List { .. } | Query::Describe(..) => self.data.ask(alike)?,
                Query::ChangedNames { .. } => self.names(&Vec::from_iter(alike.iter().map(Query::subject)))?,
                Query::ChangedRanges { .. } => self.ranges(alike)?,
                _ => alike.iter().map(|query| self.enumerate(query)).collect(),
            });
        }
        Ok(answers)
    }
}

impl Comparison {
    /// Every object of the target may differ. Chunks are found through their files.
    fn enumerate(&self, query: &Query) -> Answered {
        let table = self.own.view.known().table;
        let page = |first: Bucket, last: u16, after: Option<Gfid>| {
            let group = self.own.groups.router.group(table.group_of(first))?;
            let (Reply::Objects(page), _) = group.call_as(&Caller::process(), &Fop::Objects { first: first.0, last, after }, &[])? else {
                return Err(Errno::EIO);
            };
            let root = (after.is_none() && first == Gfid::ROOT.bucket()).then_some(Gfid::ROOT);
            Ok(Vec::from_iter(root.into_iter().chain(page.into_iter().map(|(gfid, ..)| gfid))))
        };
        match *query {
            Query::ChangedBuckets { first, .. } => {
                let end = table.ranges.iter().map(|range| range.last).find(|end| *end >= first.0).unwrap_or(u16::MAX);
                let buckets = BTreeSet::from_iter(page(first, end, None)?.into_iter().map(Gfid::bucket));
                let next = buckets.last().map_or(end, |last| last.0).checked_add(1).map(Bucket);
                plain(Answer::Buckets(buckets.into_iter().collect(), next))
            }
            Query::ChangedObjects { bucket, cursor, .. } => {
                // The position is the last gfid, in two halves.
                let after =
                    cursor.map(|Cursor { primary: (high, low), .. }| Gfid((u128::from(high) << 64 | u128::from(low)).to_be_bytes()));
                let mut objects = page(bucket, bucket.0, after)?;
                let last = objects.last().map(|last| u128::from_be_bytes(last.0));
                objects.retain(|gfid| !is_chunk(*gfid));
                plain(Answer::Objects(
                    objects,
                    last.map(|last| Cursor { primary: ((last >> 64) as u64, last as u64), cut: Cut::LIVE, cookie: 0 }),
                ))
            }
            _ => Err(Errno::EINVAL),
        }
    }

    fn names(&self, dirs: &[Gfid]) -> Answers {
        let (wanted, present) = (list(&*self.data, self.cut, dirs)?, list(&*self.own, Cut::LIVE, dirs)?);
        // A name can outlast its object, if that was in a group that is lost.
        let objects = BTreeSet::from_iter(present.iter().flatten().flat_map(BTreeMap::values).map(|(gfid, _)| *gfid));
        let found = self.own.ask(&Vec::from_iter(objects.iter().map(|gfid| Query::Describe(Cut::LIVE, *gfid))))?;
        let lost =
            BTreeSet::from_iter(objects.into_iter().zip(found).filter(|(_, found)| *found == Err(Errno::ENOENT)).map(|(gfid, _)| gfid));
        let differing = |(wanted, present): (Listed, Listed)| {
            let (wanted, mut present) = (wanted.ok_or(Errno::ENOENT)?, present.unwrap_or_default());
            let pairs = wanted.into_iter().map(|(name, target)| (present.remove(&name), name, target));
            let differs = |(old, _, new): &(Option<Target>, Bytes, Target)| *old != Some(*new) || lost.contains(&new.0);
            let mut names = Vec::from_iter(pairs.filter(differs).map(|(old, name, new)| (name, Some(new), old)));
            names.extend(present.into_iter().map(|(name, old)| (name, None, Some(old))));
            plain(Answer::Names(names, None))
        };
        Ok(wanted.into_iter().zip(present).map(differing).collect())
    }

    /// Holes of the target count as different. The copier then transfers only what is data at the source.
    fn ranges(&self, queries: &[Query]) -> Answers {
        let files = Vec::from_iter(queries.iter().map(|query| match *query {
            Query::ChangedRanges { gfid, offset, .. } => (gfid, offset),
            _ => unreachable!("they are grouped by their route"),
        }));
        let probes = files.iter().flat_map(|&(gfid, offset)| [Fop::GetAttr { gfid }, Fop::Lseek { gfid, offset, whence: SEEK_DATA }]);
        let probes = self.own.ask(&Vec::from_iter(probes.map(|fop| Query::At(Cut::LIVE, fop))))?;
        let windows = Vec::from_iter(files.iter().zip(probes.as_chunks().0).map(|(&(_, offset), probes)| match probes {
            [Ok((Answer::Reply(Reply::Attr(attr)), _)), Ok((Answer::Reply(Reply::Offset(data)), _))] => {
                let start = offset.max(data - data % BLOCK_BYTES);
                (start..attr.size.min(start.saturating_add(WINDOW_BYTES)).max(start), attr.size)
            }
            _ => (offset..offset, 0),
        }));
        let mut ranges = Vec::from_iter(
            files.iter().zip(&windows).map(|((_, offset), (window, _))| Vec::from_iter(std::iter::once(*offset..window.start))),
        );
        let blocks = windows.iter().enumerate().flat_map(|(index, (window, _))| {
            window.clone().step_by(BLOCK_BYTES as usize).map(move |at| (index, at..window.end.min(at + BLOCK_BYTES)))
        });
        for batch in Vec::from_iter(blocks).chunks(QUERIES_MAX) {
            let read = |cut, (index, block): &(usize, Range<u64>)| {
                Query::At(cut, Fop::Read { gfid: files[*index].0, offset: block.start, len: (block.end - block.start) as u32 })
            };
            let reads = |cut| Vec::from_iter(batch.iter().map(|block| read(cut, block)));
            let pairs = self.hashes.ask(&reads(self.cut))?.into_iter().zip(Hashed(&*self.own).ask(&reads(Cut::LIVE))?);
            for ((index, block), _) in batch.iter().zip(pairs).filter(|(_, (theirs, ours))| theirs.is_err() || theirs != ours) {
                extend(&mut ranges[*index], block.clone());
            }
        }
        let answer = |(mut ranges, (window, size)): (Vec<Range<u64>>, (Range<u64>, u64))| {
            let next = (window.end < size).then_some(window.end);
            if next.is_none() {
                extend(&mut ranges, window.end..u64::MAX);
            }
            ranges.retain(|range| !range.is_empty());
            plain(Answer::Ranges(ranges, next))
        };
        Ok(ranges.into_iter().zip(windows).map(answer).collect())
    }
}

fn extend(ranges: &mut Vec<Range<u64>>, next: Range<u64>) {
    let start = ranges.pop_if(|last| last.end == next.start).map_or(next.start, |last| last.start);
    ranges.push(start..next.end);
}

/// All names of each of `dirs`.
pub(super) fn list(side: &dyn Source, cut: Cut, dirs: &[Gfid]) -> Result<Vec<Listed>, Errno> {
    let (mut all, mut open) = (vec![None; dirs.len()], Vec::from_iter((0..dirs.len()).map(|index| (index, None))));
    while !open.is_empty() {
        let pages = side.ask(&Vec::from_iter(open.iter().map(|&(index, cursor)| Query::List { cut, dir: dirs[index], cursor })))?;
        for ((index, _), page) in std::mem::take(&mut open).into_iter().zip(pages) {
            let Some((answer, _)) = if_any(page)? else { continue };
            let Answer::Entries(entries, next) = answer else { return Err(Errno::EIO) };
            let names: &mut Listed = &mut all[index];
            names.get_or_insert_default().extend(entries.into_iter().map(|(name, target, _)| (name, target)));
            open.extend(next.map(|next| (index, Some(next))));
        }
    }
    Ok(all)
}

/// Without what each volume keeps for itself.
fn portable(mut object: Object) -> Object {
    let (time, size) = (TimeSpec::default(), if object.attr.kind == FileKind::File { object.attr.size } else { 0 });
    object.attr = Attr { size, nlink: 0, blocks: 0, atime: time, ctime: time, ..object.attr };
    (object.label.born, object.parent) = (Cut::default(), None);
    object.xattrs.retain(|(name, _)| !is_local_xattr(name));
    object.xattrs.sort();
    object
}

/// Those of the target's objects that are known to equal the snapshot's. Large files are compared while they are filled.
pub(super) fn equal(source: &Reader, cuts: Range<Cut>, pairs: Vec<(Object, Object)>) -> Res<BTreeSet<Gfid>> {
    let is_small = |object: &Object| object.attr.size <= PAYLOAD_BYTES_MAX as u64 && object.xattr(XATTR_LAYOUT).is_none();
    let alike = pairs.into_iter().map(|(a, b)| (portable(a), portable(b))).filter(|(a, b)| a == b && is_small(a));
    let (files, others): (Vec<_>, Vec<_>) = alike.map(|(object, _)| object.attr).partition(|attr| attr.size > 0);
    let ranges = source.changed_ranges(cuts, files.iter().map(|file| (file.gfid, 0)))?;
    let same = files.into_iter().zip(ranges).filter(|(file, (ranges, _))| ranges.iter().all(|range| range.start >= file.size));
    Ok(same.map(|(file, _)| file).chain(others).map(|attr| attr.gfid).collect())
}
