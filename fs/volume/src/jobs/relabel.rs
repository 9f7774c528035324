//! Walks a tree and gives each object the label of the nearest project above it, while the volume is in use.
//!
//! A directory is labelled before it is listed, so what is created meanwhile inherits the right label. A rename can hide an object from one
//! walk, so the caller repeats until a walk changes nothing. Labels of projects that are newer than the walk are left alone.
//! An object that cannot be labelled is [`Skipped`].
//!
//! It works in legs ([`brickraft_vocabulary::walk`]), but follows the tree, so that its cost is that of the project. It goes depth first
//! and takes subdirectories in gfid order, so its cursor is a path that is valid on any brick.

use crate::distribute::Distribute;
use crate::distribute::pointers::At;
use crate::distribute::stream::stream;
use crate::support::parallel::in_parallel;
use crate::support::timeouts::OPTIONAL;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::inspection::Orphans;
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::internal::inspect::Inspect;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::project::{PATH_BYTES_MAX, Phase, ProjectId, ProjectOp, Projects};
use brickraft_vocabulary::stripe::{BAD_LAYOUT, Extent, HEAD_BYTES_MIN};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::walk::{Estimate, LEG_OBJECTS};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// A leg ends with the directory in which it reaches so many objects.
const OBJECTS_MAX: u64 = if cfg!(test) { 3 } else { LEG_OBJECTS };
/// Subdirectories of one directory that are held in memory. One with more is listed again for the next ones.
const SUBDIRS_MAX: usize = if cfg!(test) { 2 } else { 1 << 16 };
/// Directories in a cursor. A deeper tree is resumed at this depth.
const DEPTH_MAX: usize = 64;
/// Skipped objects that are named for one project, and for all projects of a walk.
const NAMED_MAX: usize = 10;
const ALL_NAMED_MAX: usize = 100;

/// The first objects that did not get the label of their directory's project: that project, and the path with the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Skipped(Vec<(ProjectId, String)>);

impl Skipped {
    fn add(&mut self, project: ProjectId, path: &str, reason: &str) {
        if self.0.len() < ALL_NAMED_MAX && self.0.iter().filter(|(of, _)| *of == project).count() < NAMED_MAX {
            self.0.push((project, format!("{path}: {reason}")));
        }
    }
}

fn reason(refusal: Errno) -> String {
    match refusal {
        Errno::ENOSPC | Errno::E2BIG => "it has no room for another extended attribute, or its brick is full".into(),
        BAD_LAYOUT => "its stripe layout is damaged".into(),
        e => format!("its brick cannot change it: {e}"),
    }
}

/// What one walk has found.
#[derive(Clone, Debug, Default)]
pub struct Walked {
    /// How many labels were wrong.
    pub changed: u64,
    /// The projects below the top, each with its parent and its path.
    pub projects: BTreeMap<ProjectId, (ProjectId, String)>,
}

/// The position from which a walk can be resumed. The default is the start.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LabelCursor {
    /// Directories from the top down. Their entries are labelled, and so are the trees of their siblings with lower gfids.
    path: VecDeque<Gfid>,
    /// The progress of the walk.
    pub estimate: Estimate,
    #[serde(default)]
    skipped: Skipped,
}

impl LabelCursor {
    /// The first objects of a project that the walk could not label, each as its path and the reason.
    #[must_use]
    pub fn skipped(&self, project: ProjectId) -> Vec<String> {
        self.skipped.0.iter().filter(|(of, _)| *of == project).map(|(_, line)| line.clone()).collect()
    }
}

/// One walk from the directory of a project.
#[derive(Debug)]
pub struct Labelling {
    /// `None` once the walk has begun.
    top: Option<ProjectId>,
    /// Its path is the rest of the way to where the walk resumes.
    start: LabelCursor,
    stack: Vec<Frame>,
}

/// A directory on the way from the top.
#[derive(Debug)]
struct Frame {
    dir: Gfid,
    project: ProjectId,
    path: String,
    /// The next subdirectories, with their names.
    next: BTreeMap<Gfid, Bytes>,
    /// The first one that did not fit into `next`.
    overflow: Option<Gfid>,
    /// The number of subdirectories, and of those that were entered.
    subdirs: u64,
    entered: u64,
}

impl Labelling {
    /// A walk from the directory of the project `top` that begins at `start`.
    #[must_use]
    pub const fn new(top: ProjectId, start: LabelCursor) -> Self {
        Self { top: Some(top), start, stack: Vec::new() }
    }

