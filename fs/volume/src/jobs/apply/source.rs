//! Reads snapshots in batches. Each call costs one round trip, and speaks of objects by the gfids that they have at the target.

use super::cursor::Listing;
use super::scope::Scope;
use super::{ApplyError, Res};
use crate::jobs::maintenance::Maintenance;
use crate::support::parallel::in_parallel;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid, if_any};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::is_hidden;
use brickraft_vocabulary::snapshot::query::{Answer, Answered, Cursor, Query, Target};
use brickraft_vocabulary::snapshot::{Cut, Object};
use brickraft_vocabulary::stripe::{ChunkSizes, Layout, XATTR_LAYOUT, is_chunk};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

/// Queries in one call of [`Source::ask`].
pub(super) const QUERIES_MAX: usize = 128;

/// A volume with snapshots. Up to 64 threads use it at once.
pub trait Source: Send + Sync {
    /// One answer for each query. The buckets of a [`Query::ChangedBuckets`] may be in several groups.
    ///
    /// # Errors
    /// The volume cannot be reached.
    fn ask(&self, queries: &[Query]) -> Result<Vec<Answered>, Errno>;
}

impl Source for Maintenance {
    fn ask(&self, queries: &[Query]) -> Result<Vec<Answered>, Errno> {
        let (mut answers, lists_buckets) = (Vec::new(), |query: &Query| matches!(query, Query::ChangedBuckets { .. }));
        for some in queries.chunk_by(|a, b| !lists_buckets(a) && !lists_buckets(b)) {
            match some {
                [Query::ChangedBuckets { cuts, first, last }] => answers.push(changed_buckets(self, cuts, *first, *last)),
                _ => answers.extend(self.groups.router.query_snapshots(&Caller::process(), some)?),
            }
        }
        Ok(answers)
    }
}

/// Asks for one range of the bucket table after the other.
fn changed_buckets(client: &Maintenance, cuts: &Range<Cut>, first: Bucket, last: Bucket) -> Answered {
    let (mut found, mut next) = (Vec::new(), Some(first));
    while let Some(first) = next.filter(|_| found.len() < QUERIES_MAX) {
        client.groups.router.refresh();
        let table = client.view.known().table;
        let end = table.ranges.iter().map(|range| Bucket(range.last)).find(|end| *end >= first).unwrap_or(last).min(last);
        let query = Query::ChangedBuckets { cuts: cuts.clone(), first, last: end };
        let answer = client.groups.router.query_snapshots(&Caller::process(), &[query])?.pop().ok_or(Errno::EIO)??;
        let (Answer::Buckets(page, more), _) = answer else { return Err(Errno::EIO) };
        // The query may have followed its first bucket to a group that lacks the others.
        if client.view.known().table.version == table.version {
            found.extend(page);
            next = more.or((end < last).then(|| Bucket(end.0 + 1)));
        }
    }
    Ok((Answer::Buckets(found, next), Bytes::new()))
}

/// Gives the objects of a copy their own gfids and label. They keep their buckets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Derivation {
    pub seed: u128,
    pub project: ProjectId,
}

impl Derivation {
    /// It is its own inverse. A chunk's gfid ends with the id of its extent.
    pub fn map(self, gfid: Gfid) -> Gfid {
        let mask = u128::MAX >> if is_chunk(gfid) { 64 } else { 16 };
        Gfid((u128::from_be_bytes(gfid.0) ^ (self.seed & mask)).to_be_bytes())
    }

