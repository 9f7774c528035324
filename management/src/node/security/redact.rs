//! Removes file names from reports that anyone may request of a secured cluster.

use crate::geo::Status;
use crate::protocol::HealReport;
use crate::snapshot_report::SnapshotReport;
use crate::survey::{Heal, Host, Survey};
use brickraft_management_protocol::internal::jobs::JobStatus;

/// Stands in for free text, which may contain file names.
const HIDDEN: &str = "(details require a credential)";

/// A report that may name files of volumes.
pub trait Redact {
    /// Removes the names. Counts and states stay.
    fn redact(&mut self);
}

/// Keeps a heal state's leading words. A path begins with `/` or `<gfid:`, so it is never part of them.
fn redact_state(state: &mut String) {
    if let Some(end) = state.find(|c: char| !c.is_ascii_lowercase() && c != ' ') {
        *state = format!("{} {HIDDEN}", state[..end].trim_end());
    }
}

fn redact_damage(damage: &mut [String]) {
    damage.fill(HIDDEN.to_owned());
}

impl Redact for HealReport {
    fn redact(&mut self) {
        for group in &mut self.groups {
            redact_damage(&mut group.damage);
            for heal in &mut group.heals {
                heal.files.clear();
                redact_state(&mut heal.state);
            }
        }
    }
}

impl Redact for Status {
    fn redact(&mut self) {
        redact_damage(self.error.as_mut_slice());
        redact_damage(&mut self.damaged);
        self.verified.iter_mut().for_each(|verdict| redact_damage(&mut verdict.differences));
    }
}

impl Redact for Heal {
    fn redact(&mut self) {
        redact_state(&mut self.state);
    }
}

impl Redact for Host {
    fn redact(&mut self) {
        self.quotas.iter_mut().for_each(|near| near.fullest.clear());
        for brick in &mut self.bricks {
            redact_damage(&mut brick.damage);
            brick.heals.iter_mut().for_each(Redact::redact);
        }
    }
}

impl Redact for Survey {
    fn redact(&mut self) {
        self.servers.iter_mut().filter_map(|server| server.machine.as_mut()).for_each(Redact::redact);
        for group in self.volumes.iter_mut().flat_map(|volume| &mut volume.groups) {
            redact_damage(&mut group.damage);
            group.copies.iter_mut().filter_map(|copy| copy.heal.as_mut()).for_each(Redact::redact);
        }
    }
}

impl Redact for SnapshotReport {
    fn redact(&mut self) {
        for volume in &mut self.volumes {
            volume.scopes.clear();
            redact_damage(volume.schedule_error.as_mut_slice());
        }
        for job in &mut self.jobs {
            HIDDEN.clone_into(&mut job.snapshot);
            job.target.truncate(job.target.find('/').unwrap_or(job.target.len()));
            redact_damage(job.error.as_mut_slice());
        }
        self.geo_replication.iter_mut().for_each(|session| redact_damage(session.error.as_mut_slice()));
    }
}

impl Redact for Vec<JobStatus> {
    fn redact(&mut self) {
        for job in self {
            job.path = None;
            redact_state(&mut job.state);
            job.last_error.iter_mut().for_each(|error| HIDDEN.clone_into(&mut error.text));
        }
    }
}

/// `report`, redacted unless the caller may see file names.
pub fn disclose<T: Redact>(mut report: T, may_see_names: bool) -> T {
    if !may_see_names {
        report.redact();
    }
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::survey::{Brick, Group, HostBrick, Server, Volume};
    use brickraft_brick::replica::{GroupInfo, HealInfo};
    use brickraft_management_protocol::internal::jobs::JobError;

    #[test]
    fn no_report_keeps_a_file_name() {
        let damage = vec!["secret is damaged".to_owned()];
        let state = "cannot copy /secret (No space left on device)".to_owned();
        let info = HealInfo { state, entries: 7, files: vec!["/secret".into()], ..HealInfo::default() };
        let heal = Heal::from(info.clone());
        let host_brick = HostBrick { heals: vec![heal.clone()], damage: damage.clone(), ..HostBrick::default() };
        let server = Server { machine: Some(Host { bricks: vec![host_brick], ..Host::default() }), ..Server::default() };
        let group = Group { copies: vec![Brick { heal: Some(heal), ..Brick::default() }], damage: damage.clone(), ..Group::default() };
        let survey =
            Survey { servers: vec![server], volumes: vec![Volume { groups: vec![group], ..Volume::default() }], ..Survey::default() };
        let groups = vec![GroupInfo { heals: vec![info], damage, ..GroupInfo::default() }];
        let report = HealReport { name: "rep".into(), bricks: Vec::new(), groups };
        let last_error = Some(JobError { text: "read /secret".into(), ..JobError::default() });
        let jobs =
            vec![JobStatus { path: Some("v/secret".into()), state: "cannot copy /secret".into(), last_error, ..JobStatus::default() }];
        for may_see in [true, false] {
            assert_eq!(format!("{:?}", disclose(jobs.clone(), may_see)).contains("secret"), may_see);
            for text in [format!("{:?}", disclose(survey.clone(), may_see)), format!("{:?}", disclose(report.clone(), may_see))] {
                assert_eq!(text.contains("secret"), may_see, "{text}");
                assert!(text.contains("cannot copy ") && text.contains("entries: 7"), "{text}");
            }
        }
    }
}
