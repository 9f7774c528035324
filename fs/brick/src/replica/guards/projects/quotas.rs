//! Enforces the limits at a primary: the leader's grants, the mounts' credit, and `EDQUOT`. See [`brickraft_vocabulary::quota`].

use super::Growth;
use super::accounts::{Accounts, Entry};
use super::space::{allocated_bytes, unpaid, xattr_charge};
use crate::replica::{ClientRequest, Cx};
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX};
use brickraft_vocabulary::project::{ProjectId, ProjectOp};
use brickraft_vocabulary::quota::{CREDIT, CREDIT_TERM, GRANT_TERM, Grant, Report, Request, Status, Usage, growth};
use brickraft_vocabulary::stripe::is_chunk;
use rand::RngExt;
use std::collections::BTreeMap;
use std::time::Duration;

/// Set aside for each mount with credit: the credit itself, and what it has queued or sent under earlier credit.
const RESERVE: Usage = Usage { bytes: 4 * CREDIT.bytes, objects: 3 * CREDIT.objects };
/// For so long. A grant is renewed for the same time after its last use.
const RESERVE_TERM: Duration = CREDIT_TERM.saturating_mul(2);
/// Deferred changes were acknowledged to their applications, so this much of them is accepted beyond a limit.
const EXCESS_MAX: Usage = Usage { bytes: 1 << 30, objects: 1 << 16 };

/// A project with limits that is in use.
#[derive(Default)]
struct Demand {
    last_used: Time,
    needed: Usage,
    /// With the time of its report.
    grant: Option<(Grant, Time)>,
    /// When each session last got credit.
    credits: BTreeMap<u64, Time>,
}

impl Demand {
    /// What is set aside for the sessions other than `except`.
    fn reserved(&self, except: u64) -> Usage {
        let mounts = self.credits.len() - usize::from(self.credits.contains_key(&except));
        RESERVE.map(|amount| amount * mounts as i64)
    }

    fn valid_grant(&self, now: Time) -> Option<Grant> {
        self.grant.filter(|(_, asked)| now.since(*asked) < GRANT_TERM).map(|(grant, _)| grant)
    }
}

#[derive(Default)]
pub struct Quotas {
    demands: BTreeMap<ProjectId, Demand>,
    /// Deferred changes that were accepted since the project reached its limit.
    excess: BTreeMap<ProjectId, Usage>,
    /// [`Report::count`] and [`Report::sequence`].
    position: Option<(u64, u64)>,
    /// When the last report was made; `None` if the totals were replaced since.
    reported: Option<Time>,
}

impl Quotas {
    /// Grants are relative to the reported totals, so they are void when those are replaced.
    pub fn drop_grants(&mut self) {
        self.reported = None;
        self.demands.values_mut().for_each(|demand| demand.grant = None);
    }

    fn elsewhere(&self, project: ProjectId) -> Usage {
        self.demands.get(&project).and_then(|demand| demand.grant).map_or(Usage::ZERO, |(grant, _)| grant.elsewhere)
    }
}

impl Accounts {
    pub fn take_grants(&mut self, grants: &[Grant]) {
        for grant in grants {
            if let Some(demand) = self.quotas.demands.get_mut(&grant.project) {
                demand.grant = self.quotas.reported.map(|asked| (*grant, asked));
            }
        }
    }

    /// The label that pays for an operation, and how much. Unless `is_exact`, a write to a sparse file is taken to fill a hole.
    fn cost(&mut self, cx: &mut Cx, fop: &Fop, payload: &[u8], is_exact: bool) -> Option<(ProjectId, Usage)> {
        let (payer, most) = growth(fop, payload.len())?;
        if let Some((_, new)) = fop.creates() {
            // Removals need intents, and a chunk's data is charged when it is written.
            let is_free = payer == Gfid::INTENTS || new.is_per_group() || is_chunk(new) || self.entries.contains_key(&new);
            return self.paying_label(cx, payer, payload).ok().filter(|_| !is_free).map(|label| (label, most));
        }
        let (entry, len) = (self.entry(cx, payer).ok()?, most.bytes.unsigned_abs());
        let offset = if let Fop::Write { offset, .. } | Fop::Fallocate { offset, .. } = *fop { offset } else { entry.size };
        let cost = match fop {
            Fop::SetXattr { name, value, .. } => {
                Usage::bytes(xattr_charge(cx, payer, Some((name, value))).saturating_sub(entry.xattr_bytes))
            }
            // What a sparse file is charged for may lie anywhere.
            Fop::Write { .. } | Fop::Append { .. } if !is_exact && !entry.is_dense => {
                Entry { charge: Usage::ZERO, ..entry }.growth(offset, len)
            }
            _ => unpaid(cx, payer, &entry, offset, len),
        };
        Some((entry.label, cost)).filter(|(_, cost)| *cost != Usage::ZERO)
    }

