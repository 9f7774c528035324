//! What an operator asks.

use super::join::Stage;
use super::types::{AdminRequest, BrickId, GroupInfo, HealInfo, PeerMsg, ReplicaOutput};
use super::{Disk, ReplicaCore, Role};

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn on_admin(&mut self, id: u64, request: AdminRequest) {
        match request {
            AdminRequest::Info => {}
            AdminRequest::Mend(gfid) => self.note_rotten(gfid),
            AdminRequest::Scrub => self.begin_scrub(None),
            AdminRequest::Heal => {
                self.p.unhealed.values_mut().for_each(|u| u.again = self.now);
                for brick in self.group.members.clone() {
                    if brick != self.brick {
                        self.send(brick, PeerMsg::Config(self.group.clone()));
                    }
                }
            }
            AdminRequest::HealFull => {
                // Of bricks out of sync: the next heal compares everything. Of those in sync: a scrub does.
                self.p.heal_full = self.group.members.len() > self.group.in_sync.len();
                self.begin_scrub(None);
            }
        }
        let mut info = self.info();
        for heal in info.heals.iter_mut().filter(|h| h.entries > 0) {
            heal.files = self.list_missed(heal.brick);
        }
        self.out.push_back(ReplicaOutput::Admin { id, info });
    }

    /// How things stand.
    #[must_use]
    pub fn info(&self) -> GroupInfo {
        let role = match self.role {
            _ if self.wiped => "wiped",
            Role::Outsider => "outsider",
            Role::Secondary => "secondary",
            Role::Primary if self.p.serving => "primary",
            Role::Primary => "taking over",
        };
        let mut config = self.group.clone();
        // A new group's bricks are equal as far as they are empty; in sync is what has run.
        config.in_sync.retain(|b| self.group.incarnations.get(b).is_none_or(|&i| i != 0));
        GroupInfo {
            brick: self.brick,
            role: role.to_owned(),
            config,
            in_flight: self.p.flights.len() as u64,
            dirty_buckets: self.store.dirty().len() as u64,
            heals: self.heal_infos(),
            damage: self.set_aside.iter().chain(&self.damage).cloned().collect(),
            away: self.peers.iter().filter(|(_, p)| p.down || p.dead).map(|(b, _)| *b).collect(),
            rotten: self.patrol.rotten() as u64,
        }
    }

    /// Of a primary: how many objects are to be healed on each brick that is out of sync.
    #[must_use]
    pub fn entries_left(&self) -> Vec<(BrickId, u64)> {
        self.heal_infos().into_iter().filter(|h| h.entries > 0).map(|h| (h.brick, h.entries)).collect()
    }

    /// How many files mounts have open, each as often as it is. A primary knows.
    #[must_use]
    pub fn opens(&self) -> u64 {
        self.sessions.opens()
    }

    /// The sessions of which another primary has sent changes within that time.
    pub fn writers(&self, within: std::time::Duration) -> impl Iterator<Item = u64> {
        self.sessions.changes().filter(move |(_, at)| self.now.since(*at) < within).map(|(session, _)| session)
    }

    fn heal_infos(&self) -> Vec<HealInfo> {
        let mut infos = Vec::new();
        if self.role != Role::Primary {
            return infos;
        }
        infos.extend(self.p.scrub.as_ref().map(|s| s.info(self.now)));
        for &brick in self.group.members.iter().filter(|b| !self.group.in_sync.contains(b)) {
            let (waits, left) = self.p.unhealed.get(&brick).map_or(("waiting", 0), |u| (u.what.as_str(), u.count));
            let waits =
                if self.lacks_changes_of(brick) { "cannot start: it has changes that the primary lacks (volume recover)" } else { waits };
            let mut info = HealInfo { brick, state: waits.to_owned(), buckets_left: left, ..HealInfo::default() };
            if let Some(j) = self.p.join.as_ref().filter(|j| j.brick == brick) {
                let progress = j.progress(self.now);
                let state = match j.stage {
                    Stage::Bulk => "bulk",
                    Stage::CatchUp => "catching up",
                    Stage::Draining | Stage::Last => "frozen",
                    Stage::Syncing | Stage::Proposing | Stage::Lost => "joining",
                };
                info.state = state.to_owned();
                (info.buckets_done, info.buckets_left) = (progress.units_done, progress.units_left);
                info.objects = j.done.0 + progress.objects_healed;
                info.bytes = j.done.1 + progress.bytes_sent;
                info.elapsed_us = u64::try_from(self.now.since(j.began).as_micros()).unwrap_or(u64::MAX);
            }
            self.count_left(&mut info);
            info.entries = info.entries.max(left);
            infos.push(info);
        }
        infos
    }
}
