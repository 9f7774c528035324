//! A clock that is so far off that servers reject each other's certificates.

use super::finding;
use crate::survey::{Finding, Kind, Remedy, Server, Severity, Survey};

/// A smaller difference cannot be why a certificate is rejected.
const SKEW_S_MAX: u64 = 60;

pub(super) fn findings(survey: &Survey) -> Vec<Finding> {
    let local = survey.servers.iter().find(|s| s.local).map_or("this server", |s| &s.host);
    survey.servers.iter().filter(|s| s.machine.is_none()).filter_map(|s| skew(s, local)).collect()
}

fn skew(server: &Server, local: &str) -> Option<Finding> {
    let (host, clock) = (&server.host, server.clock?);
    let amount = match clock.at_least_us() / 1_000_000 {
        ..=SKEW_S_MAX => return None,
        seconds @ ..7200 => format!("{} minutes", seconds / 60),
        seconds @ ..172_800 => format!("{} hours", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    };
    let direction = if clock.ahead_us > 0 { "ahead of" } else { "behind" };
    let what = format!("The clock of {host} is {amount} {direction} that of {local}; certificates are treated as expired or not yet valid");
    let fix = |host: &str| Remedy::on(host, "timedatectl set-ntp true").when("its clock is wrong");
    Some(finding(Severity::Degraded, Kind::Clocks, what, vec![fix(host), fix(local)]))
}

#[cfg(test)]
mod tests {
    use crate::survey::{ClockDifference, Host, Kind, Server, Survey, judge};

    #[test]
    fn the_clock_is_named_first_when_a_server_rejects_certificates() {
        let first_finding = |ahead_s: i64| {
            let server = |host: &str| Server { host: host.into(), voter: true, answers: true, ..Server::default() };
            let local = Server { local: true, leader: true, machine: Some(Host::default()), ..server("h1") };
            let other = Server { clock: Some(ClockDifference { ahead_us: ahead_s * 1_000_000, error_us: 0 }), ..server("h2") };
            judge(&Survey { servers: vec![local, other], ..Survey::default() }).findings.remove(0)
        };
        assert!(first_finding(730 * 86_400).what.starts_with("The clock of h2 is 730 days ahead of that of h1"));
        assert!(first_finding(-3 * 3600).what.contains("3 hours behind"));
        assert_ne!(first_finding(2).kind, Kind::Clocks);
    }
}
