//! The parts of `brickraft-perf snapshots` that run on the rack.

use super::apps::Selection;
use super::hosts::{CLIENTS, DIR, Rack, WITNESS, address, on, sh};
use super::scenes::Scene;
use super::systems::{brickraft_command, eventually, start_server};
use super::{FileSystem, name, run_turn, work};
use crate::fs::system::System;
use crate::samples::{Samples, geometric_mean};
use crate::snapshots::print_table;
use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// When the apps scene takes snapshots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Schedule {
    /// Before the first row's workload, and then each minute
    Minute,
    /// Before each row's workload, so that all of its data is older than the snapshot
    Row,
}

fn take() -> Result<()> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    sh(&format!("{} volume snapshot create s{} v", brickraft_command(1), NEXT.fetch_add(1, Relaxed)))
}

/// Takes snapshots while `rows` runs. It must call its argument before each workload.
pub(super) fn with_schedule(schedule: Option<Schedule>, rows: impl FnOnce(&mut dyn FnMut() -> Result<()>) -> Result<()>) -> Result<()> {
    if schedule != Some(Schedule::Minute) {
        return rows(&mut || schedule.map_or(Ok(()), |_| take()));
    }
    let ((running, ended), mut has_snapshot) = (channel::<()>(), false);
    let timer = std::thread::spawn(move || {
        while ended.recv_timeout(Duration::from_secs(60)) == Err(RecvTimeoutError::Timeout) {
            take()?;
        }
        Ok(())
    });
    rows(&mut || if has_snapshot { Ok(()) } else { take().map(|()| has_snapshot = true) })?;
    drop(running);
    timer.join().expect("the timer")
}

/// Runs the apps scene without snapshots and with each schedule, and prints the table.
pub(crate) fn apps(program: &Path, selection: &Selection, kind: FileSystem, schedules: &[Schedule]) -> Result<()> {
    let (mut samples, mut columns, mut all_succeeded) = (Samples::default(), Vec::new(), true);
    for schedule in [None].into_iter().chain(schedules.iter().map(|schedule| Some(name(schedule)))) {
        let column = schedule.as_ref().map_or("no snapshot".into(), |schedule| format!("one each {schedule}"));
        eprintln!("{}, {column}", name(&kind));
        let flags =
            [format!("--file-system={}", name(&kind))].into_iter().chain(schedule.map(|schedule| format!("--snapshots={schedule}")));
        let (figures, succeeded) = run_turn(Scene::Apps, System::Brickraft, program, selection, &Vec::from_iter(flags))?;
        figures.iter().for_each(|figure| samples.add_round(&figure.name, &column, figure.rate));
        all_succeeded &= succeeded;
        columns.push(column);
    }
    let rows: Vec<_> = selection.apps().map(|app| app.name).collect();
    print_table(&name(&kind), &samples, &rows, &columns);
    let mean = |column: &String| {
        let ratios = rows.iter().map(|row| Some(samples.median(row, column)? / samples.median(row, &columns[0])?));
        super::report::ratio_cell(geometric_mean(ratios))
    };
    println!("| geometric mean | | {} |", Vec::from_iter(columns[1..].iter().map(mean)).join(" | "));
    ensure!(all_succeeded, "a turn failed");
    Ok(())
}

/// Runs the geo scene, and prints the table.
pub(crate) fn link(program: &Path, selection: &Selection) -> Result<()> {
    let (figures, succeeded) = run_turn(Scene::Geo, System::Brickraft, program, selection, &[])?;
    println!("\n| round trip of 50 ms | rate | link | share |\n|---|---|---|---|");
    for figure in figures {
        let (rate, limit) = figure.rate.ok().zip(figure.limit).context("a figure is incomplete")?;
        println!("| {} | {rate:.1} | {limit:.1} | {:.2} |", figure.name, rate / limit);
    }
    ensure!(succeeded, "the turn failed");
    Ok(())
}

/// The geo scene's workload. The second client's host is the other site. Files are written and compared without crossing the link.
pub(super) fn replicate(rack: &Rack, selection: &Selection) -> Result<()> {
    let (site, mib) = (CLIENTS[1], if selection.is_tiny() { 16 } else { 1024 });
    let (source, target, remote) = (brickraft_command(1), brickraft_command(site), address(site));
    start_server(site)?;
    sh(&format!(
        "truncate -s 8G /run/site; mkfs.xfs -q /run/site; mkdir {DIR}/disk-site; mount -o loop,noatime /run/site {DIR}/disk-site"
    ))?;
    eventually(&format!("{target} volume create copy {remote}:{DIR}/disk-site/brick force"))?;
    sh(&format!(
        "{target} volume start copy; {target} cluster secure; {target} credential create source --receive copy --output /run/receive
         {source} volume geo-replication v {remote}::copy create credential /run/receive; {source} volume geo-replication v sync
         mkdir /run/near /run/copy; {} /run/bin-brickraft mount {}:v /run/near -o credential=/run/credential",
        on(WITNESS),
        address(1)
    ))?;
    for (what, files) in [("one file", 1), ("8 files", 8)] {
        let each = |script: &str| sh(&format!("cd /run; for file in $(seq -f {files}-%g {files}); do {script}; done"));
        sh(&format!("head -c {}M /dev/urandom >/run/data", mib / files))?;
        each("dd if=data of=near/$file bs=1M conv=fsync")?;
        let round = || sh(&format!("{source} volume geo-replication v sync")).map(|()| mib);
        work::measure(&format!("replicate {what}, MiB/s"), rack.setup.limits()[0], round)?;
        sh(&format!("{} /run/bin-brickraft mount {remote}:copy /run/copy", on(site)))?;
        each("cmp data copy/$file")?;
        sh("umount /run/copy")?;
    }
    Ok(())
}
