//! `volume rebalance`, and how far a `remove-brick` is.

use super::health::blocked_by_disk;
use super::simple;
use super::wait::{StuckBricks, until_over};
use crate::Context_;
use crate::mistyped::did_you_mean;
use crate::print::table;
use crate::progress::{Reading, clock};
use anyhow::{Result, anyhow, bail, ensure};
use brickraft_fs::volume::rebalance::{Rebalance, RebalanceState, needs_operator};
use brickraft_management::protocol::{Ask, RebalanceReport};
use serde_json::Value;
use std::cell::Cell;
use std::time::{Duration, Instant};

/// `--wait` fails once damage has blocked a rebalance for this long, which includes a second attempt.
const BLOCKED_MAX: Duration = Duration::from_secs(45);

pub(super) fn run(c: &Context_, name: &str, words: &[String], wait: bool) -> Result<()> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    match words[..] {
        // What these leave out here is left out in any case: locks and files in use are looked after.
        ["start"] | ["start", "force"] => {
            let ask = Ask::VolumeRebalance { name: name.to_owned(), start: true };
            if wait {
                return start_and_wait(c, "rebalance", name, &ask);
            }
            simple(c, "rebalance", name, &ask, &format!(": `brickraft volume rebalance {name} status --wait` shows the progress"))
        }
        ["status"] => status(c, name, wait),
        ["stop"] => stop(c, name),
        ["fix-layout", ..] => {
            bail!("volume rebalance: fix-layout is not needed: after `start` has completed, new directories use all bricks")
        }
        [] => bail!("volume rebalance: usage: brickraft volume rebalance {name} start | status | stop"),
        [word, ..] => {
            let meant = did_you_mean(word, ["start", "status", "stop"]);
            bail!(
                "volume rebalance: {}: unrecognized word{meant}; usage: brickraft volume rebalance {name} start | status | stop",
                words.join(" ")
            )
        }
    }
}

pub(super) fn stop(c: &Context_, name: &str) -> Result<()> {
    let ask = Ask::VolumeRebalance { name: name.to_owned(), start: false };
    simple(c, "rebalance", name, &ask, ": migrated data stays where it is; `start` resumes")
}

/// Has data begin to move, and stays until it has.
pub(super) fn start_and_wait(c: &Context_, verb: &str, name: &str, start: &Ask) -> Result<()> {
    c.ask::<Value>(start).map_err(|e| anyhow!("volume {verb}: {name}: failed: {e}"))?;
    status(c, name, true)
}

pub(super) fn status(c: &Context_, name: &str, wait: bool) -> Result<()> {
    let ask = Ask::VolumeRebalanceStatus { name: name.to_owned() };
    let mut report: RebalanceReport = c.ask(&ask).map_err(|e| anyhow!("volume rebalance: {name}: failed: {e}"))?;
    if wait {
        let (progress, stuck) = (Cell::new(((0, false), Instant::now())), StuckBricks::default());
        let obstacle = |r: &Rebalance| {
            let state = (r.buckets, r.why.is_some());
            progress.update(|last| if last.0 == state { last } else { (state, Instant::now()) });
            // A mover that cannot start gives no reason.
            let unhealed = || blocked_by_disk(&c.ask(&Ask::VolumeHealInfo { name: name.to_owned() }).ok()?);
            let find = || r.why.clone().filter(|why| needs_operator(why)).or_else(|| stuck.find(c, name)).or_else(unhealed);
            (progress.get().1.elapsed() > BLOCKED_MAX).then(find).flatten()
        };
        report = until_over(c, &format!("rebalance {name}"), (&ask, report), |report| {
            let Some(reading) = unfinished(&report.rebalance) else { return Ok(None) };
            match obstacle(&report.rebalance) {
                Some(why) => bail!("volume rebalance: {name}: blocked: {why}. It then continues by itself"),
                None => Ok(Some(reading)),
            }
        })?;
        let is_complete = report.rebalance.state == RebalanceState::Completed;
        ensure!(is_complete, "volume rebalance: {name}: stopped before completion; `start` resumes it");
    }
    c.print.show(&report, |r| text(name, r));
    Ok(())
}

fn unfinished(r: &Rebalance) -> Option<Reading> {
    (r.state == RebalanceState::Running).then(|| Reading {
        done: r.buckets,
        total: Some(r.buckets + r.left),
        bytes: r.bytes,
        elapsed: Some(Duration::from_secs(r.seconds())),
        note: r.why.as_ref().map_or_else(|| format!("{} files moved", r.files), |why| format!("waiting: {why}")),
    })
}

fn size(bytes: u64) -> String {
    crate::size::print(bytes, &[(1_000, " KB"), (1_000_000, " MB"), (1_000_000_000, " GB")])
}

fn text(name: &str, report: &RebalanceReport) -> String {
    let r = &report.rebalance;
    // What is left is judged by what has moved.
    let left = |done: u64| (r.buckets > 0).then(|| done * r.left / r.buckets);
    let or_unknown = |text: Option<String>| text.unwrap_or_else(|| "unknown".into());
    let row = vec![
        r.files.to_string(),
        size(r.bytes),
        or_unknown(if r.left == 0 { Some("0".into()) } else { left(r.files).map(|n| format!("about {n}")) }),
        or_unknown(if r.left == 0 { Some("0".into()) } else { left(r.bytes).map(|n| format!("about {}", size(n))) }),
        state(r).into(),
        clock(r.seconds()),
        if r.state == RebalanceState::Running { or_unknown(r.seconds_left().map(clock)) } else { "0:00:00".into() },
    ];
    let heads = ["Rebalanced-files", "size", "files left", "size left", "status", "run time", "time left"];
    let mut text = table(&heads, &[row]);
    let bricks: Vec<&str> = report.bricks.iter().map(|b| b.name.as_str()).collect();
    if !bricks.is_empty() {
        text.push_str(&format!("Migrating data off {}\n", bricks.join(", ")));
        if r.state == RebalanceState::Completed {
            text.push_str(&format!(
                "Data migration is complete; finish with: brickraft volume remove-brick {name} {} commit\n",
                bricks.join(" ")
            ));
        }
    }
    if r.skipped > 0 {
        text.push_str(&format!("{} files in large directories were skipped because they are open or have hard links\n", r.skipped));
    }
    if let Some(why) = &r.why {
        text.push_str(&format!("It waits: {why}\n"));
    }
    text
}

const fn state(r: &Rebalance) -> &'static str {
    match r.state {
        RebalanceState::Running => "in progress",
        RebalanceState::Stopped => "stopped",
        RebalanceState::Completed => "completed",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_management::protocol::BrickName;

    #[test]
    fn a_status_says_what_is_left() {
        let mut rebalance = Rebalance::begin(None, vec![1]);
        (rebalance.files, rebalance.bytes, rebalance.buckets, rebalance.left) = (200, 8_000_000, 100, 50);
        let bricks = vec![BrickName { id: 1, name: "a:/b".into() }];
        let mut report = RebalanceReport { bricks, rebalance };
        let shown = text("v", &report);
        for part in ["200", "8.0 MB", "about 100", "about 4.0 MB", "in progress", "data off a:/b"] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
        report.rebalance.skipped = 7;
        assert!(text("v", &report).contains("7 files in large directories were skipped"));
        report.rebalance.end(RebalanceState::Completed);
        assert!(text("v", &report).contains("remove-brick v a:/b commit"));
    }

    #[test]
    fn times_are_gluster_s() {
        assert_eq!((clock(0), clock(3725)), ("0:00:00".into(), "1:02:05".into()));
    }
}