    fn object(self, mut object: Object) -> Result<Object, Errno> {
        (object.attr.gfid, object.label.project) = (self.map(object.attr.gfid), self.project);
        if let Some((_, value)) = object.xattrs.iter_mut().find(|(name, _)| name == XATTR_LAYOUT) {
            let (mut layout, mut old) = (Layout::decode(value, object.attr.size)?.0, ChunkSizes::decode_after_layout(value)?);
            old.clip(&layout, object.attr.size);
            let required = layout.columns().map(|column| (self.map(column.gfid()), old.required(column))).collect();
            layout.extents.iter_mut().for_each(|extent| extent.id ^= self.seed as u64);
            let mut sizes = ChunkSizes::default();
            sizes.record_checkpoint(&layout, object.attr.size, &sizes.checkpoint(&object.attr, required));
            *value = sizes.encode_with(&layout, false);
        }
        Ok(object)
    }
}

/// The error of a query about an object.
pub(super) fn unreadable(gfid: Gfid, e: Errno) -> ApplyError {
    ApplyError::Failed(format!("read object {gfid} of the snapshot"), e)
}

/// Refuses an answer that would lead the applier to the target's gate, intents or versions.
fn check((answer, payload): (Answer, Bytes)) -> Answered {
    let is_internal = |gfid: &Gfid| gfid.is_per_group() || is_hidden(*gfid);
    let is_faulty = match &answer {
        Answer::Object(object) => is_internal(&object.attr.gfid),
        Answer::Entries(page, _) => page.iter().any(|(_, (gfid, _), _)| is_internal(gfid)),
        Answer::Names(page, _) => page.iter().flat_map(|(_, old, new)| old.iter().chain(new)).any(|(gfid, _)| is_internal(gfid)),
        _ => false,
    };
    if is_faulty { Err(Errno::EINVAL) } else { Ok((answer, payload)) }
}

/// Items, and the position of the next ones.
pub(super) type Page<T> = (Vec<T>, Option<Cursor>);

#[derive(Clone)]
pub(super) struct Reader {
    source: Arc<dyn Source>,
    /// For all objects.
    derivation: Option<Derivation>,
    /// Live objects outside it count as absent.
    pub scope: Option<Arc<Scope>>,
    /// The objects of the target that have the scope's derivation.
    pub copies: Arc<BTreeSet<Gfid>>,
}

impl Reader {
    pub fn new(source: Arc<dyn Source>, derivation: Option<Derivation>) -> Self {
        Self { source, derivation, scope: None, copies: Arc::default() }
    }

    pub fn add_copy(&mut self, gfid: Gfid) {
        Arc::make_mut(&mut self.copies).insert(gfid);
    }

    fn derivation_of(&self, gfid: Gfid) -> Option<Derivation> {
        self.derivation.or(self.scope.as_ref().filter(|_| self.copies.contains(&gfid)).map(|scope| scope.derivation))
    }

    /// Translates a gfid between the source and the target. That of a scope's copy only goes from the target to the source.
    pub fn map(&self, gfid: Gfid) -> Gfid {
        self.derivation_of(gfid).map_or(gfid, |derivation| derivation.map(gfid))
    }

    /// `parse` gets each answer, and returns `None` for one of the wrong kind. The queries have the source's gfids.
    pub fn ask<T>(&self, queries: impl Iterator<Item = Query>, parse: impl Fn(Answered) -> Result<Option<T>, Errno>) -> Res<Vec<T>> {
        let (queries, source) = (queries.collect::<Vec<_>>(), self.source.clone());
        let ask = move |_: &Caller, some: &Vec<Query>| Some(source.ask(some)?).filter(|all| all.len() == some.len()).ok_or(Errno::EIO);
        let answers = in_parallel(&Caller::process(), queries.chunks(QUERIES_MAX).map(<[_]>::to_vec).collect(), ask);
        let answers = answers.into_iter().collect::<Result<Vec<_>, _>>().map_err(|e| ApplyError::Failed("read the snapshot".into(), e))?;
        let parsed = answers.into_iter().flatten().map(|answer| parse(answer.and_then(check))?.ok_or(Errno::EIO));
        parsed.zip(&queries).map(|(parsed, query)| parsed.map_err(|e| unreadable(query.subject(), e))).collect()
    }

