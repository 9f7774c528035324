//! The primary's part in [projects](brickraft_vocabulary::project): it labels new objects, and refuses renames and links between projects.
//!
//! `accounts` and `count` keep the usage, `quotas` enforces the limits, and `boundary` confines clients. The mover copies labels as
//! they are, and is exempt from the limits.

mod accounts;
mod boundary;
mod count;
mod quotas;

pub(super) use accounts::{Accounts, XATTR_RESERVED};
pub use count::CountStep;

use super::types::{ClientRequest, ReplicaError};
use super::{Disk, ReplicaCore, Role};
use crate::touches::touches;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::project::{ProjectConfig, ProjectId, ProjectOp, XATTR_LABEL};
use brickraft_vocabulary::quota::{Grant, Report};
use bytes::Bytes;

/// An operation that may take space, before the core gets it.
#[derive(Clone, Copy, Debug)]
pub struct Growth<'a> {
    /// The operation.
    pub fop: &'a Fop,
    /// Its payload.
    pub payload: &'a [u8],
    /// The mount has acknowledged it already.
    pub is_deferred: bool,
    /// If the same request creates the object that pays: the existing directory above it, and the payload of the creation in that directory.
    pub origin: Option<(Gfid, &'a [u8])>,
}

/// What a brick's server does with the projects of its core.
pub trait ProjectControl {
    /// Takes the volume's records; `None`: it has neither projects nor quotas.
    fn configure(&mut self, config: Option<ProjectConfig>);

    /// Counts some more objects, if a count is under way. `is_loaded`: the last step's prefetch has finished.
    fn count_step(&mut self, is_loaded: bool) -> CountStep;

    /// Whether an operation has to wait for a grant, which the next report then requests.
    fn lacks_grant(&mut self, session: u64, operation: &Growth<'_>) -> bool;

    /// The next report for the leader; `None` if there is nothing to tell, or this is no primary.
    fn report(&mut self, is_full: bool) -> Option<Report>;

    /// Takes the answer to the last report.
    fn grant(&mut self, grants: &[Grant]);

    /// Checks an operation of a client that is confined to the projects `scope`, just before the core gets it.
    ///
    /// # Errors
    /// The response to it.
    fn check_boundary(&mut self, scope: &[ProjectId], fop: &Fop, payload: &[u8]) -> Result<(), ReplicaError>;

    /// Whether the object is on this brick, in any role, and within `scope`.
    fn is_within(&mut self, scope: &[ProjectId], gfid: Gfid) -> bool;
}

impl<S: Disk> ProjectControl for ReplicaCore<S> {
    fn configure(&mut self, config: Option<ProjectConfig>) {
        match (std::mem::replace(&mut self.projects, config), &self.projects) {
            (Some(old), Some(new)) => {
                if old.recount != new.recount {
                    self.p.accounts.recount();
                }
                if new.projects.changes_ancestry(&old.projects, |label| self.p.accounts.totals.by_label.contains_key(&label)) {
                    self.p.accounts.totals.roll_up(&new.projects);
                }
            }
            _ => self.p.accounts = Accounts::default(),
        }
    }

    fn count_step(&mut self, is_loaded: bool) -> CountStep {
        if !self.keeps_accounts() {
            return CountStep::Idle;
        }
        self.count_next(is_loaded)
            .inspect_err(|e| tracing::debug!(%e, "counting for quotas failed, and is retried"))
            .unwrap_or(CountStep::Idle)
    }

    fn lacks_grant(&mut self, session: u64, operation: &Growth<'_>) -> bool {
        self.keeps_accounts() && self.request_grants(session, operation)
    }

    fn report(&mut self, is_full: bool) -> Option<Report> {
        self.keeps_accounts().then(|| self.next_report(is_full))?
    }

    fn grant(&mut self, grants: &[Grant]) {
        self.p.accounts.quotas.take_grants(grants);
    }

    fn check_boundary(&mut self, scope: &[ProjectId], fop: &Fop, payload: &[u8]) -> Result<(), ReplicaError> {
        match self.role {
            Role::Primary if self.p.serving => boundary::Check { core: self, scope }.fop(fop, payload),
            // The takeover may still change labels, and the request would wait for its end.
            Role::Primary => Err(ReplicaError::Busy),
            // The core refuses it, and names the primary.
            Role::Secondary | Role::Outsider => Ok(()),
        }
    }

