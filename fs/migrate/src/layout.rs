//! Lays out objects in the new format. Every file stays in its replica group.
//!
//! With us, a file's bucket decides its group, so it gets a bucket of the group that it is in. If that is not its directory's bucket,
//! its name is a pointer. GlusterFS finds a file in any group, provided that the directory's layout is not marked as balanced.

use crate::format::{COPIES, DHT_LAYOUT, FAR, Format, NEW, TIMES, VOLUME_ID, join};
use crate::migration::{Plan, Role};
use crate::parent_links::{self, File, ParentLinks};
use crate::protocol::{Attributes, Op, Xattrs};
use crate::queue::Queue;
use crate::quotas::DirIds;
use crate::shards::Content;
use anyhow::Result;
use brickraft_brick::store::{XATTR_CHECKSUMS, XATTR_SUM};
use brickraft_vocabulary::fop::{Bucket, Gfid};
use brickraft_vocabulary::pointer::{POINTER_ID, Pointer, far_name};
use brickraft_vocabulary::project::{ProjectId, XATTR_LABEL};
use bytes::Bytes;
use rustix::fs::FileType;
use xxhash_rust::xxh3::xxh3_128;

/// A commit hash that is not the volume's, so that `cluster.lookup-optimize` does not apply. The volume's is 0, 1, or made of a time.
const UNBALANCED: u32 = 2;

/// A directory of the new bricks.
pub(crate) struct NewDir {
    id: Gfid,
    project: ProjectId,
    path: Bytes,
}

pub(crate) struct Layout<'a> {
    pub plan: &'a Plan,
    pub queue: Queue<'a>,
    /// Present if the new bricks need them.
    pub parent_links: Option<ParentLinks>,
}

/// The extended attributes that the new format needs on an object of `brick`.
pub(crate) fn tags(plan: &Plan, brick: usize, id: Gfid, attributes: &Attributes) -> Xattrs {
    let (format, is_dir) = (plan.job.from.target(), attributes.kind() == FileType::Directory);
    let mut tags = vec![(format.id_xattr(), id.0.to_vec())];
    if format == Format::Gluster {
        let times =
            [attributes.mtime, attributes.mtime, attributes.atime].map(|(seconds, nanos)| [seconds, nanos.into()].map(i64::to_be_bytes));
        tags.push((TIMES, [&[1][..], &[0; 8], times.as_flattened().as_flattened()].concat()));
        let (first, last) = plan.buckets_of(plan.bricks[brick].group).into_inner();
        let layout = [UNBALANCED, 0, u32::from(first) << 16, u32::from(last) << 16 | 0xffff];
        tags.extend(is_dir.then(|| (DHT_LAYOUT, layout.map(u32::to_be_bytes).concat())));
        tags.extend((id == Gfid::ROOT).then(|| (VOLUME_ID, plan.job.gluster_volume.to_vec())));
    } else if plan.job.from == Format::Plain {
        // In a former brick, a directory's signature covers the former IDs, and a file may have been changed without removing its own.
        tags.extend([XATTR_SUM, XATTR_CHECKSUMS].map(|name| (name.as_bytes(), Vec::new())));
    }
    tags.into_iter().map(|(name, value)| (name.into(), value.into())).collect()
}

fn symlink(link_target: Bytes) -> Attributes {
    Attributes { mode: FileType::Symlink.as_raw_mode() | 0o777, link_target, ..Attributes::default() }
}

