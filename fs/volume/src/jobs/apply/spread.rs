//! Lets a target with small groups hold the directories of a source with large ones.
//!
//! A file lies in its directory's bucket, and a bucket in one group. A *spread* target moves each file to a bucket that follows from the
//! rest of its gfid. That mapping is its own inverse, so it also serves the way back after a failover. Directories and chunks stay.

use super::source::{Reader, Source};
use super::{ApplyError, Res};
use crate::distribute::wide::HEAVY;
use crate::jobs::maintenance::Maintenance;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::snapshot::query::{Answer, Answered, Query, Target};
use brickraft_vocabulary::snapshot::{Cut, Object};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The files that show whether a target is spread, and the ranges of buckets in which they are sought.
const SAMPLE_MAX: usize = 64;
const RANGES_MAX: usize = 16;

/// The gfid that a file has at the other side. It is part of the format, so it must not change.
fn counterpart(gfid: Gfid) -> Gfid {
    let distance = xxhash_rust::xxh3::xxh3_64(&gfid.0[2..]) as u16;
    if is_chunk(gfid) { gfid } else { gfid.moved_to(Bucket(gfid.bucket().0 ^ distance)) }
}

fn map_target((gfid, kind): Target) -> Target {
    (if kind == FileKind::File { counterpart(gfid) } else { gfid }, kind)
}

/// The source with the gfids that its objects have at a target which `is_spread`.
#[must_use]
pub fn as_placed(source: Arc<dyn Source>, is_spread: bool) -> Arc<dyn Source> {
    if is_spread { Arc::new(Spread(source)) } else { source }
}

struct Spread(Arc<dyn Source>);

impl Source for Spread {
    fn ask(&self, queries: &[Query]) -> Result<Vec<Answered>, Errno> {
        let mut answers = self.0.ask(&queries.iter().map(to_source).collect::<Result<Vec<_>, _>>()?)?;
        // A gfid does not tell the kind, so an object is first taken for a file.
        let is_no_file = |answer: &Answered| match answer {
            Ok((Answer::Object(object), _)) => object.attr.kind != FileKind::File,
            other => *other == Err(Errno::ENOENT),
        };
        let is_ambiguous = |query: &Query| matches!(*query, Query::Describe(_, gfid) if counterpart(gfid) != gfid);
        let (again, slots): (Vec<_>, Vec<_>) = (queries.iter().zip(&mut answers))
            .filter(|(query, answer)| is_ambiguous(query) && is_no_file(answer))
            .map(|(query, answer)| (query.clone(), answer))
            .unzip();
        let second = if again.is_empty() { Vec::new() } else { self.0.ask(&again)? };
        (second.len() == slots.len()).then_some(()).ok_or(Errno::EIO)?;
        for (slot, answer) in slots.into_iter().zip(second) {
            *slot = if answer.is_err() || is_no_file(&answer) { answer } else { Err(Errno::ENOENT) };
        }
        answers.iter_mut().flatten().for_each(|(answer, _)| to_target(answer));
        Ok(answers)
    }
}

fn to_source(query: &Query) -> Result<Query, Errno> {
    let mut query = query.clone();
    match &mut query {
        Query::At(_, Fop::Read { gfid, .. } | Fop::Lseek { gfid, .. }) | Query::Describe(_, gfid) | Query::ChangedRanges { gfid, .. } => {
            *gfid = counterpart(*gfid);
        }
        Query::List { .. } | Query::ChangedBuckets { .. } | Query::ChangedObjects { .. } | Query::ChangedNames { .. } => {}
        _ => return Err(Errno::EINVAL),
    }
    Ok(query)
}

