//! Repairs one locked object: observes its copies on all bricks in sync, asks the [`judge`], and overwrites those that have lost.

use super::undecided::{Undecided, is_internal};
use crate::heal::copies::{CopyStep, Observation};
use crate::heal::judge::{Candidate, Integrity, Verdict, judge};
use crate::heal::{Direction, Step};
use crate::replica::paths::paths;
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::recovery::heal_session::HealSession;
use crate::replica::{BrickId, Cx, LocalCopy};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};
use brickraft_vocabulary::snapshot::layout::{is_hidden, is_marker};
use brickraft_vocabulary::snapshot::{MarkerState, record};
use brickraft_vocabulary::stripe::is_chunk;
use std::collections::VecDeque;

/// How an arbitration has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing was wrong with it.
    Intact,
    /// The copies are right now, or the bricks with wrong ones leave the in-sync set.
    Settled,
    /// No copy is known to have the right names, or the right attributes where no user sees them. The primary's is served.
    Unverified,
    /// No copy is known to have the right mode, owner or extended attributes. Its use fails until the operator chooses one.
    AttributesInDoubt,
    /// Some blocks have no good copy. Their checksums decide which reads fail.
    DataInDoubt,
    /// No copy is known to have the right content, so reads fail.
    Unreadable,
    /// Its attributes contradict its seal, and a brick that is away may have a good copy. Any use of it fails.
    AwaitsCopy,
    /// The same for a directory's names. Listings and lookups fail.
    AwaitsNames,
    /// A copy that has lost cannot be put aside. `is_readable`: it is not the primary's.
    LacksRoom { is_readable: bool },
}

struct Action {
    peer: BrickId,
    step: CopyStep,
    /// The brick that it changes, which is not in sync if it fails.
    changes: Option<BrickId>,
}

pub struct Arbitration {
    gfid: Gfid,
    /// This brick comes first.
    bricks: Vec<BrickId>,
    /// In the same order.
    copies: Vec<Observation>,
    reads_data: bool,
    /// The index of the copy whose attributes and names the operator has chosen.
    chosen: Option<usize>,
    /// The chosen copy has been sealed as it is.
    has_accepted: bool,
    /// This brick's copy is a pointer that leads nowhere.
    is_dangling: bool,
    has_merged: bool,
    /// It has begun to change this brick's copy.
    pub has_pulled: bool,
    /// The sums of this brick's names in a directory, at the start and at the end.
    own_names: (Option<u64>, Option<u64>),
    actions: VecDeque<Action>,
    pub running: Option<(HealSession<CopyStep>, Option<BrickId>)>,
    /// What holds once the actions are done.
    pub outcome: Option<Outcome>,
}

impl Arbitration {
    /// `reads_data`: the data may differ although sizes and times agree.
    pub fn new(cx: &Cx, gfid: Gfid, reads_data: bool, known: &Undecided) -> Self {
        let (bricks, (copies, actions)) = ([vec![cx.brick], cx.others()].concat(), Default::default());
        let mut arbitration = Self {
            gfid,
            chosen: bricks.iter().position(|brick| known.chosen(gfid) == Some(*brick)),
            bricks,
            copies,
            reads_data,
            has_accepted: false,
            is_dangling: known.is_dangling(gfid),
            has_merged: false,
            has_pulled: false,
            own_names: (None, None),
            actions,
            running: None,
            outcome: None,
        };
        arbitration.observe();
        arbitration
    }

    fn observe(&mut self) {
        self.copies.clear();
        let observe = |&peer| Action { peer, step: CopyStep::observe(self.gfid, self.reads_data), changes: None };
        self.actions.extend(self.bricks.iter().map(observe));
    }

