//! Does the store take changes? And the members of a cluster that was started as `etcd`, which are mended by etcd's commands.

use super::finding;
use super::members::spare;
use crate::survey::{Finding, Kind, Remedy, Server, Severity, Survey};

pub(super) fn alarms(survey: &Survey) -> impl Iterator<Item = Finding> {
    survey.alarms.iter().map(|alarm| {
        let first = if alarm == "NOSPACE" { "etcdctl compact REVISION && etcdctl defrag --cluster" } else { "etcdctl alarm list" };
        let remedies = vec![Remedy::anywhere(first), Remedy::anywhere("etcdctl alarm disarm").when("the cause is gone")];
        finding(Severity::Danger, Kind::Alarm, format!("The coordination store refuses writes: the alarm {alarm} is raised"), remedies)
    })
}

/// Members that answer but cannot write. They count for no majority of writers.
pub(super) fn stalled_disks(survey: &Survey) -> impl Iterator<Item = Finding> {
    let is_stalled = |s: &&Server| s.disk_stalled || s.machine.as_ref().is_some_and(|m| m.disk_stalled);
    let voters = || survey.servers.iter().filter(|s| s.voter);
    let writable = voters().filter(|s| s.answers && !is_stalled(s)).count() > voters().count() / 2;
    survey.servers.iter().filter(is_stalled).map(move |server| {
        let (severity, effect) = if writable {
            (Severity::Degraded, "The other members carry on, and it catches up when the disk responds")
        } else {
            (Severity::Danger, "Too few members can write, so the coordination store accepts no changes")
        };
        let what = format!("The disk of the data directory on {} has stalled: it hangs or refuses writes. {effect}", server.host);
        finding(severity, Kind::DiskStalled, what, vec![Remedy::on(&server.host, "journalctl --dmesg --priority=warning")])
    })
}

pub(super) fn members(survey: &Survey) -> Vec<Finding> {
    let voters = || survey.servers.iter().filter(|s| s.voter);
    let (all, answering) = (voters().count(), voters().filter(|s| s.answers).count());
    let needed = all / 2 + 1;
    let mut found: Vec<Finding> = survey.servers.iter().filter_map(|s| member(s, answering >= needed)).collect();
    if answering < needed {
        let what = format!("No majority: {answering} of {all} members answer, and {needed} are needed. Nothing can be changed");
        let alone = Remedy::anywhere("etcd --force-new-cluster").when("the others are lost for good, on one that is left");
        found.push(finding(Severity::Danger, Kind::NoMajority, what, vec![alone]));
    } else {
        found.extend(spare(all, answering, needed, "etcdctl member add NAME --peer-urls URL"));
    }
    found
}

/// `decides`: there is a majority.
fn member(server: &Server, decides: bool) -> Option<Finding> {
    let (host, id) = (&server.host, server.id.0);
    match (&server.why, server.answers) {
        (why, false) => {
            let why = why.as_ref().map_or_else(String::new, |why| format!(" ({why})"));
            let lost = Remedy::anywhere(format!("etcdctl member remove {id:x}")).when("it is lost for good");
            let remedies = std::iter::once(Remedy::on(host, "systemctl start etcd")).chain(decides.then_some(lost)).collect();
            Some(finding(Severity::Degraded, Kind::ServerAway, format!("{host} does not answer at {}{why}", server.address), remedies))
        }
        (Some(why), true) => decides.then(|| {
            let look = Remedy::anywhere("etcdctl endpoint status --cluster").when("this persists");
            finding(Severity::Degraded, Kind::NoLeader, format!("{host} answers, but {why}"), vec![look])
        }),
        (None, true) => (!server.voter).then(|| {
            let promote = Remedy::anywhere(format!("etcdctl member promote {id:x}"));
            finding(Severity::Note, Kind::CatchingUp, format!("{host} is a learner, and does not vote yet"), vec![promote])
        }),
    }
}
