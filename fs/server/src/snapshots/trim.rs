//! Removes the versions of deleted snapshots in the background. What an older snapshot needs is first merged into that one's version,
//! the *heir*. Until then readers and writers go on using the version. What is left to do is on the disk, so any primary continues it.

use super::blocks::{BlockWriter, STEP_BLOCKS_MAX, runs};
use super::history::History;
use super::job::Job;
use super::map::BlockMap;
use super::save::{add_version, unsaved_names};
use super::{Res, error, except};
use crate::brick::BrickServer;
use brickraft_brick::replica::{FOR_TRIM, ReplicaError};
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_driver::{now, since, task};
use brickraft_vocabulary::fop::{Bucket, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid};
use brickraft_vocabulary::snapshot::layout::{self, Part, Version, cut_dir, object_name, object_of, past_dir, retired_dir};
use brickraft_vocabulary::snapshot::{Cut, MarkerState, Object};
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use futures_util::StreamExt;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Weak;
use tokio::sync::Semaphore;

/// Versions that are trimmed at once.
const VERSIONS_MAX: usize = 16;

/// Runs for as long as the brick is open.
pub(crate) async fn run(server: Weak<BrickServer>) {
    let mut last_error = None;
    while let Some(job) = server.upgrade().map(|server| Job::new(&server)) {
        let result = async { pass(&Job { purpose: Some(FOR_TRIM), confirms_missing: true, ..job? }).await };
        if let Err(ReplicaError::Errno(e)) = Box::pin(result).await
            && last_error.replace(e) != Some(e)
        {
            tracing::warn!(%e, "cannot free all space of a deleted snapshot; retrying");
        }
        task::sleep(LEASE).await;
    }
}

/// An error in one place does not stop the others, which may free the space that it needs.
pub(super) async fn pass(job: &Job) -> Res {
    // One pass at a time.
    let _lock = job.lock(Gfid::FAR).await;
    let deleted: BTreeSet<Cut> =
        job.markers(|all| all.iter().filter(|(_, state, _)| *state == MarkerState::Deleted).map(|(cut, ..)| cut).collect())?;
    let (state, index) = (&job.server.snapshots, job.view(|view| Ok(view.index_version()))?);
    if state.trimmed_index.get() == Some(index) && *state.trimmed.borrow() == (job.tenure, deleted.clone()) {
        return Ok(());
    }
    let (mut result, mut next, mut trimmed) = (Ok(()), (!deleted.is_empty()).then_some(Bucket(0)), deleted.clone());
    while let Some(from) = next
        && let Some(bucket) = job.view(|view| view.next_bucket(from, |cut| deleted.contains(&cut)))?
    {
        for cut in job.cuts(bucket, Cut(0)..Cut::LIVE).await?.into_iter().filter(|cut| deleted.contains(cut)) {
            if !job.has_left(bucket)? {
                result = result.and(trim_bucket(job, bucket, cut).await.inspect_err(|_| _ = trimmed.remove(&cut)));
            }
        }
        result = result.and(remove_if_empty(job, bucket).await.inspect_err(|_| trimmed.clear()));
        next = bucket.0.checked_add(1).map(Bucket);
        task::yield_now().await;
    }
    state.trimmed_index.set(result.is_ok().then_some(index));
    state.trimmed.replace((job.tenure, trimmed));
    result
}

async fn trim_bucket(job: &Job, bucket: Bucket, cut: Cut) -> Res {
    job.confirm(bucket).await?;
    let (mut result, mut next, copying) = (Ok(()), Some(0), Semaphore::new(STEP_BLOCKS_MAX));
    while let Some(cookie) = next {
        let (began, mut by_object, page) = (now(), BTreeMap::<Gfid, Vec<Bytes>>::new(), job.list(cut_dir(bucket, cut), cookie).await?);
        for entry in page.0 {
            by_object.entry(object_of(&entry.name).ok_or(error(Errno::EINVAL))?).or_default().push(entry.name);
        }
        let trims = by_object.into_iter().map(|(gfid, names)| Trim { job, version: Version { gfid, cut } }.run(names, &copying));
        let results: Vec<Res> = futures_util::stream::iter(trims).buffer_unordered(VERSIONS_MAX).collect().await;
        (result, next) = (result.and(results.into_iter().collect()), page.1);
        // Clients get at least half of the time.
        task::sleep(since(began).min(LEASE)).await;
    }
    result?;
    let remove = Fop::RmDir { parent: past_dir(bucket), name: layout::cut_name(cut) };
    except(Errno::ENOTEMPTY, job.apply([remove]).await)?.ok_or(ReplicaError::Busy)
}

