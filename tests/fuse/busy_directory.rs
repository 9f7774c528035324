//! What a mount caches in a directory in which another one keeps creating files.

use crate::cluster::{Cluster, Mount, PATIENCE};
use crate::support::{run, wait_for};
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

/// The operations of one kind that the running servers have answered. They publish the counts once a second.
fn operations(cluster: &Cluster, kind: &str) -> usize {
    std::thread::sleep(Duration::from_millis(1200));
    let pages = run(&mut cluster.in_network(&["curl", "-s", "--noproxy", "*", "http://127.0.0.[1-3]:2379/metrics"]));
    let counts = pages.lines().filter(|line| line.starts_with("brickraft_brick_operation_duration_seconds_count"));
    let counts = counts.filter(|line| line.contains(&format!("\"{kind}\"")));
    counts.filter_map(|line| line.rsplit(' ').next()?.parse::<usize>().ok()).sum()
}

/// Creates a volume of three copies. Returns its primary, two mounts, and the path of one new directory on each.
fn shared_directory(cluster: &Cluster) -> (usize, [Mount; 2], [PathBuf; 2]) {
    cluster.create("v", 3, &[0, 1, 2]);
    let primary = cluster.in_sync("v");
    let mounts = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    let [ours, theirs] = mounts.each_ref().map(|mount| mount.dir.join("busy"));
    fs::create_dir(&theirs).expect("mkdir");
    (primary, mounts, [ours, theirs])
}

#[test]
fn an_unchanged_file_is_cached_and_each_change_shows_at_once_also_after_a_power_cut() {
    const STATS: usize = 100;
    let mut cluster = Cluster::start();
    let (primary, _mounts, [ours, theirs]) = shared_directory(&cluster);
    fs::write(theirs.join("file"), "0").expect("create");
    let (file, mut names) = (File::open(ours.join("file")).expect("open"), 0_u32..);
    // Both mounts create files for a while, with so many fstat calls after each; returns the number of files.
    let mut contend = |time: Duration, stats: usize| {
        let began = Instant::now();
        let round = |name: u32| {
            let new = File::create([&ours, &theirs][name as usize % 2].join(name.to_string())).expect("create");
            if stats > 0 {
                // A reader that comes before the first write must not lose its leases over that.
                assert_eq!(fs::metadata(ours.join(name.to_string())).expect("stat").len(), 0);
                new.write_all_at(b"data", 0).expect("write");
            }
            (0..stats).for_each(|_| assert_eq!(file.metadata().expect("fstat").len(), 1));
            1
        };
        names.by_ref().take_while(|_| began.elapsed() < time).map(round).sum::<usize>()
    };
    contend(Duration::from_secs(2), STATS);
    wait_for("most fstat calls cost no request", PATIENCE, || {
        let (before, stats) = (operations(&cluster, "stat"), STATS * contend(Duration::from_secs(1), STATS));
        (before > 0 && operations(&cluster, "stat") - before < stats / 4).then_some(())
    });
    let directory = File::open(&ours).expect("open");
    let writer = File::options().write(true).open(theirs.join("file")).expect("open");
    for (version, mode) in [("1", 0o700), ("2", 0o750), ("3", 0o755)] {
        contend(Duration::from_millis(300), STATS);
        if version == "3" {
            cluster.cut_power(&[primary]);
        }
        writer.write_all_at(version.as_bytes(), 0).expect("overwrite");
        assert_eq!(fs::read_to_string(ours.join("file")).expect("read"), version);
        contend(Duration::from_millis(300), STATS);
        fs::set_permissions(&theirs, Permissions::from_mode(mode)).expect("chmod");
        let mut stranger = Command::new("cat");
        stranger.arg("/proc/self/fd/0/file").stdin(directory.try_clone().expect("dup")).uid(65_534).gid(65_534);
        assert_eq!(stranger.output().expect("cat").status.success(), mode == 0o755);
        assert_eq!(fs::metadata(&ours).expect("stat").mode() & 0o777, mode);
        fs::create_dir(theirs.join(format!("sub{version}"))).expect("mkdir");
        let [here, there] = [&ours, &theirs].map(|dir| fs::metadata(dir).map(|meta| (meta.nlink(), meta.mtime_nsec())).expect("stat"));
        assert_eq!(here, there);
    }
    fs::remove_file(theirs.join("file")).expect("unlink");
    assert_eq!(file.metadata().expect("fstat").nlink(), 0);
    contend(Duration::from_millis(300), STATS);
    fs::rename(&theirs, theirs.with_extension("old")).expect("rename");
    assert_eq!(fs::metadata(&ours).expect_err("renamed").kind(), ErrorKind::NotFound);
}

#[test]
fn a_small_file_is_never_stale_or_damaged() {
    let mut cluster = Cluster::start();
    let (primary, _mounts, [ours, theirs]) = shared_directory(&cluster);
    let mut numbers = 0_u32..;
    // In each round one new file is read, and another is only looked up. Returns the names of the latter.
    let mut contend = || -> Vec<String> {
        let round = |number: u32| {
            let [own, read, unread] = ["own", "read", "unread"].map(|kind| format!("{kind}{number}"));
            File::create(ours.join(own)).expect("create");
            [&read, &unread].into_iter().for_each(|name| fs::write(theirs.join(name), "old").expect("create"));
            assert_eq!(fs::read_to_string(ours.join(read)).expect("read"), "old");
            assert_eq!(fs::metadata(ours.join(&unread)).expect("stat").len(), 3);
            unread
        };
        numbers.by_ref().take(100).map(round).collect()
    };
    fs::write(theirs.join("damaged"), "old").expect("create");
    contend();
    fs::write(cluster.disk(primary).join("v/busy/damaged"), "bad").expect("damage the primary's copy");
    assert_eq!(fs::read_to_string(ours.join("damaged")).expect("read"), "old");
    for (writer, cuts_power) in [(&ours, false), (&theirs, false), (&theirs, true)] {
        let name = contend().pop().expect("a name");
        if cuts_power {
            cluster.cut_power(&[primary]);
        }
        File::options().write(true).open(writer.join(&name)).and_then(|file| file.write_all_at(b"new", 0)).expect("overwrite");
        assert_eq!(fs::read_to_string(ours.join(name)).expect("read"), "new");
    }
}
