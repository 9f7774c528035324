//! Decides by GlusterFS's pending-heal marks which replicas of an object are right. Without marks all are, as on our own bricks.
//!
//! A replica is a *source* unless another one blames it. If all are blamed, that is a split brain, and each becomes a version of its own.

use crate::migration::{Plan, Role};
use crate::protocol::{Attributes, Node};
use rustix::fs::{FileType, Mode};

/// What a mark is about.
#[derive(Clone, Copy)]
enum Aspect {
    Data,
    Metadata,
    Entries,
}

/// An object on the brick with this number.
#[derive(Clone, Debug)]
pub(crate) struct Replica {
    pub brick: usize,
    pub node: Node,
}

impl Replica {
    fn has_mark(&self, name: &str, aspect: Aspect) -> bool {
        self.node.pending.iter().any(|(marked, pending)| marked == name && pending[aspect as usize])
    }

    fn blames(&self, plan: &Plan, other: &Self, aspect: Aspect) -> bool {
        self.has_mark(&plan.bricks[other.brick].client, aspect)
    }

    fn is_link_file(&self) -> bool {
        self.node.links_to_group && Mode::from_raw_mode(self.node.attributes.mode) == Mode::SVTX
    }
}

/// One state of a file, or of another object that is no directory.
#[derive(Clone, Debug)]
pub(crate) struct Version {
    pub attributes: Attributes,
    pub sharding: Option<(u64, u64)>,
    /// The replicas that have its data; at least one.
    pub holders: Vec<Replica>,
    /// The bricks of those that have its attributes too, and belong to no other version.
    pub intact: Vec<usize>,
}

fn sources<'r>(plan: &Plan, group: &'r [Replica], aspect: Aspect) -> Vec<&'r Replica> {
    group.iter().filter(|replica| !group.iter().any(|other| other.brick != replica.brick && other.blames(plan, replica, aspect))).collect()
}

fn version(holders: &[&Replica], metadata: &Replica, may_link: bool) -> Version {
    // Writes set the times too, but not on an arbiter.
    let Attributes { atime, mtime, .. } =
        holders.iter().find(|holder| holder.brick == metadata.brick).unwrap_or(&holders[0]).node.attributes;
    let mut attributes = Attributes { atime, mtime, ..metadata.node.attributes.clone() };
    let rebalancing = (Mode::SVTX | Mode::SGID).bits();
    if metadata.node.links_to_group && attributes.mode & rebalancing == rebalancing {
        attributes.mode &= !rebalancing;
    }
    let intact = holders
        .iter()
        .filter(|holder| may_link && holder.node.attributes.equals_apart_from_times(&attributes))
        .map(|holder| holder.brick)
        .collect();
    Version { attributes, sharding: metadata.node.sharding, holders: holders.iter().copied().cloned().collect(), intact }
}

/// The versions of a file that has these replicas in one group. A link file has none. `None`: only an arbiter has the file.
pub(crate) fn versions(plan: &Plan, group: &[Replica]) -> Option<Vec<Version>> {
    let metadata = sources(plan, group, Aspect::Metadata);
    if group.iter().all(Replica::is_link_file) || (!metadata.is_empty() && metadata.iter().all(|source| source.is_link_file())) {
        return Some(Vec::new());
    }
    let has_data =
        |replica: &&Replica| plan.bricks[replica.brick].role != Role::Arbiter || replica.node.attributes.kind() != FileType::RegularFile;
    let all: Vec<&Replica> = group.iter().filter(has_data).collect();
    let mut data: Vec<&Replica> = sources(plan, group, Aspect::Data).into_iter().filter(has_data).collect();
    if data.iter().any(|source| source.has_mark("dirty", Aspect::Data) || source.blames(plan, source, Aspect::Data)) {
        // A write was in flight. As GlusterFS does, take the largest, then the newest.
        data = data.into_iter().max_by_key(|source| (source.node.size, source.node.ctime)).into_iter().collect();
    }
    let is_data_split = data.is_empty() || data.iter().any(|source| source.node.size != data[0].node.size);
    let (first, data) = (*all.first()?, if data.is_empty() { &all } else { &data });
    let holds = |replica: &Replica| data.iter().any(|source| source.brick == replica.brick);
    let agree = all
        .iter()
        .all(|other| other.node.attributes.equals_apart_from_times(&first.node.attributes) && other.node.sharding == first.node.sharding);
    let metadata = if metadata.is_empty() && agree { &all } else { &metadata };
    let best = metadata.iter().copied().max_by_key(|source| (!source.is_link_file(), holds(source), source.node.ctime));
    Some(match best {
        Some(best) if !is_data_split => vec![version(data, best, true)],
        Some(best) => {
            data.iter().map(|own| version(&[own], if metadata.iter().any(|m| m.brick == own.brick) { own } else { best }, true)).collect()
        }
        None => all.iter().map(|own| version(&[if holds(own) { own } else { data[0] }], own, holds(own))).collect(),
    })
}

/// A directory, over all groups.
pub(crate) struct Directory {
    pub attributes: Attributes,
    /// The bricks whose names count. A name that only others have was deleted.
    pub trusted: Vec<usize>,
    /// Replicas blame each other for different attributes, so the newest were taken.
    pub is_split: bool,
}

/// `replicas` are in the order of their bricks. `None` if there are none.
pub(crate) fn directory(plan: &Plan, replicas: &[Replica]) -> Option<Directory> {
    let (mut trusted, mut candidates, mut is_split) = (Vec::new(), Vec::new(), false);
    for group in replicas.chunk_by(|a, b| plan.bricks[a.brick].group == plan.bricks[b.brick].group) {
        let entries = sources(plan, group, Aspect::Entries);
        let merges = entries.is_empty() || group.iter().any(|replica| replica.blames(plan, replica, Aspect::Entries));
        trusted.extend(if merges { group.iter().collect() } else { entries });
        let metadata = sources(plan, group, Aspect::Metadata);
        is_split |=
            metadata.is_empty() && !group.iter().all(|other| other.node.attributes.equals_apart_from_times(&group[0].node.attributes));
        candidates.extend(if metadata.is_empty() { group.iter().collect() } else { metadata });
    }
    let best = candidates.iter().max_by_key(|replica| (replica.node.is_metadata_home, replica.node.ctime))?;
    let is_current = |replica: &Replica| trusted.iter().any(|other| other.brick == replica.brick);
    // GlusterFS shows the latest time of any group.
    let (_, mtime) = candidates.iter().map(|replica| (is_current(replica), replica.node.attributes.mtime)).max()?;
    let attributes = Attributes { mtime, ..best.node.attributes.clone() };
    Some(Directory { attributes, trusted: trusted.iter().map(|replica| replica.brick).collect(), is_split })
}
