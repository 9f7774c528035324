//! `volume status`, `heal` and `scrub`.

use super::wait::{StuckBricks, until_over};
use super::{snapshot, split_brain};
use crate::Context_;
use crate::mistyped::did_you_mean;
use crate::print::table;
use crate::progress::Reading;
use anyhow::{Result, anyhow, bail};
use brickraft_fs::replica::{BrickId, GroupInfo, HealInfo};
use brickraft_management::protocol::{Ask, HealReport, VolumeStatusReport};
use std::time::Duration;

pub(super) fn status(c: &Context_, name: Option<&String>) -> Result<()> {
    let volumes: Vec<VolumeStatusReport> = c.ask(&Ask::VolumeStatus { name: name.cloned() }).map_err(|e| anyhow!("volume status: {e}"))?;
    c.print.show(&volumes, |v| {
        // Servers before 0.4.0 refuse the request.
        let snapshots = snapshot::status::ask(c, name.map(String::as_str).filter(|name| *name != "all"), false).unwrap_or_default();
        let parts = v.iter().map(status_text).chain([snapshot::status::with_findings(&snapshots)]);
        if v.is_empty() { "No started volumes present".into() } else { parts.collect::<Vec<_>>().join("\n") }
    });
    Ok(())
}

pub(super) fn scrub(c: &Context_, name: &str, wait: bool) -> Result<()> {
    let report: HealReport =
        c.ask(&Ask::VolumeScrub { name: name.to_owned() }).map_err(|e| anyhow!("volume scrub: {name}: failed: {e}"))?;
    if wait {
        return super::scrub::wait(c, &report);
    }
    super::scrub::check_started(&report)?;
    c.print.show(&report, |r| {
        format!("volume scrub: {name}: success: `brickraft volume heal {name} info` shows the progress\n{}", heal_text(r))
    });
    Ok(())
}

pub(super) fn heal(c: &Context_, name: &str, words: &[String], wait: bool) -> Result<()> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let ask = match words[..] {
        [] => Ask::VolumeHeal { name: name.to_owned(), full: false },
        ["full"] => Ask::VolumeHeal { name: name.to_owned(), full: true },
        ["info"] | ["info", "summary"] | ["statistics"] | ["statistics", "heal-count"] => Ask::VolumeHealInfo { name: name.to_owned() },
        ["scrub"] => return scrub(c, name, wait),
        ["info", "split-brain"] => return split_brain::list(c, name),
        ["split-brain", ..] => return split_brain::resolve(c, name, &words[1..]),
        ["enable" | "disable" | "granular-entry-heal", ..] => {
            bail!("volume heal: {}: not configurable: self-heal is always enabled", words.join(" "))
        }
        _ => {
            let meant = did_you_mean(words[words.len() - 1], ["full", "info", "scrub", "statistics", "summary", "split-brain"]);
            bail!("volume heal: {}: unrecognized word{meant}; usage: brickraft volume heal {name} [full | info | scrub]", words.join(" "))
        }
    };
    let report: HealReport = c.ask(&ask).map_err(|e| anyhow!("volume heal: {name}: failed: {e}"))?;
    if wait {
        return follow(c, report);
    }
    c.print.show(&report, |r| match ask {
        Ask::VolumeHealInfo { .. } => match words[..] {
            [_, "summary"] => summary_text(r),
            [_, "heal-count"] => count_text(r),
            _ => heal_text(r),
        },
        _ => {
            format!("Launching heal operation on volume {name} has been successful\n`brickraft volume heal {name} info` shows the progress")
        }
    });
    Ok(())
}

/// Stays until all copies are in sync and none is being compared, and shows them then. It fails if that needs an operator.
fn follow(c: &Context_, report: HealReport) -> Result<()> {
    let (what, ask) = (format!("heal {}", report.name), Ask::VolumeHealInfo { name: report.name.clone() });
    let stuck = StuckBricks::default();
    let report = until_over(c, &what, (&ask, report), |r| {
        let Some(reading) = unfinished(r) else { return Ok(None) };
        match blocked_by_disk(r).or_else(|| stuck.find(c, &r.name)) {
            Some(why) => bail!("volume heal: {}: {why}", r.name),
            None => Ok(Some(reading)),
        }
    })?;
    c.print.show(&report, heal_text);
    Ok(())
}

