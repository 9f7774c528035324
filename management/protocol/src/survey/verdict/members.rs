//! Do enough servers answer, and do they agree?

use super::{finding, list};
use crate::survey::{Finding, Kind, Remedy, Server, Severity, Survey};
use brickraft_engine::member::POOL_VOTERS_MAX;
use brickraft_engine::types::NodeId;

pub(super) fn findings(survey: &Survey) -> Vec<Finding> {
    let voters: Vec<&Server> = survey.servers.iter().filter(|s| s.voter).collect();
    let leader = voters.iter().find(|s| s.leader && s.answers).map(|s| s.id);
    let needed = voters.len() / 2 + 1;
    let answering = voters.iter().filter(|s| s.answers).count();
    let should_follow = |s: &&Server| s.voter || voters.len() >= POOL_VOTERS_MAX;
    let cut_off: Vec<&Server> = survey.servers.iter().filter(should_follow).filter(|s| is_cut_off(s, leader)).collect();
    let mut found: Vec<Finding> = survey.servers.iter().filter_map(|s| server(s, answering >= needed, voters.len())).collect();
    if answering < needed {
        found.push(no_majority(&voters, answering, needed));
        return found;
    }
    found.extend(cut_off.iter().map(|s| {
        let what = format!("{} answers, but does not follow the leader of the coordination store: its peer port may be blocked", s.host);
        finding(Severity::Degraded, Kind::CutOff, what, vec![Remedy::on(&s.host, "brickraft doctor")])
    }));
    found.extend(spare(voters.len(), answering - cut_off.iter().filter(|s| s.voter).count(), needed, "brickraft peer probe HOST"));
    if leader.is_none() {
        let what = "The coordination store has no leader: changes wait for the election, which takes a second or two";
        let remedies = vec![Remedy::anywhere("brickraft status"), Remedy::anywhere("brickraft doctor").when("this persists")];
        found.push(finding(Severity::Degraded, Kind::NoLeader, what.into(), remedies));
    }
    found
}

/// Who answers us may still not be heard by the members, who meet at another port.
fn is_cut_off(server: &Server, leader: Option<NodeId>) -> bool {
    leader.is_some() && server.machine.as_ref().is_some_and(|m| m.leader != leader)
}

/// The way back for a server that is down.
fn start(server: &Server) -> Remedy {
    Remedy::on(&server.host, "brickraft server")
}

/// The ways to give a server that is no longer a member a successor. Its old data directory must not be started again.
pub(super) fn rejoin(host: &str) -> Vec<Remedy> {
    vec![
        Remedy::anywhere(format!("brickraft peer probe {host}")).when(format!("{host} is running again with an empty data directory")),
        Remedy::anywhere(format!("brickraft peer replace {host} NEW-HOST")).when("it is lost for good"),
    ]
}

/// `decides`: there is a majority, which can put another server in the place of this one.
fn server(server: &Server, decides: bool, voters: usize) -> Option<Finding> {
    let host = &server.host;
    let why = server.why.as_deref().map_or_else(String::new, |why| format!(" ({why})"));
    if server.replaced {
        let what = format!("{host} answers at {}, but is not a member of this cluster: it has another data directory", server.address);
        return Some(finding(Severity::Degraded, Kind::ServerAway, what, if decides { rejoin(host) } else { Vec::new() }));
    }
    if !server.answers {
        let lost = Remedy::anywhere(format!("brickraft peer replace {host} NEW-HOST")).when("it is lost for good");
        return Some(finding(
            Severity::Degraded,
            Kind::ServerAway,
            format!("{host} does not answer at {}{why}", server.address),
            std::iter::once(start(server)).chain(decides.then_some(lost)).collect(),
        ));
    }
    if server.machine.is_none() {
        return Some(finding(
            Severity::Degraded,
            Kind::Unknown,
            format!("{host} answers, but does not report its state{why}"),
            vec![Remedy::on(host, "brickraft --version")],
        ));
    }
    (!server.voter && voters < POOL_VOTERS_MAX).then(|| {
        let what = format!("{host} is catching up, and does not vote yet");
        let again = Remedy::anywhere(format!("brickraft peer probe {host}")).when("this persists");
        finding(Severity::Note, Kind::CatchingUp, what, vec![again])
    })
}

fn no_majority(voters: &[&Server], answering: usize, needed: usize) -> Finding {
    let away: Vec<&&Server> = voters.iter().filter(|s| !s.answers).collect();
    let names: Vec<String> = away.iter().map(|s| s.host.clone()).collect();
    let back = match needed - answering {
        all if all == names.len() => format!("{} {} back", list(&names), if all == 1 { "is" } else { "are" }),
        1 => format!("one of {} is back", list(&names)),
        some => format!("{some} of {} are back", list(&names)),
    };
    let what = format!(
        "No majority: {answering} of {} members of the coordination store answer, and {needed} are needed. Nothing can be changed, and volumes \
         are unavailable, until {back}",
        voters.len(),
    );
    let alone = Remedy::anywhere("brickraft server --force-new-cluster")
        .when("their data directories are all lost for good, once on one surviving server");
    finding(Severity::Danger, Kind::NoMajority, what, away.into_iter().filter(|s| !s.replaced).map(|s| start(s)).chain([alone]).collect())
}

/// How many more may fail. `add`: the line that adds a server.
pub(super) fn spare(voters: usize, answering: usize, needed: usize, add: &str) -> Option<Finding> {
    if answering > needed {
        return None;
    }
    let note = |what: &str| Some(finding(Severity::Note, Kind::NoSpare, what.into(), vec![Remedy::anywhere(add)]));
    match voters {
        1 => note("There is one server: while it is down, the store and all volumes are unavailable"),
        2 => note("A cluster of two servers stops when either is down; a third server prevents that, and needs no bricks"),
        _ => {
            let what = format!("No other member may fail now: {answering} of {voters} are available, and {needed} are needed");
            Some(finding(Severity::Degraded, Kind::NoSpare, what, Vec::new()))
        }
    }
}
