//! Both ends of a mount's statistics socket: the process writes a [`Report`] to whoever connects.
//!
//! A report has the file names of all users, so only the user who mounted the volume gets it. The socket is not that of `remount`, which
//! is busy during a handover, and whose existence promises that one is possible.

use super::report::{Conflicts, ContendedPath, Latencies, Operation, Report};
use super::text::escape;
use crate::mount::lingering::{self, Socket};
use crate::mount::remount::{LISTEN_WAIT_MAX, RETRY};
use anyhow::{Context, Result, bail, ensure};
use brickraft_fs::fuse::{Connection, Mounted};
use brickraft_fs::volume::{VolumeClient, stats};
use brickraft_management::survey::look;
use rustix::process::geteuid;
use std::io::{self, ErrorKind, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// How long each end waits for the other.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Answers `brickraft stats` for a mount. Dropping it removes the socket; its thread ends with the process.
#[derive(Debug)]
pub struct StatsSocket(PathBuf);

impl StatsSocket {
    /// Starts to listen. If that is not possible, it logs why and returns `None`.
    #[must_use]
    pub fn listen(client: Arc<VolumeClient>, connection: Connection) -> Option<Self> {
        let started_ms = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
        let socket = lingering::bind(Socket::Stats, connection.number()).and_then(|(listener, path)| {
            let reporter = Reporter { volume: client.volume().volume.name, client, connection, started: Instant::now(), started_ms };
            std::thread::Builder::new().name("stats".into()).spawn(move || {
                for stream in listener.incoming() {
                    if let Err(e) = stream.context("accept").and_then(|stream| reporter.answer(stream)) {
                        tracing::debug!("a request for statistics failed: {e:#}");
                        std::thread::sleep(RETRY);
                    }
                }
            })?;
            Ok(Self(path))
        });
        socket.inspect_err(|e| tracing::info!("brickraft stats will not work: {e:#}")).ok()
    }
}

impl Drop for StatsSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

struct Reporter {
    volume: String,
    client: Arc<VolumeClient>,
    connection: Connection,
    started: Instant,
    started_ms: u64,
}

impl Reporter {
    fn answer(&self, mut stream: UnixStream) -> Result<()> {
        ensure!(rustix::net::sockopt::socket_peercred(&stream)?.uid == geteuid(), "it came from another user");
        stream.set_write_timeout(Some(TIMEOUT))?;
        Ok(stream.write_all(&serde_json::to_vec(&self.report())?)?)
    }

    fn report(&self) -> Report {
        let stats = self.client.stats();
        let conflicts = |c: stats::Conflicts| Conflicts { recalls: c.recalls, waits: c.waits, wait_seconds: c.waited.as_secs_f64() };
        let operations = self.connection.operations().map(|(name, view, errors)| {
            (name.into(), Operation { latencies: Latencies { count: view.count, seconds: view.sum_s, buckets: view.buckets }, errors })
        });
        let paths = stats.objects.into_iter().map(|((gfid, host), counted)| ContendedPath {
            gfid: gfid.map(|gfid| gfid.to_string()),
            path: gfid.and_then(|gfid| self.connection.path_of(gfid)).map(|path| escape(Path::new("/").join(path))),
            host: escape(host),
            conflicts: conflicts(counted),
        });
        let buckets = stats.round_trip_buckets.iter().map(|(bound, count)| (bound.as_micros() as f64 / 1e6, *count)).collect();
        Report {
            // The reader fills it in, since it may be in another mount namespace.
            mountpoint: String::new(),
            volume: self.volume.clone(),
            started_ms: self.started_ms,
            seconds: self.started.elapsed().as_secs_f64(),
            operations: operations.collect(),
            round_trips: Latencies { count: stats.round_trips, seconds: stats.round_trip_time.as_secs_f64(), buckets },
            cache_hits: stats.cache_hits,
            cache_misses: stats.cache_misses,
            deferred: stats.deferred,
            hosts: stats.hosts.into_iter().map(|(host, counted)| (escape(host), conflicts(counted))).collect(),
            paths: paths.collect(),
        }
    }
}

/// Gets the totals from the mount's process.
pub(super) fn query(mounted: &Mounted) -> Result<Report> {
    let dir = escape(&mounted.point);
    let Some(path) = lingering::socket_path(Socket::Stats, mounted.device).filter(|path| path.exists()) else {
        ensure!(brickraft_fs::fuse::mounts()?.iter().any(|other| other.device == mounted.device), "{dir} was unmounted");
        ensure!(geteuid().is_root(), "only the user who mounted {dir} may see its statistics: run this command as root (sudo)");
        bail!(
            "{dir} has no statistics. If its program is older than 0.4.0, run `brickraft remount {dir}` or mount it again. If another \
             user or a container mounted it, run this command as that user or in that container"
        );
    };
    let report =
        look(&path, TIMEOUT, read).with_context(|| format!("the process of the mount on {dir} does not answer: is it stopped?"))?;
    let is_gone = report.as_ref().is_err_and(|e| e.kind() == ErrorKind::ConnectionRefused);
    ensure!(!is_gone, "the process of the mount on {dir} is gone, or was replaced by one older than 0.4.0: unmount it and mount it again");
    let report = report.with_context(|| format!("read the statistics of {dir} from {}", path.display()))?;
    Ok(Report { mountpoint: dir, ..report })
}

/// Retries for a while, because the process may be being replaced.
fn read(socket: &Path) -> io::Result<Report> {
    let began = Instant::now();
    loop {
        match UnixStream::connect(socket).and_then(io::read_to_string).and_then(|text| Ok(serde_json::from_str(&text)?)) {
            Err(_) if began.elapsed() < LISTEN_WAIT_MAX => std::thread::sleep(RETRY),
            result => return result,
        }
    }
}