    /// Whether the last leg has ended.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.top.is_none() && self.stack.is_empty()
    }

    /// The position after a leg that has succeeded. The estimate assumes that sibling trees have the same size.
    #[must_use]
    pub fn cursor(&self) -> LabelCursor {
        let Estimate { done, elapsed, .. } = self.start.estimate;
        let share = self.stack.iter().rev().fold(1.0, |below, frame| (frame.entered as f64 + below) / (frame.subdirs + 1) as f64);
        let path = self.stack.iter().take(DEPTH_MAX).map(|frame| frame.dir).collect();
        LabelCursor { path, estimate: Estimate::new(done, (done as f64 / share) as u64, elapsed), skipped: self.start.skipped.clone() }
    }
}

/// One leg.
struct Walk<'a, V> {
    groups: &'a Distribute<V>,
    caller: &'a Caller,
    projects: &'a Projects,
    go_on: &'a dyn Fn() -> bool,
    /// Directories and entries that were visited.
    objects: u64,
    /// The last object that was relabelled in each group.
    unsynced: BTreeMap<usize, Gfid>,
    found: Walked,
    skipped: &'a mut Skipped,
}

/// Its changes are durable when it returns.
pub(crate) fn relabel_leg<V: Translator>(
    groups: &Distribute<V>,
    projects: &Projects,
    labelling: &mut Labelling,
    go_on: &dyn Fn() -> bool,
) -> Result<Walked, Errno> {
    let (caller, began, Labelling { top, start, stack }) = (&Caller::process(), brickraft_driver::now(), labelling);
    let (skipped, (unsynced, found)) = (&mut start.skipped, Default::default());
    let mut walk = Walk { groups, caller, projects, go_on, objects: 0, unsynced, found, skipped };
    if let Some(top) = top.take() {
        let (dir, path) = projects.get(top).map_or((Gfid::ROOT, ""), |top| (top.dir, top.path.trim_end_matches('/')));
        let project = lasting(projects, top);
        if let Some(e) = walk.set_all(&[dir], project)? {
            walk.skipped.add(project, path, &reason(e));
        }
        stack.push(walk.enter(dir, project, path.to_owned(), &mut start.path)?);
    }
    while let Some(frame) = stack.last_mut().filter(|_| walk.objects < OBJECTS_MAX) {
        if let Some((dir, name)) = frame.next.pop_first() {
            frame.entered += 1;
            let (project, path) = (projects.on(dir).unwrap_or(frame.project), join(&frame.path, &name));
            stack.push(walk.enter(dir, project, path, &mut start.path)?);
        } else if let Some(first) = frame.overflow.take() {
            walk.list_again(frame, Some(first))?;
        } else {
            stack.pop();
        }
    }
    if stack.is_empty() {
        walk.orphans()?;
    }
    start.estimate.done += walk.objects;
    start.estimate.elapsed += brickraft_driver::since(began);
    // The journal keeps changes of attributes in order, so syncing the last one is enough if it still exists.
    for gfid in walk.unsynced.into_values() {
        let sync = |what, data_only| groups.router.send(caller, gfid, (Fop::Fsync { gfid: what, data_only }, UNCACHED));
        sync(gfid, false).or_else(|_| sync(Gfid::FAR, true))?;
    }
    Ok(walk.found)
}

fn is_dissolving(projects: &Projects, id: ProjectId) -> bool {
    projects.get(id).is_some_and(|project| project.phase == Phase::Dissolving)
}

/// The project itself, or its nearest ancestor that is not dissolving.
fn lasting(projects: &Projects, id: ProjectId) -> ProjectId {
    projects.ancestry(id).find(|id| !is_dissolving(projects, *id)).unwrap_or_default()
}

fn join(path: &str, name: &[u8]) -> String {
    let name = String::from_utf8_lossy(name).replace(char::is_control, "\u{fffd}");
    if path.len() > PATH_BYTES_MAX { path.to_owned() } else { format!("{path}/{name}") }
}

impl Frame {
    fn add_subdir(&mut self, entry: &DirEntry) {
        self.subdirs += 1;
        // A copy, because the name may be a slice of a large message.
        self.next.insert(entry.gfid, Bytes::copy_from_slice(&entry.name));
        if self.next.len() > SUBDIRS_MAX {
            self.overflow = self.next.pop_last().map(|(gfid, _)| gfid).into_iter().chain(self.overflow).min();
        }
    }
}