/// Removes the directories of a bucket that has no versions any more.
async fn remove_if_empty(job: &Job, bucket: Bucket) -> Res {
    let (past, retired) = (past_dir(bucket), retired_dir(bucket));
    let _lock = job.lock(past).await;
    if job.has_left(bucket)? || !job.cuts(bucket, Cut(0)..Cut::LIVE).await?.is_empty() || !job.exists(past).await? {
        return Ok(());
    }
    // A crash can leave a file that was retired while its last version went.
    job.apply(job.list(retired, 0).await?.0.into_iter().map(|entry| Fop::Unlink { parent: retired, name: entry.name })).await?;
    job.apply(job.exists(retired).await?.then(|| Fop::RmDir { parent: past, name: layout::RETIRED_NAME.into() })).await?;
    job.apply([Fop::RmDir { parent: Gfid::FAR, name: layout::past_name(bucket) }]).await
}

/// The removal of one version.
struct Trim<'a> {
    job: &'a Job,
    version: Version,
}

impl Trim<'_> {
    const fn history(&self) -> History<'_> {
        History { job: self.job, gfid: self.version.gfid }
    }

    /// Removes the record, and then these `names` of the version's parts. `copying` limits the blocks that take space twice.
    async fn run(self, names: Vec<Bytes>, copying: &Semaphore) -> Res {
        let Self { job, version } = self;
        let (parent, mut lock) = (version.dir(), job.lock(version.gfid).await);
        if job.has_version(version).await? {
            if let Some((heir, object)) = self.prepare_heir().await? {
                // Writers get the lock between the steps of the first pass. The second merges what they have saved meanwhile.
                let (mut position, mut was_unlocked) = (0, false);
                while let Some(next) = self.merge_step(heir, &object, position, !was_unlocked, copying).await? {
                    drop(lock);
                    (lock, position, was_unlocked) = (job.lock(version.gfid).await, next, true);
                }
                let mut next = was_unlocked.then_some(0);
                while let Some(position) = next {
                    next = self.merge_step(heir, &object, position, true, copying).await?;
                }
            }
            let was_retired = self.release_retired().await?;
            job.apply([Fop::Unlink { parent, name: object_name(version.gfid) }]).await?;
            if !was_retired {
                self.release_retired().await?;
            }
        }
        drop(lock);
        for name in names {
            if name == version.name(Part::Names) {
                while self.move_names(None).await? {}
                job.apply([Fop::RmDir { parent, name }]).await?;
            } else if job.find(parent, name.clone()).await?.is_some() {
                job.apply([Fop::Unlink { parent, name }]).await?;
            }
        }
        Ok(())
    }

    /// Destroys a retired file that has no other version. Returns whether the file was retired.
    async fn release_retired(&self) -> Res<bool> {
        let Self { job, version: Version { gfid, cut } } = *self;
        if job.look(layout::find_retired(gfid)).await?.is_none() {
            return Ok(false);
        }
        for other in job.cuts(gfid.bucket(), Cut(0)..Cut::LIVE).await?.into_iter().filter(|other| *other != cut) {
            if job.has_version(self.history().version(other)).await? {
                return Ok(true);
            }
        }
        job.apply([Fop::Unlink { parent: retired_dir(gfid.bucket()), name: object_name(gfid) }]).await.map(|()| true)
    }

    /// Finds the heir and its record. One without a version gets this version's record and files, which copies no data.
    async fn prepare_heir(&self) -> Res<Option<(Version, Object)>> {
        let Self { job, version } = *self;
        // This also removes a damaged version.
        if job.markers(|markers| markers.oldest().is_none_or(|oldest| oldest > version.cut))? {
            return Ok(None);
        }
        let Some(object) = self.history().record(version.cut).await? else { return Ok(None) };
        let Some(heir) = self.history().heir(object.label, version.cut).await? else { return Ok(None) };
        if let Some(older) = self.history().record(heir.cut).await? {
            return Ok(Some((heir, older)));
        }
        let mut batch = Vec::new();
        add_version(job, &mut batch, heir, &object).await?;
        job.change(batch).await?;
        // Writers may still add blocks. So a map is shared only after its data.
        for part in [Part::Data, Part::Map] {
            let Some(gfid) = job.find(version.dir(), version.name(part)).await? else { break };
            job.call(Fop::Link { gfid, parent: heir.dir(), name: heir.name(part) }).await?;
        }
        Ok(Some((heir, object)))
    }

    /// Merges some names, or some blocks from `position` on. Returns the next position, unless the pass has ended.
    /// `is_final`: no writer had the lock during this pass.
    async fn merge_step(&self, heir: Version, object: &Object, position: u64, is_final: bool, copying: &Semaphore) -> Res<Option<u64>> {
        let Self { job, version } = *self;
        if object.attr.kind == FileKind::Dir {
            return Ok(self.move_names(Some((heir, object))).await?.then_some(0));
        }
        let size = self.history().record(version.cut).await?.ok_or(ReplicaError::Busy)?.attr.size;
        let (mut map, mut writer) = (BlockMap::open(job, version, size).await?, BlockWriter::open(job, heir, object).await?);
        if object.attr.kind != FileKind::File
            || (map.file.is_some() && map.file == writer.map.file)
            || SnapshotMutation::SkipBlockMerge.is_on()
        {
            return Ok(None);
        }
        let (mut missing, mut next) = (Vec::new(), Some(position));
        while let Some(from) = next.filter(|_| missing.len() < STEP_BLOCKS_MAX) {
            let blocks = map.blocks_from(from, STEP_BLOCKS_MAX).await?;
            next = blocks.last().filter(|_| blocks.len() == STEP_BLOCKS_MAX).map(|last| last + 1);
            for block in blocks {
                if missing.len() == STEP_BLOCKS_MAX {
                    next = Some(block);
                    break;
                }
                missing.extend((block * layout::BLOCK_BYTES < writer.map.floor && !writer.map.has(block).await?).then_some(block));
            }
            task::yield_now().await;
        }
        let _space = copying.acquire_many(missing.len() as u32).await;
        writer.save(missing.iter().copied().collect()).await?;
        self.free_blocks(heir, &missing).await?;
        if next.is_none() && is_final {
            writer.lower_floor(map.floor).await?;
        }
        Ok(next)
    }

    /// Frees blocks that the heir has now, so that a long merge needs little space.
    async fn free_blocks(&self, heir: Version, blocks: &[u64]) -> Res {
        let Self { job, version } = *self;
        let shared = job.find(heir.dir(), heir.name(Part::Data)).await?;
        let Some(gfid) = job.find(version.dir(), version.name(Part::Data)).await?.filter(|gfid| Some(*gfid) != shared) else {
            return Ok(());
        };
        let mode = FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE;
        let punches = runs(blocks, usize::MAX).map(|run| Fop::Fallocate { gfid, offset: run.start, len: run.end - run.start, mode });
        except(Errno::EOPNOTSUPP, job.apply(punches).await).map(drop)
    }

    /// Removes a page of saved names, after the heir has got those that it lacks. Returns whether there are more.
    async fn move_names(&self, heir: Option<(Version, &Object)>) -> Res<bool> {
        let (job, parent) = (self.job, self.version.names_dir());
        if job.find(self.version.dir(), self.version.name(Part::Names)).await?.is_none() {
            return Ok(false);
        }
        let ((entries, next), mut batch) = (job.list(parent, 0).await?, Vec::new());
        if let Some((heir, object)) = heir.filter(|_| !entries.is_empty()) {
            let records = BTreeMap::from_iter(entries.iter().map(|entry| (entry.name.clone(), entry.gfid)));
            for name in unsaved_names(job, &mut batch, heir, object, entries.iter().map(|entry| entry.name.clone()).collect()).await? {
                batch.push((Fop::Link { gfid: records[&name], parent: heir.names_dir(), name }, Bytes::new()));
            }
            job.change(batch).await?;
        }
        job.apply(entries.into_iter().map(|entry| Fop::Unlink { parent, name: entry.name })).await?;
        task::yield_now().await;
        Ok(next.is_some())
    }
}
