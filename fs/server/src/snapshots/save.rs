//! Saves what one object is about to lose.

use super::blocks::{BlockWriter, STEP_BLOCKS_MAX};
use super::history::{History, encode_object, target_of};
use super::job::{Job, Request, mkdir};
use super::needs::{Discarding, Need, blocks_of};
use super::preserve::Round;
use super::{Res, except};
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, SEEK_DATA, SEEK_HOLE};
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::snapshot::layout::{self, BLOCK_BYTES, Part, Version};
use brickraft_vocabulary::snapshot::{Cut, Object};
use bytes::Bytes;
use futures_util::future::try_join_all;
use std::collections::BTreeSet;

/// The label of an object's versions.
pub(super) fn version_label(object: &Object) -> Bytes {
    object.label.project.snapshots().label()
}

/// Adds the creation of a version's record to `batch`, and creates the directories that it needs.
pub(super) async fn add_version(job: &Job, batch: &mut Vec<Request>, version: Version, object: &Object) -> Res {
    let (bucket, label) = (version.gfid.bucket(), ProjectId::ROOT.snapshots().label());
    let past = layout::past_dir(bucket);
    let dirs = [
        (Gfid::FAR, layout::past_name(bucket), past),
        (past, layout::RETIRED_NAME.into(), layout::retired_dir(bucket)),
        (past, layout::cut_name(version.cut), version.dir()),
    ];
    if !job.exists(version.dir()).await? || !job.exists(layout::retired_dir(bucket)).await? {
        // A trim removes the first two under this lock, if there is no third.
        let _lock = job.lock(past).await;
        let found = try_join_all(dirs.iter().map(|(parent, name, _)| job.find(*parent, name.clone()))).await?;
        let missing = dirs.into_iter().zip(found).filter(|(_, found)| found.is_none());
        job.change(missing.map(|((parent, name, gfid), _)| (mkdir(parent, name, gfid), label.clone())).collect()).await?;
    }
    job.add_record(batch, (version.dir(), &layout::object_name(version.gfid)), &encode_object(object), &version_label(object)).await
}

/// Those of `names` that a version lacks. If it has no directory of names yet, its creation is added to `batch`.
pub(super) async fn unsaved_names(
    job: &Job,
    batch: &mut Vec<Request>,
    version: Version,
    object: &Object,
    names: Vec<Bytes>,
) -> Res<Vec<Bytes>> {
    if names.is_empty() || job.find(version.dir(), version.name(Part::Names)).await?.is_some() {
        return job.missing(version.names_dir(), names).await;
    }
    batch.push((mkdir(version.dir(), version.name(Part::Names), version.names_dir()), version_label(object)));
    Ok(names)
}

pub(super) struct Saver<'a> {
    pub round: &'a Round,
    pub gfid: Gfid,
}

