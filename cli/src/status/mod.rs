//! `brickraft status`: the whole cluster on one screen, a verdict first.

mod here;
mod text;

pub(crate) use text::size;

use super::Context_;
use anyhow::Result;
use brickraft_management::address::{host_of, is_loopback};
use brickraft_management::internal::status::{ClusterStatus, Verdict};
use brickraft_management::node::ServerConfig;
use brickraft_management::node::join::is_member;
use brickraft_management::protocol::{Ask, AskError, ask_as, with_port};
use brickraft_management::survey::{Finding, Kind, Remedy, Severity, is_packaged, plain, start_line};
use clap::Args;
use here::Here;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::process::ExitCode;
use std::time::{Duration, Instant};

/// Between two looks of `--watch`.
const PERIOD: Duration = Duration::from_secs(2);
/// How long the server may take. It gives the others less than a second.
const ANSWER: Duration = Duration::from_millis(1500);

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    /// Refresh every 2 seconds, until Ctrl-C
    #[arg(long, short = 'w')]
    watch: bool,
}

/// What is printed.
#[derive(Debug, Serialize)]
struct Report {
    /// What it comes to.
    verdict: Verdict,
    /// The facts; `None`: nobody told them.
    cluster: Option<ClusterStatus>,
    /// Volumes and unions that are mounted on this host.
    mounted_here: Vec<Here>,
    /// The server that answered.
    asked: Option<String>,
}

impl Report {
    /// `brickraft jobs` prints the jobs.
    fn of(mut status: ClusterStatus, mounted_here: Vec<Here>, asked: String) -> Self {
        status.jobs = None;
        Self { verdict: status.take_verdict(), cluster: Some(status), mounted_here, asked: Some(asked) }
    }
}

pub(crate) fn run(c: &Context_, args: &StatusArgs) -> Result<ExitCode> {
    let is_screen = args.watch && !c.print.json && std::io::stdout().is_terminal();
    loop {
        let began = Instant::now();
        let report = report(c);
        c.print.show(&report, |report| {
            let text = text::report(report, &c.server);
            if is_screen { on_screen(&text) } else { text }
        });
        if !args.watch || !is_read() {
            return Ok(report.verdict.severity().into());
        }
        std::thread::sleep(PERIOD.saturating_sub(began.elapsed()));
        if !is_screen && !c.print.json {
            println!("");
        }
    }
}

/// Over what was there before, line by line, which does not flicker.
fn on_screen(text: &str) -> String {
    const HOME: &str = "\x1b[H";
    const REST_OF_LINE: &str = "\x1b[K\n";
    const REST_OF_SCREEN: &str = "\x1b[J";
    format!("{HOME}{}{REST_OF_SCREEN}", text.trim_end().replace('\n', REST_OF_LINE) + REST_OF_LINE)
}

/// Whether somebody still reads standard output, as in `brickraft status --watch | head`.
fn is_read() -> bool {
    let out = std::io::stdout();
    let mut fds = [PollFd::new(&out, PollFlags::empty())];
    let now = Timespec { tv_sec: 0, tv_nsec: 0 };
    !(poll(&mut fds, Some(&now)).is_ok() && fds[0].revents().intersects(PollFlags::ERR | PollFlags::HUP))
}

fn report(c: &Context_) -> Report {
    let (told, mounted_here) = std::thread::scope(|scope| {
        let here = scope.spawn(here::look);
        (ask_as::<ClusterStatus>(&c.speaker, &c.server, &Ask::Survey, ANSWER), here.join().unwrap_or_default())
    });
    let mut silent = match told {
        Ok(answer) => return Report::of(answer, mounted_here, c.server.clone()),
        Err(e) => vec![(c.server.clone(), e)],
    };
    let of_mounts: BTreeSet<String> = mounted_here.iter().flat_map(Here::servers).map(with_port).collect();
    let others: Vec<&String> = of_mounts.iter().filter(|other| **other != c.server).collect();
    if !c.is_server_named && !others.is_empty() {
        if !of_mounts.contains(&c.server) && !has_server_data() {
            // This machine is only a client: no server is expected here.
            silent.clear();
        }
        for (other, told) in ask_all(c, &others) {
            match told {
                Ok(answer) => return Report::of(answer, mounted_here, other),
                Err(e) => silent.push((other, e)),
            }
        }
    }
    Report { verdict: Verdict::of(vec![no_answer(&silent)]), cluster: None, mounted_here, asked: None }
}

/// Asks several servers in parallel.
fn ask_all(c: &Context_, servers: &[&String]) -> Vec<(String, Result<ClusterStatus, AskError>)> {
    std::thread::scope(|scope| {
        let ask = |server: &&String| {
            let server = (*server).clone();
            scope.spawn(move || (server.clone(), ask_as(&c.speaker, &server, &Ask::Survey, ANSWER)))
        };
        let asked: Vec<_> = servers.iter().map(ask).collect();
        asked.into_iter().filter_map(|answer| answer.join().ok()).collect()
    })
}

/// Whether a server has run on this machine with the default data directory.
fn has_server_data() -> bool {
    is_member(&ServerConfig::default().data_dir)
}

/// Whether this machine mounts volumes and has no server's data.
pub(super) fn is_client_only() -> bool {
    !has_server_data() && here::look().iter().any(|mount| mount.servers().any(|server| !is_loopback(host_of(&with_port(server)))))
}

/// No server answers: lists each with its reason.
fn no_answer(silent: &[(String, AskError)]) -> Finding {
    let explain = |(server, e): &(String, AskError)| match e {
        AskError::Unreachable { what, .. } => {
            let (host, line) = (host_of(server), start_line(is_packaged()));
            let start = if is_loopback(host) { Remedy::anywhere(line) } else { Remedy::on(host, line) };
            (format!("{server} does not answer ({})", plain(what)), start)
        }
        AskError::Refused(why) => (format!("{server} refused the request: {why}"), Remedy::anywhere("brickraft peer status")),
        AskError::WrongPort { .. } => (e.to_string(), Remedy::anywhere("brickraft --server HOST:PORT status")),
    };
    let (reasons, remedies): (Vec<String>, Vec<Remedy>) = silent.iter().map(explain).unzip();
    let what = format!("Cluster state unknown: {}", reasons.join("; "));
    Finding { severity: Severity::Danger, kind: Kind::NoAnswer, what, volumes: Vec::new(), remedies }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_down_is_told_with_what_to_start() {
        let down = |server: &str| {
            let e = AskError::Unreachable { address: server.into(), what: "Connection refused".into() };
            no_answer(&[(server.into(), e)])
        };
        let here = down("127.0.0.1:24007");
        assert_eq!((here.severity, here.remedies), (Severity::Danger, vec![Remedy::anywhere(start_line(is_packaged()))]));
        assert!(here.what.contains("127.0.0.1:24007 does not answer (Connection refused)"), "{}", here.what);
        assert_eq!(down("h2:24007").remedies, [Remedy::on("h2", start_line(is_packaged()))]);
    }
}
