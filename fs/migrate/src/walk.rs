//! Walks the namespace of the old bricks, many directories at a time, and lays out each object in the new ones.

use crate::damage::Verifier;
use crate::findings::Findings;
use crate::format::{Format, LOST_AND_FOUND, SHARDS, SHARDS_ID, WORK, join, show};
use crate::layout::{Layout, NewDir};
use crate::migration::{Migration, Report, Role};
use crate::names::{Listing, Object};
use crate::protocol::{DEPTH_MAX, MESSAGE_BYTES, Query};
use crate::quotas::{DirIds, Quotas};
use crate::replicas::{Directory, Replica, Unusable, directory};
use crate::shards::Content;
use anyhow::{Context, Result, bail, ensure};
use brickraft_vocabulary::fop::{Gfid, NAME_BYTES_MAX};
use brickraft_vocabulary::project::ProjectId;
use bytes::Bytes;
use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use xxhash_rust::xxh3::xxh3_64;

/// Directories that are listed together.
const BATCH_MAX: usize = 1024;

/// A directory that is yet to be listed.
struct Pending {
    /// In the volume.
    path: Bytes,
    depth: usize,
    /// Where each brick has it.
    locations: Vec<(usize, Bytes)>,
    old: Directory,
    new: NewDir,
}

/// A brick that has a file, its inode there, and the number of its version.
type FileKey = (usize, u64, usize);

pub(crate) struct Walk<'a> {
    migration: &'a Migration<'a>,
    layout: Layout<'a>,
    stack: Vec<Pending>,
    /// Of the directory of shards.
    trusted_for_shards: Vec<usize>,
    /// The new IDs of files that may have more names, and how many of those are still to come.
    linked: HashMap<FileKey, (Gfid, u64)>,
    /// The bricks and inodes of directories that bricks have under different names.
    renamed: HashSet<(usize, u64)>,
    verifier: Verifier,
    findings: Findings,
    quotas: Quotas<'a>,
    report: Report,
}

