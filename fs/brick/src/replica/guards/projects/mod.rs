//! The primary's part in [projects](brickraft_vocabulary::project): it labels new objects, and refuses renames and links between projects.
//!
//! `accounts`, `count`, `follow`, `space`, `snapshots` and `saved` keep the usage, `quotas` enforces the limits, and `boundary` confines clients.
//! `origins` lets labelling find unlinked files. The mover copies labels as they are, and is exempt from the limits.

pub mod accounts;
pub mod boundary;
pub mod count;
mod follow;
mod origins;
mod quotas;
mod saved;
mod snapshots;
pub(super) mod space;

use super::fence::is_applier;
use super::snapshots::names_hidden;
use super::{Admission, Event, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use crate::touches::touches;
use accounts::Accounts;
pub use accounts::XATTR_RESERVED;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::internal::inspect::Inspect;
use brickraft_vocabulary::project::{ProjectConfig, ProjectId, ProjectOp, XATTR_LABEL};
use brickraft_vocabulary::quota::{Grant, REFRESH, Report};
use bytes::Bytes;
use count::CountStep;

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

impl Guard for Accounts {
    fn admit(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Admission {
        self.prepare(cx, pipeline, r, behind).map_err(ReplicaError::Errno)
    }

    /// The answer to a [`Fop::Project`], [`Inspect::BucketSizes`] or [`Inspect::Orphans`].
    fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        if let Some((_, Inspect::BucketSizes)) = Inspect::of(&r.fop) {
            return Some(Ok(Reply::Data(postcard::to_vec(&self.bucket_sizes()).expect("plain data").into())));
        }
        if let Some((_, Inspect::Orphans)) = Inspect::of(&r.fop) {
            return Some(self.origins.list(cx).map(|orphans| Reply::Data(postcard::to_vec(&orphans).expect("plain data").into())));
        }
        let Fop::Project { gfid, op } = r.fop else { return None };
        Some(match op {
            ProjectOp::Get => self.project_of(cx, gfid).map(Reply::Project),
            ProjectOp::Credit(project) => self.give_credit(cx, r.session, project).then_some(Reply::Done).ok_or(Errno::EAGAIN),
            ProjectOp::Status(project) if r.payload == REFRESH && self.is_freeing(cx, project) => Err(Errno::EAGAIN),
            ProjectOp::Status(project) => Ok(Reply::Quota(self.quota_status(cx, project))),
            ProjectOp::Relabel { .. } => Err(Errno::EINVAL),
        })
    }

    fn observe(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, event: Event<'_>) {
        match event {
            Event::Applied { request, behind, keep } => {
                self.origins.note(cx, (&request.fop, &request.payload), behind, keep);
                self.charge_removal(cx, &request.fop, behind, keep);
            }
            Event::Started(flight) => self.charge_estimate(cx, flight),
            Event::Completed(flight) if !flight.op.is_sync() => self.charge_result(cx, pipeline, flight),
            Event::GateChanged(_) => self.sum_open_buckets(cx),
            // A heal marks the buckets that it changes.
            Event::Healed => {
                self.has_snapshots = None;
                self.recount(cx.store.dirty().iter());
            }
            Event::Serving => {
                self.settle(cx);
                self.settle_unlinked(cx);
                (self.totals, self.quotas) = Default::default();
                self.sum_open_buckets(cx);
            }
            Event::Tick => self.evict(cx, |gfid| pipeline.is_changing(gfid)),
            _ => {}
        }
    }
}

impl Accounts {
    pub fn reconfigure(&mut self, old: Option<&ProjectConfig>, new: Option<&ProjectConfig>) {
        if std::mem::replace(&mut self.generation, new.map(|new| new.recount)) != self.generation && new.is_some() {
            (self.entries, self.by_bucket, self.count) = Default::default();
        }
        let (Some(old), Some(new)) = (old, new) else { return (self.totals, self.quotas) = Default::default() };
        if new.projects.changes_ancestry(&old.projects, |label| self.totals.by_label.contains_key(&label)) {
            self.totals.roll_up(&new.projects);
        }
    }

    fn project_of(&mut self, cx: &mut Cx, gfid: Gfid) -> Result<ProjectId, Errno> {
        self.entry(cx, gfid).map(|entry| resolve(cx, entry.label))
    }

    /// Checks a change whose turn has come, and makes a new object's label its payload. `behind`: the objects that lose or change a name.
    fn prepare(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Result<(), Errno> {
        // The server labels versions itself, and an applier its objects.
        let is_labelled = names_hidden(&r.fop) || is_applier(r);
        let is_exempt = cx.projects.is_none() || cx.is_mover(r) || is_labelled;
        if let Some((parent, _)) = r.fop.creates().filter(|_| !is_labelled) {
            r.payload = if is_exempt { Bytes::new() } else { self.paying_label(cx, parent, &r.payload)?.label() };
        }
        for attr in behind {
            self.entry_with(cx, attr)?;
        }
        let new = r.fop.creates().map(|(_, gfid)| gfid);
        for (gfid, _) in touches(&r.fop).filter(|(gfid, _)| Some(*gfid) != new) {
            accounts::optional(self.entry(cx, gfid))?;
        }
        match r.fop {
            _ if is_exempt => Ok(()),
            // The mount checks what it defers, and what spans groups.
            Fop::Rename { parent: from, new_parent: to, .. } | Fop::Link { gfid: from, parent: to, .. }
                if r.time.is_none() && !from.is_per_group() && !to.is_per_group() =>
            {
                if self.project_of(cx, from)? == self.project_of(cx, to)? { Ok(()) } else { Err(Errno::EXDEV) }
            }
            _ => match self.check_limits(cx, r) {
                // A repeated creation costs nothing.
                Err(Errno::EDQUOT) if new.is_some_and(|gfid| self.entry(cx, gfid).is_ok()) => Ok(()),
                checked => checked.and_then(|()| self.record_reservation(cx, pipeline, &r.fop)),
            },
        }
    }

    /// The label of `payer`. An object that is created in `FAR` has its parent in another bucket, so its mount sends the label.
    fn paying_label(&mut self, cx: &mut Cx, payer: Gfid, payload: &[u8]) -> Result<ProjectId, Errno> {
        if payer == Gfid::FAR { Ok(ProjectId::from_label(payload)) } else { self.entry(cx, payer).map(|entry| entry.label) }
    }
}

/// Rewrites a [`ProjectOp::Relabel`] as a change of the label's attribute. It follows the guard that refuses such changes from clients.
pub struct Relabel;

impl Guard for Relabel {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        let Fop::Project { gfid, op } = r.fop else { return Ok(()) };
        relabel(cx, gfid, op).map(|fop| r.fop = fop).map_err(ReplicaError::Errno)
    }
}

/// What is replicated for a [`ProjectOp::Relabel`].
fn relabel(cx: &mut Cx, gfid: Gfid, op: ProjectOp) -> Result<Fop, Errno> {
    let (ProjectOp::Relabel { from, to }, name) = (op, Bytes::from_static(XATTR_LABEL)) else { return Err(Errno::EINVAL) };
    let label = read_label(cx, gfid)?;
    if resolve(cx, label) != from || resolve(cx, to) != to {
        return Err(Errno::EAGAIN);
    }
    Ok(if to == ProjectId::ROOT { Fop::RemoveXattr { gfid, name } } else { Fop::SetXattr { gfid, name, value: to.label(), flags: 0 } })
}

pub fn read_label(cx: &mut Cx, gfid: Gfid) -> Result<ProjectId, Errno> {
    Ok(super::snapshots::read_label(cx, gfid)?.account())
}

fn resolve(cx: &Cx, label: ProjectId) -> ProjectId {
    cx.projects.as_ref().map_or(ProjectId::ROOT, |config| config.projects.resolve(label))
}
