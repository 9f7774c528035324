//! Decides by GlusterFS's pending-heal marks which replicas of an object are right. Without marks all are, as on our own bricks.
//!
//! A replica is a *source* unless another one blames it. If all are blamed, that is a split brain, and each becomes a version of its own.
//! A damaged replica is no source of data, but its blame counts.

use crate::format::show;
use crate::migration::{Plan, Role};
use crate::protocol::{Attributes, DAMAGED, IN_LAYOUT, Node};
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use bytes::Bytes;
use rustix::fs::{FileType, Mode};
use std::cmp::Reverse;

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

    pub(crate) fn is_damaged(&self) -> bool {
        self.has_mark(DAMAGED, Aspect::Data)
    }

    /// `HOST:/PATH`, for messages.
    pub(crate) fn location(&self, plan: &Plan) -> String {
        format!("{}{}", plan.bricks[self.brick], show(&self.node.path))
    }

    /// The mode, the owner, and the access and default ACLs.
    fn permissions(&self) -> (u32, (u32, u32), [Option<&Bytes>; 2]) {
        let Attributes { mode, owner, xattrs, .. } = &self.node.attributes;
        (*mode, *owner, [XATTR_ACCESS, XATTR_DEFAULT].map(|acl| xattrs.iter().find(|(name, _)| name == acl).map(|(_, value)| value)))
    }

    /// Decides between equally new replicas. Without its ACL, an object would give the rights of the mask to its group.
    fn strictness(&self) -> impl Ord {
        let (mode, _, [access, _]) = self.permissions();
        (access.is_some(), Reverse(mode.count_ones()))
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

/// Why a file has no data to convert.
pub(crate) enum Unusable {
    OnlyOnArbiter,
    /// No good copy is known to be as new as the damaged one at this location.
    Damaged(String),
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

/// The versions of a file that has these replicas in one group. A link file has none.
pub(crate) fn versions(plan: &Plan, group: &[Replica]) -> Result<Vec<Version>, Unusable> {
    let metadata = sources(plan, group, Aspect::Metadata);
    if group.iter().all(Replica::is_link_file) || (!metadata.is_empty() && metadata.iter().all(|source| source.is_link_file())) {
        return Ok(Vec::new());
    }
    let has_data =
        |replica: &&Replica| plan.bricks[replica.brick].role != Role::Arbiter || replica.node.attributes.kind() != FileType::RegularFile;
    let all: Vec<&Replica> = group.iter().filter(has_data).collect();
    let mut data: Vec<&Replica> = sources(plan, group, Aspect::Data).into_iter().filter(has_data).collect();
    let is_dirty = data.iter().any(|source| source.has_mark("dirty", Aspect::Data) || source.blames(plan, source, Aspect::Data));
    let damaged = data.iter().chain(&all).copied().find(|replica| replica.is_damaged());
    data.retain(|source| !source.is_damaged());
    if let Some(damaged) = damaged.filter(|_| data.is_empty()) {
        return Err(Unusable::Damaged(damaged.location(plan)));
    }
    if is_dirty {
        // A write was in flight. As GlusterFS does, take the largest, then the newest.
        data = data.into_iter().max_by_key(|source| (source.node.size, source.node.ctime)).into_iter().collect();
    }
    let is_data_split = data.is_empty() || data.iter().any(|source| source.node.size != data[0].node.size);
    let (first, data) = (*all.first().ok_or(Unusable::OnlyOnArbiter)?, if data.is_empty() { &all } else { &data });
    let holds = |replica: &Replica| data.iter().any(|source| source.brick == replica.brick);
    let agree = all
        .iter()
        .all(|other| other.node.attributes.equals_apart_from_times(&first.node.attributes) && other.node.sharding == first.node.sharding);
    let metadata = if metadata.is_empty() && agree { &all } else { &metadata };
    let best =
        metadata.iter().copied().max_by_key(|source| (!source.is_link_file(), holds(source), source.node.ctime, source.strictness()));
    Ok(match best {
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
    /// The brick whose owner and mode were taken, if others have different permissions and no mark decides.
    pub chosen: Option<usize>,
}

/// Keeps the preferred candidates, if there are any.
fn prefer(candidates: &mut Vec<&Replica>, is_preferred: impl Fn(&Replica) -> bool) {
    if candidates.iter().any(|replica| is_preferred(replica)) {
        candidates.retain(|replica| is_preferred(replica));
    }
}

/// A directory's attributes, from the replicas that nobody blames, and [`Directory::chosen`].
///
/// DHT changes a directory in its metadata home first, and gives it one at the latest when it is changed in several groups. So without a
/// home, the oldest group has the original. The root is different: DHT takes the newest owner and mode, and shows the extended
/// attributes of all groups together, because it never copies them to a group that is added.
fn directory_attributes(plan: &Plan, mut candidates: Vec<&Replica>) -> Option<(Attributes, Option<usize>)> {
    let is_root = candidates.first()?.node.path.is_empty();
    let group = |replica: &Replica| plan.bricks[replica.brick].group;
    let unblamed = candidates.clone();
    prefer(&mut candidates, |replica| replica.node.is_metadata_home && !is_root);
    prefer(&mut candidates, |replica| replica.has_mark(IN_LAYOUT, Aspect::Metadata));
    let eligible = candidates.iter().copied().filter(|replica| is_root || group(replica) == group(candidates[0]));
    let best = eligible.max_by_key(|replica| (replica.node.ctime, Reverse(group(replica)), replica.strictness()))?;
    let mut attributes = best.node.attributes.clone();
    let older = unblamed.iter().filter(|replica| is_root && group(replica) < group(best));
    attributes.xattrs.extend(older.flat_map(|replica| replica.node.attributes.xattrs.iter().cloned()));
    // The sort is stable, so the values of the best replica stay.
    attributes.xattrs.sort_by(|a, b| a.0.cmp(&b.0));
    attributes.xattrs.dedup_by(|a, b| a.0 == b.0);
    Some((attributes, candidates.iter().any(|other| other.permissions() != best.permissions()).then_some(best.brick)))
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
    let is_current = |replica: &Replica| trusted.iter().any(|other| other.brick == replica.brick);
    // GlusterFS shows the latest time of any group.
    let (_, mtime) = candidates.iter().map(|replica| (is_current(replica), replica.node.attributes.mtime)).max()?;
    let (attributes, chosen) = directory_attributes(plan, candidates)?;
    let attributes = Attributes { mtime, ..attributes };
    Some(Directory { attributes, trusted: trusted.iter().map(|replica| replica.brick).collect(), is_split, chosen })
}