    pub fn step(&mut self, cx: &mut Cx, local: &mut LocalCopy, pipeline: &mut Pipeline) -> Step {
        let Some((session, changes)) = &mut self.running else {
            match self.actions.pop_front() {
                Some(Action { peer, step, changes }) => {
                    self.has_pulled |= changes == Some(cx.brick);
                    self.running = Some((pipeline.heals.open(peer, 0, step), changes));
                }
                None if self.outcome.is_some() => return Step::Finished,
                None => self.outcome = self.plan(cx),
            }
            return Step::More;
        };
        let step = session.step(cx, local, &mut pipeline.heals);
        let Some(result) = session.work.finished() else { return step };
        self.copies.extend(session.work.observation());
        if let Err(e) = result {
            let (path, brick) = (paths(cx, &[self.gfid]).concat(), changes.unwrap_or(session.peer));
            cx.note_damage(format!("the repair of {path} on brick {brick:016x} failed: {e}"));
            // This brick's copy is repaired first, so it is right by the time that another one is saved or changed.
            self.outcome = Some(match changes {
                None if e == Errno::ENOSPC => Outcome::LacksRoom { is_readable: brick != cx.brick },
                _ if brick == cx.brick => Outcome::Unreadable,
                Some(_) => Outcome::Settled,
                None => Outcome::Unverified,
            });
            self.actions.clear();
            if changes.is_some() {
                // The brick must not return before a heal has made this object right.
                cx.journal.note_failure(&[self.gfid]);
                let _ = cx.store.mark_dirty(self.gfid.bucket());
            }
            match changes {
                Some(_) if brick == cx.brick => pipeline.health.step_down(cx.others()),
                Some(_) => _ = pipeline.health.evict(brick),
                None => {}
            }
        }
        self.running = None;
        Step::More
    }

    /// Whether this brick's directory has got other names.
    pub fn has_changed_names(&self) -> bool {
        self.own_names.0 != self.own_names.1
    }

    fn all_have_the_same<T: PartialEq>(&self, part: impl Fn(&Observation) -> T) -> bool {
        self.copies.iter().all(|copy| part(copy) == part(&self.copies[0]))
    }

    /// A snapshot's records carry their own checksums, which decide also without seals.
    fn verify_records(&mut self) {
        let records: Vec<_> = self.copies.iter().filter_map(Observation::text).filter(|_| is_hidden(self.gfid)).collect();
        for copy in &mut self.copies {
            copy.has_errors |= copy.text().is_some_and(|text| records.iter().any(|other| record::is_damaged_copy(&text, other)));
        }
    }

    /// `None`: the copies are observed again.
    fn plan(&mut self, cx: &mut Cx) -> Option<Outcome> {
        self.copies[0].has_errors |= self.is_dangling;
        self.verify_records();
        self.own_names = (self.own_names.0.or(self.copies[0].evidence.names), self.copies[0].evidence.names);
        let may_differ = !self.all_have_the_same(|copy| copy.info.as_ref().map(|info| (info.attr.size, info.attr.mtime)));
        if may_differ && self.copies.iter().any(|copy| copy.is(FileKind::File)) && !std::mem::replace(&mut self.reads_data, true) {
            self.observe();
            return None;
        }
        // That another copy is absent does not make a damaged one superfluous.
        let is_safe = |verdict: &Verdict| self.copies[verdict.winner()].info.is_some() || !self.copies.iter().any(Observation::is_damaged);
        let candidates: Vec<_> = self.copies.iter().map(|copy| copy.candidate(copy.value())).collect();
        if let Some(verdict) = judge(&candidates).filter(is_safe) {
            // The times are chosen in the same way among the copies without foreign names, if that leads to the same value.
            let with_time = |copy: &Observation| match copy.candidate(copy.value().zip(copy.mtime())) {
                candidate if copy.has_foreign_names => Candidate { integrity: Integrity::Damaged, ..candidate },
                candidate => candidate,
            };
            let timed: Vec<_> = self.copies.iter().map(with_time).collect();
            let timed = judge(&timed).filter(|timed| candidates[timed.winner()].value == candidates[verdict.winner()].value);
            self.carry_out(cx, timed.unwrap_or(verdict));
            return Some(if self.actions.is_empty() { Outcome::Intact } else { Outcome::Settled });
        }
        // A corrupt index entry yields a gfid that no other brick has, and that its object's seal contradicts.
        let is_misindexed = |copy: &Observation| if copy.info.is_some() { copy.has_wrong_identity() } else { !copy.is_damaged() };
        if let Some(verdict) = judge(&candidates).filter(|_| self.copies.iter().all(is_misindexed)) {
            self.hold_misindexed(cx, verdict);
            return Some(Outcome::Settled);
        }
        self.plan_without_winner(cx)
    }

