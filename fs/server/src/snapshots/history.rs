//! Reads an object as it was at a cut, from its versions and its live state. The caller holds the object's lock.

use super::blocks::runs;
use super::job::Job;
use super::map::BlockMap;
use super::needs::{blocks_of, has_versions};
use super::{Res, error, except};
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, Reply, SEEK_DATA, SEEK_HOLE};
use brickraft_vocabulary::project::XATTR_LABEL;
use brickraft_vocabulary::snapshot::layout::{BLOCK_BYTES, Part, Version, find_retired, object_name};
use brickraft_vocabulary::snapshot::query::{Cursor, Target};
use brickraft_vocabulary::snapshot::{Cut, Label, NO_SNAPSHOT, Object};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use std::ops::Range;

/// A record leaves out the gfid with which the encoding begins. So most records fit into the inode of their link.
pub(super) fn encode_object(object: &Object) -> Vec<u8> {
    postcard::to_vec(object).expect("plain data").split_off(size_of::<Gfid>())
}

fn decode<T: DeserializeOwned>(value: &[u8]) -> Res<T> {
    postcard::from_bytes(value).map_err(|_| error(Errno::EIO))
}

/// The object that a lookup has found.
pub(super) fn target_of(reply: Option<Reply>) -> Option<Target> {
    match reply? {
        Reply::Attr(attr) => Some((attr.gfid, attr.kind)),
        Reply::Pointer { to, kind, .. } => Some((to, kind)),
        _ => None,
    }
}

#[derive(Clone, Copy)]
pub(super) struct History<'a> {
    pub job: &'a Job,
    pub gfid: Gfid,
}