    pub fn describe(&self, cut: Option<Cut>, objects: &[Gfid]) -> Res<Vec<Option<Object>>> {
        let Some(cut) = cut else { return Ok(vec![None; objects.len()]) };
        let found = self.ask(objects.iter().map(|gfid| Query::Describe(cut, self.map(*gfid))), |answer| match if_any(answer)? {
            Some((Answer::Object(object), _)) => Ok(Some(Some(*object))),
            other => Ok(other.is_none().then_some(None)),
        })?;
        let scope = self.scope.as_ref().filter(|_| cut == Cut::LIVE);
        let translate = |(gfid, object): (&Gfid, Option<Object>)| match (object, self.derivation_of(*gfid)) {
            (Some(object), Some(derivation)) => derivation.object(object).map(Some).map_err(|e| unreadable(*gfid, e)),
            (object, _) => Ok(object.filter(|object| scope.is_none_or(|scope| scope.projects.contains(&object.label.project)))),
        };
        objects.iter().zip(found).map(translate).collect()
    }

    pub fn exist(&self, cut: Option<Cut>, objects: &[Gfid]) -> Res<Vec<bool>> {
        Ok(self.describe(cut, objects)?.iter().map(Option::is_some).collect())
    }

    pub fn changed_buckets(&self, cuts: Range<Cut>, first: Bucket) -> Res<(Vec<Bucket>, Option<Bucket>)> {
        let query = Query::ChangedBuckets { cuts, first, last: Bucket(u16::MAX) };
        let parse = |answer: Answered| Ok(if let Answer::Buckets(page, next) = answer?.0 { Some((page, next)) } else { None });
        Ok(self.ask([query].into_iter(), parse)?.remove(0))
    }

    pub fn changed_objects(&self, cuts: Range<Cut>, buckets: &[(Bucket, Option<Cursor>)]) -> Res<Vec<Page<Gfid>>> {
        let queries = buckets.iter().map(|&(bucket, cursor)| Query::ChangedObjects { cuts: cuts.clone(), bucket, cursor });
        self.ask(queries, |answer| Ok(if let Answer::Objects(page, next) = answer?.0 { Some((page, next)) } else { None }))
    }

    /// The names that each directory has at `cut` but not at `other`; `None` if the snapshot lacks the directory.
    pub fn names(&self, cut: Cut, other: Option<Cut>, dirs: &[Listing]) -> Res<Vec<Option<Page<(Bytes, Target)>>>> {
        let query = |&Listing { dir, is_whole, at }: &Listing| match other.filter(|_| !is_whole) {
            Some(other) => Query::ChangedNames { cuts: cut.min(other)..cut.max(other), dir, cursor: at },
            None => Query::List { cut, dir: self.map(dir), cursor: at },
        };
        let side = |(name, earlier, later): (_, Option<Target>, _)| Some((name, if Some(cut) < other { earlier } else { later }?));
        self.ask(dirs.iter().map(query), |answer| {
            Ok(match if_any(answer)? {
                Some((Answer::Names(page, next), _)) => Some(Some((page.into_iter().filter_map(side).collect(), next))),
                Some((Answer::Entries(page, next), _)) => {
                    Some(Some((page.into_iter().map(|(name, (gfid, kind), _)| (name, (self.map(gfid), kind))).collect(), next)))
                }
                other => other.is_none().then_some(None),
            })
        })
    }

    /// For each file and offset: the next ranges that differ, and the offset from which there may be more.
    pub fn changed_ranges(&self, cuts: Range<Cut>, files: impl Iterator<Item = (Gfid, u64)>) -> Res<Vec<(Vec<Range<u64>>, Option<u64>)>> {
        let queries = files.map(|(gfid, offset)| Query::ChangedRanges { cuts: cuts.clone(), gfid, offset });
        self.ask(queries, |answer| Ok(if let Answer::Ranges(page, next) = answer?.0 { Some((page, next)) } else { None }))
    }
}
