//! Bricks tell each other their features and the [`Limits`] of their file systems.
//!
//! Each stores the limits of all members, so they also hold while a member is down, and after a restart or a failover.

use super::transport::FORWARDING;
use crate::replica::guards::stripes::STRIPING;
use crate::replica::message::{Announcement, Message};
use crate::replica::recovery::orphans::ORPHAN_PAGES;
use crate::replica::{BrickId, Cx, Disk};
use crate::store::Limits;
use brickraft_engine::types::Time;
use std::collections::{BTreeMap, BTreeSet};

/// What a brick knows of the members' limits, its own included.
pub struct MemberLimits {
    known: BTreeMap<BrickId, Limits>,
    /// Members that have received this process's announcement.
    informed: BTreeSet<BrickId>,
    announced: Option<Time>,
}

impl MemberLimits {
    pub fn load(brick: BrickId, store: &mut dyn Disk) -> Self {
        let mut known = store.member_limits();
        known.extend(store.limits().map(|own| (brick, own)));
        Self { known, informed: BTreeSet::new(), announced: None }
    }

    /// What all members can hold, in sync or not.
    pub fn of_group(&self, cx: &Cx) -> Limits {
        cx.group.members.iter().filter_map(|brick| self.known.get(brick)).fold(Limits::NONE, |all, one| all.intersect(*one))
    }

    pub fn announce(&self, cx: &mut Cx, to: BrickId, wants_answer: bool) {
        let (limits, features) = (self.known.get(&cx.brick).copied(), FORWARDING | STRIPING | ORPHAN_PAGES);
        Message::Announcement(Announcement { wants_answer, limits, features }).send(cx, to);
    }

    /// The next process of that brick may be of another release.
    pub fn on_peer_down(&mut self, cx: &mut Cx, brick: BrickId) {
        cx.peers.entry(brick).or_default().features = 0;
        self.informed.remove(&brick);
    }

    /// Repeats the announcement to the members that have not answered.
    pub fn tick(&mut self, cx: &mut Cx) {
        if cx.group.epoch == 0 || self.announced.is_some_and(|at| cx.now.since(at) < cx.timing.hello) {
            return;
        }
        self.announced = Some(cx.now);
        cx.other_members().into_iter().filter(|brick| !self.informed.contains(brick)).for_each(|brick| self.announce(cx, brick, true));
    }

    pub fn on_announcement(&mut self, cx: &mut Cx, from: BrickId, Announcement { wants_answer, limits, features }: Announcement) {
        if from == cx.brick || !cx.group.members.contains(&from) {
            return;
        }
        cx.peers.entry(from).or_default().features = features;
        if wants_answer {
            self.announce(cx, from, false);
        } else {
            self.informed.insert(from);
        }
        if let Some(limits) = limits
            && self.known.insert(from, limits) != Some(limits)
        {
            self.known.retain(|brick, _| *brick == cx.brick || cx.group.members.contains(brick));
            cx.limits = self.of_group(cx);
            if let Err(e) = cx.store.set_member_limits(&self.known) {
                tracing::warn!(brick = cx.brick, error = %e, "cannot save the limits of the other bricks' file systems");
            }
        }
    }
}
