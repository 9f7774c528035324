//! Scrub: the copies are compared with each other in-sync brick's while the volume is in use; what looks damaged is looked at
//! again, some objects at a time, while changes stand still, and what then is decided is healed.
//!
//! All objects are compared on command. Single files are when a brick has found that its own copy is not what it signed
//! ([`super::patrol`]).

use super::heal_calls::Talk;
use super::join::FREEZE_MAX;
use super::types::{BrickId, HealInfo, HealTag};
use super::{Disk, ReplicaCore, Role};
use crate::heal::scrub::{Doubt, Finding, ScrubReport, Scrubber, Verdict};
use crate::heal::{Direction, HealPlan, HealResult, Healer, Step, Work, heal_objects};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use std::collections::VecDeque;

/// So often a scrub that goes before a heal may be given up.
const FAILED_MAX: u32 = 3;
/// Suspects that are looked at in one freeze.
const PORTION: usize = 64;
/// Damaged files that wait to be mended; others are found again.
const ROTTEN_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Look,
    Draining,
    Again,
    Healing,
}

/// A scrub at the primary.
pub(super) struct Scrub {
    peer: BrickId,
    left: Vec<BrickId>,
    /// What is compared with each.
    plan: HealPlan,
    stage: Stage,
    look: Option<Talk<Scrubber>>,
    heal: Option<Talk<Healer>>,
    healers: VecDeque<Healer>,
    suspects: VecDeque<Finding>,
    began: Time,
    frozen_at: Time,
    healed: u64,
    /// There were more findings than a report lists.
    left_out: bool,
    /// This brick lost what it was about to take away from that one, which is healed afterwards.
    pub goes_first: Option<BrickId>,
}

impl Scrub {
    pub const fn is_frozen(&self) -> bool {
        !matches!(self.stage, Stage::Look)
    }

    /// The number of the heal in hand.
    pub fn heal(&self) -> Option<u64> {
        let look = self.look.as_ref().map(|t| t.route.heal);
        look.or_else(|| self.heal.as_ref().map(|t| t.route.heal))
    }

    pub fn info(&self, now: Time) -> HealInfo {
        let (done, left) = self.look.as_ref().map_or((0, 0), |t| t.work.units());
        HealInfo {
            brick: self.peer,
            state: "scrub".to_owned(),
            buckets_done: done,
            buckets_left: left,
            objects: self.healed,
            elapsed_us: u64::try_from(now.since(self.began).as_micros()).unwrap_or(u64::MAX),
            ..HealInfo::default()
        }
    }
}

impl<S: Disk> ReplicaCore<S> {
    /// Begins a scrub of everything, unless one runs, a brick is being healed, or there is nobody to compare with.
    /// `goes_first`: see there.
    pub(super) fn begin_scrub(&mut self, goes_first: Option<BrickId>) {
        self.compare(HealPlan::full(), goes_first);
    }

    /// False: not now.
    fn compare(&mut self, plan: HealPlan, goes_first: Option<BrickId>) -> bool {
        if self.role != Role::Primary || !self.p.serving || self.p.join.is_some() || self.p.scrub.is_some() {
            return false;
        }
        let mut left = self.others();
        let Some(peer) = left.pop() else { return false };
        let look = self.talk(peer, 0, Scrubber::repairing(plan.clone()));
        self.p.scrub = Some(Scrub {
            peer,
            left,
            plan,
            stage: Stage::Look,
            look: Some(look),
            heal: None,
            healers: VecDeque::new(),
            suspects: VecDeque::new(),
            began: self.now,
            frozen_at: self.now,
            healed: 0,
            goes_first,
            left_out: false,
        });
        true
    }

    /// A copy of the file is not what was signed: it is compared with the others, as soon as that can be.
    pub(super) fn note_rotten(&mut self, gfid: Gfid) {
        if self.role != Role::Primary {
            return;
        }
        if self.others().is_empty() {
            return self.note_about(gfid, "does not match its checksum, and no other copy is in sync");
        }
        if self.p.rotten.len() < ROTTEN_MAX {
            self.p.rotten.insert(gfid);
        }
    }

    pub(super) fn advance_scrub(&mut self) -> bool {
        if self.p.heal_waits && self.p.scrub.as_ref().is_some_and(|s| s.heal().is_some()) {
            return false;
        }
        let Some(mut s) = self.p.scrub.take() else { return false };
        let step = self.step_scrub(&mut s);
        self.p.heal_busy |= step == Some(Step::More);
        let Some(step) = step else {
            // What cannot be compared must not keep a brick away for ever.
            self.p.scrubs_failed += 1;
            if self.p.scrubs_failed >= FAILED_MAX {
                (self.p.compared, self.p.lost_some) = (s.goes_first, false);
            }
            return true;
        };
        let moved = step == Step::Finished && self.next_scrub_stage(&mut s);
        if moved || step != Step::Finished {
            self.p.scrub = Some(s);
        } else {
            (self.p.scrubs_failed, self.p.lost_some) = (0, self.p.lost_some && s.plan.buckets.is_empty());
            self.p.compared = s.goes_first.filter(|_| !s.left_out || s.healed == 0);
        }
        moved
    }

