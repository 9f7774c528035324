//! The commands for racks, spares and maintenance, and their part of `status`.

use super::Context_;
use super::print::{note, table};
use anyhow::{Context, Result, anyhow};
use brickraft_management::pool::{Loss, PoolReport, PoolRequest, SpareStatus};
use brickraft_net::duration::parse_duration;
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Spare {
    /// Add an empty directory that replaces a lost brick automatically
    Add {
        /// HOST:/DIR
        spare: String,
        /// "force": allow it on the root file system
        #[arg(value_parser = ["force"])]
        force: Option<String>,
    },
    /// Remove a spare
    Remove {
        /// HOST:/DIR
        spare: String,
    },
    /// List the spares, the delays and the latest replacements
    List,
}

/// Parses a duration, rounded up to seconds.
pub(crate) fn seconds(text: &str) -> Result<u64> {
    let duration = parse_duration(text).context("expected a duration such as 90s, 30m, 2h or 1d")?;
    Ok(duration.as_secs().saturating_add((duration.subsec_nanos() > 0).into()))
}

/// Sends a request that changes a setting, and prints the outcome of `command`.
pub(crate) fn change(c: &Context_, command: &str, request: &PoolRequest) -> Result<()> {
    let answer = request.send(&c.speaker, &c.server).map_err(|e| anyhow!("{command}: failed: {e}"))?;
    c.print.show(&answer, |answer| format!("{command}: success{}", note(answer)));
    Ok(())
}

pub(crate) fn spare(c: &Context_, command: &Spare) -> Result<()> {
    match command {
        Spare::Add { spare, force } => change(c, "pool spare add", &PoolRequest::SpareAdd { spare: spare.clone(), force: force.is_some() }),
        Spare::Remove { spare } => change(c, "pool spare remove", &PoolRequest::SpareRemove { spare: spare.clone() }),
        Spare::List => {
            let answer = PoolRequest::SpareList.send(&c.speaker, &c.server).map_err(|e| anyhow!("pool spare list: failed: {e}"))?;
            c.print.show(&serde_json::from_value(answer)?, spare_list);
            Ok(())
        }
    }
}

fn spare_list(PoolReport { spares, delays, history, .. }: &PoolReport) -> String {
    let row = |s: &SpareStatus| vec![s.name.clone(), s.rack.as_deref().unwrap_or("none").into(), s.state.clone()];
    let rows: Vec<_> = spares.iter().map(row).collect();
    let spares = if rows.is_empty() { "No spares\n".into() } else { table(&["Spare", "Rack", "State"], &rows) };
    format!(
        "{spares}\nfailed-disk-delay: {}s\nsilent-server-delay: {}s\ndetach-voter-delay: {}\n\n{}",
        delays.failed_disk_s,
        delays.silent_server_s,
        delays.detach_voter_s.map_or("never".into(), |seconds| format!("{seconds}s")),
        history.join("\n")
    )
}

/// The sections of `status`; some may be empty.
pub(crate) fn status(report: &PoolReport) -> [String; 3] {
    let racks: Vec<_> = report.racks.iter().map(|(rack, hosts)| vec![rack.clone(), hosts.join(", ")]).collect();
    let losses: Vec<_> = report.losses.iter().map(|loss| vec![loss.kind.clone(), loss.name.clone(), cost(loss)]).collect();
    let spares = format!("Spares: {} (brickraft pool spare list)\n", report.spares.len());
    [
        if racks.is_empty() { String::new() } else { table(&["Rack", "Servers"], &racks) },
        table(&["Loss of one", "Worst case", "Cost"], &losses),
        report.notes.iter().fold(spares, |text, note| text + note + "\n"),
    ]
}

fn cost(loss: &Loss) -> String {
    let volumes = loss.volumes.join(", ");
    let copies = match loss.copies_left {
        None => "no copy is affected".into(),
        Some(0) => format!("NO good copy left of files in {volumes}"),
        Some(1) => format!("1 good copy left in {volumes}"),
        Some(left) => format!("{left} good copies left in {volumes}"),
    };
    if loss.loses_majority { format!("no majority, so ALL volumes stop; {copies}") } else { copies }
}
