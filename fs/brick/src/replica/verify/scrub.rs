//! Compares this brick with each other in-sync brick while the volume is in use. Suspect objects are compared again, in batches,
//! while changes are frozen, and are then healed.
//!
//! A command scrubs all objects. A single file is scrubbed when a copy does not match its checksum ([`super::integrity`]).
//!
//! A scrub of all objects compares and repairs one [`Leg`] at a time. All in-sync bricks store its cursor, so any primary resumes it.

use super::repair::Repairs;
use crate::heal::scrub::{Difference, Doubt, Finding, Reason, ScrubReport, Scrubber, Verdict};
use crate::heal::{Direction, HealPlan, Healer, Leg, Pass, Step, Work, heal_objects};
use crate::replica::paths::{note_about, paths};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::recovery::heal_session::{HealSession, Heals};
use crate::replica::recovery::{checkpoint::Checkpoints, join::FREEZE_MAX};
use crate::replica::{BrickId, Cx, HealInfo, LocalCopy};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::walk::Walker;
use std::collections::{BTreeSet, VecDeque};

/// Failed scrubs after which a heal no longer waits for one.
const FAILED_MAX: u32 = 3;
/// Suspect objects that are compared in one freeze.
const PORTION: usize = 64;
/// Most damaged files that wait for a scrub. Others are found again later.
const ROTTEN_MAX: usize = 1024;

enum Stage {
    Scanning(HealSession<Scrubber>),
    /// Changes have been frozen since then, and stay so in the following stages.
    Draining(Time),
    Rechecking(HealSession<Scrubber>),
    Healing(Option<HealSession<Healer>>),
    /// Since then it has waited, without a freeze, for the repairs of what it has found.
    Awaiting(Time),
}

struct Scrub {
    peer: BrickId,
    /// The bricks that are compared afterwards, by the same plan.
    left: Vec<BrickId>,
    plan: HealPlan,
    /// Takes the place of the plan in a scrub of all objects.
    leg: Option<Leg>,
    stage: Stage,
    healers: VecDeque<Healer>,
    suspects: VecDeque<Finding>,
    began: Time,
    healed: u64,
    /// There were more findings than a report lists.
    left_out: bool,
    /// The brick whose heal found names missing here, and waits for this scrub.
    precedes: Option<BrickId>,
}

#[derive(Default)]
pub struct Scrubs {
    running: Option<Scrub>,
    /// Files of which a copy does not match its checksum.
    rotten: BTreeSet<Gfid>,
    /// The brick whose heal may go on, because the scrub that preceded it has ended. Other scrubs can end before that brick asks again.
    compared: Option<BrickId>,
    /// This brick has lost or regained names. A full scrub is due, and no checkpoint may come before it.
    has_loss: bool,
    /// See [`Self::has_searched_name`].
    searched: BTreeSet<Gfid>,
    /// Consecutive scrubs that were given up.
    failures: u32,
    /// The stored cursor was read, and there is nothing to resume.
    is_settled: bool,
}

impl Scrubs {
    pub const fn is_running(&self) -> bool {
        self.running.is_some()
    }

    pub fn is_frozen(&self) -> bool {
        self.running.as_ref().is_some_and(|s| !matches!(s.stage, Stage::Scanning(_) | Stage::Awaiting(_)))
    }

    pub fn is_due(&self) -> bool {
        self.has_loss || !self.rotten.is_empty()
    }

    pub const fn has_loss(&self) -> bool {
        self.has_loss
    }

    pub const fn note_loss(&mut self) {
        self.has_loss = true;
    }

    /// Another brick has more names of this file. Only a full scrub finds their directories, so the first call asks for one.
    pub fn has_searched_name(&mut self, gfid: Gfid) -> bool {
        if self.searched.len() < ROTTEN_MAX && self.searched.insert(gfid) {
            self.has_loss = true;
        }
        !self.has_loss && self.searched.contains(&gfid)
    }

    pub fn blocks_joins(&self) -> bool {
        self.running.as_ref().is_some_and(|s| s.precedes.is_some())
    }

