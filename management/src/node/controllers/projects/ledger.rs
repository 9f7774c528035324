//! The leader's sums of the groups' usage, and the shares that it grants them. It is rebuilt from reports after each election.

use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::quota::{GRANT_TERM, Grant, Report, Request, Usage};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A new ledger grants nothing for this long, unless all groups have reported their counts.
const WARM_UP: Duration = Duration::from_secs(5);

#[derive(Default)]
struct Group {
    /// [`Report::count`] and [`Report::sequence`].
    position: (u64, u64),
    /// What earlier primaries had reported, while the present one is counting.
    inherited: BTreeMap<ProjectId, Usage>,
    reported: BTreeMap<ProjectId, Usage>,
    /// Some primary has reported a finished count.
    is_known: bool,
    /// How much more than it has reported it may be using, and since when.
    granted: BTreeMap<ProjectId, (Usage, Instant)>,
}

impl Group {
    fn reported(&self, project: ProjectId) -> Usage {
        self.reported.get(&project).copied().unwrap_or_default()
    }

    fn used(&self, project: ProjectId) -> Usage {
        self.inherited.get(&project).copied().unwrap_or_default() + self.reported(project)
    }
}

/// One volume's. Times are arguments.
pub struct Ledger {
    /// The term of the store in which it is valid.
    pub term: u64,
    since: Instant,
    groups: BTreeMap<usize, Group>,
}

impl Ledger {
    pub fn new(term: u64, now: Instant) -> Self {
        Self { term, since: now, groups: BTreeMap::new() }
    }

    /// Takes the numbers of the volume's groups, in ascending order.
    pub fn set_groups(&mut self, numbers: &[usize]) {
        self.groups.retain(|number, _| numbers.binary_search(number).is_ok());
        numbers.iter().for_each(|number| _ = self.groups.entry(*number).or_default());
    }

    pub fn is_complete(&self) -> bool {
        self.groups.values().all(|group| group.is_known)
    }

    /// The usage of all projects.
    pub fn usage(&self) -> BTreeMap<ProjectId, Usage> {
        let mut sums = BTreeMap::<_, Usage>::new();
        for (project, used) in self.groups.values().flat_map(|group| group.inherited.iter().chain(&group.reported)) {
            sums.entry(*project).and_modify(|sum| *sum = *sum + *used).or_insert(*used);
        }
        sums
    }

    /// The same for some projects.
    pub fn usage_of(&self, projects: &BTreeSet<ProjectId>) -> BTreeMap<ProjectId, Usage> {
        let parts = |id| self.groups.values().flat_map(move |group| [group.inherited.get(&id), group.reported.get(&id)]).flatten();
        projects.iter().map(|&id| (id, parts(id).fold(Usage::ZERO, |sum, used| sum + *used))).collect()
    }

    /// `None`: the report does not follow the last one, and a full one is needed.
    pub fn report(&mut self, now: Instant, number: usize, report: &Report) -> Option<Vec<Grant>> {
        let group = self.groups.get_mut(&number)?;
        let (is_same_count, next) = (group.position.0 == report.count, group.position.1.saturating_add(1));
        let follows = if report.is_full { !is_same_count || report.sequence >= next } else { is_same_count && report.sequence == next };
        follows.then_some(())?;
        if report.is_counted {
            (group.is_known, group.inherited) = (true, BTreeMap::new());
        } else if !is_same_count {
            group.inherited = group.inherited.keys().chain(group.reported.keys()).map(|id| (*id, group.used(*id))).collect();
        }
        if report.is_full {
            group.reported.clear();
        }
        for &(project, used) in &report.usage {
            _ = if used == Usage::ZERO { group.reported.remove(&project) } else { group.reported.insert(project, used) };
        }
        group.position = (report.count, report.sequence);
        // Grants of the last leader may still be in use.
        group.granted = report.requests.iter().map(|request| (request.project, (request.held, now))).collect();
        let is_ready = self.is_complete() || now >= self.since + WARM_UP;
        report.requests.iter().filter(|_| is_ready).map(|request| self.grant(now, number, request)).collect()
    }

    /// A group gets half of what is neither used nor granted to others, so the shares of busy groups soon become equal.
    fn grant(&mut self, now: Instant, number: usize, &Request { project, limit, held, needed }: &Request) -> Option<Grant> {
        let total = self.groups.values().fold(Usage::ZERO, |sum, group| sum + group.used(project));
        let others = self.groups.iter().filter(|(other, _)| **other != number).filter_map(|(_, group)| group.granted.get(&project));
        // Their last units do not count: a group that holds the last one without using it must not block the others.
        let granted = others.filter(|(_, since)| now < *since + GRANT_TERM).map(|(granted, _)| granted.map(|n| if n > 1 { n } else { 0 }));
        let free = granted.fold(limit - total, |free, granted| free - granted);
        let divisor = if self.groups.len() > 1 { 2 } else { 1 };
        let share = free.zip(needed, |free, needed| (free / divisor).max(needed.min(free)).max(0));
        let share = share.zip(limit, |share, limit| if limit == i64::MAX { limit } else { share });
        let group = self.groups.get_mut(&number)?;
        group.granted.insert(project, (share.zip(held, i64::max), now));
        Some(Grant { project, elsewhere: total - group.reported(project), ceiling: group.reported(project) + share })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PROJECT: ProjectId = ProjectId(7);

    fn report(count: u64, sequence: u64, bytes: u64) -> Report {
        let request = Request { project: PROJECT, limit: Usage::bytes(1000), held: Usage::ZERO, needed: Usage::ZERO };
        Report {
            count,
            sequence,
            is_full: sequence == 0,
            is_counted: true,
            usage: vec![(PROJECT, Usage::bytes(bytes))],
            requests: vec![request],
        }
    }

    #[test]
    fn grants_stay_within_the_limit_and_survive_a_failover() {
        let now = Instant::now();
        let mut ledger = Ledger::new(1, now);
        ledger.set_groups(&[0, 1]);
        let mut send =
            |group, report| ledger.report(now, group, &report).map(|all| all.first().map(|g| (g.elsewhere.bytes, g.ceiling.bytes)));
        assert_eq!(send(0, report(1, 0, 100)), Some(None), "group 1 has not reported");
        assert_eq!(send(1, report(2, 0, 100)), Some(Some((100, 500))));
        assert_eq!(send(0, report(1, 1, 100)), Some(Some((100, 300))));
        assert_eq!([report(1, 3, 0), report(1, 0, 0), report(9, 2, 0)].map(|report| send(0, report)), [None; 3]);
        assert_eq!(send(0, Report { is_counted: false, ..report(3, 0, 20) }), Some(Some((200, 210))), "the old count is inherited");
        assert_eq!(send(0, Report { is_full: true, ..report(3, 1, 120) }), Some(Some((100, 310))));
    }
}
