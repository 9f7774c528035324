//! What one mount costs the servers while it idles, waits for a group, or runs `df`. It has a host of its own, whose TCP counters tell.

use crate::lab::{HEAL, Lab};
use crate::support::{run, wait_for};
use std::fs;
use std::path::PathBuf;
use std::thread::{sleep, spawn};
use std::time::Duration;

const CLIENT: usize = 3;

/// A volume whose groups all lie on h1 and h2, and its mount.
fn start(groups: usize) -> (Lab, PathBuf) {
    let mut lab = Lab::of(4);
    lab.start_cluster();
    let bricks: Vec<String> = (0..2 * groups).map(|n| lab.hosts[n % 2].brick_name(&format!("b{n}"))).collect();
    lab.hosts[0].ok(&[vec!["volume", "create", "rep", "replica", "2"], bricks.iter().map(String::as_str).collect()].concat());
    lab.hosts[0].ok(&["volume", "start", "rep"]);
    lab.whole_with(bricks.len());
    let mount = lab.hosts[CLIENT].mount("h3", "rep", "mnt");
    (lab, mount)
}

/// How much a counter of the mount's host grows during `work`.
fn growth(lab: &Lab, counter: &str, work: impl FnOnce()) -> usize {
    let read = || {
        let table = run(&mut lab.hosts[CLIENT].command(["nstat", "-asz", counter]));
        table.split_whitespace().find_map(|word| word.parse::<usize>().ok()).expect("a count")
    };
    let before = read();
    work();
    read() - before
}

fn connections(lab: &Lab) -> usize {
    run(&mut lab.hosts[CLIENT].command(["ss", "-Htn", "state", "established"])).lines().count()
}

#[test]
fn an_idle_mount_falls_silent_and_still_sees_what_changed_after_a_failover() {
    let (mut lab, idle) = start(6);
    let other = lab.hosts[2].mount("h3", "rep", "mnt");
    fs::write(idle.join("file"), "old").expect("write");
    assert_eq!(fs::read(idle.join("file")).expect("read"), b"old");
    wait_for("the heartbeats to pause", 2 * HEAL, || {
        (growth(&lab, "TcpExtTCPOrigDataSent", || sleep(Duration::from_secs(4))) == 0).then_some(())
    });
    assert_eq!(connections(&lab), 2, "one for each server with primaries");
    let clients = lab.hosts[2].json(&["volume", "status", "rep", "clients"]);
    assert_eq!(clients.as_array().map(Vec::len), Some(2), "each mount is listed once: {clients}");
    let primary = lab.primary();
    lab.pull_cable(primary);
    lab.hosts[primary].kill();
    fs::write(other.join("file"), "new").expect("write");
    assert_eq!(fs::read(idle.join("file")).expect("read"), b"new");
}

#[test]
fn a_mount_waits_for_its_group_without_polling() {
    let (mut lab, mount) = start(1);
    lab.hosts[..2].iter_mut().for_each(|host| host.kill());
    let writer = spawn(move || fs::File::create(mount.join("file"))?.sync_all());
    let connections = growth(&lab, "TcpActiveOpens", || sleep(Duration::from_secs(3)));
    lab.hosts[..2].iter_mut().for_each(|host| host.start());
    writer.join().expect("the writer").expect("it goes on");
    // Polling would take four for each attempt, and dozens of attempts.
    assert!((1..100).contains(&connections), "{connections} connections");
}

#[test]
fn df_of_a_large_volume_does_not_connect_to_each_group() {
    const GROUPS: usize = 20;
    let (mut lab, mount) = start(GROUPS);
    let size = |path: &PathBuf| rustix::fs::statvfs(path).map(|space| space.f_blocks * space.f_frsize).expect("statvfs");
    let total = GROUPS as u64 * size(&lab.hosts[0].path(lab.hosts[0].brick("b0")));
    wait_for("the size of all groups", HEAL, || (size(&mount) == total).then_some(()));
    assert!(connections(&lab) < GROUPS);
    lab.hosts[1].kill();
    // The figures are gathered again by then.
    sleep(Duration::from_secs(6));
    assert_eq!(size(&mount), total);
}