    /// Takes the copies out of the index, after saving those that are files.
    fn hold_misindexed(&mut self, cx: &mut Cx, verdict: Verdict) {
        let (gfid, path) = (self.gfid, format!("<gfid:{}> (no other brick has it)", self.gfid));
        for (copy, &peer) in self.copies.iter().zip(&self.bricks).filter(|(copy, _)| copy.info.is_some()) {
            cx.note_damage(format!("{path} is damaged on brick {peer:016x}; putting it aside"));
            let save = copy.is(FileKind::File).then(|| Action { peer, step: CopyStep::save(gfid, path.clone(), true), changes: None });
            self.actions.extend(save.into_iter().chain([Action { peer, step: CopyStep::disown(gfid, verdict), changes: Some(peer) }]));
        }
    }

    fn carry_out(&mut self, cx: &mut Cx, verdict: Verdict) {
        let (gfid, winner, source) = (self.gfid, &self.copies[verdict.winner()], self.bricks[verdict.winner()]);
        self.own_names.1 = winner.evidence.names;
        // The other bricks get their copies from this one, so it goes first.
        for (index, (copy, &brick)) in self.copies.iter().zip(&self.bricks).enumerate() {
            let is_damaged = copy.is_damaged() || (copy.has_foreign_names && !winner.has_foreign_names);
            if (copy.value(), copy.mtime()) == (winner.value(), winner.mtime()) && !is_damaged {
                continue;
            }
            let path = paths(cx, &[gfid]).concat();
            cx.note_damage(format!("{path} is damaged on brick {brick:016x}; using the copy of brick {source:016x}"));
            if let Some((lost, won)) = copy.value().zip(winner.value()).filter(|(lost, won)| lost != won && copy.is(FileKind::File)) {
                let has_other_data = !lost.reads_like(&won);
                // The other blocks of a copy with a bad one may be newer than the winner's.
                let is_newer = copy.evidence.recorded().version > winner.evidence.recorded().version;
                let is_proven =
                    if has_other_data { (copy.has_errors || copy.evidence.is_unfinished()) && !is_newer } else { copy.is_damaged() };
                self.actions.extend((!is_proven).then(|| Action {
                    peer: brick,
                    step: CopyStep::save(gfid, path, has_other_data),
                    changes: None,
                }));
            }
            let (direction, peer) = if brick == cx.brick { (Direction::Pull, source) } else { (Direction::Push, brick) };
            self.actions.push_back(Action {
                peer,
                step: CopyStep::overwrite(direction, gfid, &self.copies, verdict, index),
                changes: Some(brick),
            });
        }
    }