impl Layout<'_> {
    fn format(&self) -> Format {
        self.plan.job.from.target()
    }

    fn is_in_place(&self) -> bool {
        self.plan.job.from == Format::Plain
    }

    /// The same in every attempt.
    fn new_id(&self, parent: Gfid, name: &[u8]) -> Gfid {
        Gfid(xxh3_128(&[&self.plan.job.volume[..], &[self.plan.job.from as u8], &parent.0, name].concat()).to_be_bytes())
    }

    fn handle(&self, id: Gfid, is_dir: bool) -> Bytes {
        join(NEW, &self.format().handle(id, is_dir))
    }

    fn bricks_of(&self, group: usize) -> Vec<usize> {
        self.plan.bricks_of(group).filter(|brick| self.format() == Format::Gluster || self.plan.bricks[*brick].role == Role::Data).collect()
    }

    fn bricks_of_dir(&self, id: Gfid) -> Vec<usize> {
        if self.format() == Format::Gluster { (0..self.plan.bricks.len()).collect() } else { self.bricks_of(self.plan.group_of(id)) }
    }

    fn needs_pointer(&self, dir: &NewDir, id: Gfid) -> bool {
        self.format() == Format::Brickraft && self.plan.groups() > 1 && id.bucket() != dir.id.bucket()
    }

    pub(crate) fn root(&mut self) -> NewDir {
        if self.format() == Format::Gluster {
            for brick in self.bricks_of_dir(Gfid::ROOT) {
                self.queue.push(brick, &self.handle(Gfid::ROOT, true), Op::Create(symlink("../../..".into()), 0));
            }
        }
        NewDir { id: Gfid::ROOT, project: ProjectId::ROOT, path: if self.is_in_place() { Bytes::new() } else { NEW.into() } }
    }

    fn tag(&self, brick: usize, id: Gfid, project: ProjectId, attributes: &Attributes) -> Op {
        let mut tags = tags(self.plan, brick, id, attributes);
        tags.extend((project != ProjectId::ROOT).then(|| (XATTR_LABEL.into(), project.label())));
        Op::Tag(tags)
    }

    /// Those of a new directory that has no quota of its own.
    pub(crate) fn dir_ids(&self, parent: &NewDir, name: &[u8]) -> DirIds {
        DirIds { id: self.new_id(parent.id, name), project: parent.project }
    }

    pub(crate) fn add_dir(&mut self, parent: &NewDir, name: &[u8], DirIds { id, project }: DirIds, attributes: &Attributes) -> NewDir {
        let (path, place) = if self.needs_pointer(parent, id) {
            self.add_pointer(parent, name, id, attributes);
            let name = far_name(id, parent.id);
            (join(&join(NEW, FAR), &name), self.format().place(Gfid::FAR, &name))
        } else {
            (join(&parent.path, name), self.format().place(parent.id, name))
        };
        for brick in self.bricks_of_dir(id) {
            if !self.is_in_place() {
                self.queue.push(brick, &path, Op::Create(Attributes { mode: attributes.mode, ..Attributes::default() }, 0));
            }
            self.queue.push(brick, &path, self.tag(brick, id, project, attributes));
            self.queue.push(brick, &self.handle(id, true), Op::Create(symlink(place.clone()), 0));
        }
        NewDir { id, project, path }
    }

    /// All its entries were added. The root gets its attributes at the switch.
    pub(crate) fn finish_dir(&mut self, dir: &NewDir, attributes: &Attributes) -> Result<()> {
        for (file, count) in self.parent_links.as_mut().map(|links| links.take(dir.id)).unwrap_or_default() {
            self.set_parent_links(dir, file, count);
            self.queue.flush_if_full()?;
        }
        if dir.id != Gfid::ROOT && !self.is_in_place() {
            self.bricks_of_dir(dir.id)
                .into_iter()
                .for_each(|brick| self.queue.push(brick, &dir.path, Op::SetAttributes(attributes.clone())));
        }
        self.queue.flush_if_full()
    }

    /// Counts a name that [`Self::add_name`] has added, of a file that has `names` in all.
    pub(crate) fn count_name(&mut self, dir: &NewDir, file: File, names: u64) {
        match &mut self.parent_links {
            Some(links) if names > 1 => links.add(dir.id, file),
            Some(_) => self.set_parent_links(dir, file, 1),
            None => {}
        }
    }

    fn set_parent_links(&mut self, dir: &NewDir, (id, group): File, count: u32) {
        let handle = self.handle(id, false);
        self.bricks_of(group).into_iter().for_each(|brick| self.queue.push(brick, &handle, parent_links::tag(dir.id, count)));
    }

    /// Gives a file its ID and its handles. `name` is its first name, which [`Self::add_name`] adds like any other.
    pub(crate) fn add_file(&mut self, dir: &NewDir, name: &[u8], group: usize, content: &Content) -> Result<Gfid> {
        let (buckets, Bucket(of_dir)) = (self.plan.buckets_of(group), dir.id.bucket());
        // In GlusterFS too: the handles of a directory's files then share one directory of the index.
        let bucket = if buckets.contains(&of_dir) { of_dir } else { buckets.start() + (usize::from(of_dir) % buckets.len()) as u16 };
        let id = self.new_id(dir.id, name).moved_to(Bucket(bucket));
        let (handle, attributes) = (self.handle(id, false), &content.head.attributes);
        for brick in self.bricks_of(group) {
            if let Some(own) = content.head.holders.iter().find(|holder| holder.brick == brick && content.head.intact.contains(&brick)) {
                self.queue.push(brick, &handle, Op::LinkFrom(own.node.path.clone()));
                if self.plan.job.from == Format::Gluster {
                    self.queue.push(brick, &handle, Op::SetTimes(attributes.atime, attributes.mtime));
                }
            } else {
                if self.plan.bricks[brick].role == Role::Arbiter {
                    self.queue.push(brick, &handle, Op::Create(attributes.clone(), 0));
                } else {
                    let (seconds, nanos) = attributes.mtime;
                    self.queue.copy(
                        brick,
                        &handle,
                        content,
                        join(COPIES, format!("{id}-{}-{seconds}.{nanos}", content.size).as_bytes()),
                    )?;
                }
                self.queue.push(brick, &handle, Op::SetAttributes(attributes.clone()));
            }
            self.queue.push(brick, &handle, self.tag(brick, id, dir.project, attributes));
        }
        Ok(id)
    }

    pub(crate) fn add_name(&mut self, dir: &NewDir, name: &[u8], (id, group): (Gfid, usize), attributes: &Attributes) {
        if self.is_in_place() {
            return;
        }
        let path = match self.needs_pointer(dir, id) {
            true => join(&join(NEW, FAR), &far_name(id, self.add_pointer(dir, name, id, attributes))),
            false => join(&dir.path, name),
        };
        let handle = self.handle(id, false);
        self.bricks_of(group).into_iter().for_each(|brick| self.queue.push(brick, &path, Op::LinkFrom(handle.clone())));
    }

    /// Returns the pointer's own ID.
    fn add_pointer(&mut self, dir: &NewDir, name: &[u8], to: Gfid, object: &Attributes) -> Gfid {
        let id = self.new_id(dir.id, &join(name, b"pointer")).moved_to(dir.id.bucket());
        let pointer = symlink(Pointer { to, kind: object.kind().into() }.text().into());
        let pointer = Attributes { owner: (POINTER_ID, POINTER_ID), atime: object.atime, mtime: object.mtime, ..pointer };
        let handle = self.handle(id, false);
        for brick in self.bricks_of_dir(dir.id) {
            for op in [Op::Create(pointer.clone(), 0), Op::SetAttributes(pointer.clone()), Op::Tag(tags(self.plan, brick, id, &pointer))] {
                self.queue.push(brick, &handle, op);
            }
            self.queue.push(brick, &join(&dir.path, name), Op::LinkFrom(handle.clone()));
        }
        id
    }
}