    /// `None`: the scrub is given up.
    fn step_scrub(&mut self, s: &mut Scrub) -> Option<Step> {
        if s.stage == Stage::Draining {
            if self.now.since(s.frozen_at) > FREEZE_MAX {
                return None;
            }
            return Some(if self.is_drained() { Step::Finished } else { Step::Waiting });
        }
        let (step, outcome) = if let Some(look) = &mut s.look {
            (look.step(self), look.work.finished())
        } else if let Some(heal) = &mut s.heal {
            (heal.step(self), heal.work.finished())
        } else {
            return Some(Step::Finished);
        };
        if let Some(Err(e)) = outcome {
            self.note_damage(format!("scrub with brick {:016x} failed: {e}", s.peer));
            return None;
        }
        Some(step)
    }

    /// The stage is over. False: so is the scrub.
    fn next_scrub_stage(&mut self, s: &mut Scrub) -> bool {
        match s.stage {
            Stage::Look => {
                if let Some(repaired @ 1..) = s.look.as_ref().map(|t| t.work.repaired()) {
                    s.healed += repaired;
                    self.note_damage(format!("scrub: {repaired} objects differ from brick {:016x}; the signed version is taken", s.peer));
                }
                let report = s.look.take().map(|t| t.work.report()).unwrap_or_default();
                s.left_out |= report.findings_left_out > 0;
                s.suspects = report.findings.into();
                self.next_portion(s)
            }
            Stage::Draining => {
                s.stage = Stage::Again;
                let count = s.suspects.len().min(PORTION);
                let portion: Vec<_> = s.suspects.drain(..count).collect();
                s.look = Some(self.talk(s.peer, 0, Scrubber::again(portion, true)));
                true
            }
            Stage::Again => {
                s.stage = Stage::Healing;
                let report = s.look.take().map(|t| t.work.report()).unwrap_or_default();
                self.plan_repairs(s, &report);
                self.next_healer(s);
                true
            }
            Stage::Healing => self.next_healer(s) || self.next_portion(s),
        }
    }

    fn next_healer(&mut self, s: &mut Scrub) -> bool {
        s.heal = s.healers.pop_front().map(|healer| self.talk(s.peer, 0, healer));
        s.heal.is_some()
    }

    fn next_portion(&mut self, s: &mut Scrub) -> bool {
        if !s.suspects.is_empty() {
            s.stage = Stage::Draining;
            s.frozen_at = self.now;
            return true;
        }
        let Some(peer) = s.left.pop() else { return false };
        s.peer = peer;
        s.stage = Stage::Look;
        s.look = Some(self.talk(peer, 0, Scrubber::repairing(s.plan.clone())));
        true
    }

    fn plan_repairs(&mut self, s: &mut Scrub, report: &ScrubReport) {
        for f in report.undecided() {
            if f.verdict == Verdict::Undecidable(Doubt::NoWitness) {
                self.judge_by_time(f.gfid, s.peer);
            }
            let path = self.paths(&[f.gfid]).concat();
            self.note_damage(format!("{path} differs from brick {:016x} ({:?}), and no signature says who is right", s.peer, f.difference));
        }
        // A bitmap must not be cleared of what is healed meanwhile.
        self.p.checkpoint = None;
        for (direction, items) in report.repairs() {
            if items.is_empty() {
                continue;
            }
            let whose = if direction == Direction::Push { "this brick's" } else { "the other brick's" };
            self.note_damage(format!("scrub: {} objects differ from brick {:016x}; {whose} version is taken", items.len(), s.peer));
            s.healed += items.len() as u64;
            s.healers.push_back(heal_objects(direction, items));
        }
    }

    pub(super) fn tick_scrub(&mut self) {
        if self.p.scrub.is_none() {
            if self.p.lost_some {
                // Others in sync may have what was lost, or lack what came back.
                self.begin_scrub(None);
            } else if !self.p.rotten.is_empty() && self.compare(HealPlan::objects(self.p.rotten.iter().copied()), None) {
                self.p.rotten.clear();
            }
        }
        let (now, pause) = (self.now, self.timing.retransmit);
        let Some(s) = &mut self.p.scrub else { return };
        let overdue = [s.look.as_mut().map(|t| t.overdue(now, pause)), s.heal.as_mut().map(|t| t.overdue(now, pause))];
        overdue.into_iter().for_each(|o| self.send_again(o));
    }

    /// True when the answer belonged to the scrub.
    pub(super) fn scrub_return(&mut self, from: BrickId, tag: HealTag, result: &HealResult) -> bool {
        fn take<W: Work>(talk: &mut Option<Talk<W>>, from: BrickId, tag: HealTag, result: &HealResult) -> bool {
            talk.as_mut().is_some_and(|t| t.on_return(from, tag, result))
        }
        let Some(s) = &mut self.p.scrub else { return false };
        take(&mut s.look, from, tag, result) || take(&mut s.heal, from, tag, result)
    }
}