impl<V: Translator> Walk<'_, V> {
    /// Labels a directory's entries, unless it lies on the way to where the walk resumes.
    fn enter(&mut self, dir: Gfid, project: ProjectId, path: String, resume: &mut VecDeque<Gfid>) -> Result<Frame, Errno> {
        let mut frame = Frame { dir, project, path, next: BTreeMap::new(), overflow: None, subdirs: 0, entered: 0 };
        if resume.pop_front() == Some(dir) {
            return self.list_again(&mut frame, resume.front().copied()).map(|()| frame);
        }
        resume.clear();
        self.objects += 1;
        for page in stream(self.groups, self.caller, dir, true) {
            (self.go_on)().then_some(()).ok_or(Errno::EINTR)?;
            self.page(&mut frame, &if_any(page)?.unwrap_or_default())?;
        }
        Ok(frame)
    }

    /// Finds the subdirectories from `first` on.
    fn list_again(&self, frame: &mut Frame, first: Option<Gfid>) -> Result<(), Errno> {
        (frame.subdirs, frame.entered) = (0, 0);
        for page in stream(self.groups, self.caller, frame.dir, true) {
            (self.go_on)().then_some(()).ok_or(Errno::EINTR)?;
            for entry in if_any(page)?.iter().flatten().filter(|entry| entry.kind == FileKind::Dir) {
                entry.attr.as_ref().ok_or(Errno::ENOTCONN)?;
                if Some(entry.gfid) < first { frame.entered += 1 } else { frame.add_subdir(entry) }
            }
        }
        frame.subdirs += frame.entered;
        let mut labels = self.labels(frame.next.keys().copied())?.into_iter();
        frame.next.retain(|_, _| labels.next().flatten().is_some());
        Ok(())
    }

    /// The project of each object; `None` if it is gone, or its project is newer than this walk.
    fn labels(&self, objects: impl Iterator<Item = Gfid>) -> Result<Vec<Option<ProjectId>>, Errno> {
        let answers = self.groups.router.send_each(self.caller, objects.map(|gfid| (gfid, (ProjectOp::Get.on(gfid), UNCACHED))).collect());
        let known = |reply| if let Reply::Project(id) = reply { (self.projects.resolve(id) == id).then_some(id) } else { None };
        answers.into_iter().map(|answer| Ok(if_any(answer)?.and_then(known))).collect()
    }

    /// Each change names an object, its project and its next project. Returns the objects that cannot take a label.
    fn set(&mut self, mut changes: Vec<(Gfid, ProjectId, ProjectId)>) -> Result<BTreeMap<Gfid, Errno>, Errno> {
        changes.retain(|(_, from, to)| from != to);
        // Hard links in one directory.
        changes.sort_unstable();
        changes.dedup();
        let requests = changes.iter().map(|&(gfid, from, to)| (gfid, (ProjectOp::Relabel { from, to }.on(gfid), UNCACHED))).collect();
        let mut refused = BTreeMap::new();
        for ((gfid, ..), answer) in changes.into_iter().zip(self.groups.router.send_each(self.caller, requests)) {
            match if_any(answer) {
                Ok(_) => {
                    self.found.changed += 1;
                    self.unsynced.insert(self.groups.router.home(gfid), gfid);
                }
                Err(e @ (Errno::ENOSPC | Errno::EDQUOT | Errno::E2BIG | Errno::EPERM)) => _ = refused.insert(gfid, e),
                Err(e) => return Err(e),
            }
        }
        Ok(refused)
    }

    /// Returns the first refusal.
    fn set_all(&mut self, objects: &[Gfid], to: ProjectId) -> Result<Option<Errno>, Errno> {
        let labels = self.labels(objects.iter().copied())?;
        Ok(self.set(objects.iter().zip(labels).filter_map(|(gfid, from)| Some((*gfid, from?, to))).collect())?.into_values().next())
    }

    /// Labels the files that have no name, by their last directories. A group that is down or too old is left to the next `volume check`.
    fn orphans(&mut self) -> Result<(), Errno> {
        let (router, projects) = (Arc::clone(&self.groups.router), self.projects);
        let groups = router.known().groups.clone();
        let lists = in_parallel(self.caller, groups, move |caller, &group| {
            let list = Inspect::Orphans.on(Gfid::FAR);
            let answer = caller.within(OPTIONAL, || router.group(group)?.call_as(caller, &list, &[]));
            if let Ok((Reply::Data(list), _)) = answer { postcard::from_bytes::<Orphans>(&list).ok() } else { None }
        });
        let orphans: Orphans = lists.into_iter().flatten().flatten().collect();
        let labels = self.labels(orphans.iter().map(|(file, _)| *file))?;
        let of_dirs = self.labels(orphans.iter().map(|(file, dir)| dir.unwrap_or(*file)))?;
        for (((file, _), from), of_dir) in orphans.into_iter().zip(labels).zip(of_dirs) {
            let Some(from) = from else { continue };
            let to = lasting(projects, of_dir.filter(|dir| projects.ancestry(*dir).any(|above| above == from)).unwrap_or(from));
            if from != to {
                // The chunks first, because a repeated walk goes by the head. Then again, for those that were added meanwhile.
                self.chunks(file, to)?;
                self.set(vec![(file, from, to)])?;
                self.chunks(file, to)?;
            }
        }
        Ok(())
    }

    fn page(&mut self, frame: &mut Frame, entries: &[DirEntry]) -> Result<(), Errno> {
        let (dir, project, mut changes, mut files) = (frame.dir, frame.project, Vec::new(), Vec::new());
        self.objects += entries.len() as u64;
        for (entry, label) in entries.iter().zip(self.labels(entries.iter().map(|entry| entry.gfid))?) {
            let Some(from) = label else { continue };
            let (gfid, attr) = (entry.gfid, entry.attr.as_ref().ok_or(Errno::ENOTCONN)?);
            let own = self.projects.on(gfid);
            let to = own.unwrap_or(project);
            if entry.kind == FileKind::Dir {
                self.found.projects.extend(own.map(|own| (own, (project, join(&frame.path, &entry.name)))));
                frame.add_subdir(entry);
            } else if from != to && attr.nlink > 1 && !self.may_take_shared(from, to) {
                if !self.projects.ancestry(from).any(|above| above == to) {
                    self.skipped.add(to, &join(&frame.path, &entry.name), "it has a hard link in another tenant's directory");
                }
                continue;
            } else if from != to && !self.is_named(dir, entry)? {
                continue;
            }
            changes.push((gfid, from, to));
            // A small file has chunks only if space is reserved beyond its end.
            let may_be_striped = from != to || attr.size.max(attr.blocks.saturating_mul(512)) >= HEAD_BYTES_MIN;
            files.extend((entry.kind == FileKind::File && may_be_striped).then_some(gfid));
        }
        let mut refused = self.set(changes)?;
        for file in self.groups.chunks.striped_among(self.caller, files)? {
            refused.extend(self.chunks(file, project)?.map(|e| (file, e)));
        }
        for (entry, e) in entries.iter().filter_map(|entry| Some((entry, refused.get(&entry.gfid)?))) {
            self.skipped.add(self.projects.on(entry.gfid).unwrap_or(project), &join(&frame.path, &entry.name), &reason(*e));
        }
        Ok(())
    }

    /// A file with names in several projects stays in the innermost one that had it first.
    fn may_take_shared(&self, from: ProjectId, to: ProjectId) -> bool {
        is_dissolving(self.projects, from) || self.projects.ancestry(to).any(|above| above == from)
    }

    fn is_named(&self, dir: Gfid, entry: &DirEntry) -> Result<bool, Errno> {
        // A listing believes any pointer to a file, and a confined client can create one. A lookup checks it at the file's home.
        let look = || self.groups.namespace.look_for(self.caller, At { parent: dir, name: &entry.name });
        Ok(entry.gfid.bucket() == dir.bucket() || look()?.is_some_and(|named| named.attr.gfid == entry.gfid))
    }

    /// Returns why some chunks cannot take a label.
    fn chunks(&mut self, file: Gfid, project: ProjectId) -> Result<Option<Errno>, Errno> {
        let head = match self.groups.chunks.head(self.caller, file) {
            Err(Errno::ENOENT) => return Ok(None),
            Err(BAD_LAYOUT) => return Ok(Some(BAD_LAYOUT)),
            head => head?,
        };
        // A chunk's name proves that it is this file's.
        let lookup = |chunk| (chunk, (Fop::Lookup { parent: Gfid::FAR, name: far_name(chunk, file) }, UNCACHED));
        let mut chunks = Vec::new();
        for answer in self.groups.router.send_each(self.caller, head.layout.extents.iter().flat_map(Extent::chunks).map(lookup).collect()) {
            chunks.extend(if_any(answer)?.and_then(|reply| reply.object()));
        }
        self.set_all(&chunks, project)
    }
}