    /// Whether a scrub has just been run for the heal of `brick`.
    pub fn take_compared(&mut self, brick: BrickId) -> bool {
        self.compared.take_if(|b| *b == brick).is_some()
    }

    pub fn cancel(&mut self) {
        self.running = None;
    }

    pub fn on_new_epoch(&mut self) {
        (self.running, self.compared) = (None, None);
    }

    /// Returns false if a scrub is running. The caller ensures that no brick is joining.
    /// A plan with buckets stands for all objects.
    pub fn begin(&mut self, cx: &mut Cx, heals: &mut Heals, plan: HealPlan, precedes: Option<BrickId>) -> bool {
        let (plan, walker) = if plan.buckets.is_empty() { (plan, None) } else { (HealPlan::default(), Some(Walker::default())) };
        self.start(cx, heals, plan, walker, precedes)
    }

    fn start(&mut self, cx: &mut Cx, heals: &mut Heals, plan: HealPlan, walker: Option<Walker>, precedes: Option<BrickId>) -> bool {
        let mut left = peers(cx);
        let (None, Some(peer)) = (&self.running, left.pop()) else { return false };
        let leg = walker.map(|walker| begin_leg(cx, walker));
        let stage = Stage::Scanning(heals.open(peer, 0, scanner(cx, &plan, leg.clone())));
        let (healers, suspects) = Default::default();
        self.running = Some(Scrub { peer, left, plan, leg, stage, healers, suspects, began: cx.now, healed: 0, left_out: false, precedes });
        self.is_settled = false;
        true
    }

    pub fn begin_if_due(&mut self, cx: &mut Cx, heals: &mut Heals) {
        if cx.others().is_empty() && cx.group.members.len() > 1 {
            return;
        }
        if self.has_loss {
            // Others in sync may have what was lost, or lack what came back.
            self.begin(cx, heals, HealPlan::full(), None);
        } else if !self.rotten.is_empty() && self.begin(cx, heals, HealPlan::objects(self.rotten.iter().copied()), None) {
            self.rotten.clear();
        } else if !self.is_settled {
            self.is_settled = true;
            if let Some(walker) = stored_cursor(cx) {
                tracing::info!(brick = cx.brick, "resuming the scrub: {}", walker.estimate());
                self.start(cx, heals, HealPlan::default(), Some(walker), None);
            }
        }
    }

    /// Schedules the scrub of an object of which a copy does not match its checksum, or may not match its seal.
    pub fn note_rotten(&mut self, cx: &mut Cx, gfid: Gfid) {
        // The scrub of a single copy verifies its seal.
        if cx.others().is_empty() && cx.format_level < FormatLevel::V5 {
            return note_about(cx, gfid, "does not match its checksum, and no other copy is in sync");
        }
        if self.rotten.len() < ROTTEN_MAX {
            self.rotten.insert(gfid);
        }
    }

    /// Works on the present stage. Returns true when it has ended, and [`Self::next_stage`] is to be called.
    pub fn step(&mut self, cx: &mut Cx, local: &mut LocalCopy, heals: &mut Heals, is_drained: bool, repairs: &Repairs) -> bool {
        let Some(s) = &mut self.running else { return false };
        let (step, outcome) = match &mut s.stage {
            Stage::Draining(since) if cx.now.since(*since) > FREEZE_MAX => return self.give_up(cx),
            Stage::Draining(_) => return is_drained,
            Stage::Healing(None) => return true,
            Stage::Awaiting(since) => {
                let suspects = &cx.checksums.suspects;
                let are_blocks_settled = || s.peer == cx.brick || suspects.damaged_files().iter().all(|gfid| suspects.is_lost(*gfid));
                return !repairs.jobs_left() && (cx.now.since(*since) > FREEZE_MAX || are_blocks_settled());
            }
            _ if heals.yields => return false,
            Stage::Scanning(session) | Stage::Rechecking(session) => (session.step(cx, local, heals), session.work.finished()),
            Stage::Healing(Some(session)) => (session.step(cx, local, heals), session.work.finished()),
        };
        if let Some(Err(e)) = outcome {
            cx.note_damage(format!("scrub with brick {:016x} failed: {e}", s.peer));
            return self.give_up(cx);
        }
        heals.has_more |= step == Step::More;
        step == Step::Finished
    }

