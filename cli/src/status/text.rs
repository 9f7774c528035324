//! The screen.

use super::Report;
use super::here::Here;
use crate::print::table;
use brickraft_fs::volume::rebalance::RebalanceState;
use brickraft_management::incident::Incident;
use brickraft_management::internal::status::{ClusterStatus, Finding};
use brickraft_management::survey::{BrickState, Heal, Server, Severity, Survey, Volume};
use std::collections::BTreeSet;

/// Names of mounts' hosts in a line, at most.
const HOSTS_MAX: usize = 4;

/// `usual` is the server that is asked first.
pub(super) fn report(r: &Report, usual: &str) -> String {
    let mut parts = vec![findings(&r.verdict.state, &r.verdict.findings)];
    if let Some(ClusterStatus { survey, pool, snapshots, incidents, .. }) = &r.cluster {
        parts.extend([reported(incidents), servers(survey), volumes(survey), heals(survey), moves(survey)]);
        parts.extend(crate::volume::snapshot::status::sections(snapshots));
        parts.extend(pool.iter().flat_map(crate::racks::status));
    }
    parts.push(mounted(&r.mounted_here));
    let other = r.asked.as_ref().filter(|asked| *asked != usual);
    parts.extend(other.map(|asked| format!("Reported by {asked}; no server answers on this machine\n")));
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

/// The verdict, and what it stands on.
fn findings(state: &str, findings: &[Finding]) -> String {
    let (mut text, mut typed) = (format!("{}\n", state.to_uppercase()), BTreeSet::new());
    for f in findings {
        let sign = match f.severity {
            Severity::Danger => "!!",
            Severity::Degraded => "! ",
            Severity::Note => "- ",
        };
        text.push_str(&format!("{sign} {}\n", f.what));
        // A server that is started mends several things.
        let lines = f.remedies.iter().map(|line| format!("      {line}\n"));
        lines.filter(|line| typed.insert(line.clone())).for_each(|line| text.push_str(&line));
    }
    text
}

fn reported(incidents: &[Incident]) -> String {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    let line = |Incident { time, volume, host, what }: &Incident| {
        format!("-  {} min ago, a mount of {volume} on {host}: {what}\n", now.saturating_sub(*time) / 60)
    };
    incidents.iter().map(line).collect()
}

pub(crate) fn size(bytes: u64) -> String {
    crate::size::print(bytes, &[(1_000_000, " MB"), (1_000_000_000, " GB"), (1_000_000_000_000, " TB")])
}

fn room(room: Option<(u64, u64)>) -> String {
    room.map_or_else(|| "unknown".into(), |(free, total)| format!("{} of {}", size(free), size(total)))
}

fn servers(survey: &Survey) -> String {
    let row = |s: &Server| {
        let role = match (s.leader, s.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let disk = s.machine.as_ref().and_then(|m| m.data.room.as_ref()).map(|r| (r.free_bytes, r.total_bytes));
        vec![
            s.host.clone(),
            role.into(),
            if s.answers { "up" } else { "AWAY" }.into(),
            room(disk),
            s.machine.as_ref().map_or_else(|| "unknown".into(), |m| m.version.clone()),
        ]
    };
    table(&["Server", "Role", "State", "Store disk free", "Version"], &survey.servers.iter().map(row).collect::<Vec<_>>())
}

fn volumes(survey: &Survey) -> String {
    if survey.volumes.is_empty() {
        // A server that has just started learns of them from the others.
        let is_led = survey.servers.iter().any(|s| s.leader && s.answers);
        return if is_led { "No volumes\n" } else { "Volumes unknown\n" }.into();
    }
    let row = |v: &Volume| {
        if !v.started {
            return vec![v.name.clone(), "stopped".into(), String::new(), String::new()];
        }
        let copies = || v.groups.iter().flat_map(|g| &g.copies);
        let good = copies().filter(|c| c.state == BrickState::InSync).count();
        vec![v.name.clone(), format!("{good} of {} in sync", copies().count()), room(v.room()), hosts(v)]
    };
    table(&["Volume", "Copies", "Free", "Mounted by"], &survey.volumes.iter().map(row).collect::<Vec<_>>())
}

/// Where a volume is mounted.
fn hosts(v: &Volume) -> String {
    let hosts: BTreeSet<String> = v.mounts.iter().map(|m| m.host.clone().unwrap_or_else(|| m.address.to_string())).collect();
    let named: Vec<&str> = hosts.iter().take(HOSTS_MAX).map(String::as_str).collect();
    let more = hosts.len().checked_sub(HOSTS_MAX).filter(|n| *n > 0).map(|n| format!(" and {n} more")).unwrap_or_default();
    named.join(", ") + &more
}

fn heals(survey: &Survey) -> String {
    let copies = survey.volumes.iter().flat_map(|v| &v.groups).flat_map(|g| &g.copies);
    let row = |name: &str, h: &Heal| {
        let more = if h.at_least { " or more" } else { "" };
        let rate = if h.rate > 0 { format!("{}/s", size(h.rate)) } else { String::new() };
        let left = h.left_s.map_or_else(|| "unknown".into(), |s| format!("{s} s"));
        vec![name.to_owned(), h.state.clone(), format!("{}{more}", h.entries), rate, left]
    };
    let rows: Vec<_> = copies.filter_map(|c| c.heal.as_ref().map(|h| row(&c.name, h))).collect();
    if rows.is_empty() { String::new() } else { table(&["Healing brick", "State", "Entries left", "Rate", "Time left"], &rows) }
}

/// Rebalances and removals of bricks, until nothing is left to do about them.
fn moves(survey: &Survey) -> String {
    let (mut rows, mut notes) = (Vec::new(), String::new());
    for (name, m) in survey.volumes.iter().filter_map(|v| Some((&v.name, v.rebalance.as_ref()?))) {
        let (state, left) = match m.state {
            RebalanceState::Running => ("in progress", m.left_s.map_or_else(|| "unknown".into(), |s| format!("{s} s"))),
            RebalanceState::Stopped => ("stopped", String::new()),
            RebalanceState::Completed if m.leaving.is_empty() => continue,
            RebalanceState::Completed => {
                notes += &format!(
                    "Data migration is complete; finish with: brickraft volume remove-brick {name} {} commit\n",
                    m.leaving.join(" ")
                );
                ("completed", String::new())
            }
        };
        notes.extend(m.why.iter().map(|why| format!("{name} is waiting: {why}\n")));
        let by = if m.leaving.is_empty() { "rebalance" } else { "remove-brick" };
        rows.push(vec![name.clone(), by.into(), state.into(), format!("{} %", m.percent), m.files.to_string(), size(m.bytes), left]);
    }
    if rows.is_empty() {
        notes
    } else {
        table(&["Migrating volume", "Operation", "State", "Done", "Files", "Size", "Time left"], &rows) + &notes
    }
}

fn mounted(here: &[Here]) -> String {
    let row = |h: &Here| {
        let what = h.volume.clone().unwrap_or_else(|| format!("union of {}", h.branches.join(", ")));
        let trouble = h.trouble.as_ref().map_or_else(String::new, |why| format!(" - {why}"));
        vec![h.on.display().to_string(), what + &trouble]
    };
    if here.is_empty() { String::new() } else { table(&["Mounted here", "Source"], &here.iter().map(row).collect::<Vec<_>>()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_management::survey::Remedy;

    #[test]
    fn the_verdict_comes_first_and_a_line_to_type_once() {
        let start = Remedy::on("h2", "brickraft server");
        let finding = |severity, what: &str| Finding::new(severity, "server-away", what.into(), Vec::new(), vec![start.clone()]);
        let text = findings("degraded", &[finding(Severity::Degraded, "h2 does not answer"), finding(Severity::Degraded, "rep: one copy")]);
        assert_eq!(text, "DEGRADED\n!  h2 does not answer\n      on h2: brickraft server\n!  rep: one copy\n");
        assert_eq!([size(57_200_000_000), size(40_000_000), size(3_100_000_000_000)], ["57.2 GB", "40.0 MB", "3.1 TB"]);
    }
}
