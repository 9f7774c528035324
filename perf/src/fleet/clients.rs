//! Busy clients of the library in a few [processes](super::worker): first in a steady state, then while their primary is killed.

use super::host::Half;
use super::worker::{Tally, Window};
use super::{Cluster, Setup, percentile_ms};
use crate::proc::{Usage, cpu_us, descriptors, threads};
use crate::servers::Place;
use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

const WARM_UP: Duration = Duration::from_secs(2);
/// The kill must happen within this time, or clients could stop before it.
const KILL_WINDOW: Duration = Duration::from_secs(2);

const COLUMNS: [&str; 12] = [
    "clients",
    "operations/s",
    "p99, ms",
    "slowest client's share",
    "servers: CPU µs/operation",
    "servers: MiB",
    "most descriptors of a server",
    "each client: MiB, threads, descriptors",
    "failed calls",
    "failover: median stall, ms",
    "... longest",
    "... failed calls",
];

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// The numbers of clients to compare
    #[arg(long, value_delimiter = ',', default_value = "5000", value_parser = value_parser!(u32).range(1..=100_000))]
    clients: Vec<u32>,
    /// Processes that share the clients
    #[arg(long, default_value_t = 8, value_parser = value_parser!(u32).range(1..))]
    processes: u32,
    /// Seconds for which the steady state is measured
    #[arg(long, default_value_t = 20, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    #[command(flatten)]
    setup: Setup,
}

/// The processes of the clients. They end with the turn's namespaces.
struct Workers(Vec<Child>);

impl Workers {
    /// Returns when all clients are connected.
    fn start(clients: u32, processes: u32) -> Result<Self> {
        let spawn = |number: u32| {
            let mut command = Command::new(std::env::current_exe()?);
            command.arg("clients-worker").args([number, (clients + number) / processes].map(|argument| argument.to_string()));
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()
        };
        let mut workers = Self((0..processes).map(spawn).collect::<Result<_, _>>()?);
        workers.receive().map(|_| workers)
    }

    /// Starts the load, and returns when its window of `time` begins.
    fn begin(&mut self, time: Duration) -> Result<Window> {
        let start = SystemTime::now() + WARM_UP;
        let window = Window { start, end: start + time };
        for worker in &mut self.0 {
            writeln!(worker.stdin.as_mut().expect("a pipe"), "{}", serde_json::to_string(&window)?)?;
        }
        sleep_until(start);
        Ok(window)
    }

    fn receive(&mut self) -> Result<Vec<Tally>> {
        let mut tallies = Vec::new();
        for worker in &mut self.0 {
            // Nothing follows the line until the next request.
            let line = BufReader::new(worker.stdout.as_mut().expect("a pipe")).lines().next();
            tallies.extend(serde_json::from_str::<Vec<Tally>>(&line.context("a process of clients has ended")??)?);
        }
        Ok(tallies)
    }

    /// MiB, threads and descriptors for each of their clients, without the threads that make the load.
    fn footprint(&self, clients: u32) -> Result<String> {
        let pids = Vec::from_iter(self.0.iter().map(Child::id));
        let own_threads = threads(&pids)?.saturating_sub(pids.len() + clients as usize);
        let sums = [Usage::of(pids.iter().copied()).mib(), own_threads as f64, descriptors(&pids)? as f64];
        Ok(sums.map(|sum| format!("{:.1}", sum / f64::from(clients))).join(", "))
    }
}

fn sleep_until(time: SystemTime) {
    std::thread::sleep(time.duration_since(SystemTime::now()).unwrap_or_default());
}

/// The cells from the throughput to the CPU time.
fn load_cells(tallies: &[Tally], time: Duration, servers_us: u64) -> String {
    let completed = tallies.iter().map(|tally| tally.completed);
    let (total, least) = (completed.clone().sum::<u64>() as f64, completed.min().unwrap_or(0) as f64);
    let p99 = percentile_ms(tallies.iter().flat_map(|tally| tally.latencies.iter().copied()), 99);
    let share = least * tallies.len() as f64 / total;
    format!("{:.0} | {p99:.1} | {share:.2} | {:.0}", total / time.as_secs_f64(), servers_us as f64 / total)
}

