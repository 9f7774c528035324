//! Walks a tree and gives each object the label of the nearest project above it, while the volume is in use.
//!
//! A directory is labelled before it is listed, so what is created meanwhile inherits the right label. A rename can hide an object from one
//! walk, so the caller repeats until a walk changes nothing. Labels of projects that are newer than the walk are left alone.
//!
//! It works in legs ([`brickraft_vocabulary::walk`]), but follows the tree, so that its cost is that of the project. It goes depth first
//! and takes subdirectories in gfid order, so its cursor is a path that is valid on any brick.

use super::Distribute;
use super::pointers::At;
use super::stream::stream;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::project::{PATH_BYTES_MAX, Phase, ProjectId, ProjectOp, Projects};
use brickraft_vocabulary::stripe::{Extent, HEAD_BYTES_MIN};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::walk::{Estimate, LEG_OBJECTS};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// A leg ends with the directory in which it reaches so many objects.
const OBJECTS_MAX: u64 = if cfg!(test) { 3 } else { LEG_OBJECTS };
/// Subdirectories of one directory that are held in memory. One with more is listed again for the next ones.
const SUBDIRS_MAX: usize = if cfg!(test) { 2 } else { 1 << 16 };
/// Directories in a cursor. A deeper tree is resumed at this depth.
const DEPTH_MAX: usize = 64;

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
        LabelCursor { path, estimate: Estimate::new(done, (done as f64 / share) as u64, elapsed) }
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
}

impl<V: Translator> Distribute<V> {
    /// Its changes are durable when it returns.
    pub(crate) fn relabel_leg(&self, projects: &Projects, labelling: &mut Labelling, go_on: &dyn Fn() -> bool) -> Result<Walked, Errno> {
        let (caller, began, Labelling { top, start, stack }) = (&Caller::process(), brickraft_driver::now(), labelling);
        let mut walk = Walk { groups: self, caller, projects, go_on, objects: 0, unsynced: BTreeMap::new(), found: Walked::default() };
        if let Some(top) = top.take() {
            let (dir, path) = projects.get(top).map_or((Gfid::ROOT, ""), |top| (top.dir, top.path.trim_end_matches('/')));
            let project = projects.ancestry(top).find(|id| !is_dissolving(projects, *id)).unwrap_or_default();
            walk.set_all(&[dir], project)?;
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
        start.estimate.done += walk.objects;
        start.estimate.elapsed += brickraft_driver::since(began);
        // The journal keeps changes of attributes in order, so syncing the last one is enough if it still exists.
        for gfid in walk.unsynced.into_values() {
            let sync = |what, data_only| self.router.send(caller, gfid, (Fop::Fsync { gfid: what, data_only }, UNCACHED));
            sync(gfid, false).or_else(|_| sync(Gfid::FAR, true))?;
        }
        Ok(walk.found)
    }
}

fn is_dissolving(projects: &Projects, id: ProjectId) -> bool {
    projects.get(id).is_some_and(|project| project.phase == Phase::Dissolving)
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

    /// Each change names an object, its project and its next project.
    fn set(&mut self, mut changes: Vec<(Gfid, ProjectId, ProjectId)>) -> Result<(), Errno> {
        changes.retain(|(_, from, to)| from != to);
        // Hard links in one directory.
        changes.sort_unstable();
        changes.dedup();
        self.found.changed += changes.len() as u64;
        self.unsynced.extend(changes.iter().map(|(gfid, ..)| (self.groups.router.home(*gfid), *gfid)));
        let requests = changes.into_iter().map(|(gfid, from, to)| (gfid, (ProjectOp::Relabel { from, to }.on(gfid), UNCACHED))).collect();
        self.groups.router.send_each(self.caller, requests).into_iter().try_for_each(|answer| if_any(answer).map(drop))
    }

    fn set_all(&mut self, objects: &[Gfid], to: ProjectId) -> Result<(), Errno> {
        let labels = self.labels(objects.iter().copied())?;
        self.set(objects.iter().zip(labels).filter_map(|(gfid, from)| Some((*gfid, from?, to))).collect())
    }

    fn page(&mut self, frame: &mut Frame, entries: &[DirEntry]) -> Result<(), Errno> {
        let (dir, project, mut changes, mut large) = (frame.dir, frame.project, Vec::new(), Vec::new());
        self.objects += entries.len() as u64;
        for (entry, label) in entries.iter().zip(self.labels(entries.iter().map(|entry| entry.gfid))?) {
            let Some(from) = label else { continue };
            let (gfid, attr) = (entry.gfid, entry.attr.as_ref().ok_or(Errno::ENOTCONN)?);
            let own = self.projects.on(gfid);
            let to = own.unwrap_or(project);
            if entry.kind == FileKind::Dir {
                self.found.projects.extend(own.map(|own| (own, (project, join(&frame.path, &entry.name)))));
                frame.add_subdir(entry);
            } else if from != to && !self.may_take(dir, entry, attr.nlink, (from, to))? {
                continue;
            }
            changes.push((gfid, from, to));
            large.extend((entry.kind == FileKind::File && attr.size > HEAD_BYTES_MIN).then_some(gfid));
        }
        self.set(changes)?;
        large.into_iter().try_for_each(|file| if_any(self.chunks(file, project)).map(drop))
    }

    /// A file with names in several projects stays in the innermost one that had it first.
    fn may_take(&self, dir: Gfid, entry: &DirEntry, links: u32, (from, to): (ProjectId, ProjectId)) -> Result<bool, Errno> {
        if links > 1 && !is_dissolving(self.projects, from) && !self.projects.ancestry(to).any(|above| above == from) {
            return Ok(false);
        }
        // A listing believes any pointer to a file, and a confined client can create one. A lookup checks it at the file's home.
        let look = || self.groups.namespace.look_for(self.caller, At { parent: dir, name: &entry.name });
        Ok(entry.gfid.bucket() == dir.bucket() || look()?.is_some_and(|named| named.attr.gfid == entry.gfid))
    }

    fn chunks(&mut self, file: Gfid, project: ProjectId) -> Result<(), Errno> {
        let head = self.groups.chunks.head(self.caller, file)?;
        // A chunk's name proves that it is this file's.
        let lookup = |chunk| (chunk, (Fop::Lookup { parent: Gfid::FAR, name: far_name(chunk, file) }, UNCACHED));
        let mut chunks = Vec::new();
        for answer in self.groups.router.send_each(self.caller, head.layout.extents.iter().flat_map(Extent::chunks).map(lookup).collect()) {
            chunks.extend(if_any(answer)?.and_then(|reply| reply.object()));
        }
        self.set_all(&chunks, project)
    }
}
