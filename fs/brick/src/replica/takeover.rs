//! A new primary: makes the other in-sync bricks equal to itself in all that was in flight, then serves.

use super::heal_calls::Talk;
use super::recent::Ranges;
use super::types::{BrickId, HealTag, PeerMsg, ReplyTable};
use super::{Disk, ReplicaCore};
use crate::heal::{Direction, HealResult, Healer, Step};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use std::collections::BTreeSet;

/// How far a take-over is.
pub(super) struct TakeOver {
    /// Bricks whose list is still missing.
    asked: BTreeSet<BrickId>,
    /// What may differ between any two bricks.
    objects: Ranges,
    /// Bricks to be made equal, one after the other.
    heal: Vec<BrickId>,
    talk: Option<Talk<Healer>>,
    /// Bricks that have not said that they follow.
    telling: BTreeSet<BrickId>,
    began: Time,
    sent: Time,
    asking: bool,
}

impl TakeOver {
    /// The number of the heal in hand.
    pub fn heal(&self) -> Option<u64> {
        self.talk.as_ref().map(|t| t.route.heal)
    }

    pub fn waits_for(&self, brick: BrickId) -> Option<Time> {
        let healing = self.talk.as_ref().is_some_and(|t| t.route.to == brick);
        ((self.asking && self.asked.contains(&brick)) || self.telling.contains(&brick) || healing).then_some(self.began)
    }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn begin_take_over(&mut self) {
        let others: BTreeSet<_> = self.others().into_iter().collect();
        let objects = Ranges::of(std::mem::take(&mut self.s.recent).values());
        self.p.take_over = Some(TakeOver {
            asked: others.clone(),
            objects,
            heal: others.into_iter().collect(),
            talk: None,
            telling: BTreeSet::new(),
            began: self.now,
            sent: Time(0),
            asking: false,
        });
    }

    /// A brick left while this one takes over.
    pub(super) fn take_over_in_new_epoch(&mut self) {
        let others = self.others();
        let Some(t) = &mut self.p.take_over else { return };
        // Everything is asked and told again: the others refuse what was said in the old epoch.
        t.asked = others.iter().copied().collect();
        t.heal = others;
        t.talk = None;
        t.telling.clear();
        t.asking = false;
        t.began = self.now;
    }

    pub(super) fn on_recent(&mut self, from: BrickId, objects: &[Gfid], ranges: &[u8]) {
        let Some(t) = &mut self.p.take_over else { return };
        if t.asked.remove(&from) {
            t.objects.merge(objects, ranges);
            t.began = self.now;
        }
    }

    pub(super) fn on_took_over_done(&mut self, from: BrickId) {
        if let Some(t) = &mut self.p.take_over {
            t.telling.remove(&from);
        }
    }

    pub(super) fn advance_take_over(&mut self) -> bool {
        if self.p.take_over.is_none() || self.is_writing() {
            return false;
        }
        let Some(mut t) = self.p.take_over.take() else { return false };
        let (moved, finished) = self.move_take_over(&mut t);
        if finished {
            (self.p.serving, self.p.since) = (true, self.now);
            tracing::info!(brick = self.brick, epoch = self.group.epoch, objects = t.objects.objects().len(), "serves as primary");
        } else {
            self.p.take_over = Some(t);
        }
        moved || finished
    }

    fn move_take_over(&mut self, t: &mut TakeOver) -> (bool, bool) {
        if !t.asking {
            t.asking = true;
            t.sent = self.now;
            for &brick in &t.asked {
                self.send(brick, PeerMsg::TakeOver { epoch: self.group.epoch });
            }
        }
        if !t.asked.is_empty() {
            return (false, false);
        }
        if let Some(mut talk) = t.talk.take() {
            let step = talk.step(self);
            if step != Step::Finished {
                t.talk = Some(talk);
                return (step == Step::More, false);
            }
            let (brick, healer) = (talk.route.to, talk.work);
            let failed =
                !matches!(healer.finished(), Some(Ok(()))) || healer.progress(self.now).unresolved > 0 || !healer.refused().is_empty();
            if failed {
                // What cannot be made equal is not in sync.
                self.p.suspects.insert(brick, true);
                return (false, false);
            }
            self.tell(t, brick);
            return (true, false);
        }
        if let Some(brick) = t.heal.pop() {
            let plan = t.objects.plan();
            if plan.is_empty() {
                self.tell(t, brick);
            } else {
                let healer = Healer::new(Direction::Push, plan);
                t.talk = Some(self.talk(brick, 0, healer));
                t.began = self.now;
            }
            return (true, false);
        }
        (false, t.telling.is_empty())
    }

    fn tell(&mut self, t: &mut TakeOver, brick: BrickId) {
        t.telling.insert(brick);
        t.began = self.now;
        let msg = self.took_over();
        self.send_with(brick, msg, self.history_to_adopt());
    }

    fn took_over(&mut self) -> PeerMsg {
        let orphans = self.store.orphans().unwrap_or_default();
        PeerMsg::TookOver { epoch: self.group.epoch, seq: self.p.seq, orphans, replies: self.sessions.table() }
    }

    pub(super) fn tick_take_over(&mut self) {
        let (now, epoch, pause) = (self.now, self.group.epoch, self.timing.retransmit);
        let again = self.p.take_over.as_ref().is_some_and(|t| t.asking && now.since(t.sent) >= pause && !t.telling.is_empty());
        let told = again.then(|| (self.took_over(), self.history_to_adopt()));
        let Some(t) = &mut self.p.take_over else { return };
        if !t.asking || now.since(t.sent) < pause {
            return;
        }
        t.sent = now;
        let mut again: Vec<(BrickId, PeerMsg, Bytes)> = Vec::new();
        again.extend(t.asked.iter().map(|&b| (b, PeerMsg::TakeOver { epoch }, Bytes::new())));
        again.extend(told.iter().flat_map(|(m, history)| t.telling.iter().map(|&b| (b, m.clone(), history.clone()))));
        let overdue = t.talk.as_mut().map(|talk| talk.overdue(now, pause));
        for (to, msg, payload) in again {
            self.send_with(to, msg, payload);
        }
        self.send_again(overdue);
    }

    /// True when the answer belonged to the take-over.
    pub(super) fn take_over_return(&mut self, from: BrickId, tag: HealTag, result: &HealResult) -> bool {
        let Some(t) = &mut self.p.take_over else { return false };
        let ours = t.talk.as_mut().is_some_and(|talk| talk.on_return(from, tag, result));
        if ours {
            t.began = self.now;
        }
        ours
    }

    /// The secondary's side: the new primary has made us equal.
    pub(super) fn on_took_over(&mut self, seq: u64, orphans: &[Gfid], replies: ReplyTable, history: &[u8]) {
        if self.s.next.is_none() {
            self.drop_other_orphans(orphans);
            self.adopt_history(history);
            self.s.next = Some(seq + 1);
            self.s.asked = false;
            self.s.recent.clear();
            self.sessions.replace_table(replies);
        }
        self.send(self.group.primary, PeerMsg::TookOverDone { epoch: self.group.epoch });
    }
}