    fn give_up(&mut self, cx: &mut Cx) -> bool {
        let precedes = self.running.take().and_then(|s| s.precedes);
        self.failures += 1;
        // A failing scrub must not keep a brick out for ever.
        if self.failures >= FAILED_MAX {
            (self.compared, self.has_loss) = (precedes.or(self.compared), false);
            forget_cursor(cx);
        }
        true
    }

    /// Returns false if the scrub is complete.
    pub fn next_stage(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, repairs: &mut Repairs, checkpoints: &mut Checkpoints) -> bool {
        let Some(s) = self.running.take_if(|s| !s.next_stage(cx, pipeline, repairs, checkpoints)) else { return true };
        (self.failures, self.has_loss) = (0, self.has_loss && s.leg.is_none());
        self.compared = s.precedes.filter(|_| !s.left_out || s.healed == 0).or(self.compared);
        false
    }

    pub fn session(&mut self) -> Option<&mut HealSession<dyn Work>> {
        match &mut self.running.as_mut()?.stage {
            Stage::Scanning(session) | Stage::Rechecking(session) => Some(session),
            Stage::Healing(Some(session)) => Some(session),
            Stage::Draining(_) | Stage::Healing(None) | Stage::Awaiting(_) => None,
        }
    }

    pub fn info(&self, now: Time) -> Option<HealInfo> {
        let s = self.running.as_ref()?;
        let (buckets_done, buckets_left) = match (&s.leg, &s.stage) {
            (Some(leg), Stage::Scanning(session)) => leg.buckets(now, session.work.compared()),
            (Some(leg), _) => leg.buckets(now, u64::MAX),
            (None, Stage::Scanning(session) | Stage::Rechecking(session)) => session.work.units(),
            (None, _) => (0, 0),
        };
        let elapsed = s.leg.as_ref().map_or(now.since(s.began), |leg| leg.end(now).elapsed);
        let (state, elapsed_us) = ("scrub".to_owned(), u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX));
        Some(HealInfo { brick: s.peer, state, buckets_done, buckets_left, objects: s.healed, elapsed_us, ..HealInfo::default() })
    }
}

/// A brick without another one in sync is compared with itself, which verifies its checksums and seals.
fn peers(cx: &Cx) -> Vec<BrickId> {
    Some(cx.others()).filter(|others| !others.is_empty()).unwrap_or_else(|| vec![cx.brick])
}

/// The position of a scrub that has not ended.
fn stored_cursor(cx: &mut Cx) -> Option<Walker> {
    postcard::from_bytes(&cx.store.heal_cursor(Pass::Scrub)).ok().filter(|walker: &Walker| !walker.is_done())
}

/// Keeps this brick from resuming a scrub.
pub fn forget_cursor(cx: &mut Cx) {
    if stored_cursor(cx).is_some() {
        cx.store.heal_set_cursor(Pass::Scrub, &[]);
    }
}

/// No bucket lists the orphans. They are still read, and a link or a snapshot may keep them for good.
fn scanner(cx: &mut Cx, plan: &HealPlan, leg: Option<Leg>) -> Scrubber {
    let nameless = if leg.as_ref().is_some_and(|leg| !leg.start.is_done()) { cx.store.orphans().unwrap_or_default() } else { Vec::new() };
    Scrubber::repairing(HealPlan { nameless, ..plan.clone() }, leg)
}

fn begin_leg(cx: &mut Cx, start: Walker) -> Leg {
    let (mut leg, record) = (Leg::new(start, cx.now), postcard::to_vec(&start).expect("plain data"));
    cx.store.heal_set_cursor(Pass::Scrub, &record);
    leg.record = (cx.format_level >= FormatLevel::V4).then(|| record.into());
    leg
}

