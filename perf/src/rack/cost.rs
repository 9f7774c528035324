//! The `cost` scene. With fast links and disks the processors are the limit, so each fio job is rated three times: per second, per
//! CPU second of all servers, and per CPU second of the mounts.

use super::apps::Selection;
use super::hosts::Rack;
use super::usage;
use super::work::{record, timed_script};
use crate::fs::system::Packages;
use anyhow::Result;
use std::time::Duration;

pub(super) const PACKAGES: Packages = &[("/usr/bin/fio", "fio")];

/// Processes of fio, each with a file of its own.
const PROCESSES: usize = 4;
/// The kernel counts CPU time in these steps.
const TICK: Duration = Duration::from_millis(10);
const DIRECT: &str = "--direct=1 --ioengine=libaio --iodepth=8";

struct Job<'a> {
    name: &'static str,
    mount: &'a str,
    block_kib: usize,
    /// Of each process.
    blocks: usize,
    flags: &'a str,
}

impl Job<'_> {
    fn measure(&self, rack: &Rack, file_mib: usize) -> Result<()> {
        let Self { name, mount, block_kib, blocks, flags } = self;
        let script = format!(
            "fio --name=cost --directory={mount} --numjobs={PROCESSES} --size={file_mib}M --fallocate=none --bs={block_kib}k \
             --io_size={}k {flags}",
            blocks * block_kib
        );
        let (amount, before) = ((PROCESSES * blocks) as f64, usage::now(rack)?);
        let took = timed_script(&script);
        let (after, succeeded) = (usage::now(rack)?, took.is_ok());
        record(name, took.map(|took| amount / took.as_secs_f64()))?;
        for (index, who) in ["server", "mount"].into_iter().enumerate() {
            let rate = amount / after[index].cpu_since(&before[index]).max(TICK).as_secs_f64();
            record(&format!("{name}-by-{who}-cpu"), succeeded.then_some(rate).ok_or_else(|| anyhow::anyhow!("fio has failed")))?;
        }
        Ok(())
    }
}

/// The first mount writes, and the second reads.
pub(super) fn run(rack: &Rack, [a, b]: &[String; 2], selection: &Selection) -> Result<()> {
    let file_mib = selection.scale(256);
    let whole = |name, mount, flags| Job { name, mount, block_kib: 1024, blocks: file_mib, flags };
    let small = |name, mount, blocks, flags| Job { name, mount, block_kib: 4, blocks: selection.scale(blocks), flags };
    let (reads, writes) = (format!("--rw=randread {DIRECT}"), format!("--rw=randwrite {DIRECT} --end_fsync=1"));
    whole("write-MiB", a, "--rw=write --end_fsync=1").measure(rack, file_mib)?;
    // What the servers still do for the writes must not count for the reads.
    std::thread::sleep(selection.scale_time(Duration::from_secs(5)));
    let jobs = [
        whole("read-MiB", b, "--rw=read"),
        small("read-4k", b, 10_000, &reads),
        small("write-4k", a, 5000, &writes),
        small("write-4k-synced", a, 1000, "--rw=randwrite --fdatasync=1"),
    ];
    jobs.iter().try_for_each(|job| job.measure(rack, file_mib))
}
