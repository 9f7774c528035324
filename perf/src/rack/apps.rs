//! The `apps` scene: unmodified applications on two mounts. Only child processes touch the mounts, so a hang costs one row.

use super::hosts::sh_within;
use super::work::{SCRIPT_MAX, record};
use crate::fs::system::Packages;
use anyhow::{Context, Result};
use clap::builder::PossibleValuesParser;
use clap::{Args, ValueEnum};
use std::fs;
use std::time::{Duration, Instant};

pub(crate) const PACKAGES: Packages = &[
    ("/usr/bin/dbench", "dbench"),
    ("/usr/bin/fio", "fio"),
    ("/usr/bin/git", "git"),
    ("/usr/bin/rsync", "rsync"),
    ("/usr/bin/sqlite3", "sqlite3"),
    ("/usr/bin/pg_ctlcluster", "postgresql"),
];

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Size {
    /// Timed rows run for 5 to 10 s
    Full,
    /// The same data in half the time, except for dbench
    Short,
    /// Only to check the setup
    Tiny,
}

/// What to run in this scene.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Only these rows of the apps scene
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(APPS.map(|app| app.name)))]
    rows: Vec<String>,
    /// How much work the apps scene does. Tiny also shrinks chores, crowd and cost
    #[arg(long, default_value = "full")]
    size: Size,
}

impl Selection {
    pub(crate) const fn is_tiny(&self) -> bool {
        matches!(self.size, Size::Tiny)
    }

    /// An amount of work in another scene than this.
    pub(super) const fn scale(&self, amount: usize) -> usize {
        if self.is_tiny() { amount.div_ceil(16) } else { amount }
    }

    /// The same for a duration.
    pub(super) fn scale_time(&self, time: Duration) -> Duration {
        if self.is_tiny() { time / 4 } else { time }
    }

    pub(super) fn apps(&self) -> impl Iterator<Item = &'static App> {
        APPS.iter().filter(|app| self.rows.is_empty() || self.rows.iter().any(|row| row == app.name))
    }

    /// The arguments that pass the selection to a turn.
    pub(super) fn arguments(&self) -> impl Iterator<Item = String> {
        self.rows.iter().map(|row| format!("--rows={row}")).chain([format!("--size={}", super::name(&self.size))])
    }
}

/// One row. Its scripts can use the functions of `apps.sh`.
#[derive(Clone, Copy)]
pub(crate) struct App {
    pub(crate) name: &'static str,
    pub(crate) label: &'static str,
    pub(crate) unit: &'static str,
    /// Not timed.
    preparation: &'static str,
    /// Its last line of output is the amount of work done, or the rate.
    workload: &'static str,
    prints_rate: bool,
    time_max: Duration,
}

impl App {
    const fn new(name: &'static str, label: &'static str, unit: &'static str) -> Self {
        Self { name, label, unit, preparation: "", workload: "", prints_rate: false, time_max: SCRIPT_MAX }
    }

    const fn after(self, preparation: &'static str) -> Self {
        Self { preparation, ..self }
    }

    const fn amount(self, workload: &'static str) -> Self {
        Self { workload, ..self }
    }

    const fn rate(self, workload: &'static str) -> Self {
        Self { workload, prints_rate: true, ..self }
    }

    const fn within(self, time_max: Duration) -> Self {
        Self { time_max, ..self }
    }

    fn measure(&self, prepared: &mut dyn FnMut() -> Result<()>) -> Result<f64> {
        script(self.preparation, SCRIPT_MAX)?;
        prepared()?;
        let began = Instant::now();
        let output = script(self.workload, self.time_max)?;
        let seconds = if self.prints_rate { 1.0 } else { began.elapsed().as_secs_f64() };
        let number = output.lines().last().and_then(|line| line.parse::<f64>().ok()).filter(|number| *number > 0.0);
        Ok(number.with_context(|| format!("expected a positive number at the end of {output:?}"))? / seconds)
    }
}

