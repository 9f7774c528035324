//! Deferring on a volume with [projects](brickraft_vocabulary::project). A deferred change must not fail later. So one that takes space
//! needs credit from the primary, and a rename must be known to stay within its project.

use super::predict::single;
use super::{State, WriteBack};
use crate::group::lease::LeaseClient;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::leases::{Parts, Rights};
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::quota::{CREDIT, CREDIT_TERM, Usage, growth};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::volume::Through;
use std::collections::BTreeMap;
use std::time::Instant;

/// By project: when credit was asked for, and what is left of it. `None`: it was refused.
pub(super) type Credits = BTreeMap<ProjectId, (Instant, Option<Usage>)>;

/// Why a change cannot be deferred.
pub(super) enum Obstacle {
    /// This object's project is not cached.
    Label(Gfid),
    Credit(ProjectId),
    /// Only the primary can decide it.
    Final,
}

impl State {
    /// The project that pays for `steps`, if they take space, and the credit that would be left.
    fn check_credit(&self, steps: &[Step], bytes: usize) -> Result<Option<(ProjectId, Usage)>, Obstacle> {
        let Some((fop, ..)) = single(steps).filter(|(_, through, _)| *through == Through::default()) else { return Ok(None) };
        let project_of = |gfid| self.cache.object(gfid).and_then(|object| object.project).ok_or(Obstacle::Label(gfid));
        match *fop {
            Fop::Rename { parent, new_parent, .. } if parent != new_parent && project_of(parent)? != project_of(new_parent)? => {
                Err(Obstacle::Final)
            }
            Fop::Fallocate { .. } | Fop::SetXattr { .. } => Err(Obstacle::Final),
            _ => {
                let Some((payer, cost)) = growth(fop, bytes) else { return Ok(None) };
                let project = project_of(payer)?;
                match self.credits.get(&project).filter(|(asked, _)| driver::since(*asked) < CREDIT_TERM) {
                    Some((_, None)) => Err(Obstacle::Final),
                    Some((_, Some(left))) if cost.fits(*left) => Ok(Some((project, *left - cost))),
                    _ => Err(Obstacle::Credit(project)),
                }
            }
        }
    }

    /// Returns the project that has paid.
    pub(super) fn spend_credit(&mut self, steps: &[Step], bytes: usize) -> Result<Option<ProjectId>, Obstacle> {
        let Some((project, left)) = self.check_credit(steps, bytes)? else { return Ok(None) };
        self.credits.entry(project).and_modify(|credit| credit.1 = Some(left));
        Ok(Some(project))
    }
}

impl<V: LeaseClient> WriteBack<V> {
    /// Asks for the labels and the credit that `steps` lack; true if it has asked.
    pub(super) fn fetch_credit(&self, caller: &Caller, steps: &[Step], bytes: usize) -> bool {
        let fetch = || {
            let Some(state) = self.leased_state() else { return false };
            match state.check_credit(steps, bytes) {
                Err(Obstacle::Label(gfid)) if state.cache.leases().has(gfid, &Rights::new(Parts::PERMISSIONS, Parts::ATTRIBUTES)) => {
                    drop(state);
                    self.ask(caller, &[Step::plain(ProjectOp::Get.on(gfid))], &[], &[]).is_ok()
                }
                Err(Obstacle::Credit(project)) => {
                    drop(state);
                    let asked = driver::now();
                    let credit = self.volume.call_as(caller, &ProjectOp::Credit(project).on(Gfid::FAR), &[]).ok().map(|_| CREDIT);
                    let mut state = self.state();
                    state.credits.retain(|_, (asked, _)| driver::since(*asked) < CREDIT_TERM);
                    state.credits.insert(project, (asked, credit));
                    true
                }
                _ => false,
            }
        };
        // A change lacks two labels at most, or a label and credit.
        self.volume.has_projects() && caller.may_wait() && (0..2).take_while(|_| fetch()).count() > 0
    }
}
