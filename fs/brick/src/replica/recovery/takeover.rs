//! A new primary makes the other in-sync bricks equal to itself in everything that was in flight, and only then serves.

use super::heal_session::{HealReply, HealSession};
use super::lineage::Lineage;
use super::recent::Ranges;
use crate::heal::{Direction, Healer, Peers, Step};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{BrickId, Cx, LocalCopy, PeerMsg};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeSet;

pub struct TakeOver {
    /// Bricks whose list of recent operations is missing.
    asked: BTreeSet<BrickId>,
    /// What may differ between any two bricks.
    objects: Ranges,
    /// Bricks that are still to be healed, one at a time.
    to_heal: Vec<BrickId>,
    session: Option<HealSession<Healer>>,
    /// Bricks that have not acknowledged `TookOver`.
    unconfirmed: BTreeSet<BrickId>,
    progressed: Time,
    /// When the requests were last sent.
    sent: Option<Time>,
}

impl TakeOver {
    pub fn new(cx: &Cx, objects: Ranges) -> Self {
        let asked: BTreeSet<_> = cx.others().into_iter().collect();
        let to_heal = asked.iter().copied().collect();
        Self { asked, objects, to_heal, session: None, unconfirmed: BTreeSet::new(), progressed: cx.now, sent: None }
    }

    /// Starts over in a new epoch, since the others refuse the messages of the old one.
    pub fn restart(self, cx: &Cx) -> Self {
        Self { to_heal: cx.others(), ..Self::new(cx, self.objects) }
    }

    /// Since when `brick` owes an answer.
    pub fn waits_for(&self, brick: BrickId) -> Option<Time> {
        let is_healing = self.session.as_ref().is_some_and(|session| session.peer == brick);
        ((self.sent.is_some() && self.asked.contains(&brick)) || self.unconfirmed.contains(&brick) || is_healing).then_some(self.progressed)
    }

    pub fn on_recent(&mut self, now: Time, from: BrickId, objects: &[Gfid], ranges: &[u8]) {
        if self.asked.remove(&from) {
            self.objects.merge(objects, ranges);
            self.progressed = now;
        }
    }

    pub fn on_confirmed(&mut self, from: BrickId) {
        self.unconfirmed.remove(&from);
    }

    pub fn on_heal_reply(&mut self, now: Time, reply: &HealReply) {
        if self.session.as_mut().is_some_and(|session| session.on_reply(reply)) {
            self.progressed = now;
        }
    }

    pub fn advance(&mut self, cx: &mut Cx, local: &mut LocalCopy, pipeline: &mut Pipeline) -> Step {
        if cx.tasks.is_writing() {
            return Step::Waiting;
        }
        if self.sent.is_none() {
            self.ask(cx);
        }
        if !self.asked.is_empty() {
            return Step::Waiting;
        }
        let healed = if let Some(session) = &mut self.session {
            let step = session.step(cx, local, &mut pipeline.heals);
            let Some(HealSession { peer, work, .. }) = self.session.take_if(|_| step == Step::Finished) else { return step };
            if work.finished() != Some(Ok(())) || work.progress(cx.now).unresolved > 0 || !work.refused().is_empty() {
                // A brick that cannot be made equal is not in sync.
                pipeline.health.evict(peer);
                return Step::Waiting;
            }
            Some(peer)
        } else if let Some(peer) = self.to_heal.pop() {
            let (plan, names) = self.objects.changes().clone().take_with_names();
            self.session = (!plan.is_empty())
                .then(|| pipeline.heals.open(peer, 0, Healer::with_names(Direction::Push, plan, names, Peers::default())));
            self.session.is_none().then_some(peer)
        } else if self.unconfirmed.is_empty() {
            tracing::info!(brick = cx.brick, epoch = cx.group.epoch, objects = self.objects.changes().objects(), "serving as primary");
            return Step::Finished;
        } else {
            return Step::Waiting;
        };
        if let Some(brick) = healed {
            self.unconfirmed.insert(brick);
            send_took_over(cx, &local.lineage, pipeline, brick);
        }
        self.progressed = cx.now;
        Step::More
    }

    fn ask(&mut self, cx: &mut Cx) {
        self.sent = Some(cx.now);
        self.asked.iter().for_each(|&brick| cx.send(brick, PeerMsg::TakeOver { epoch: cx.group.epoch }));
    }

    pub fn resend(&mut self, cx: &mut Cx, lineage: &Lineage, pipeline: &Pipeline) {
        if self.sent.is_some_and(|sent| cx.now.since(sent) >= cx.timing.retransmit) {
            self.ask(cx);
            self.unconfirmed.iter().for_each(|&brick| send_took_over(cx, lineage, pipeline, brick));
            self.session.iter_mut().for_each(|session| session.resend(cx, &pipeline.heals));
        }
    }
}

fn send_took_over(cx: &mut Cx, lineage: &Lineage, pipeline: &Pipeline, to: BrickId) {
    let (orphans, replies) = (super::orphans::offer(cx, to, pipeline.last_seq()), cx.sessions.table());
    cx.send_with(to, PeerMsg::TookOver { epoch: cx.group.epoch, seq: pipeline.last_seq(), orphans, replies }, lineage.history_to_adopt());
}
