//! What stays in the caches of mounts and bricks, and what is deferred beside another mount.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::{command, output, run, wait_for};
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, symlink};
use std::time::Duration;

const MIB: usize = 1 << 20;

/// The files on all disks that match a test of find(1), one on each line.
fn on_disks(cluster: &Cluster, test: [&str; 2]) -> Vec<u8> {
    output(command(["find"]).args([0, 1, 2].map(|n| cluster.disk(n))).args(test)).stdout
}

#[test]
fn a_secondary_drops_a_stream_from_its_page_cache_and_keeps_the_data() {
    check_drop_behind("rw", 8 * MIB);
}

#[test]
fn small_appends_are_a_stream_too() {
    // Without write-behind, which would merge them.
    check_drop_behind("dirsync", MIB / 8);
}

/// A brick drops pages only where it has started their writeback.
fn check_drop_behind(options: &str, write_bytes: usize) {
    let mut cluster = Cluster::start();
    cluster.create("v", 2, &[0, 1]);
    let (primary, mount) = (cluster.in_sync("v"), cluster.mount("v", "a", options));
    let mut file = File::create(mount.dir.join("film")).expect("create");
    // Aligned writes would bypass the cache.
    file.write_all(&[5]).expect("write");
    for _ in 0..12 {
        vec![5; 8 * MIB].chunks(write_bytes).try_for_each(|data| file.write_all(data)).and_then(|()| file.sync_all()).expect("write");
    }
    let cached = ["-name", "film", "-exec", "fincore", "--bytes", "--noheadings", "--output=RES", "{}", "+"];
    wait_for("the secondary drops its pages", PATIENCE, || {
        let bytes: usize = run(command(["find"]).arg(cluster.disk(1 - primary)).args(cached)).trim().parse().expect("a number");
        (bytes <= 72 * MIB).then_some(())
    });
    // On a loaded machine the secondary may have fallen behind.
    cluster.in_sync("v");
    cluster.cut_power(&[primary]);
    assert!(fs::read(mount.dir.join("film")).expect("read") == vec![5; 96 * MIB + 1]);
}

#[test]
fn a_rename_advances_a_ctime_that_the_mount_has_predicted() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "a", "rw");
    for round in 0..40 {
        let at = |name: &str| mount.dir.join(format!("{round}/{name}"));
        let ctime = |name: &str| fs::symlink_metadata(at(name)).map(|link| (link.ctime(), link.ctime_nsec())).expect("lstat");
        ["", "old", "replaced"].iter().for_each(|name| fs::create_dir(at(name)).expect("mkdir"));
        fs::write(at("file"), "").expect("create");
        // Neither change is deferred. The directory's mtime is that of the second, and must not be taken for the time of the first.
        fs::rename(at("old"), at("replaced")).expect("rename");
        std::thread::sleep(Duration::from_millis(50));
        fs::hard_link(at("file"), at("link")).expect("link");
        ctime("");
        symlink("target", at("before")).expect("symlink");
        let before = ctime("before");
        // More than a tick of the kernel's clock.
        std::thread::sleep(Duration::from_millis(15));
        fs::rename(at("before"), at("after")).expect("rename");
        assert!(ctime("after") > before, "round {round}");
    }
}

#[test]
fn freeing_the_chunks_of_a_deleted_file_recalls_no_lease_on_its_directory() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1, 2]);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount_with_env("v", on, "rw", &[("BRICKRAFT_LOG", "debug")]));
    let recalls = || ours.process.log().matches("Bucket(0)").count();
    let list = || assert!(fs::read_dir(&ours.dir).expect("list").count() > 0);
    fs::write(ours.dir.join("big"), vec![1; 12 * MIB]).expect("write");
    wait_for("another mount's change recalls the lease", PATIENCE, || {
        list();
        fs::write(theirs.dir.join("small"), "").expect("create");
        (recalls() > 0).then_some(())
    });
    let before = recalls();
    fs::remove_file(ours.dir.join("big")).expect("unlink");
    wait_for("the head is gone", PATIENCE, || {
        list();
        on_disks(&cluster, ["-size", "12M"]).is_empty().then_some(())
    });
    assert_eq!(recalls(), before);
}