    /// See [`ProjectControl::lacks_grant`](super::ProjectControl::lacks_grant).
    pub fn request_grants(&mut self, cx: &mut Cx, session: u64, &Growth { fop, payload, is_deferred, origin }: &Growth<'_>) -> bool {
        let cost = match *fop {
            Fop::Project { op: ProjectOp::Credit(project) | ProjectOp::Status(project), .. } => Some((project, Usage::ZERO)),
            _ if cx.gate().mover == session => None,
            // An object that is known to exist pays itself, whatever the request claims.
            _ => match origin.zip(growth(fop, payload.len())).filter(|(_, (payer, _))| !self.entries.contains_key(payer)) {
                Some(((dir, label), (payer, most))) if !payer.is_per_group() => {
                    self.paying_label(cx, dir, label).ok().map(|label| (label, most))
                }
                _ => self.cost(cx, fop, payload, false),
            },
        };
        let (Some((label, cost)), Some(config)) = (cost, &cx.projects) else { return false };
        // One write may exceed a grant. Otherwise the groups' shares of the last megabytes would all be too small for it.
        let needed = if cost.bytes > 2 * PAYLOAD_BYTES_MAX as i64 { cost } else { cost.map(i64::signum) };
        let mut lacks = false;
        for (project, limit) in config.limits(label) {
            let (own, demand) = (self.totals.of(project), self.quotas.demands.entry(project).or_default());
            let reserved = if is_deferred { Usage::ZERO } else { demand.reserved(session) };
            let is_decided = |grant: Grant| {
                !cost.fits(limit - grant.elsewhere - own)
                    || needed.fits(grant.ceiling - own - reserved)
                    || Mutation::IgnoreQuotaGrant.is_on()
            };
            demand.last_used = cx.now;
            if !demand.valid_grant(cx.now).is_some_and(is_decided) {
                (lacks, demand.needed) = (true, demand.needed.zip(needed, i64::max));
            }
        }
        lacks
    }

    /// Refuses a change that would exceed a limit.
    pub fn check_limits(&mut self, cx: &mut Cx, r: &ClientRequest) -> Result<(), Errno> {
        let exceeds = |this: &Self, cx: &Cx, (label, cost): (ProjectId, Usage)| !cost.fits(this.quota_status(cx, label).left);
        let mut cost = self.cost(cx, &r.fop, &r.payload, false);
        if cost.is_some_and(|estimate| exceeds(self, cx, estimate)) {
            cost = self.cost(cx, &r.fop, &r.payload, true);
            if let (Fop::Write { gfid, .. } | Fop::Append { gfid }, true) = (&r.fop, cost.is_some_and(|cost| exceeds(self, cx, cost))) {
                self.discount_preallocation(cx, *gfid);
            }
        }
        let (Some((label, cost)), Some(config)) = (cost, &cx.projects) else { return Ok(()) };
        let (totals, quotas) = (&self.totals, &mut self.quotas);
        for (project, limit) in config.limits(label) {
            if cost.fits(limit - quotas.elsewhere(project) - totals.of(project)) {
                quotas.excess.remove(&project);
            } else {
                let excess = quotas.excess.entry(project).or_default();
                *excess = Some(*excess + cost).filter(|excess| r.time.is_some() && excess.fits(EXCESS_MAX)).ok_or(Errno::EDQUOT)?;
            }
        }
        Ok(())
    }

    /// The block count of a growing sparse file includes what XFS preallocates. Its extent map does not, but is too slow for every write.
    fn discount_preallocation(&mut self, cx: &mut Cx, gfid: Gfid) {
        if let Some(mut entry) = self.entries.get(&gfid).copied().filter(|entry| !entry.is_dense)
            && let Ok(bytes) = allocated_bytes(cx, gfid, 0, u64::MAX)
        {
            entry.charge.bytes = entry.charge.bytes.min(Usage::bytes(bytes).bytes);
            self.update(cx, gfid, Some(entry));
        }
    }

