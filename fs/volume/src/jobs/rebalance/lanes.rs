//! Runs moves in parallel. A *lane* is all that goes from one group to another; no two lanes share a group.
//!
//! The volume's mover only plans lanes. The server of each source's primary claims its lane with a new term and runs it, so data goes
//! straight from the source to the target. When that primary changes, the next one claims the lane.

use super::{Ledger, Mover, Moving, POLL, RebalanceState, Trouble};
use crate::config::rebalance::{Lane, LaneResult};
use crate::distribute::BACKGROUND;
use crate::support::timeouts::TABLE_DELAY_MAX;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::time::Duration;

fn plan(moves: Vec<Moving>) -> Vec<Lane> {
    let mut spans: BTreeMap<(usize, usize), Vec<(u16, u16)>> = BTreeMap::new();
    moves.into_iter().for_each(|m| spans.entry((m.from, m.to)).or_default().push((m.first, m.last)));
    spans.into_iter().map(|((from, to), spans)| Lane { from, to, spans, delay_ms: 0, mover: 0, moving: None, result: None }).collect()
}

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Has the servers carry out these moves. How many buckets have to wait.
    pub(super) fn delegate(&mut self, moves: Vec<Moving>) -> Result<u64, Trouble> {
        let (mut planned, mut waits, mut changed) = (plan(moves), 0, driver::now());
        loop {
            let (mut ended, mut rest) = (Vec::new(), Vec::new());
            let is_overdue = driver::since(changed) >= BACKGROUND;
            let delay_ms = self.first_commit.saturating_duration_since(driver::now()).as_millis() as u64;
            let volume = self.note(|_, rebalance| {
                ended = rebalance.lanes.extract_if(.., |lane| lane.result.is_some()).filter_map(|lane| lane.result).collect();
                rest.clear();
                for lane in &planned {
                    let is_free = |group| rebalance.lanes.iter().all(|other| other.from != group && other.to != group);
                    if is_free(lane.from) && is_free(lane.to) { &mut rebalance.lanes } else { &mut rest }
                        .push(Lane { delay_ms, ..lane.clone() });
                }
                if let Some(lane) = rebalance.lanes.iter().find(|lane| lane.mover == 0 && is_overdue && ended.is_empty()) {
                    rebalance.why = Some(format!("the primary of group {} is down, or its server must be upgraded", lane.from));
                }
            })?;
            planned = rest;
            for result in ended {
                (waits, changed) = (waits + result.waits, driver::now());
                if result.holds_files {
                    self.lanes_let_go = driver::now() + TABLE_DELAY_MAX;
                }
            }
            if volume.rebalance.is_none_or(|rebalance| rebalance.lanes.is_empty()) {
                return Ok(waits);
            }
            thread::sleep(POLL);
            self.ledger.rest(Duration::ZERO)?;
        }
    }

    /// Claims the lane that leaves this group, and runs it.
    ///
    /// # Errors
    /// What ended it. Whoever claims the lane next goes on from there.
    pub fn run_lane(&mut self, from: usize) -> Result<(), Trouble> {
        let session = self.session;
        let volume = self.ledger.change(&mut |volume| {
            let rebalance = volume.rebalance.as_mut().filter(|r| r.state == RebalanceState::Running).ok_or(Trouble::Over)?;
            rebalance.lanes.iter_mut().find(|lane| lane.from == from && lane.result.is_none()).ok_or(Trouble::Over)?.mover = session;
            rebalance.term += 1;
            Ok(())
        })?;
        let rebalance = volume.rebalance.as_ref().ok_or(Trouble::Over)?;
        let lane = rebalance.lanes.iter().find(|lane| lane.mover == session).ok_or(Trouble::Over)?;
        (self.term, self.first_commit) = (rebalance.term, driver::now() + Duration::from_millis(lane.delay_ms));
        [lane.to, from].into_iter().try_for_each(|group| self.set_gate(group, &volume.buckets, None))?;
        lane.moving.map_or(Ok(()), |moving| self.clear_spare(&volume, moving))?;
        let mut waits = 0;
        for &(first, last) in &lane.spans {
            // An earlier server may have moved a part.
            for range in volume.buckets.ranges.iter().filter(|r| r.group == from && r.first <= last && r.last >= first) {
                waits += self.move_all(Moving { first: first.max(range.first), last: last.min(range.last), from, to: lane.to })?;
            }
        }
        let result = LaneResult { waits, holds_files: !self.handovers.is_empty() };
        self.note(|_, rebalance| {
            rebalance
                .lanes
                .iter_mut()
                .filter(|lane| lane.mover == session)
                .for_each(|lane| (lane.moving, lane.result) = (None, Some(result)));
        })
        .map(drop)
    }
}