/// In the order in which they run.
pub(crate) const APPS: [App; 16] = [
    App::new("image-read-depth-32", "disk image: random reads, 32 in flight", "reads/s")
        .after("once make_image")
        .rate("image_iops --rw=randread --bs=4k --iodepth=32"),
    App::new("image-write-depth-32", "disk image: random writes, 32 in flight", "writes/s")
        .after("once make_image")
        .rate("image_iops --rw=randwrite --bs=4k --iodepth=32 --end_fsync=1"),
    App::new("image-mixed-with-flushes", "disk image: reads and writes with flushes", "calls/s")
        .after("once make_image")
        .rate("image_iops --rw=randrw --rwmixread=70 --bs=8k --iodepth=16 --fdatasync=32"),
    App::new("image-copy-MiB", "disk image: cp, then fsync", "MiB/s")
        .after("once make_image")
        .amount("cp $A/image $A/clone; sync $A/clone; echo $MIB"),
    App::new("shared-file-MiB", "two hosts write halves of one file", "MiB/s")
        .after("rm -f $A/image $A/clone; truncate -s $((MIB / 2))M $A/checkpoint")
        .amount("write_halves"),
    App::new("append-MiB", "append to a file, then fsync", "MiB/s")
        .after("rm -f $A/checkpoint")
        .amount("dd if=data of=$A/recording bs=64k count=$((MIB * 8)) oflag=append conv=notrunc,fsync; echo $((MIB / 2))"),
    App::new("tree-rsync", "rsync -a", "entries/s").after("rm -f $A/recording").amount("once copy_site; cat entries"),
    // It runs here to use the time in which the site ages.
    App::new("sqlite-commits", "SQLite", "commits/s").amount("commit_rows"),
    App::new("tree-rsync-again-other", "rsync -a of an unchanged tree, from the other host", "entries/s")
        .after("aged_site")
        .amount("rsync -a site $B/; cat entries")
        .within(Duration::from_secs(10)),
    App::new("tree-chown", "chown -R", "entries/s").after("aged_site").amount("chown -R 0:33 $A/site; cat entries"),
    App::new("tree-git-commit", "git add and commit", "entries/s").after("aged_site").amount("commit_site; cat entries"),
    App::new("tree-python-starts", "start Python with modules on the volume", "starts/s")
        .after("aged_site; start_python 2")
        .amount("start_python 10"),
    App::new("tree-web-pages", "two web servers on one site", "pages/s")
        .after("aged_site")
        .rate("/usr/bin/python3 web_pages.py $(seconds 6) $A/site $B/site"),
    // A shorter run would replay only the start of its trace on a slow system.
    App::new("dbench-MB", "dbench, 4 clients", "MB/s")
        .after("mkdir $A/office")
        .rate("dbench -D $A/office -t 10 4 >output; awk '/^Throughput/ { print $2 }' output"),
    App::new("postgres-initdb-per-minute", "PostgreSQL: initdb", "runs/min")
        .after("once make_pg_dirs")
        .amount("once init_database; echo 60"),
    // The last row, because the database runs until the turn ends.
    App::new("postgres-transactions", "PostgreSQL: pgbench, 8 clients", "transactions/s")
        .after("start_database")
        .rate("pg pgbench -c 8 -T $(seconds 8) -N >output; awk '/^tps/ { print $3 }' output"),
];

fn script(text: &str, time_max: Duration) -> Result<String> {
    sh_within(&format!(". /run/apps.sh; {text}"), time_max)
}

/// Prints a figure for each selected row, also for one that fails. Calls `prepared` before each workload.
pub(super) fn run([a, b]: &[String; 2], selection: &Selection, prepared: &mut dyn FnMut() -> Result<()>) -> Result<()> {
    let data = "MIB=256 PG_SCALE=4 PACKAGES='email asyncio json logging xml encodings unittest multiprocessing importlib http urllib'";
    let (data, percent) = match selection.size {
        Size::Full => (data, 100),
        Size::Short => (data, 50),
        Size::Tiny => ("MIB=4 PG_SCALE=1 PACKAGES='asyncio json http'", 15),
    };
    fs::write("/run/apps.sh", format!("A={a} B={b} TIME_PERCENT={percent} {data}\n{}", include_str!("apps.sh")))?;
    fs::write("/run/web_pages.py", include_str!("web_pages.py"))?;
    // PostgreSQL's shared memory must not outlive the turn.
    script("mount -t tmpfs none /dev/shm; make_inputs", SCRIPT_MAX)?;
    selection.apps().try_for_each(|app| {
        let began = Instant::now();
        record(app.name, app.measure(prepared)).inspect(|()| eprintln!("    {:.1} s with its preparation", began.elapsed().as_secs_f64()))
    })
}
