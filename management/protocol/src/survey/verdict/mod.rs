//! From facts to a verdict. Each file asks its own questions; docs/watch.md lists the answers.

pub(super) mod colocation;
mod copies;
mod machines;
mod members;
mod quotas;
mod skew;
mod store;

use super::{Finding, Kind, Remedy, Severity, Survey, Verdict, start_line};

/// What the facts come to. Whatever is not known is told, and is no good news.
#[must_use]
pub fn judge(survey: &Survey) -> Verdict {
    let mut findings = skew::findings(survey);
    findings.extend(members::findings(survey));
    findings.extend(copies::findings(survey));
    findings.extend(colocation::findings(survey));
    findings.extend(machines::findings(survey));
    findings.extend(quotas::findings(survey));
    findings.extend(store::alarms(survey));
    findings.extend(store::stalled_disks(survey));
    // One that is away is taken to be installed as the others are.
    let start = start_line(survey.servers.iter().filter_map(|s| s.machine.as_ref()).any(|m| m.packaged));
    findings.iter_mut().flat_map(|f| &mut f.remedies).filter(|r| r.run == start_line(false)).for_each(|r| r.run = start.into());
    Verdict::of(findings)
}

/// The same for a cluster that was started as `etcd`, of which members and alarms are known.
#[must_use]
pub fn judge_etcd(survey: &Survey) -> Verdict {
    Verdict::of(store::members(survey).into_iter().chain(store::alarms(survey)).chain(store::stalled_disks(survey)).collect())
}

/// A finding about no volume in particular.
fn finding(severity: Severity, kind: Kind, what: String, remedies: Vec<Remedy>) -> Finding {
    Finding { severity, kind, what, volumes: Vec::new(), remedies }
}

/// `a`, `a and b`, `a, b and c`.
fn list(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [one] => one.clone(),
        [first @ .., last] => format!("{} and {last}", first.join(", ")),
    }
}

/// `1 file`, `2 files`.
fn count(n: u64, one: &str) -> String {
    if n == 1 { format!("1 {one}") } else { format!("{n} {one}s") }
}