/// Prints the causes of failed calls, and returns their number.
fn report_failures(tallies: &[Tally], when: &str) -> u64 {
    let mut causes = BTreeMap::<&str, u64>::new();
    for (cause, count) in tallies.iter().flat_map(|tally| &tally.failures) {
        *causes.entry(cause).or_default() += count;
    }
    causes.iter().for_each(|(cause, count)| eprintln!("{count} calls failed {when}: {cause}"));
    causes.values().sum()
}

/// The cells of the steady state, and its failed calls.
fn steady_state(cluster: &Cluster<'_>, workers: &mut Workers, clients: u32, time: Duration) -> Result<(String, u64)> {
    let (servers, window) = (cluster.pids(), workers.begin(time)?);
    let before = cpu_us(&servers)?;
    sleep_until(window.end);
    let servers_us = cpu_us(&servers)? - before;
    let most_descriptors = servers.iter().try_fold(0, |most, pid| descriptors(&[*pid]).map(|count| count.max(most)))?;
    let held = format!("{:.0} | {most_descriptors}", Usage::of(servers.iter().copied()).mib());
    let tallies = workers.receive()?;
    let cells = format!("{} | {held} | {}", load_cells(&tallies, time, servers_us), workers.footprint(clients)?);
    Ok((cells, report_failures(&tallies, "in the steady state")))
}

/// The cells of the stall, and the failed calls.
fn failover(cluster: &Cluster<'_>, workers: &mut Workers) -> Result<(String, u64)> {
    let states = cluster.place.states();
    ensure!(cluster.place.is_whole(2), "the load has left the bricks {states:?}, so the group cannot fail over");
    let primary = cluster.place.primary(&cluster.servers)?;
    let window = workers.begin(KILL_WINDOW)?;
    kill_process(Pid::from_child(&primary.child), Signal::KILL)?;
    ensure!(SystemTime::now() < window.end, "the machine is too busy to kill the primary in time");
    let tallies = workers.receive()?;
    let [median, longest] = [50, 100].map(|percent| percentile_ms(tallies.iter().map(|tally| tally.stall), percent));
    Ok((format!("{median:.0} | {longest:.0}"), report_failures(&tallies, "in the failover")))
}

fn measure(options: &Options, place: Place<'_>, clients: u32) -> Result<()> {
    let cluster = &Half::Servers.run(|| Cluster::start(place))?;
    let began = Instant::now();
    let mut workers = Half::Clients.run(|| Workers::start(clients, options.processes.min(clients)))?;
    eprintln!("{clients} clients connected in {:.1?}; MiB, threads, descriptors of each: {}", began.elapsed(), workers.footprint(clients)?);
    let (steady, failed) = steady_state(cluster, &mut workers, clients, Duration::from_secs(options.seconds))?;
    let outage = failover(cluster, &mut workers);
    let cells = outage.as_ref().map_or("| |".into(), |(stall, failed)| format!("{stall} | {failed}"));
    println!("| {clients} | {steady} | {failed} | {cells} |");
    ensure!(failed + outage?.1 == 0, "calls have failed");
    Ok(())
}

/// Runs the measurement, and prints it.
pub(crate) fn run(options: &Options) -> Result<()> {
    options.setup.run(&options.clients, &COLUMNS, |place, clients| measure(options, place, clients))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_is_against_the_mean_and_the_percentile_over_all_clients() {
        let tally = |ms: std::ops::RangeInclusive<u64>| Tally {
            completed: ms.clone().count() as u64,
            latencies: ms.map(Duration::from_millis).collect(),
            ..Tally::default()
        };
        assert_eq!(load_cells(&[tally(81..=100), tally(1..=80)], Duration::from_secs(2), 700), "50 | 99.0 | 0.40 | 7");
    }
}