impl Scrub {
    fn next_stage(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, repairs: &mut Repairs, checkpoints: &mut Checkpoints) -> bool {
        match &self.stage {
            Stage::Scanning(session) => {
                if let repaired @ 1.. = session.work.repaired() {
                    self.healed += repaired;
                    cx.note_damage(format!(
                        "scrub: {repaired} objects differ from brick {:016x}; using the copies that match their checksums",
                        self.peer
                    ));
                }
                let report = session.work.report();
                self.left_out |= report.findings_left_out > 0;
                self.suspects = report.findings.into();
                // Its directory decides whether a missing object was deleted.
                self.suspects.make_contiguous().sort_by_key(|finding| finding.difference == Difference::Missing);
            }
            Stage::Draining(_) => {
                let batch: Vec<_> = self.suspects.drain(..self.suspects.len().min(PORTION)).collect();
                self.stage = Stage::Rechecking(pipeline.heals.open(self.peer, 0, Scrubber::again(batch, true)));
                return true;
            }
            Stage::Rechecking(session) => {
                checkpoints.cancel();
                self.plan_repairs(cx, repairs, session.work.report());
            }
            Stage::Healing(_) | Stage::Awaiting(_) => {}
        }
        self.stage = if matches!(self.stage, Stage::Rechecking(_)) || !self.healers.is_empty() {
            Stage::Healing(self.healers.pop_front().map(|healer| pipeline.heals.open(self.peer, 0, healer)))
        } else if matches!(self.stage, Stage::Healing(_)) {
            Stage::Awaiting(cx.now)
        } else if !self.suspects.is_empty() {
            Stage::Draining(cx.now)
        } else {
            // A last, empty leg tells the other bricks that the scrub has ended.
            if let Some(leg) = self.leg.as_mut().filter(|leg| self.left.is_empty() && !leg.start.is_done()) {
                let start = leg.end(cx.now);
                (*leg, self.left) = (begin_leg(cx, start), peers(cx));
            }
            let Some(peer) = self.left.pop() else { return false };
            self.peer = peer;
            Stage::Scanning(pipeline.heals.open(peer, 0, scanner(cx, &self.plan, self.leg.clone())))
        };
        true
    }

    fn plan_repairs(&mut self, cx: &mut Cx, repairs: &mut Repairs, mut report: ScrubReport) {
        // Data that its checksum or signature decides is healed at once. Everything else needs all copies.
        let needs_all_copies = |f: &mut Finding| match f.verdict {
            Verdict::Local(reason) | Verdict::Remote(reason) => !f.concerns_data() && reason != Reason::UnalteredTime,
            verdict => matches!(verdict, Verdict::Undecidable(Doubt::NoWitness | Doubt::Attributes | Doubt::Identity | Doubt::Stranger)),
        };
        let mut suspects: Vec<_> = report.findings.extract_if(.., needs_all_copies).collect();
        suspects.sort_by_key(|f| (f.difference == Difference::Missing, f.gfid));
        suspects.dedup_by_key(|f| f.gfid);
        suspects.retain(|f| !repairs.undecided.contains(f.gfid));
        suspects.iter().for_each(|f| repairs.queue_suspects(cx, &[f.gfid], f.concerns_data(), None));
        self.healed += suspects.len() as u64;
        for f in report.undecided() {
            // Block checksums have reports of their own.
            if f.verdict == Verdict::Undecidable(Doubt::BothSigned)
                || (f.verdict == Verdict::Undecidable(Doubt::BothDamaged) && !cx.checksums.is_on())
            {
                repairs.undecided.record(cx, f.gfid, super::arbitration::Outcome::DataInDoubt);
            }
            if self.peer == cx.brick {
                note_about(cx, f.gfid, "is damaged, and no other copy is in sync");
                continue;
            }
            let path = paths(cx, &[f.gfid]).concat();
            cx.note_damage(format!(
                "{path} differs from brick {:016x} ({:?}), and no checksum shows which copy is correct",
                self.peer, f.difference
            ));
        }
        for (direction, items) in report.repairs().into_iter().filter(|(_, items)| !items.is_empty()) {
            let whose = if direction == Direction::Push { "this brick's" } else { "the other brick's" };
            cx.note_damage(format!("scrub: {} objects differ from brick {:016x}; using {whose} copies", items.len(), self.peer));
            self.healed += items.len() as u64;
            self.healers.push_back(heal_objects(direction, items));
        }
    }
}