    fn plan_without_winner(&mut self, cx: &mut Cx) -> Option<Outcome> {
        let (gfid, own) = (self.gfid, &self.copies[0]);
        let read_alike = self.copies.iter().all(|copy| copy.value().zip(own.value()).is_some_and(|(a, b)| a.reads_like(&b)))
            && self.all_have_the_same(|copy| copy.evidence.digests.layout);
        let are_dirs = self.copies.iter().all(|copy| copy.is(FileKind::Dir) && !copy.has_errors);
        if are_dirs && !read_alike && !std::mem::replace(&mut self.has_merged, true) {
            for (direction, &peer) in
                [Direction::Pull, Direction::Push].into_iter().flat_map(|way| self.bricks[1..].iter().map(move |b| (way, b)))
            {
                let changes = Some(if direction == Direction::Pull { cx.brick } else { peer });
                self.actions.push_back(Action { peer, step: CopyStep::merge(direction, gfid), changes });
            }
            self.observe();
            return None;
        }
        let state = |copy: &Observation| copy.info.as_ref().filter(|_| copy.evidence.seal.is_none()).map(|link| link.attr.uid);
        let deletes_snapshot = is_marker(gfid) && state(own).map(MarkerState::of) == Some(MarkerState::Deleted);
        if deletes_snapshot && !are_dirs && read_alike && !self.all_have_the_same(state) {
            // The store decides whether it was deleted.
            let others = self.bricks[1..].iter().map(|&peer| (Direction::Push, peer, peer));
            for (direction, peer, changed) in [(Direction::Pull, self.bricks[1], cx.brick)].into_iter().chain(others) {
                self.actions.push_back(Action { peer, step: CopyStep::unpublish(direction, gfid), changes: Some(changed) });
            }
            return Some(Outcome::Settled);
        }
        let is_complete = self.bricks.len() == cx.group.members.len();
        if !is_complete && (own.evidence.is_broken() || own.has_lost_write()) {
            return Some(if own.evidence.has_wrong_attributes() || own.evidence.has_lost_write {
                Outcome::AwaitsCopy
            } else {
                Outcome::AwaitsNames
            });
        }
        // Reads of bad blocks fail by themselves.
        if !are_dirs && (own.evidence.is_unreadable() || own.has_lost_write() || !(read_alike || own.has_errors)) {
            // A later heal or primary must not take one of them for right.
            if is_complete && self.copies.iter().all(|copy| copy.evidence.is_verified() && !copy.has_errors) {
                self.actions.extend(self.bricks.iter().map(|&peer| Action { peer, step: CopyStep::mark_unreadable(gfid), changes: None }));
            }
            return Some(Outcome::Unreadable);
        }
        match self.chosen {
            Some(chosen) => self.plan_choice(cx, chosen),
            None => Some(self.doubt()),
        }
    }

    /// What remains unknown of copies that read alike, or whose bad blocks fail by themselves.
    fn doubt(&self) -> Outcome {
        let own = &self.copies[0];
        let is_credible =
            |copy: &Observation| copy.info.is_some() && !copy.evidence.has_wrong_attributes() && !copy.evidence.has_lost_write;
        let is_disputed = self.copies.iter().any(|copy| is_credible(copy) && copy.has_other_attributes(own));
        // A copy with bad blocks cannot replace another, so a choice could not end the doubt.
        let can_choose = !own.has_errors || !self.copies.iter().any(|copy| copy.has_other_attributes(own));
        if (is_disputed || !is_credible(own)) && can_choose && !is_internal(self.gfid) && !is_chunk(self.gfid) {
            Outcome::AttributesInDoubt
        } else if own.has_errors {
            Outcome::DataInDoubt
        } else {
            Outcome::Unverified
        }
    }

    /// Seals the chosen copy and its equals as they are, and then has it replace the others.
    fn plan_choice(&mut self, cx: &mut Cx, chosen: usize) -> Option<Outcome> {
        let gfid = self.gfid;
        if self.copies[chosen].evidence.is_damaged() && !std::mem::replace(&mut self.has_accepted, true) {
            if self.copies[0].evidence.has_wrong_names() {
                self.actions.push_back(Action { peer: cx.brick, step: CopyStep::hold_nameless(gfid), changes: None });
            }
            let equals = self.copies.iter().zip(&self.bricks).filter(|(copy, _)| copy.value() == self.copies[chosen].value());
            self.actions.extend(equals.map(|(_, &peer)| Action { peer, step: CopyStep::accept(gfid), changes: None }));
            self.observe();
            return None;
        }
        let candidate = |(index, copy): (usize, &Observation)| match copy.candidate(copy.value()) {
            candidate if index == chosen && copy.info.is_some() => candidate,
            candidate => Candidate { integrity: Integrity::Damaged, ..candidate },
        };
        let Some(verdict) = judge(&self.copies.iter().enumerate().map(candidate).collect::<Vec<_>>()) else { return Some(self.doubt()) };
        self.carry_out(cx, verdict);
        Some(Outcome::Settled)
    }
}
