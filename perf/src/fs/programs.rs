//! What people run on a volume: git, a database, a file server's work, and several mounts at once.

use super::ground::{BLOCK, Ground, entries};
use super::load::{Done, measured, program, programs, watched};
use super::report::Figures;
use crate::command::run;
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Mounts that are used at once.
const MOUNTS: u32 = 4;
/// Transactions of one run of sqlite.
const TRANSACTIONS: u64 = 200;
/// Another thread may be held up for so long.
const HELD_UP_MAX: Duration = Duration::from_secs(5);
/// Clients of dbench.
const CLIENTS: &str = "4";

fn git(dir: &Path) -> Command {
    let mut git = Command::new("git");
    // Nobody's own settings count.
    git.env("GIT_CONFIG_GLOBAL", "/dev/null").env("GIT_CONFIG_SYSTEM", "/dev/null").arg("-C").arg(dir);
    git.args(["-c", "user.name=perf", "-c", "user.email=perf@localhost", "-c", "safe.directory=*"]);
    git
}

/// A repository with this project's sources, beside the volume.
fn repository(ground: &Ground<'_>) -> Result<PathBuf> {
    let dir = ground.job.dir.join("repository");
    if !dir.exists() {
        fs::create_dir(&dir).with_context(|| format!("create {}", dir.display()))?;
        let tar = dir.with_extension("tar");
        super::sources::own(&tar)?;
        run(Command::new("tar").arg("-xf").arg(&tar).arg("-C").arg(&dir))?;
        for words in [&["init", "-q"][..], &["add", "-A", "-f"], &["commit", "-q", "-m", "sources"]] {
            run(git(&dir).args(words))?;
        }
    }
    Ok(dir)
}

pub(super) fn git_clone(ground: &mut Ground<'_>) -> Result<Figures> {
    let (from, to) = (repository(ground)?, ground.dir()?);
    let mut clone = git(&to);
    // Objects are not linked, but packed and copied, as from elsewhere.
    clone.args(["clone", "-q", "--no-local"]).arg(&from).arg("clone");
    let (took, used_us) = watched(|| program(&mut clone, ground.limit()))?;
    let (dir, operations) = (to.join("clone"), entries(&to)?);
    ground.clone = took.is_some().then_some((dir, operations));
    let done = Done { operations, took: took.unwrap_or(ground.limit()), latency: None, cut_off: took.is_none() };
    Ok(Figures::of(&done, used_us))
}

/// After one run, which refreshes git's own notes of the files.
pub(super) fn git_status(ground: &mut Ground<'_>) -> Result<Figures> {
    if ground.clone.is_none() {
        git_clone(ground)?;
    }
    let (dir, count) = ground.clone.clone().context("the clone was cut off")?;
    let status = || {
        let mut status = git(&dir);
        status.args(["status", "--porcelain"]);
        status
    };
    let time = Duration::from_secs(ground.job.size.seconds);
    programs(status, count, Duration::ZERO, ground.limit())?;
    measured(|| programs(status, count, time, ground.limit()))
}

/// A build that every machine has the sources for: each file is read, and its result written and renamed.
pub(super) fn build(ground: &mut Ground<'_>) -> Result<Figures> {
    const COPY: &str = "import os, shutil, sys; shutil.copytree(os.path.dirname(os.__file__), sys.argv[1], dirs_exist_ok=True, \
                        ignore=shutil.ignore_patterns('__pycache__', 'test*', '*-packages', 'config-*', 'lib-dynload'))";
    let dir = ground.dir()?;
    let python = |words: &[&str]| {
        let mut python = Command::new("/usr/bin/python3");
        python.arg("-I").args(words).arg(&dir);
        python
    };
    run(&mut python(&["-c", COPY]))?;
    let count = entries(&dir)?;
    measured(|| programs(|| python(&["-m", "compileall", "-q"]), count, Duration::ZERO, ground.limit()))
}

