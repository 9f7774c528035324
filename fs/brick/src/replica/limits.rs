//! The limits of a group: the primary refuses what the file system of any member cannot hold, so that no brick falls behind for good.
//!
//! Each brick measures its own [`Limits`] when it is opened, and tells every other member. Each remembers all of them on its disk,
//! so they also hold while a member is down, and after a restart or a change of primary.
//!
//! Free space is no such limit. Operations that may need much of it go to the other bricks first ([`super::flight`]).

use super::chain::FORWARDING;
use super::stripes::STRIPING;
use super::types::{BrickId, PeerMsg};
use super::{Disk, ReplicaCore};
use crate::heal::XATTRS_BYTES_MAX;
use crate::store::{BrickStore, Limits, xattr_cost};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Limits travel as the payload of a `NeedConfig` with this epoch. Earlier releases ignore that message, whereas a new variant
/// would make them close the connection.
pub(super) const CARRIER_EPOCH: u64 = u64::MAX;
/// Linux cannot list more than 64 KiB of attribute names, and a heal must list them. The rest is for our own attributes.
const XATTR_NAMES_BYTES_MAX: u64 = 65_536 - 256;

/// The features of the brick follow it.
#[derive(Serialize, Deserialize)]
struct Announcement {
    wants_answer: bool,
    /// `None`: they could not be measured.
    limits: Option<Limits>,
}

/// What a brick knows of the members' limits, its own included.
pub(super) struct MemberLimits {
    known: BTreeMap<BrickId, Limits>,
    /// Members that have received this process's announcement.
    informed: BTreeSet<BrickId>,
    announced: Option<Time>,
}

impl MemberLimits {
    pub fn load(brick: BrickId, store: &mut impl BrickStore) -> Self {
        let mut known = store.member_limits();
        known.extend(store.limits().map(|own| (brick, own)));
        Self { known, informed: BTreeSet::new(), announced: None }
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// What all members can hold, in sync or not.
    pub(super) fn group_limits(&self) -> Limits {
        self.group.members.iter().filter_map(|brick| self.limits.known.get(brick)).fold(Limits::NONE, |all, one| all.intersect(*one))
    }

    pub(super) fn announce_limits(&mut self, to: BrickId, wants_answer: bool) {
        let announcement = Announcement { wants_answer, limits: self.limits.known.get(&self.brick).copied() };
        let payload = postcard::to_allocvec(&(announcement, FORWARDING | STRIPING)).unwrap_or_default();
        self.send_with(to, PeerMsg::NeedConfig { epoch: CARRIER_EPOCH }, payload.into());
    }

    /// The next process of that brick may be of another release.
    pub(super) fn forget_features(&mut self, brick: BrickId) {
        self.peers.entry(brick).or_default().features = 0;
        self.limits.informed.remove(&brick);
    }

    /// Repeats the announcement to the members that have not answered.
    pub(super) fn tick_limits(&mut self) {
        if self.group.epoch == 0 || self.limits.announced.is_some_and(|at| self.now.since(at) < self.timing.hello) {
            return;
        }
        self.limits.announced = Some(self.now);
        for brick in self.group.members.clone() {
            if brick != self.brick && !self.limits.informed.contains(&brick) {
                self.announce_limits(brick, true);
            }
        }
    }

    pub(super) fn on_limits(&mut self, from: BrickId, payload: &Bytes) {
        // A later release may append fields.
        let Ok((Announcement { wants_answer, limits }, rest)) = postcard::take_from_bytes(payload) else { return };
        if from == self.brick || !self.group.members.contains(&from) {
            return;
        }
        self.peers.entry(from).or_default().features = postcard::take_from_bytes(rest).map_or(0, |(features, _)| features);
        if wants_answer {
            self.announce_limits(from, false);
        } else {
            self.limits.informed.insert(from);
        }
        if let Some(limits) = limits
            && self.limits.known.insert(from, limits) != Some(limits)
        {
            self.limits.known.retain(|brick, _| *brick == self.brick || self.group.members.contains(brick));
            if let Err(e) = self.store.set_member_limits(&self.limits.known) {
                tracing::warn!(brick = self.brick, error = %e, "cannot save the limits of the other bricks' file systems");
            }
        }
    }

    /// Refuses a change that exceeds the group's limits, with the error of the file system that has the limit. Timestamps are
    /// clamped instead, as on a local file system. Writes are checked once their offset is known.
    pub(super) fn fit_to_limits(&mut self, fop: &mut Fop) -> Result<(), Errno> {
        let limits = self.group_limits();
        let within = |value: u64, limit: u64, error: Errno| if value <= limit { Ok(()) } else { Err(error) };
        if let Fop::Create { name, .. }
        | Fop::MkNod { name, .. }
        | Fop::MkDir { name, .. }
        | Fop::Symlink { name, .. }
        | Fop::Point { name, .. }
        | Fop::Link { name, .. }
        | Fop::Rename { new_name: name, .. } = fop
        {
            within(name.len() as u64, limits.name_bytes, Errno::ENAMETOOLONG)?;
        }
        match fop {
            Fop::Symlink { target, .. } => within(target.len() as u64, limits.symlink_bytes, Errno::ENAMETOOLONG),
            Fop::Link { gfid, .. } => match self.store.query(&Fop::GetAttr { gfid: *gfid }) {
                Ok(Reply::Attr(attr)) => within(u64::from(attr.nlink) + 1, limits.links, Errno::EMLINK),
                _ => Ok(()),
            },
            Fop::SetAttr { set, .. } => {
                // An invalid time stays as it is, for the store to refuse.
                for time in [&mut set.atime, &mut set.mtime].into_iter().flatten().filter(|time| time.nsec < 1_000_000_000) {
                    *time = limits.clamp_time(*time);
                }
                within(set.size.unwrap_or(0), limits.file_bytes, Errno::EFBIG)
            }
            Fop::Fallocate { mode, .. } if !limits.supports_fallocate(*mode) => Err(Errno::EOPNOTSUPP),
            Fop::Fallocate { offset, len, .. } => within(offset.saturating_add(*len), limits.file_bytes, Errno::EFBIG),
            Fop::SetXattr { gfid, name, value, .. } if !self.xattr_fits(&limits, *gfid, name, value) => Err(Errno::ENOSPC),
            _ => Ok(()),
        }
    }

    fn xattr_fits(&mut self, limits: &Limits, gfid: Gfid, name: &[u8], value: &[u8]) -> bool {
        // If they cannot be read, the operation itself finds out why.
        let Ok(present) = self.store.heal_xattrs(gfid) else { return true };
        let cost = xattr_cost(name, value.len());
        // What needs no more space than before is accepted also on a file that is over the limit.
        if present.iter().any(|(other, old)| other == name && cost <= xattr_cost(other, old.len())) {
            return true;
        }
        let others = || present.iter().filter(|(other, _)| other != name);
        let total = cost + others().map(|(other, value)| xattr_cost(other, value.len())).sum::<u64>();
        let names = others().map(|(other, _)| other.len()).chain([name.len()]).map(|bytes| bytes as u64 + 1).sum::<u64>();
        cost <= limits.xattr_bytes && total <= limits.xattrs_bytes.min(XATTRS_BYTES_MAX) && names <= XATTR_NAMES_BYTES_MAX
    }
}
