//! Lists what has changed between two cuts, from the versions between them. The cost does not depend on what has not changed.

use super::blocks::runs;
use super::history::{History, Live, Names, next_page};
use super::job::Job;
use super::map::BlockMap;
use super::{Res, error, except};
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_driver::task;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use brickraft_vocabulary::snapshot::Cut;
use brickraft_vocabulary::snapshot::layout::{BLOCK_BYTES, cut_dir, object_name, object_of};
use brickraft_vocabulary::snapshot::query::{Answer, Cursor};
use std::collections::BTreeSet;
use std::ops::Range;

/// Buckets that are examined for one answer.
const BUCKETS_MAX: usize = 512;
/// Blocks in one answer.
const BLOCKS_MAX: usize = if cfg!(test) { 3 } else { 16_384 };

pub(super) struct Diff<'a> {
    pub job: &'a Job,
    pub cuts: Range<Cut>,
}

impl Diff<'_> {
    /// The list ends early at a bucket that has moved, so that the next query goes to its new group.
    pub async fn buckets(&self, first: Bucket, last: Bucket) -> Res<Answer> {
        let moved = self.job.view(|view| Ok(view.gate().gone.iter().map(|span| Bucket(span.first)).filter(|gone| *gone > first).min()))?;
        let (mut found, mut next) = (Vec::new(), Some(first));
        for _ in 0..BUCKETS_MAX {
            let Some(from) = next else { break };
            let candidate = self.job.view(|view| view.next_bucket(from, |cut| self.cuts.contains(&cut)))?;
            let Some(bucket) = candidate.filter(|bucket| *bucket <= last && moved.is_none_or(|moved| *bucket < moved)) else {
                next = moved;
                break;
            };
            found.extend((!self.job.cuts(bucket, self.cuts.clone()).await?.is_empty()).then_some(bucket));
            next = bucket.0.checked_add(1).map(Bucket);
            task::yield_now().await;
        }
        Ok(Answer::Buckets(found, next.filter(|next| *next <= last)))
    }

    pub async fn objects(&self, bucket: Bucket, cursor: Option<Cursor>) -> Res<Answer> {
        let (job, mut found) = (self.job, Vec::new());
        // A merge may create a version's directory while this page is read, so every cut that can receive one is listed.
        let mut cuts = BTreeSet::from_iter(job.cuts(bucket, self.cuts.clone()).await?);
        let deleted = job.markers(|markers| cuts.iter().copied().rfind(|cut| markers.get(*cut).is_none()))?;
        if let Some(deleted) = deleted {
            job.markers(|markers| cuts.extend(markers.iter().map(|(cut, ..)| cut).filter(|cut| (self.cuts.start..deleted).contains(cut))))?;
        }
        let (names, next) = next_page(job, &cuts.iter().map(|cut| (*cut, cut_dir(bucket, *cut))).collect::<Vec<_>>(), cursor).await?;
        if job.markers(|markers| cuts.iter().copied().rfind(|cut| markers.get(*cut).is_none()))? != deleted {
            return Err(brickraft_brick::replica::ReplicaError::Busy);
        }
        for gfid in BTreeSet::from_iter(names.iter().filter_map(|(_, name)| object_of(name).filter(|gfid| object_name(*gfid) == name))) {
            let _lock = job.lock_shared(gfid).await;
            found.extend(except(Errno::ENOENT, History { job, gfid }.at(self.cuts.start).await)?.map(|_| gfid));
        }
        Ok(Answer::Objects(found, next))
    }

    pub async fn names(&self, gfid: Gfid, cursor: Option<Cursor>) -> Res<Answer> {
        let (history, _lock) = (History { job: self.job, gfid }, self.job.lock_shared(gfid).await);
        history.at(self.cuts.start).await?;
        let (before, mut after) = (Names::open(history, self.cuts.start).await?, Names::open(history, self.cuts.end).await?);
        let mut sources: Vec<_> = before.sources.iter().copied().filter(|(cut, _)| self.cuts.contains(cut)).collect();
        match except(Errno::ENOENT, history.at(self.cuts.end).await)? {
            // It was removed and restored in between, so all its names may be new.
            Some(object) if object.label.born >= self.cuts.start => sources.extend(&after.sources),
            Some(_) => {}
            None => after.sources.clear(),
        }
        let ((names, next), mut found) = (next_page(self.job, &sources, cursor).await?, Vec::new());
        for name in BTreeSet::from_iter(names.into_iter().map(|(_, name)| name)) {
            let (old, new) = (before.resolve(&name).await?.0, after.resolve(&name).await?.0);
            found.extend((old != new).then_some((name, old, new)));
        }
        Ok(Answer::Names(found, next))
    }

    pub async fn ranges(&self, gfid: Gfid, offset: u64) -> Res<Answer> {
        let (history, _lock) = (History { job: self.job, gfid }, self.job.lock_shared(gfid).await);
        let (mut blocks, mut floor) = (BTreeSet::new(), u64::MAX);
        i64::try_from(offset).map_err(|_| error(Errno::EINVAL))?;
        if self.cuts.end == Cut::LIVE && history.live_since(self.cuts.start)? == Live::Replaced {
            floor = 0;
        }
        for (version, object) in history.records(self.cuts.clone()).await? {
            let mut map = BlockMap::open(self.job, version, object.attr.size).await?;
            blocks.extend(map.blocks_from(offset / BLOCK_BYTES, BLOCKS_MAX + 1).await?);
            floor = floor.min(map.floor);
        }
        let mut blocks = blocks.into_iter().take_while(|block| block * BLOCK_BYTES < floor && !SnapshotMutation::SkipChangedBlocks.is_on());
        let (page, next) = (blocks.by_ref().take(BLOCKS_MAX).collect::<Vec<_>>(), blocks.next().map(|block| block * BLOCK_BYTES));
        let ranges = runs(&page, usize::MAX).map(|run| run.start..run.end.min(floor)).chain(next.is_none().then_some(floor..u64::MAX));
        Ok(Answer::Ranges(ranges.map(|range| range.start.max(offset)..range.end).filter(|range| !range.is_empty()).collect(), next))
    }
}