/// Each row is a transaction, with a journal that is synced.
pub(super) fn sqlite(ground: &mut Ground<'_>) -> Result<Figures> {
    let db = ground.dir()?.join("rows.db");
    let sqlite = |sql: &str| {
        let mut sqlite = Command::new("sqlite3");
        sqlite.arg("-bail").arg(&db).arg(sql);
        sqlite
    };
    run(&mut sqlite("CREATE TABLE t(id INTEGER PRIMARY KEY, text TEXT)"))?;
    let rows = "INSERT INTO t(text) VALUES (hex(randomblob(100)));".repeat(TRANSACTIONS as usize);
    measured(|| programs(|| sqlite(&rows), TRANSACTIONS, Duration::ZERO, ground.limit()))
}

/// What dbench counts: MB that its clients have read and written in a second.
pub(super) fn dbench(ground: &mut Ground<'_>) -> Result<Figures> {
    let (dir, time) = (ground.dir()?, Duration::from_secs(ground.job.size.seconds.max(5)));
    let mut dbench = Command::new("dbench");
    dbench.args(["-t", &time.as_secs().to_string(), "-D"]).arg(&dir).arg(CLIENTS).stdin(Stdio::null());
    let (out, used_us) = watched(|| dbench.output().context("run dbench"))?;
    let said = String::from_utf8_lossy(&out.stdout);
    let rate = throughput(&said).with_context(|| format!("dbench reported no throughput: {}", said.lines().last().unwrap_or_default()))?;
    let done = Done { operations: (rate * time.as_secs_f64()).round() as u64, took: time, latency: None, cut_off: false };
    Ok(Figures::of(&done, used_us))
}

/// `Throughput 123.4 MB/sec  4 clients  4 procs  max_latency=5.6 ms`.
fn throughput(said: &str) -> Option<f64> {
    said.lines().find_map(|line| line.strip_prefix("Throughput ")?.split(' ').next()?.parse().ok())
}

/// Each mount makes files in a directory that all use, and reads what its neighbour has made before.
pub(super) fn mounts(ground: &mut Ground<'_>) -> Result<Figures> {
    let common = ground.dir()?;
    let name = common.file_name().context("a directory has a name")?.to_owned();
    let mut dirs = vec![common];
    for number in 1..MOUNTS {
        let on = ground.job.dir.join(format!("mnt-{number}"));
        fs::create_dir(&on).with_context(|| format!("create {}", on.display()))?;
        ground.site.volume.mount(&on).with_context(|| format!("mount {}", on.display()))?;
        dirs.push(on.join(&name));
    }
    let mounts = u64::from(MOUNTS);
    let one = |n: u64| -> Result<()> {
        let dir = &dirs[(n % mounts) as usize];
        ground.make(&dir.join(n.to_string()), false)?;
        // Eight rounds ago: that one is there.
        let Some(before) = (n + 1).checked_sub(8 * mounts) else { return Ok(()) };
        let path = dir.join(before.to_string());
        let mut block = [0; BLOCK];
        let mut read = || File::open(&path).and_then(|mut file| file.read_exact(&mut block));
        // Whoever makes it may have been held up until now.
        let began = Instant::now();
        while let Err(e) = read() {
            ensure!(began.elapsed() < HELD_UP_MAX, "read {}: {e}", path.display());
        }
        ensure!(block == ground.content[..BLOCK], "{} is not what another mount wrote", path.display());
        Ok(())
    };
    let figures = measured(|| ground.whole(MOUNTS, ground.job.size.files).run(one));
    for number in 1..MOUNTS {
        run(Command::new("umount").arg(ground.job.dir.join(format!("mnt-{number}"))))?;
    }
    figures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dbench_is_understood() {
        let said = "   4     12 MB/sec  execute   1 sec\n\nThroughput 123.456 MB/sec  4 clients  4 procs  max_latency=5.678 ms\n";
        assert_eq!(throughput(said), Some(123.456));
        assert_eq!(throughput("failed to open"), None);
    }
}