/// Says which brick cannot be healed because of a disk's errors.
pub(super) fn blocked_by_disk(r: &HealReport) -> Option<String> {
    let heal = r.groups.iter().flat_map(|g| &g.heals).find(|heal| heal.state.contains("(Input/output error)"))?;
    Some(format!(
        "{} stays out of sync: {}. Run fsck on the disk that has the errors, or replace it",
        brick_name(r, heal.brick),
        heal.state
    ))
}

/// How far the brick is that will take the longest.
fn unfinished(r: &HealReport) -> Option<Reading> {
    let busy = bricks(r).into_iter().filter(|b| !b.in_sync || !b.heals.is_empty());
    let last = busy.max_by_key(|b| b.heals.first().and_then(|h| h.seconds_left()).unwrap_or(u64::MAX))?;
    let Some(heal) = last.heals.first().filter(|_| last.connected) else {
        return Some(Reading { note: format!("waiting for {}", last.name), ..Reading::default() });
    };
    Some(reading(&last.name, heal))
}

pub(super) fn reading(brick: &str, heal: &HealInfo) -> Reading {
    let (done, left) = heal.done_and_left();
    let (elapsed, note) = (Some(Duration::from_micros(heal.elapsed_us)), format!("{brick}: {}", heal.state));
    Reading { done, total: Some(done + left), bytes: heal.bytes, elapsed, note }
}

fn status_text(v: &VolumeStatusReport) -> String {
    let or_na = |n: Option<String>| n.unwrap_or_else(|| "N/A".into());
    let rows: Vec<_> = v
        .bricks
        .iter()
        .map(|b| {
            let online = if b.online { "Y" } else { "N" };
            vec![
                format!("Brick {}", b.name),
                or_na(b.port.map(|p| p.to_string())),
                online.into(),
                or_na(b.pid.map(|p| p.to_string())),
                match b.entries {
                    Some(entries) if entries > 0 => format!("{}, {entries} to heal", b.state),
                    _ => b.state.clone(),
                },
            ]
        })
        .collect();
    let mut text = format!("Status of volume: {}\n{}", v.name, table(&["Process", "TCP Port", "Online", "Pid", "State"], &rows));
    if !v.mounts.is_empty() {
        text.push_str(&format!("May mount: {}\n", v.mounts));
    }
    for b in &v.bricks {
        if let Some(e) = &b.error {
            text.push_str(&format!("Brick {}: {e}\n", b.name));
        }
    }
    text
}

/// A brick as its group's primary sees it.
struct Seen<'a> {
    name: String,
    in_sync: bool,
    /// Its server answers the primary.
    connected: bool,
    /// What is done about it.
    heals: Vec<&'a HealInfo>,
}

impl Seen<'_> {
    /// Objects that are to be healed.
    fn entries(&self) -> u64 {
        let known: u64 = self.heals.iter().map(|h| h.entries).sum();
        // A primary of an earlier release does not tell.
        if self.in_sync { 0 } else { known.max(1) }
    }
}

pub(super) fn brick_name(r: &HealReport, id: BrickId) -> String {
    r.bricks.iter().find(|b| b.id == id).map_or_else(|| format!("{id:016x}"), |b| b.name.clone())
}

fn bricks(r: &HealReport) -> Vec<Seen<'_>> {
    let of = |g: &'_ GroupInfo, brick: BrickId| (g.config.in_sync.contains(&brick), !g.away.contains(&brick));
    let each = r.groups.iter().flat_map(|g| g.config.members.iter().map(move |brick| (g, *brick)));
    let seen = each.map(|(g, brick)| {
        let (in_sync, connected) = of(g, brick);
        Seen { name: brick_name(r, brick), in_sync, connected, heals: g.heals.iter().filter(|h| h.brick == brick).collect() }
    });
    seen.collect()
}