fn to_target(answer: &mut Answer) {
    match answer {
        Answer::Object(object) => object.attr.gfid = map_target((object.attr.gfid, object.attr.kind)).0,
        Answer::Entries(page, _) => page.iter_mut().for_each(|(_, target, attr)| (*target, *attr) = (map_target(*target), None)),
        Answer::Names(page, _) => page.iter_mut().for_each(|(_, old, new)| (*old, *new) = (old.map(map_target), new.map(map_target))),
        // Of each pair only one can be described.
        Answer::Objects(page, _) => *page = page.iter().flat_map(|gfid| [*gfid, counterpart(*gfid)]).collect(),
        _ => {}
    }
}

/// Whether the files that the target has in common with the snapshot are spread; `None` if its sample has none.
pub(super) fn detect(own: &Maintenance, source: Arc<dyn Source>, cut: Cut) -> Res<Option<bool>> {
    let (mut files, failed) = (Vec::new(), |e| ApplyError::Failed("list the target's files".into(), e));
    for range in own.view.known().table.ranges.iter().take(RANGES_MAX) {
        let (group, mut after) = (own.groups.router.group(range.group).map_err(failed)?, None);
        while files.len() < SAMPLE_MAX {
            let query = Fop::Objects { first: range.first, last: range.last, after };
            let (Reply::Objects(page), _) = group.call_as(&Caller::process(), &query, &[]).map_err(failed)? else { break };
            let Some((last, ..)) = page.last() else { break };
            after = Some(*last);
            files.extend(page.into_iter().filter(|(gfid, kind, _)| *kind == FileKind::File && !is_chunk(*gfid)).map(|(gfid, ..)| gfid));
        }
    }
    files.truncate(SAMPLE_MAX);
    let count = |is_spread| {
        let found = Reader::new(as_placed(source.clone(), is_spread), None).describe(Some(cut), &files)?;
        Ok(found.iter().flatten().map(|Object { attr, .. }| attr.gfid).filter(|gfid| counterpart(*gfid) != *gfid).count())
    };
    let (plain, spread): (usize, usize) = (count(false)?, count(true)?);
    Ok((plain + spread > 0).then_some(spread > plain))
}

/// The size of each group's disk.
fn capacities(client: &Maintenance) -> Res<Vec<u64>> {
    let capacity = |number| match client.groups.router.group(number)?.call_as(&Caller::process(), &Fop::StatFs, &[])? {
        (Reply::StatFs(disk), _) => Ok(disk.blocks.saturating_mul(disk.frsize.into())),
        _ => Err(Errno::EIO),
    };
    let groups = BTreeSet::from_iter(client.view.known().table.ranges.iter().map(|range| range.group));
    groups
        .into_iter()
        .map(|number| capacity(number).map_err(|e| ApplyError::Failed(format!("read the size of group {number}"), e)))
        .collect()
}

/// How large a bucket of this volume can become. With several groups, the files of a heavy directory go to other buckets.
///
/// # Errors
/// A group does not answer.
pub fn bucket_bytes_max(client: &Maintenance) -> Res<u64> {
    let all = capacities(client)?;
    Ok(all.iter().max().map_or(0, |largest| if all.len() == 1 { *largest } else { largest / HEAVY }))
}

/// Whether a bucket of this size could overflow a group of the target. Spreading costs a pointer for each file, so similar sizes do not count.
pub(super) fn is_needed(own: &Maintenance, bucket_bytes: u64) -> Res<bool> {
    let all = capacities(own)?;
    Ok(all.len() > 1 && all.iter().any(|capacity| bucket_bytes > capacity.saturating_add(capacity / 4)))
}

#[test]
fn the_mapping_is_fixed_and_its_own_inverse() {
    let files = Vec::from_iter((0..=u8::MAX).map(|id| Gfid::in_bucket(Bucket(7), [id; 14])));
    assert!(files.iter().all(|gfid| counterpart(counterpart(*gfid)) == *gfid && counterpart(*gfid).is_same_object(*gfid)));
    assert_eq!(BTreeSet::from_iter(files.iter().map(|gfid| counterpart(*gfid).bucket().0 >> 12)).len(), 16);
    assert_eq!(counterpart(files[1]).bucket(), Bucket(0x8d32));
}
