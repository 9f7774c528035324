//! Snapshots and their clones take no space that they do not need.

use super::{State, assert_refused, sh, snapshot, volume, words};
use crate::lab::{HEAL, Host, Lab};
use crate::snapshot_stress::use_small_disk;
use crate::support::{repeated, wait_for};
use crate::writer::write_durably;
use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};

/// The volume `v`, of one brick with 64 MiB free.
fn small_volume() -> (Lab, PathBuf) {
    let mut lab = Lab::of(1);
    use_small_disk(&lab.hosts[0], "mkfs.ext4 -b 4096 -m 0", "loop");
    lab.hosts[0].start();
    let mnt = volume(&lab.hosts[0], "v", 1, "mnt");
    (lab, mnt)
}

fn free_mib(host: &Host) -> u64 {
    rustix::fs::statvfs(host.path(host.brick(""))).map(|disk| (disk.f_bavail * disk.f_frsize) >> 20).expect("statvfs")
}

#[test]
fn a_clone_that_does_not_fit_ends_before_it_copies() {
    let (lab, mnt) = small_volume();
    let (host, top) = (&lab.hosts[0], &mnt.join("t"));
    sh(&mnt, "mkdir t; yes | head -c 12M > t/image; sync t/image");
    snapshot(host, "create s v/t no-timestamp");
    let (state, disk) = (State::of(top), &host.path(host.brick("")));
    sh(disk, &format!("fallocate -l {}M neighbour", free_mib(host) - 11));

    assert_refused(host, "clone v/copy s", "the copy needs 12 MiB in replica group 0");
    let job = &snapshot(host, "jobs v/copy")[0];
    assert!(job["state"] == "cancelled" && job["progress"]["bytes"] == 0, "{job}");
    assert!(!mnt.join("copy").exists() && free_mib(host) >= 10, "{} MiB are free", free_mib(host));

    sh(disk, "rm neighbour");
    snapshot(host, "clone v/copy s");
    state.assert_at(&mnt.join("copy"));
}

#[test]
fn a_deleted_file_keeps_only_what_snapshots_show() {
    let (lab, mnt) = small_volume();
    let (host, log) = (&lab.hosts[0], repeated(b"a line of the log\n", 12 << 20));
    let sizes = [("short", 8), ("long", 100_000)];
    for (name, len) in sizes {
        append_up_to(&mnt.join("log"), &log[..len]);
        snapshot(host, &format!("create {name} v no-timestamp"));
    }
    let before = free_mib(host);
    append_up_to(&mnt.join("log"), &log);
    assert!(free_mib(host) <= before - 10);
    sh(&mnt, "rm log; sync .");
    wait_for("the growth is freed", HEAL, || (free_mib(host) >= before - 2).then_some(()));
    for (name, len) in sizes {
        assert!(fs::read(mnt.join(format!(".snaps/{name}/log"))).expect("read") == log[..len], "{name} differs");
    }
    snapshot(host, "restore long");
    assert!(fs::read(host.mount("h1", "v", "mnt2").join("log")).expect("read") == log[..sizes[1].1], "the restored file differs");
}

/// Appends the part of `content` that the file lacks.
fn append_up_to(path: &Path, content: &[u8]) {
    let mut file = fs::File::options().append(true).create(true).open(path).expect("open");
    let len = file.metadata().expect("stat").len() as usize;
    file.write_all(&content[len..]).and_then(|()| file.sync_all()).expect("append");
}

#[test]
fn a_rebalance_does_not_duplicate_the_files_of_a_snapshot() {
    let (lab, mnt) = small_volume();
    let (host, photos) = (&lab.hosts[0], &mnt.join("photos"));
    let write = |prefix: &str, count: usize, len: usize| {
        for name in (0..count).map(|n| format!("{prefix}{n}")) {
            write_durably(&photos.join(&name), &repeated(name.as_bytes(), len)).expect("write");
        }
    };
    // A directory is divided if it takes a sixteenth of the file system.
    fs::create_dir(photos).expect("mkdir");
    write("old", 40, 512 << 10);
    snapshot(host, "create s v no-timestamp");
    let old = State::of(photos);
    write("new", 24, 4096);
    let all = State::of(photos);
    host.ok(&["volume", "add-brick", "v", &host.brick_name("v1")]);
    host.wait_in_sync("v");
    let before = free_mib(host);

    host.ok(&["volume", "rebalance", "v", "start"]);
    host.ok(&["volume", "rebalance", "v", "status", "--wait"]);
    assert_ne!(host.json(&["volume", "rebalance", "v", "status"])["rebalance"]["files"], 0);
    wait_for("both bricks together take no more space", HEAL, || (free_mib(host) >= before - 3).then_some(()));
    let changes = host.ok(&words("diff s"));
    assert!(changes.contains("/photos/new") && !changes.contains("/photos/old"), "{changes}");
    all.assert_at(photos);
    old.assert_at(&mnt.join(".snaps/s/photos"));
}

/// The undo of a round does the same, so a failover depends on it.
#[test]
fn a_deleted_file_is_restored_when_most_of_the_reserve_is_gone() {
    let (lab, mnt) = small_volume();
    let (host, disk) = (&lab.hosts[0], &lab.hosts[0].path(lab.hosts[0].brick("")));
    sh(&mnt, "yes | head -c 8M > image; sync image");
    snapshot(host, "create s v no-timestamp");
    let state = State::of(&mnt);
    sh(&mnt, "rm image; sync .");
    let free = rustix::fs::statvfs(disk).map(|disk| disk.f_bavail * disk.f_frsize).expect("statvfs");
    sh(disk, &format!("fallocate -l {} neighbour", free - (600 << 10)));
    // The brick learns how full its disk is from a write that it refuses.
    write_durably(&mnt.join("large"), &vec![1; 64 << 20]).expect_err("the disk is full");
    sh(&mnt, "rm -f large; sync .");
    snapshot(host, "restore s --no-wait");
    wait_for("the restore has ended", HEAL, || (snapshot(host, "jobs v")[0]["state"] == "done").then_some(()));
    state.assert_at(&host.mount("h1", "v", "mnt2"));
}