pub(super) fn heal_text(r: &HealReport) -> String {
    let mut text = String::new();
    for b in bricks(r) {
        text.push_str(&format!("Brick {}\n", b.name));
        b.heals.iter().flat_map(|h| &h.files).for_each(|file| text.push_str(&format!("{file}\n")));
        let away = if b.connected { "" } else { ", its server does not answer" };
        text.push_str(&format!("Status: {}{away}\n", if b.in_sync { "in sync" } else { "out of sync" }));
        let more = if b.heals.iter().any(|h| h.at_least) { " or more" } else { "" };
        text.push_str(&format!("Number of entries: {}{more}\n", b.entries()));
        b.heals.iter().for_each(|h| text.push_str(&progress(h)));
        text.push('\n');
    }
    for d in r.groups.iter().flat_map(|g| &g.damage) {
        text.push_str(&format!("Damage found: {d}\n"));
    }
    text
}

fn progress(h: &HealInfo) -> String {
    let mut text = format!("Heal: {}", h.state);
    if h.elapsed_us > 0 {
        let size = |bytes: u64| format!("{:.1} MB", bytes as f64 / 1e6);
        text.push_str(&format!(
            ", {} buckets done, {} to go, {} objects healed, {} sent in {:.1} s",
            h.buckets_done,
            h.buckets_left,
            h.objects,
            size(h.bytes),
            h.elapsed_us as f64 / 1e6
        ));
        if h.rate > 0 {
            text.push_str(&format!(", {} a second", size(h.rate)));
        }
        if h.bytes_left > 0 {
            text.push_str(&format!(", {} left", size(h.bytes_left)));
        }
        if let Some(left) = h.seconds_left() {
            text.push_str(&format!(", about {left} s to go"));
        }
    }
    text + "\n"
}

/// Word by word as GlusterFS has it, for the programs that read it.
fn summary_text(r: &HealReport) -> String {
    let each = bricks(r).into_iter().map(|b| {
        let status = if b.connected { "Connected" } else { "Transport endpoint is not connected" };
        let (entries, heals) = (b.entries(), b.heals.iter().any(|h| h.elapsed_us > 0));
        let (pending, healing) = if heals { (0, entries) } else { (entries, 0) };
        format!(
            "Brick {}\nStatus: {status}\nTotal Number of entries: {entries}\nNumber of entries in heal pending: {pending}\n\
             Number of entries in split-brain: 0\nNumber of entries possibly healing: {healing}\n\n",
            b.name
        )
    });
    each.collect()
}

/// The same.
fn count_text(r: &HealReport) -> String {
    let mut text = format!("Gathering count of entries to be healed on volume {} has been successful\n\n", r.name);
    bricks(r).iter().for_each(|b| text.push_str(&format!("Brick {}\nNumber of entries: {}\n\n", b.name, b.entries())));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_fs::replica::GroupConfig;
    use brickraft_management::protocol::BrickName;

    #[test]
    fn a_brick_out_of_sync_never_shows_no_entries() {
        let config = GroupConfig { members: vec![1, 2], in_sync: vec![1], primary: 1, ..GroupConfig::default() };
        let name = |id, name: &str| BrickName { id, name: name.into() };
        let mut r = HealReport {
            name: "rep".into(),
            bricks: vec![name(1, "h1:/b"), name(2, "h2:/b")],
            groups: vec![GroupInfo { config, away: vec![2], ..GroupInfo::default() }],
        };
        let both = "Brick h1:/b\nStatus: in sync\nNumber of entries: 0\n\nBrick h2:/b\n";
        assert!(heal_text(&r).contains(&format!("{both}Status: out of sync, its server does not answer\nNumber of entries: 1\n")));
        let info = HealInfo { brick: 2, state: "waiting".into(), entries: 53, files: vec!["/a".into()], ..HealInfo::default() };
        r.groups[0].heals.push(info);
        assert!(
            heal_text(&r)
                .contains("Brick h2:/b\n/a\nStatus: out of sync, its server does not answer\nNumber of entries: 53\nHeal: waiting\n")
        );
        assert!(
            summary_text(&r).contains(
                "Status: Transport endpoint is not connected\nTotal Number of entries: 53\nNumber of entries in heal pending: 53\n"
            )
        );
        assert!(count_text(&r).ends_with("Brick h2:/b\nNumber of entries: 53\n\n"));
    }
}