    pub fn give_credit(&mut self, cx: &Cx, session: u64, label: ProjectId) -> bool {
        let Some(config) = &cx.projects else { return true };
        let is_ample = config.limits(label).all(|(project, limit)| {
            let Some(demand) = self.quotas.demands.get(&project) else { return false };
            // The limit may have been lowered since the grant.
            let ceiling = demand.valid_grant(cx.now).map(|grant| grant.ceiling.zip(limit - grant.elsewhere, i64::min));
            ceiling.is_some_and(|ceiling| RESERVE.fits(ceiling - self.totals.of(project) - demand.reserved(session)))
        });
        for (project, _) in config.limits(label).filter(|_| is_ample) {
            self.quotas.demands.entry(project).or_default().credits.insert(session, cx.now);
        }
        is_ample
    }

    pub fn quota_status(&self, cx: &Cx, label: ProjectId) -> Status {
        let none = Status { limit: Usage::UNLIMITED, left: Usage::UNLIMITED };
        cx.projects.iter().flat_map(|config| config.limits(label)).fold(none, |status, (project, limit)| {
            let left = limit - self.quotas.elsewhere(project) - self.totals.of(project);
            // Without a limit on objects, `df -i` derives its figures from those of the innermost project.
            let is_passed_over = limit.objects == i64::MAX && status != none;
            let left = if is_passed_over { Usage { objects: i64::MAX, ..left } } else { left };
            Status { limit: status.limit.zip(limit, i64::min), left: status.left.zip(left, i64::min) }
        })
    }

    /// Whether one of a label's limits is still charged for a removed file that nobody has open. Such a file waits for the removal of
    /// its chunks, or for the end of a new primary's grace period.
    pub fn is_freeing(&self, cx: &mut Cx, label: ProjectId) -> bool {
        let (Ok(orphans), Some(config)) = (cx.store.orphans(), &cx.projects) else { return false };
        // An ancestor with ample space is not what the caller waits for, and other tenants may be removing files there all the time.
        let left = |&(project, limit): &(ProjectId, Usage)| limit - self.quotas.elsewhere(project) - self.totals.of(project);
        let limits = || config.limits(label);
        let tightest = [
            limits().min_by_key(|limit| left(limit).bytes),
            limits().filter(|(_, limit)| limit.objects < i64::MAX).min_by_key(|limit| left(limit).objects),
        ];
        let closed = orphans.iter().filter(|gfid| !cx.sessions.is_open(**gfid)).filter_map(|gfid| self.entries.get(gfid));
        closed
            .flat_map(|entry| config.projects.ancestry(entry.label))
            .any(|id| tightest.iter().flatten().any(|(project, _)| *project == id))
    }

    pub fn next_report(&mut self, cx: &mut Cx, is_full: bool) -> Option<Report> {
        let (projects, now) = (&cx.projects.as_ref()?.projects, cx.now);
        let (totals, quotas) = (&mut self.totals, &mut self.quotas);
        let is_full = is_full || quotas.reported.is_none();
        if !is_full && totals.changed.is_empty() && quotas.demands.is_empty() {
            return None;
        }
        quotas.demands.retain(|_, demand| now.since(demand.last_used) < RESERVE_TERM);
        let request = |(&project, demand): (&ProjectId, &mut Demand)| {
            demand.credits.retain(|_, given| now.since(*given) < RESERVE_TERM);
            let unused = demand.valid_grant(now).map_or(Usage::ZERO, |grant| grant.ceiling - totals.of(project));
            let (held, needed) = (unused.zip(demand.reserved(0), i64::max), std::mem::take(&mut demand.needed));
            Some(Request { project, limit: projects.get(project)?.limits()?, held, needed })
        };
        let requests = quotas.demands.iter_mut().filter_map(request).collect();
        let changed = std::mem::take(&mut totals.changed);
        let listed: Vec<_> = if is_full { totals.by_project.keys().copied().collect() } else { changed.into_iter().collect() };
        let usage = listed.into_iter().map(|project| (project, totals.of(project))).collect();
        let (count, sequence) = quotas.position.unwrap_or_else(|| (cx.rng.random(), 0));
        (quotas.position, quotas.reported) = (Some((count, sequence + 1)), Some(now));
        Some(Report { count, sequence, is_full, is_counted: totals.is_counted, usage, requests })
    }
}
