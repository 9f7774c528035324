//! Freezes the primary under many real volume clients, and counts the connections that they open until all are served again.

use super::VOLUME;
use crate::servers::Place;
use anyhow::{Context, Result, ensure};
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_volume::{ClientOptions, Volume};
use rustix::process::{Pid, Signal, kill_process};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

/// Each client makes its next request at some time within this interval after the failure.
const SPREAD: Duration = Duration::from_secs(1);

/// TCP connections that were attempted, and accepted, in this network namespace.
fn connections() -> Result<[f64; 2]> {
    let counters = std::fs::read_to_string("/proc/net/snmp")?;
    let rows: Vec<_> = counters.lines().filter(|line| line.starts_with("Tcp:")).collect();
    let counter = |name| rows.first()?.split(' ').zip(rows.get(1)?.split(' ')).find(|(key, _)| *key == name)?.1.parse().ok();
    counter("ActiveOpens").zip(counter("PassiveOpens")).map(Into::into).context("no TCP counters in /proc/net/snmp")
}

/// Three servers, of which the second and third have a brick.
pub(super) fn measure(place: &Place<'_>, count: u32) -> Result<String> {
    ensure!(count > 0, "--failover needs --sessions 1 or more");
    let servers = place.single_group(VOLUME)?;
    // Thousands of threads would take the processors from the servers, which clients on other hosts cannot do.
    let mut one = CpuSet::new();
    one.set(sched_getcpu());
    sched_setaffinity(None, &one)?;
    let (request, options) = (&Fop::GetAttr { gfid: Gfid::ROOT }, ClientOptions { write_behind: false, ..ClientOptions::default() });
    let open = |_| {
        let client = brickraft_management::client::open(&[format!("{}:24007", servers[0].host)], VOLUME, options, None)?;
        client.call(request, &[])?;
        Ok(client)
    };
    let clients = (0..count).map(open).collect::<Result<Vec<_>>>()?;
    let primary = place.primary(&servers)?;
    let (before, began) = (connections()?, Instant::now());
    // A killed server would be replaced at once. A silent one keeps the clients waiting, as a dead host does.
    kill_process(Pid::from_child(&primary.child), Signal::STOP)?;
    let mut waits = scope(|scope| {
        let threads: Vec<_> = std::iter::zip(0.., &clients)
            .map(|(number, client)| {
                scope.spawn(move || {
                    sleep((SPREAD * number / count).saturating_sub(began.elapsed()));
                    client.call(request, &[]).map(|_| began.elapsed())
                })
            })
            .collect();
        threads.into_iter().map(|thread| Ok(thread.join().ok().context("a client has panicked")??)).collect::<Result<Vec<_>>>()
    })?;
    let after = connections()?;
    let [attempted, accepted] = [0, 1].map(|n| (after[n] - before[n]) / f64::from(count));
    waits.sort_unstable();
    let (median, last) = (waits[waits.len() / 2], waits[waits.len() - 1]);
    Ok(format!(
        "{count} clients were served again after {median:.1?} (median), the last after {last:.1?}. \
         Connections for each: {attempted:.1} attempted, {accepted:.1} accepted.\n"
    ))
}
