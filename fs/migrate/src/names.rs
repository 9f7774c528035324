//! Merges the listings of all bricks, and finds the objects behind each name.

use crate::format::{Format, show, split};
use crate::migration::{Migration, Role};
use crate::parallel::in_parallel;
use crate::protocol::{Node, Page, Query, Request};
use crate::replicas::Replica;
use anyhow::{Result, ensure};
use brickraft_vocabulary::fop::{FileKind, Gfid};
use brickraft_vocabulary::pointer::{POINTER_ID, Pointer};
use bytes::Bytes;
use std::collections::BTreeMap;

/// A brick is asked for its next page when fewer of its entries are left.
const LOW_WATER: usize = if cfg!(test) { 2 } else { 4096 };

/// The number of a directory, and a name in it.
pub(crate) type Position = (usize, Bytes);

fn position((dir, node): &(usize, Node)) -> Position {
    (*dir, node.path.slice_ref(split(&node.path).1))
}

/// One brick's part of a [`Listing`].
#[derive(Default)]
struct Stream {
    /// The directories that it has not listed to their ends.
    dirs: Vec<(usize, Bytes)>,
    last: Position,
    entries: Vec<(usize, Node)>,
}

/// A listing of many directories on all bricks.
#[derive(Default)]
pub(crate) struct Listing(BTreeMap<usize, Stream>);

impl Listing {
    /// Directory `number` is at `path` on `brick`. Numbers must ascend.
    pub(crate) fn add(&mut self, number: usize, brick: usize, path: Bytes) {
        self.0.entry(brick).or_default().dirs.push((number, path));
    }

    /// The next names, each with what all bricks have under it. Empty at the end.
    pub(crate) fn next(&mut self, migration: &Migration<'_>) -> Result<BTreeMap<Position, Vec<Replica>>> {
        let hungry = self.0.iter_mut().filter(|(_, stream)| !stream.dirs.is_empty() && stream.entries.len() < LOW_WATER);
        in_parallel(hungry, |(brick, stream)| {
            let page: Page = migration.call(*brick, &Request::List { dirs: stream.dirs.clone(), after: stream.last.1.clone() })?;
            stream.last = page.entries.last().map(position).unwrap_or_default();
            stream.dirs.retain(|(number, _)| !page.is_last && *number >= stream.last.0);
            stream.entries.extend(page.entries);
            Ok(())
        })?;
        // Up to here, every brick has told all that it has.
        let complete = self.0.values().filter(|stream| !stream.dirs.is_empty()).map(|stream| stream.last.clone()).min();
        let mut names = BTreeMap::<_, Vec<_>>::new();
        for (&brick, stream) in &mut self.0 {
            let count = stream.entries.partition_point(|entry| complete.as_ref().is_none_or(|complete| position(entry) <= *complete));
            stream
                .entries
                .drain(..count)
                .for_each(|entry| names.entry(position(&entry)).or_default().push(Replica { brick, node: entry.1 }));
        }
        Ok(names)
    }
}

/// What a name stands for. Where bricks disagree, it stands for several objects.
pub(crate) struct Object {
    pub id: Option<Gfid>,
    pub is_dir: bool,
    /// `None` for GlusterFS's directories, which are in all groups.
    group: Option<usize>,
    /// In the order of their bricks.
    pub replicas: Vec<Replica>,
    /// A brick has it under another name, by which the walk may reach it too.
    pub is_renamed: bool,
}

impl Migration<'_> {
    /// Sorts what the bricks have under one name into objects, and leaves out those that no `trusted` brick has.
    pub(crate) fn objects(&self, replicas: Vec<Replica>, trusted: &[usize]) -> Result<Vec<Object>> {
        let (mut objects, from) = (Vec::<(Object, bool)>::new(), self.plan.job.from);
        for replica in replicas {
            let Replica { brick, node } = &replica;
            let pointer = Pointer::parse(&node.attributes.link_target).filter(|_| node.attributes.owner == (POINTER_ID, POINTER_ID));
            ensure!(
                pointer.is_none() || from == Format::Brickraft,
                "{} points into another brick of a former volume; remove it",
                show(&node.path)
            );
            let (id, is_dir, group) = match pointer {
                Some(Pointer { to, kind }) => (Some(to), kind == FileKind::Dir, Some(self.plan.group_of(to))),
                None => (node.id, node.is_dir(), (!node.is_dir() || from != Format::Gluster).then_some(self.plan.bricks[*brick].group)),
            };
            // Files without an ID were put on a brick by hand, and are not known to be equal.
            let same = objects.iter().position(|(o, _)| (o.id, o.is_dir, o.group) == (id, is_dir, group) && (id.is_some() || is_dir));
            if same.is_none() {
                objects.push((Object { id, is_dir, group, replicas: Vec::new(), is_renamed: false }, false));
            }
            let at = same.unwrap_or(objects.len() - 1);
            objects[at].1 |= trusted.contains(brick);
            objects[at].0.replicas.extend(pointer.is_none().then_some(replica));
        }
        Ok(objects.into_iter().filter_map(|(object, is_trusted)| is_trusted.then_some(object)).collect())
    }

    /// Looks up missing replicas by their IDs. A brick that missed a rename may still have the only right data.
    pub(crate) fn complete(&self, mut objects: Vec<&mut Object>) -> Result<()> {
        let is_gluster = self.plan.job.from == Format::Gluster;
        let mut queries = Vec::new();
        for (number, object) in objects.iter().enumerate() {
            let Some(id) = object.id else { continue };
            let bricks = object.group.map_or(0..self.plan.bricks.len(), |group| self.plan.bricks_of(group));
            let bricks = bricks.filter(|brick| is_gluster || self.plan.bricks[*brick].role == Role::Data);
            let missing = bricks.filter(|brick| object.replicas.iter().all(|replica| replica.brick != *brick));
            queries.extend(missing.map(|brick| (number, brick, if object.is_dir { Query::Dir(id) } else { Query::File(id) })));
        }
        for (number, replica) in self.find(queries)? {
            let object = &mut objects[number];
            object.is_renamed = is_gluster;
            object.replicas.insert(object.replicas.partition_point(|other| other.brick < replica.brick), replica);
        }
        Ok(())
    }
}
