//! `volume scrub --wait`, which succeeds only if all bricks were scrubbed to the end and no damage remains.

use super::health::{brick_name, heal_text, reading};
use super::wait::until_over;
use crate::Context_;
use crate::progress::Reading;
use anyhow::{Result, anyhow, ensure};
use brickraft_fs::replica::{GroupInfo, HealInfo, SCRUB_ABANDONED, SCRUB_INTERRUPTED, SCRUB_REFUSED};
use brickraft_fs::store::NO_GOOD_COPY;
use brickraft_management::protocol::{Ask, HealReport};
use std::cell::Cell;
use std::time::{Duration, Instant};

/// How long an interrupted scrub may take to resume, and a finished one to repair what it has found.
const SETTLE_MAX: Duration = Duration::from_secs(30);
/// How long the search for the paths of damaged files may take. Some have none.
const PATH_SEARCH_MAX: Duration = Duration::from_secs(15);
const ATTEMPTS_MAX: usize = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// Fails if a group has refused the request that `report` answers.
pub(super) fn check_started(report: &HealReport) -> Result<()> {
    let refused = report.groups.iter().filter(|group| reports(group, SCRUB_REFUSED));
    let names: Vec<_> = refused.map(|group| brick_name(report, group.config.primary)).collect();
    ensure!(names.is_empty(), "volume scrub: {}: failed: {}: {SCRUB_REFUSED}", report.name, names.join(", "));
    Ok(())
}

/// Follows the scrub whose request was answered with `first`, and prints its outcome.
pub(super) fn wait(c: &Context_, first: &HealReport) -> Result<()> {
    let (last, failures) = complete(c, first)?;
    c.print.show(&last, heal_text);
    ensure!(failures.is_empty(), "volume scrub: {}: failed: {}", first.name, failures.join("; "));
    Ok(())
}

/// Returns the last report and the [`failures`]. The scrub is repeated if a primary moves or a brick returns meanwhile.
pub(super) fn complete(c: &Context_, first: &HealReport) -> Result<(HealReport, Vec<String>)> {
    let (name, mut first, mut last) = (&first.name, first.clone(), follow(c, first)?);
    for _ in 1..ATTEMPTS_MAX {
        let is_covered =
            |group: &GroupInfo| first.groups.iter().any(|before| before.config == group.config && !reports(before, SCRUB_REFUSED));
        if last.groups.iter().all(is_covered) {
            break;
        }
        std::thread::sleep(RETRY_PAUSE);
        first = c.ask(&Ask::VolumeScrub { name: name.clone() }).map_err(|e| anyhow!("volume scrub: {name}: failed: {e}"))?;
        last = follow(c, &first)?;
    }
    let failures = failures(&first, &last);
    Ok((last, failures))
}

/// Returns the last report.
fn follow(c: &Context_, first: &HealReport) -> Result<HealReport> {
    let (name, last_running) = (&first.name, Cell::new(Instant::now()));
    let unfinished = |report: &HealReport| {
        if let Some(slowest) = report.groups.iter().filter_map(running).max_by_key(|scrub| scrub.seconds_left().unwrap_or(u64::MAX)) {
            last_running.set(Instant::now());
            return Some(reading(&brick_name(report, slowest.brick), slowest));
        }
        let is_settling = |group: &GroupInfo| reports(group, SCRUB_INTERRUPTED) || awaits_repair(group);
        let waits =
            [(is_settling as fn(&GroupInfo) -> bool, SETTLE_MAX, "waiting for repairs"), (awaits_path, PATH_SEARCH_MAX, "finding paths")];
        let wait = waits.into_iter().find(|(is_due, limit, _)| report.groups.iter().any(is_due) && last_running.get().elapsed() < *limit);
        wait.map(|(_, _, note)| Reading { note: note.into(), ..Reading::default() })
    };
    until_over(c, &format!("scrub {name}"), (&Ask::VolumeHealInfo { name: name.clone() }, first.clone()), |report| Ok(unfinished(report)))
}

fn running(group: &GroupInfo) -> Option<&HealInfo> {
    group.heals.iter().find(|heal| heal.state == "scrub")
}

fn reports(group: &GroupInfo, prefix: &str) -> bool {
    group.damage.iter().any(|line| line.starts_with(prefix))
}

fn awaits_repair(group: &GroupInfo) -> bool {
    group.rotten > 0 && !reports(group, NO_GOOD_COPY)
}

fn awaits_path(group: &GroupInfo) -> bool {
    group.damage.iter().any(|line| line.starts_with(NO_GOOD_COPY) && line.contains(": <gfid:"))
}

/// Why the scrub between two reports does not show that the volume is intact.
fn failures(first: &HealReport, last: &HealReport) -> Vec<String> {
    let mut failures = Vec::new();
    for group in &last.groups {
        let config = &group.config;
        failures.extend(group.damage.iter().filter(|line| line.starts_with(NO_GOOD_COPY)).cloned());
        let absent = config.members.iter().filter(|brick| !config.in_sync.contains(brick));
        failures.extend(absent.map(|brick| format!("{} is out of sync, and was not scrubbed", brick_name(last, *brick))));
        // A new primary lacks the findings of the old one, and a brick that has returned has missed a part.
        let why = match first.groups.iter().find(|before| before.config == *config) {
            None => Some("its replica group changed during the scrub; run it again"),
            Some(before) if running(before).is_none() || reports(before, SCRUB_REFUSED) => Some(SCRUB_REFUSED),
            Some(_) if awaits_repair(group) => Some("damaged files are not repaired yet"),
            Some(_) => [SCRUB_INTERRUPTED, SCRUB_ABANDONED].into_iter().find(|line| reports(group, line)),
        };
        failures.extend(why.map(|why| format!("{}: {why}", brick_name(last, config.primary))));
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_fs::replica::GroupConfig;

    /// The failures after `edit` has changed the first and the last report of a good scrub.
    fn failures_with(edit: impl FnOnce(&mut GroupInfo, &mut GroupInfo)) -> String {
        let config = GroupConfig { members: vec![1], in_sync: vec![1], primary: 1, ..GroupConfig::default() };
        let mut last = GroupInfo { config, damage: vec!["/a was repaired".into()], ..GroupInfo::default() };
        let mut first = GroupInfo { heals: vec![HealInfo { state: "scrub".into(), ..HealInfo::default() }], ..last.clone() };
        edit(&mut first, &mut last);
        let [first, last] = [first, last].map(|group| HealReport { name: "v".into(), bricks: Vec::new(), groups: vec![group] });
        failures(&first, &last).concat()
    }

    #[test]
    fn only_a_complete_scrub_without_remaining_damage_succeeds() {
        assert_eq!(failures_with(|_, _| {}), "");
        for line in [NO_GOOD_COPY, SCRUB_INTERRUPTED, SCRUB_ABANDONED] {
            assert!(failures_with(|_, last| last.damage.push(line.into())).contains(line));
        }
        assert!(failures_with(|first, _| first.heals.clear()).contains(SCRUB_REFUSED));
        assert!(failures_with(|first, _| first.damage.push(SCRUB_REFUSED.into())).contains(SCRUB_REFUSED));
        assert!(failures_with(|_, last| last.config.epoch += 1).contains("changed during"));
        assert!(failures_with(|_, last| last.config.members.push(2)).contains("out of sync"));
        assert!(failures_with(|_, last| last.rotten = 1).contains("not repaired"));
    }
}