    fn is_within(&mut self, scope: &[ProjectId], gfid: Gfid) -> bool {
        self.read_label(gfid).is_ok_and(|label| boundary::Check { core: self, scope }.covers(label))
    }
}

impl<S: Disk> ReplicaCore<S> {
    fn keeps_accounts(&self) -> bool {
        self.projects.is_some() && self.role == Role::Primary && self.p.serving
    }

    fn read_label(&mut self, gfid: Gfid) -> Result<ProjectId, Errno> {
        match self.store.query(&Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_LABEL) }) {
            Ok(Reply::Data(label)) => Ok(ProjectId::from_label(&label)),
            Ok(_) | Err(Errno::ENODATA) => Ok(ProjectId::ROOT),
            Err(e) => Err(e),
        }
    }

    fn resolve(&self, label: ProjectId) -> ProjectId {
        self.projects.as_ref().map_or(ProjectId::ROOT, |config| config.projects.resolve(label))
    }

    fn project_of(&mut self, gfid: Gfid) -> Result<ProjectId, Errno> {
        self.entry(gfid).map(|entry| self.resolve(entry.label))
    }

    /// The answer to a [`Fop::Project`].
    pub(super) fn project_query(&mut self, r: &ClientRequest) -> Option<FopResult> {
        let Fop::Project { gfid, op } = r.fop else { return None };
        Some(match op {
            ProjectOp::Get => self.project_of(gfid).map(Reply::Project),
            ProjectOp::Credit(project) => self.give_credit(r.session, project).then_some(Reply::Done).ok_or(Errno::EAGAIN),
            ProjectOp::Status(project) => Ok(Reply::Quota(self.quota_status(project))),
            ProjectOp::Relabel { .. } => Err(Errno::EINVAL),
        })
    }

    /// What is replicated for a [`ProjectOp::Relabel`].
    pub(super) fn translate_project_op(&mut self, gfid: Gfid, op: ProjectOp) -> Result<Fop, Errno> {
        let (ProjectOp::Relabel { from, to }, name) = (op, Bytes::from_static(XATTR_LABEL)) else { return Err(Errno::EINVAL) };
        let label = self.read_label(gfid)?;
        if self.resolve(label) != from || self.resolve(to) != to {
            return Err(Errno::EAGAIN);
        }
        Ok(if to == ProjectId::ROOT { Fop::RemoveXattr { gfid, name } } else { Fop::SetXattr { gfid, name, value: to.label(), flags: 0 } })
    }

    /// Checks a change whose turn has come, and makes a new object's label its payload. `behind`: the objects that lose or change a name.
    pub(super) fn prepare_for_projects(&mut self, r: &mut ClientRequest, behind: &[Attr]) -> Result<(), Errno> {
        let is_exempt = self.projects.is_none() || self.is_mover(r);
        if let Some((parent, _)) = r.fop.creates() {
            r.payload = if is_exempt { Bytes::new() } else { self.paying_label(parent, &r.payload)?.label() };
        }
        if self.projects.is_none() {
            return Ok(());
        }
        for attr in behind {
            self.entry_with(attr)?;
        }
        let new = r.fop.creates().map(|(_, gfid)| gfid);
        for (gfid, _) in touches(&r.fop).filter(|(gfid, _)| Some(*gfid) != new) {
            accounts::optional(self.entry(gfid))?;
        }
        match r.fop {
            _ if is_exempt => Ok(()),
            // The mount checks what it defers, and what spans groups.
            Fop::Rename { parent: from, new_parent: to, .. } | Fop::Link { gfid: from, parent: to, .. }
                if r.time.is_none() && !from.is_per_group() && !to.is_per_group() =>
            {
                if self.project_of(from)? == self.project_of(to)? {
                    Ok(())
                } else {
                    Err(Errno::EXDEV)
                }
            }
            _ => match self.check_limits(r) {
                // A repeated creation costs nothing.
                Err(Errno::EDQUOT) if new.is_some_and(|gfid| self.entry(gfid).is_ok()) => Ok(()),
                checked => checked.and_then(|()| self.record_reservation(&r.fop)),
            },
        }
    }

    /// The label of `payer`. An object that is created in `FAR` has its parent in another bucket, so its mount sends the label.
    fn paying_label(&mut self, payer: Gfid, payload: &[u8]) -> Result<ProjectId, Errno> {
        if payer == Gfid::FAR { Ok(ProjectId::from_label(payload)) } else { self.entry(payer).map(|entry| entry.label) }
    }
}