impl History<'_> {
    pub const fn version(&self, cut: Cut) -> Version {
        Version { gfid: self.gfid, cut }
    }

    pub async fn record(&self, cut: Cut) -> Res<Option<Object>> {
        let value = self.job.read_record(self.version(cut).dir(), &object_name(self.gfid)).await?;
        value.map(|value| decode(&[&self.gfid.0[..], &value].concat())).transpose()
    }

    /// The cuts `within` a range at which it may have a version, oldest first.
    async fn candidates(&self, within: Range<Cut>) -> Res<Vec<Cut>> {
        let (cuts, name) = (self.job.cuts(self.gfid.bucket(), within).await?, object_name(self.gfid));
        self.job.unless_lacking(cuts, |view, cut| view.lacks_name(self.version(*cut).dir(), &name))
    }

    /// The versions `within` a range, oldest first.
    pub async fn records(&self, within: Range<Cut>) -> Res<Vec<(Version, Object)>> {
        self.records_at(self.candidates(within).await?).await
    }

    async fn records_at(&self, cuts: Vec<Cut>) -> Res<Vec<(Version, Object)>> {
        let mut all = Vec::new();
        for cut in cuts {
            all.extend(self.record(cut).await?.map(|object| (self.version(cut), object)));
        }
        Ok(all)
    }

    /// The version that must have what the object loses just `before` a cut; `None` if no snapshot needs that.
    ///
    /// It is at the newest snapshot that covers the object, unless there is a later version. So an object stays covered when its label changes.
    pub async fn heir(&self, label: Label, before: Cut) -> Res<Option<Version>> {
        let (oldest, covering) = self.job.markers(|markers| (markers.oldest(), markers.newest_covering(label.project, before)))?;
        let (Some(oldest), covering) = (oldest, covering.filter(|cut| label.born < *cut)) else { return Ok(None) };
        let first = oldest.max(Cut(covering.unwrap_or(label.born).0 + 1));
        for cut in self.job.cuts(self.gfid.bucket(), first..before).await?.into_iter().rev() {
            if self.job.has_version(self.version(cut)).await? {
                return Ok(Some(self.version(cut)));
            }
        }
        Ok(covering.map(|cut| self.version(cut)))
    }

    pub async fn live(&self) -> Res<Object> {
        let Self { job, gfid } = *self;
        let Some(Reply::Attr(mut attr)) = job.look(Fop::GetAttr { gfid }).await? else {
            return job.confirm_absent(gfid).await.and(Err(error(Errno::ENOENT)));
        };
        // The core repairs such a file. If it cannot, the file must still be removable.
        if attr.kind == FileKind::File && job.view(|view| Ok(view.has_wrong_size(gfid)))? {
            match except(Errno::EIO, job.call(Fop::Open { gfid, flags: 0 }).await)? {
                Some((Reply::Attr(repaired), _)) => attr = repaired,
                // A short chunk has its actual size, so a copy of it would pass for complete.
                _ => attr.size = job.view(|view| Ok(view.full_size(gfid)))?.unwrap_or(attr.size),
            }
        }
        let mut xattrs = job.view(|view| view.xattrs(gfid))?;
        let label =
            xattrs.extract_if(.., |(name, _)| name == XATTR_LABEL).next().map(|(_, value)| Label::decode(&value)).unwrap_or_default();
        let (mut parent, mut target) = (None, Bytes::new());
        match attr.kind {
            FileKind::Dir => parent = target_of(job.look(Fop::Lookup { parent: gfid, name: "..".into() }).await?).map(|(parent, _)| parent),
            FileKind::Symlink => {
                let Some(Reply::Data(text)) = job.look(Fop::ReadLink { gfid }).await? else { return Err(error(Errno::ENOENT)) };
                target = text;
            }
            _ if attr.nlink == 1 && job.look(find_retired(gfid)).await?.is_some() => attr.nlink = 0,
            _ => {}
        }
        Ok(Object { attr, label, parent, target, xattrs })
    }

    /// Whether the live object is the one that existed at `cut`.
    pub fn live_since(&self, cut: Cut) -> Res<Live> {
        let label = except(Errno::ENOENT, self.job.view(|view| view.label(self.gfid)))?;
        Ok(label.map_or(Live::Missing, |label| if label.born < cut { Live::Same } else { Live::Replaced }))
    }

    /// Whether a snapshot has an object that was in this state then.
    pub fn is_in(&self, cut: Cut, object: &Object) -> Res<bool> {
        let is_covered = self.job.markers(|markers| markers.get(cut).map(|marker| marker.covers(object.label.project)))?;
        Ok((cut == Cut::LIVE || is_covered.ok_or(error(NO_SNAPSHOT))?)
            && object.label.born < cut
            && object.attr.nlink > 0
            && has_versions(self.gfid))
    }

    pub async fn at(&self, cut: Cut) -> Res<Object> {
        let object = 'found: {
            for later in self.candidates(cut..Cut::LIVE).await? {
                if let Some(object) = self.record(later).await? {
                    break 'found object;
                }
            }
            self.live().await?
        };
        if self.is_in(cut, &object)? { Ok(object) } else { Err(error(Errno::ENOENT)) }
    }
}

/// The names of a directory at a cut.
pub(super) struct Names<'a> {
    job: &'a Job,
    /// The directories that have them, oldest first. The live one is last.
    pub sources: Vec<(Cut, Gfid)>,
}

impl<'a> Names<'a> {
    pub async fn open(history: History<'a>, cut: Cut) -> Res<Self> {
        Self::with_versions(history, cut, history.candidates(cut..Cut::LIVE).await?).await
    }

    /// What one name stood for. It reads only the versions that may have it.
    pub async fn look_up(history: History<'a>, cut: Cut, name: &Bytes) -> Res<Option<Target>> {
        let (later, part) = (history.candidates(cut..Cut::LIVE).await?, history.version(cut).name(Part::Names));
        let later = history.job.unless_lacking(later, |view, cut| {
            let version = history.version(*cut);
            view.lacks_name(version.dir(), &part) || view.lacks_name(version.names_dir(), name)
        })?;
        Ok(Self::with_versions(history, cut, later).await?.resolve(name).await?.0)
    }

