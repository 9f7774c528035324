//! `--profile`: where all processors spend their time during each work, by perf(1).

use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

/// A sample in the kernel belongs to the part that has the innermost of its functions, by how their names begin.
const KERNEL: [(&str, &[&str]); 5] = [
    ("idle", &["do_idle"]),
    ("ext4, disk", &["ext4_", "jbd2_", "kjournald", "blk_", "loop_", "wb_workfn"]),
    ("sockets", &["tcp_", "sock_", "inet_", "net_rx", "do_epoll_wait"]),
    ("FUSE", &["fuse_"]),
    ("switches", &["__schedule", "try_to_wake_up"]),
];
/// The others, by whether they are in the kernel, and of the system's own threads.
const REST: [&str; 3] = ["kernel: paths, pages", "our code", "caller"];

/// Where the samples go, if any are taken.
static SAMPLES: OnceLock<PathBuf> = OnceLock::new();

/// Begins the table in `page`.
pub(super) fn begin(page: &Path) -> Result<()> {
    ensure!(Command::new("perf").arg("version").output().is_ok(), "--profile needs perf(1): apt-get install linux-perf");
    let parts: Vec<&str> = KERNEL.iter().map(|(part, _)| *part).chain(REST).collect();
    let head = format!("| % of all processors | {} |\n|---{}|\n", parts.join(" | "), "|---".repeat(parts.len()));
    std::fs::write(page, head).with_context(|| format!("write {}", page.display()))
}

/// From now on this process takes samples of what it measures.
pub(super) fn keep_in(dir: &Path) {
    SAMPLES.get_or_init(|| dir.join("samples"));
}

/// Does `work`, and takes samples meanwhile if that is wanted.
pub(super) fn sampled<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    let Some(samples) = SAMPLES.get() else { return work() };
    // It counts from when its program has begun until that has no more input.
    let mut perf = Command::new("perf");
    perf.args(["record", "-q", "-a", "-g", "-B", "-N", "--no-bpf-event", "-e", "cpu-clock", "-F", "999", "-o"]).arg(samples).args([
        "sh",
        "-c",
        "echo; read _",
    ]);
    let mut perf = perf.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().context("run perf")?;
    BufReader::new(perf.stdout.take().context("its output")?).read_line(&mut String::new())?;
    let done = work();
    perf.wait()?;
    done
}

/// Adds the row of the last samples to `page`.
pub(super) fn add(page: &Path, work: &str) -> Result<()> {
    let samples = SAMPLES.get().context("no samples were taken")?;
    let listed = Command::new("perf").args(["script", "-F", "comm,ip,sym,dso", "-i"]).arg(samples).output().context("run perf")?;
    let mut counts = [0_u32; KERNEL.len() + REST.len()];
    String::from_utf8_lossy(&listed.stdout).split("\n\n").filter_map(part).for_each(|part| counts[part] += 1);
    let all: u32 = counts.iter().sum();
    ensure!(all > 0, "perf has no samples: {}", String::from_utf8_lossy(&listed.stderr));
    let shares = counts.map(|count| format!("{:.0}", 100.0 * f64::from(count) / f64::from(all)));
    Ok(writeln!(std::fs::File::options().append(true).open(page)?, "| {work} | {} |", shares.join(" | "))?)
}

/// The column of a sample: its thread's name, then a line for each function, the innermost first.
fn part(sample: &str) -> Option<usize> {
    let frames: Vec<&str> = sample.trim().lines().skip(1).collect();
    if !frames.first()?.contains("[kernel") {
        let is_ours = ["fuse", "write-behind", "brick", "manage", "member"].iter().any(|name| sample.trim().starts_with(name));
        return Some(KERNEL.len() + if is_ours { 1 } else { 2 });
    }
    let of = |function: &str| KERNEL.iter().position(|(_, names)| names.iter().any(|name| function.starts_with(name)));
    Some(frames.iter().filter_map(|frame| frame.split_whitespace().nth(1)).find_map(of).unwrap_or(KERNEL.len()))
}