impl Saver<'_> {
    pub async fn run(self, mut needs: Vec<Need>) -> Res {
        let (Self { round, gfid }, job) = (&self, &self.round.job);
        let _lock = job.lock(*gfid).await;
        // Another request may have saved the same meanwhile.
        round.saved(|saved| needs.retain(|need| !saved.has(&(*gfid, need.clone()))));
        if needs.is_empty() {
            return Ok(());
        }
        let (history, mut batch) = (History { job, gfid: *gfid }, Vec::new());
        let heir = match except(Errno::ENOENT, job.view(|view| view.label(*gfid)))? {
            Some(label) => history.heir(label, Cut::LIVE).await?,
            None => None,
        };
        let Some(version) = heir else {
            round.saved(|saved| saved.floors.insert(*gfid, 0));
            return Ok(());
        };
        let object = match history.record(version.cut).await? {
            Some(object) => object,
            None => {
                let object = history.live().await?;
                add_version(job, &mut batch, version, &object).await.map(|()| object)?
            }
        };
        self.add_names(&mut batch, version, &object, &needs).await?;
        job.change(batch).await?;
        let size = if object.attr.kind == FileKind::File { object.attr.size } else { 0 };
        // After a trim the heir is an older version, which may be shorter.
        round.saved(|saved| _ = saved.floors.entry(*gfid).and_modify(|floor| *floor = size.min(*floor)).or_insert(size));
        needs.retain(|need| matches!(*need, Need::Overwrite(start, _) | Need::Discard(start, _) if start < size));
        if needs.is_empty() { Ok(()) } else { self.save_data(BlockWriter::open(job, version, &object).await?, needs).await }
    }

    async fn add_names(&self, batch: &mut Vec<Request>, version: Version, object: &Object, needs: &[Need]) -> Res {
        let (job, dir) = (&self.round.job, version.names_dir());
        let names = needs.iter().filter_map(|need| if let Need::Name(name) = need { Some(name.clone()) } else { None });
        for name in unsaved_names(job, batch, version, object, names.collect()).await? {
            let target = target_of(job.look(Fop::Lookup { parent: self.gfid, name: name.clone() }).await?);
            job.add_record(batch, (dir, &name), &postcard::to_vec(&target).expect("plain data"), &version_label(object)).await?;
        }
        Ok(())
    }

    async fn save_data(&self, mut writer: BlockWriter<'_>, needs: Vec<Need>) -> Res {
        let (Self { round, gfid }, floor) = (self, writer.map.floor);
        let (mut blocks, mut discards) = (BTreeSet::new(), Vec::new());
        for need in needs {
            match need {
                Need::Overwrite(start, end) => {
                    let wanted = blocks_of(start, end.min(floor));
                    let may_extend = blocks.len() < STEP_BLOCKS_MAX;
                    blocks.extend(round.saved(|saved| saved.with_ahead(*gfid, wanted.clone())).filter(|_| may_extend).unwrap_or(wanted));
                }
                Need::Discard(start, end) => {
                    let key = (*gfid, need);
                    let at = round.saved(|saved| saved.discarding.get(&key).copied()).flatten();
                    let at = at.unwrap_or(Discarding { offset: start, first_hole: None });
                    discards.push((key, end, self.find_data(at, end.min(floor), &mut blocks).await?));
                }
                Need::Record | Need::Name(_) => {}
            }
        }
        writer.save(blocks).await?;
        for (key, end, at) in discards {
            if at.offset < end.min(floor) {
                round.saved(|saved| saved.note_progress(key, at));
                continue;
            }
            // Appends save nothing, and could fill the holes that a truncation has cut off.
            if let Some(hole) = at.first_hole.filter(|_| end == u64::MAX) {
                writer.lower_floor(hole).await?;
            }
            round.saved(|saved| (saved.discarding.remove(&key), saved.done.insert(key)));
        }
        round.saved(|saved| {
            saved.floors.insert(*gfid, writer.map.floor);
            saved.words.extend(writer.map.words().map(|(number, word)| ((*gfid, number), word)));
        });
        Ok(())
    }

    /// Adds the next blocks before `end` in which the live file has data.
    async fn find_data(&self, mut at: Discarding, end: u64, blocks: &mut BTreeSet<u64>) -> Res<Discarding> {
        let job = &self.round.job;
        while at.offset < end && blocks.len() < STEP_BLOCKS_MAX {
            let data = job.seek(self.gfid, at.offset, SEEK_DATA).await?.unwrap_or(end).min(end);
            let hole = job.seek(self.gfid, data, SEEK_HOLE).await?.unwrap_or(end).max(data + 1);
            let stop = hole.min(end).min(data + (STEP_BLOCKS_MAX - blocks.len()) as u64 * BLOCK_BYTES);
            blocks.extend(blocks_of(data, stop));
            at = Discarding {
                offset: stop.next_multiple_of(BLOCK_BYTES),
                first_hole: at.first_hole.or((data > at.offset).then_some(at.offset)),
            };
        }
        Ok(at)
    }
}