    async fn with_versions(history: History<'a>, cut: Cut, later: Vec<Cut>) -> Res<Self> {
        let (History { job, gfid }, mut sources) = (history, Vec::new());
        // A restore creates a directory again under its old gfid. Its names are not those of the earlier one.
        for (version, _) in history.records_at(later).await?.into_iter().filter(|(_, object)| object.label.born < cut) {
            // A directory of names need not exist. Only a lookup notices that the disk has lost it.
            match job.find(version.dir(), version.name(Part::Names)).await? {
                Some(_) => sources.push((version.cut, version.names_dir())),
                None => _ = job.server.snapshot_view(|view| view.learn_names(version.dir())),
            }
        }
        match history.live_since(cut)? {
            Live::Same => sources.push((Cut::LIVE, gfid)),
            Live::Missing => job.confirm_absent(gfid).await?,
            Live::Replaced => {}
        }
        Ok(Self { job, sources })
    }

    /// What a name stood for, and the source that says so.
    pub async fn resolve(&self, name: &Bytes) -> Res<(Option<Target>, Cut)> {
        for (cut, parent) in self.job.unless_lacking(self.sources.clone(), |view, (_, dir)| view.lacks_name(*dir, name))? {
            if cut == Cut::LIVE {
                return Ok((target_of(self.job.lookup(parent, name.clone()).await?), cut));
            }
            if let Some(value) = self.job.read_record(parent, name).await? {
                return Ok((decode(&value)?, cut));
            }
        }
        Ok((None, Cut::LIVE))
    }
}

/// Names, each with the cut of its source, and the next position.
type Page = (Vec<(Cut, Bytes)>, Option<Cursor>);

/// The next names in `sources`, which are sorted by their cuts. The list starts with the newest, so a name that is saved or merged
/// meanwhile only moves ahead of the cursor.
pub(super) async fn next_page(job: &Job, sources: &[(Cut, Gfid)], cursor: Option<Cursor>) -> Res<Page> {
    /// A page ends with the source that brings it to this many names.
    const NAMES_MIN: usize = 128;
    let (primary, mut names) = (job.tenure.primary, Vec::new());
    let at = cursor.filter(|cursor| cursor.primary == primary).unwrap_or(Cursor { primary, cut: Cut::LIVE, cookie: 0 });
    for &(cut, dir) in sources.iter().rev().filter(|(cut, _)| *cut <= at.cut) {
        let (entries, next) = job.list(dir, if cut == at.cut { at.cookie } else { 0 }).await?;
        names.extend(entries.into_iter().map(|entry| (cut, entry.name)));
        match next {
            Some(cookie) => return Ok((names, Some(Cursor { primary, cut, cookie }))),
            None if names.len() >= NAMES_MIN && cut > sources[0].0 => {
                return Ok((names, Some(Cursor { primary, cut: Cut(cut.0 - 1), cookie: 0 })));
            }
            None => {}
        }
    }
    Ok((names, None))
}

/// The data of a file at a cut.
pub(super) struct Content<'a> {
    history: History<'a>,
    /// With their sizes, oldest first.
    versions: Vec<(Version, u64)>,
    /// Those of the first versions, as far as they were needed.
    maps: Vec<BlockMap<'a>>,
    live: Live,
}

/// What has become of an object that a snapshot shows. A deleted file is retired, so it counts as the same.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Live {
    Same,
    /// A directory was removed, or the disk has lost the object.
    Missing,
    /// A restore or a round has since created it again. The new one has none of its blocks or names.
    Replaced,
}

impl<'a> Content<'a> {
    pub async fn open(history: History<'a>, cut: Cut) -> Res<Self> {
        let own = history.records(cut..Cut::LIVE).await?.into_iter().filter(|(_, object)| object.label.born < cut);
        let versions = own.map(|(version, object)| (version, object.attr.size)).collect();
        Ok(Self { history, versions, maps: Vec::new(), live: history.live_since(cut)? })
    }

    /// `range` lies within the size at the cut, and fits into one request.
    pub async fn read(&mut self, range: Range<u64>) -> Res<Bytes> {
        self.read_unless_lost(range).await?.ok_or(error(Errno::EIO))
    }