impl<'a> Walk<'a> {
    pub(crate) fn run(migration: &'a Migration<'a>, mut layout: Layout<'a>, progress: &dyn Fn(&Report)) -> Result<Report> {
        migration.require_damage_marks()?;
        let plan = migration.plan;
        let has_root =
            |brick: &usize| plan.job.from == Format::Gluster || (plan.bricks[*brick].group, plan.bricks[*brick].role) == (0, Role::Data);
        let find = |path: &'static [u8]| -> Result<Vec<Replica>> {
            let queries = (0..plan.bricks.len()).filter(has_root).map(|brick| (0, brick, Query::Path(path.into())));
            Ok(migration.find(queries.collect())?.into_iter().map(|(_, replica)| replica).collect())
        };
        let trusted_for_shards = directory(plan, &find(SHARDS)?).map(|shards| shards.trusted).unwrap_or_default();
        let roots = find(b"")?;
        let mut old = directory(plan, &roots).context("no brick has a root directory")?;
        let (mut report, mut findings, mut quotas) = (Report::default(), Findings::default(), Quotas::new(migration));
        roots.iter().for_each(|root| findings.examine(plan, root, &mut report));
        quotas.convert(b"", Gfid::ROOT, DirIds { id: Gfid::ROOT, project: ProjectId::ROOT }, &mut old.attributes, &mut report);
        report.root = old.attributes.clone();
        let stack = vec![Pending { path: Bytes::new(), depth: 0, locations: locations(roots), old, new: layout.root() }];
        let mut walk = Self {
            migration,
            layout,
            stack,
            trusted_for_shards,
            linked: HashMap::new(),
            renamed: HashSet::new(),
            verifier: Verifier::default(),
            findings,
            quotas,
            report,
        };
        while !walk.stack.is_empty() {
            walk.list_some(progress)?;
        }
        walk.findings.refuse(plan.job.from, walk.layout.queue.is_dry_run())?;
        walk.layout.queue.flush()?;
        if let Some(((_, inode, _), _)) = walk.linked.iter().find(|(_, (_, missing))| *missing > 0 && plan.job.from == Format::Plain) {
            bail!(
                "inode {inode} has hard links outside the directory, which a brick cannot have (find MOUNT-POINT -xdev -inum {inode}); \
                 remove those, or replace them by copies"
            );
        }
        let queue = walk.layout.queue;
        Ok(Report { bytes_to_copy: queue.copied_bytes, space: queue.space, inodes: queue.inodes, ..walk.report })
    }

    fn list_some(&mut self, progress: &dyn Fn(&Report)) -> Result<()> {
        let (mut dirs, mut listing, mut bytes) = (Vec::new(), Listing::default(), 0);
        while let Some(dir) = self.stack.pop_if(|_| dirs.len() < BATCH_MAX && bytes < MESSAGE_BYTES) {
            bytes += dir.path.len();
            dir.locations.iter().for_each(|(brick, path)| listing.add(dirs.len(), *brick, path.clone()));
            dirs.push(dir);
        }
        while let Some(page) = Some(listing.next(self.migration)?).filter(|page| !page.is_empty()) {
            let mut names = Vec::new();
            for ((number, name), mut replicas) in page {
                let dir = &dirs[number];
                replicas.retain(|replica| dir.depth > 0 || !self.is_private(&name, replica));
                if !replicas.is_empty() {
                    names.push((dir, name, self.migration.objects(replicas, &dir.old.trusted)?));
                }
            }
            self.migration.complete(names.iter_mut().flat_map(|(_, _, objects)| objects).collect())?;
            self.verifier.verify(self.migration, names.iter_mut().flat_map(|(_, _, objects)| objects).collect())?;
            for (dir, name, objects) in names {
                let replicas = objects.iter().flat_map(|object| &object.replicas);
                replicas.for_each(|replica| self.findings.examine(self.migration.plan, replica, &mut self.report));
                self.visit(dir, &name, objects).with_context(|| show(&join(&dir.path, &name)))?;
                progress(&self.report);
                self.layout.queue.flush_if_full()?;
            }
        }
        // Only now, so that their entries neither inherit ACLs nor change the times.
        for dir in dirs {
            if dir.old.is_split {
                self.report.split_brain(format!("{}: the directory has its newest owner, mode and attributes", show(&dir.path)));
            } else if let Some(brick) = dir.old.chosen {
                let (path, brick) = (show(&dir.path), &self.migration.plan.bricks[brick]);
                self.report
                    .note(format!("check the permissions of {path}: the bricks disagree, and it gets the owner and mode on {brick}"));
            }
            self.layout.finish_dir(&dir.new, &dir.old.attributes)?;
        }
        Ok(())
    }

    /// Whether an entry of a brick's root is not part of the volume.
    fn is_private(&self, name: &[u8], Replica { node, .. }: &Replica) -> bool {
        let is_of_format = match self.migration.plan.job.from {
            Format::Plain => false,
            Format::Gluster if node.id == Some(SHARDS_ID) || name.starts_with(b".glusterfs-anonymous-inode-") => true,
            format => name == format.private_dir(),
        };
        is_of_format || (node.id.is_none() && node.is_dir() && [WORK, LOST_AND_FOUND].contains(&name))
    }

    /// The first of the objects gets the name: a directory before a file, and the newest file first.
    fn visit(&mut self, dir: &Pending, name: &Bytes, objects: Vec<Object>) -> Result<()> {
        let from = self.migration.plan.job.from;
        let is_reserved = [from.target().private_dir(), WORK].contains(&&name[..]) && (dir.depth == 0 || from == Format::Plain);
        ensure!(!is_reserved, "bricks reserve this name; if it is not part of another brick, rename it");
        ensure!(objects.iter().all(|object| !object.replicas.is_empty()), "its object is missing; run `brickraft volume check --repair`");
        self.report.deleted += u64::from(objects.is_empty());
        let (mut count, mut files) = (0, Vec::new());
        for mut object in objects {
            if object.is_dir {
                object.replicas.retain(|replica| !object.is_renamed || self.renamed.insert((replica.brick, replica.node.inode)));
                self.add_dir(dir, name, &mut count, object.replicas)?;
            } else {
                let contents = self.contents(&dir.path, name, &mut object)?.into_iter().enumerate();
                let names = object.replicas.iter().map(|replica| replica.node.names + u64::from(object.is_renamed)).max().unwrap_or(1);
                let keys = |version| object.replicas.iter().map(|replica| (replica.brick, replica.node.inode, version)).collect::<Vec<_>>();
                files.extend(contents.map(|(version, content)| (content, keys(version), names)));
            }
        }
        files.sort_by_key(|(content, ..)| Reverse(content.head.attributes.mtime));
        for (content, keys, names) in files {
            let name = self.free_name(dir, name, &mut count, content.head.holders[0].brick);
            self.add_file(dir, &name, &content, &keys, names)?;
        }
        Ok(())
    }

    /// The versions of a file. Reports why it has none, and its damaged copies.
    fn contents(&mut self, dir: &[u8], name: &[u8], file: &mut Object) -> Result<Vec<Content>> {
        let (plan, path) = (self.migration.plan, || show(&join(dir, name)));
        let on_damage = |copy: &Replica| self.report.note(format!("bit rot: {}: a good copy replaces {}", path(), copy.location(plan)));
        match self.migration.contents(file, &self.trusted_for_shards, on_damage)? {
            Ok(contents) => return Ok(contents),
            Err(Unusable::OnlyOnArbiter) => self.report.note(format!("left out: {}: only an arbiter has it, without data", path())),
            Err(Unusable::Damaged(copy)) => self.findings.add_damaged(&path(), &copy),
        }
        Ok(Vec::new())
    }

    /// `count` objects have already been given this name, or one that is derived from it.
    fn free_name(&mut self, dir: &Pending, name: &Bytes, count: &mut u64, brick: usize) -> Bytes {
        *count += 1;
        if *count == 1 {
            return name.clone();
        }
        let plan = self.migration.plan;
        let suffix = format!(".split-brain-{:08x}", xxh3_64(&[&plan.job.volume[..], &count.to_le_bytes(), name].concat()) as u32);
        let other = Bytes::from([&name[..name.len().min(NAME_BYTES_MAX - suffix.len())], suffix.as_bytes()].concat());
        let [path, other_path] = [name, &other].map(|name| show(&join(&dir.path, name)));
        self.report.split_brain(format!("{path}: the version on {} is kept as {other_path}", plan.bricks[brick]));
        other
    }

    fn add_dir(&mut self, parent: &Pending, name: &Bytes, count: &mut u64, replicas: Vec<Replica>) -> Result<()> {
        ensure!(parent.depth < DEPTH_MAX, "more than {DEPTH_MAX} levels of directories; move it up");
        let Some(mut old) = directory(self.migration.plan, &replicas) else {
            self.report.split_brain(format!(
                "{}: the directory is kept under the name that another brick has for it",
                show(&join(&parent.path, name))
            ));
            return Ok(());
        };
        let name = self.free_name(parent, name, count, replicas[0].brick);
        let (path, ids) = (join(&parent.path, &name), self.layout.dir_ids(&parent.new, &name));
        let ids = self.quotas.convert(&path, replicas[0].node.id.unwrap_or(ids.id), ids, &mut old.attributes, &mut self.report);
        let new = self.layout.add_dir(&parent.new, &name, ids, &old.attributes);
        self.stack.push(Pending { path, depth: parent.depth + 1, locations: locations(replicas), old, new });
        self.report.directories += 1;
        Ok(())
    }

    fn add_file(&mut self, dir: &Pending, name: &[u8], content: &Content, keys: &[FileKey], names: u64) -> Result<()> {
        let plan = self.migration.plan;
        let group = plan.bricks[keys[0].0].group;
        // A brick that has lost the handle shows up under some names only.
        let known = keys.iter().find(|key| self.linked.contains_key(key));
        let id = if let Some((id, missing)) = known.and_then(|key| self.linked.get_mut(key)) {
            *missing = missing.saturating_sub(1);
            self.report.hard_links += 1;
            *id
        } else {
            let id = self.layout.add_file(&dir.new, name, group, content)?;
            self.linked.extend(keys.iter().filter(|_| names > 1).map(|key| (*key, (id, names - 1))));
            let is_outdated =
                plan.bricks_of(group).any(|brick| plan.bricks[brick].role == Role::Data && !content.head.intact.contains(&brick));
            *(if content.shards.is_empty() { &mut self.report.outdated } else { &mut self.report.sharded }) += u64::from(is_outdated);
            self.report.files += 1;
            self.report.bytes += content.pieces().map(|(_, _, holders)| holders[0].node.disk_bytes).sum::<u64>();
            id
        };
        self.layout.add_name(&dir.new, name, (id, group), &content.head.attributes);
        self.layout.count_name(&dir.new, (id, group), names);
        Ok(())
    }
}

fn locations(replicas: Vec<Replica>) -> Vec<(usize, Bytes)> {
    replicas.into_iter().map(|replica| (replica.brick, replica.node.path)).collect()
}
