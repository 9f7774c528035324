//! Walks a tree and gives each object the label of the nearest project above it, while the volume is in use.
//!
//! A directory is labelled before it is listed, so what is created meanwhile inherits the right label. A rename can hide an object from one
//! walk, so the caller repeats until a walk changes nothing. Labels of projects that are newer than the walk are left alone.

use super::Distribute;
use super::pointers::At;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::project::{PATH_BYTES_MAX, Phase, ProjectId, ProjectOp, Projects};
use brickraft_vocabulary::stripe::{Extent, HEAD_BYTES_MIN};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;

/// What one walk has found.
#[derive(Clone, Debug, Default)]
pub struct Walked {
    /// How many labels were wrong.
    pub changed: u64,
    /// The projects below the top, each with its parent and its path.
    pub projects: BTreeMap<ProjectId, (ProjectId, String)>,
}

struct Walk<'a, V> {
    groups: &'a Distribute<V>,
    caller: &'a Caller,
    projects: &'a Projects,
    /// Directories to list, each with its project and its path.
    pending: Vec<(Gfid, ProjectId, String)>,
    /// The last object that was relabelled in each group.
    unsynced: BTreeMap<usize, Gfid>,
    found: Walked,
}

impl<V: Translator> Distribute<V> {
    /// One walk from the directory of the project `top`. Its changes are durable when it returns.
    pub(crate) fn relabel(&self, projects: &Projects, top: ProjectId, go_on: &dyn Fn() -> bool) -> Result<Walked, Errno> {
        let caller = &Caller::process();
        let (dir, path) = projects.get(top).map_or((Gfid::ROOT, ""), |top| (top.dir, top.path.trim_end_matches('/')));
        let project = projects.ancestry(top).find(|id| !is_dissolving(projects, *id)).unwrap_or_default();
        let pending = vec![(dir, project, path.to_owned())];
        let mut walk = Walk { groups: self, caller, projects, pending, unsynced: BTreeMap::new(), found: Walked::default() };
        walk.set_all(&[dir], project)?;
        while let Some((dir, project, path)) = walk.pending.pop() {
            for page in pages_as(self, caller, dir, true) {
                go_on().then_some(()).ok_or(Errno::EINTR)?;
                let Some(entries) = if_any(page)? else { break };
                walk.page(dir, project, &path, &entries)?;
            }
        }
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

impl<V: Translator> Walk<'_, V> {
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

    fn page(&mut self, dir: Gfid, project: ProjectId, path: &str, entries: &[DirEntry]) -> Result<(), Errno> {
        let (mut changes, mut large) = (Vec::new(), Vec::new());
        for (entry, label) in entries.iter().zip(self.labels(entries.iter().map(|entry| entry.gfid))?) {
            let Some(from) = label else { continue };
            let (gfid, attr) = (entry.gfid, entry.attr.as_ref().ok_or(Errno::ENOTCONN)?);
            let own = self.projects.on(gfid);
            let to = own.unwrap_or(project);
            if entry.kind == FileKind::Dir {
                let name = String::from_utf8_lossy(&entry.name).replace(char::is_control, "\u{fffd}");
                let path = if path.len() > PATH_BYTES_MAX { path.to_owned() } else { format!("{path}/{name}") };
                self.found.projects.extend(own.map(|own| (own, (project, path.clone()))));
                self.pending.push((gfid, to, path));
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