    /// `None`: a part of the range is lost for good. Errors may pass.
    pub async fn read_unless_lost(&mut self, range: Range<u64>) -> Res<Option<Bytes>> {
        let History { job, gfid } = self.history;
        let unless_lost = |file, read: Res<Bytes>| match read {
            Err(e) if e == error(Errno::EIO) && job.view(|view| Ok(view.may_record_loss(file)))? => Ok(None),
            read => read.map(Some),
        };
        let (mut blocks, mut floor, mut parts) = (blocks_of(range.start, range.end).collect::<Vec<_>>(), range.end, Vec::new());
        let clip = |run: Range<u64>, floor: u64| Some(run.start.max(range.start)..run.end.min(floor)).filter(|run| !run.is_empty());
        for (index, &(version, size)) in self.versions.iter().enumerate() {
            if blocks.first().is_none_or(|first| first * BLOCK_BYTES >= floor) {
                break;
            }
            if index == self.maps.len() {
                self.maps.push(BlockMap::open(job, version, size).await?);
            }
            let mut saved = Vec::new();
            for block in std::mem::take(&mut blocks) {
                if self.maps[index].has(block).await? { &mut saved } else { &mut blocks }.push(block);
            }
            for run in runs(&saved, usize::MAX).filter_map(|run| clip(run, floor.min(size))) {
                if self.maps[index].has_loss(&run).await? {
                    return Ok(None);
                }
                let file = job.find(version.dir(), version.name(Part::Data)).await?.ok_or(error(Errno::EIO))?;
                let Some(data) = unless_lost(file, job.read(file, run.clone()).await)? else { return Ok(None) };
                let data = Some(data).filter(|data| data.len() as u64 == run.end - run.start);
                parts.push((run.start, data.ok_or(error(Errno::EIO))?));
            }
            floor = floor.min(self.maps[index].floor);
        }
        for run in runs(&blocks, usize::MAX).filter_map(|run| clip(run, floor)) {
            if self.live == Live::Replaced {
                return Ok(None);
            }
            let read = unless_lost(gfid, self.read_live(run.clone()).await);
            let Some(data) = except(Errno::ENOENT, read)?.ok_or(error(Errno::EIO))? else { return Ok(None) };
            parts.push((run.start, data));
        }
        let len = (range.end - range.start) as usize;
        if let Some((_, whole)) = parts.pop_if(|(_, data)| data.len() == len) {
            return Ok(Some(whole));
        }
        let mut all = vec![0; len];
        parts.iter().for_each(|(offset, data)| all[(offset - range.start) as usize..][..data.len()].copy_from_slice(data));
        Ok(Some(all.into()))
    }

    /// The core leaves a short chunk to the mount, which cannot notice it once it is padded. An open repairs it, or fails.
    async fn read_live(&self, range: Range<u64>) -> Res<Bytes> {
        let History { job, gfid } = self.history;
        let data = job.read(gfid, range.clone()).await?;
        if data.len() as u64 == range.end - range.start {
            return Ok(data);
        }
        if job.view(|view| Ok(view.has_wrong_size(gfid)))? {
            job.call(Fop::Open { gfid, flags: 0 }).await?;
        }
        job.read(gfid, range).await
    }

    /// As lseek(2) in a file of this `size`. Only what is a hole in the live file and in all versions counts as one.
    pub async fn seek(&self, mut offset: u64, whence: u32, size: u64) -> Res<u64> {
        let (job, mut files) = (self.history.job, vec![self.history.gfid]);
        for (version, _) in &self.versions {
            files.extend(job.find(version.dir(), version.name(Part::Data)).await?);
        }
        // What the disk has lost is no hole. Reads repair it, or fail.
        let is_damaged = job.view(|view| Ok(files.iter().any(|file| view.has_wrong_size(*file))))?;
        if (is_damaged || self.live != Live::Same) && offset < size && matches!(whence, SEEK_DATA | SEEK_HOLE) {
            return Ok(if whence == SEEK_DATA { offset } else { size });
        }
        while offset < size {
            let mut found = Vec::new();
            for file in &files {
                found.extend(job.seek(*file, offset, whence).await?);
            }
            let hole = found.iter().copied().max().unwrap_or(offset).min(size);
            match whence {
                SEEK_DATA => return found.into_iter().min().filter(|data| *data < size).ok_or(error(Errno::ENXIO)),
                SEEK_HOLE if hole == offset || hole == size => return Ok(hole),
                SEEK_HOLE => offset = hole,
                _ => return Err(error(Errno::EINVAL)),
            }
        }
        Err(error(Errno::ENXIO))
    }
}