#[test]
fn a_removed_tree_is_gone_for_other_mounts_and_leaks_nothing_if_its_mount_dies() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1, 2]);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    let build = |name: &str| {
        fs::create_dir(ours.dir.join(name)).expect("mkdir");
        (0..500).for_each(|n| fs::write(ours.dir.join(format!("{name}/leaf{n}")), "text").expect("create"));
        assert_eq!(fs::read_dir(theirs.dir.join(name)).expect("list").count(), 500);
    };
    build("seen");
    let held = File::open(theirs.dir.join("seen")).expect("open");
    fs::remove_dir_all(ours.dir.join("seen")).expect("remove");
    assert_eq!(rustix::fs::mkdirat(&held, "late", rustix::fs::Mode::RWXU), Err(rustix::io::Errno::NOENT));
    assert_eq!(fs::metadata(theirs.dir.join("seen")).expect_err("removed").kind(), ErrorKind::NotFound);

    build("cut");
    fs::remove_dir_all(ours.dir.join("cut")).expect("remove");
    ours.process.signal("KILL");
    // If removals were lost, the directory gets its name back.
    wait_for("no file is left without a path", 2 * PATIENCE, || {
        let _ = fs::remove_dir_all(theirs.dir.join("cut"));
        on_disks(&cluster, ["-name", "leaf*"]).is_empty().then_some(())
    });
}

#[test]
fn a_prefetched_tree_shows_later_changes_and_survives_a_power_cut_of_the_primary() {
    let mut cluster = Cluster::start();
    cluster.create("v", 3, &[0, 1, 2]);
    let primary = cluster.in_sync("v");
    let [reader, writer] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    for dir in (0..6).map(|n| writer.dir.join(n.to_string())) {
        fs::create_dir(&dir).expect("mkdir");
        (0..60).for_each(|n| fs::write(dir.join(n.to_string()), "old").expect("create"));
    }
    let listing = run(command(["find"]).arg(&reader.dir).args(["-type", "f", "-printf", "%P\\n"]));
    let paths: Vec<&str> = listing.lines().collect();
    let read = |paths: &[&str], text: &str| {
        paths.iter().for_each(|path| assert_eq!(fs::read_to_string(reader.dir.join(path)).expect("read"), text, "{path}"));
    };
    // The last directory comes first: prefetching starts from the latest listing.
    read(&paths[300..], "old");
    read(&paths[..100], "old");
    paths[100..300].iter().for_each(|path| fs::write(writer.dir.join(path), "new").expect("overwrite"));
    read(&paths[100..200], "new");
    cluster.cut_power(&[primary]);
    read(&paths[200..300], "new");
}

#[test]
#[ignore = "needs FUSE over io_uring"]
fn background_threads_do_not_inherit_the_cpu_and_policy_of_a_fuse_ring() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "a", "io_uring");
    let process = std::path::PathBuf::from(format!("/proc/{}", mount.process.pid()));
    let scheduling = |task: &std::path::Path| {
        let [status, stat] = ["status", "stat"].map(|file| fs::read_to_string(task.join(file)).expect("read"));
        // The nice value and the policy are fields 19 and 41 in proc_pid_stat(5).
        [status.lines().find(|line| line.starts_with("Cpus_allowed:")), stat.split(' ').nth(18), stat.split(' ').nth(40)]
            .map(|text| text.expect("a field").to_owned())
    };
    wait_for("the sender is scheduled like the main thread", PATIENCE, || {
        fs::write(mount.dir.join("file"), "text").expect("write");
        let mut tasks = fs::read_dir(process.join("task")).expect("list").flatten().map(|task| task.path());
        let sender = tasks.find(|task| fs::read_to_string(task.join("comm")).is_ok_and(|name| name == "write-behind\n"))?;
        (scheduling(&sender) == scheduling(&process)).then_some(())
    });
}
