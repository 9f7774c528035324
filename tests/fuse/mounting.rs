//! Ways to start, inspect and end a mount.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::{BRICKRAFT, Daemon, Unmount, command, output, run, text, wait_for};
use std::fs::{self, File};
use std::os::unix::process::CommandExt;

#[test]
fn an_unmount_makes_its_files_durable() {
    let mut cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mut mount = cluster.mount("v", "a", "rw");
    (0..20).for_each(|n| fs::write(mount.dir.join(n.to_string()), [n; 5000]).expect("write"));
    mount.unmount();
    cluster.cut_power(&[0]);
    (0..20).for_each(|n| assert_eq!(fs::read(cluster.disk(0).join(format!("v/{n}"))).expect("read"), [n; 5000]));
}

/// Other tests let the mount choose, and would not notice if it always fell back to /dev/fuse.
#[test]
#[ignore = "needs FUSE over io_uring"]
fn a_volume_is_served_over_io_uring_when_required_and_by_default() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let data = vec![7; 4 << 20];
    for (options, uses_rings) in [("io_uring", true), ("rw", true), ("noio_uring", false)] {
        let mount = cluster.mount("v", options, options);
        fs::write(mount.dir.join(options), &data).and_then(|()| File::open(mount.dir.join(options))?.sync_all()).expect("write");
        assert!(fs::read(cluster.disk(0).join("v").join(options)).expect("read the brick") == data);
        // This counts what read(2) has taken from /dev/fuse, but not what came through a ring.
        let io = fs::read_to_string(format!("/proc/{}/io", mount.process.pid())).expect("read the counters");
        let read: usize = io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse().ok()).expect("rchar");
        assert_eq!(read < data.len() / 2, uses_rings, "-o {options}: the mount's process has read {read} bytes");
    }
}

#[test]
fn a_caller_in_another_pid_namespace_waits_for_a_lock_until_it_gets_a_signal() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    for options in ["rw", "noio_uring"] {
        let dir = cluster.dir.path().join(options);
        fs::create_dir(&dir).expect("mkdir");
        let mut sidecar = cluster.in_network(&["unshare", "--pid", "--kill-child", BRICKRAFT, "mount", "-f", "-o", options, "127.0.0.1:v"]);
        sidecar.arg(&dir);
        let (_process, _unmount) = (Daemon::spawn(sidecar, &dir.with_extension("log")), Unmount(dir.clone()));
        wait_for("the mount", PATIENCE, || output(command(["mountpoint"]).arg(&dir)).status.success().then_some(()));
        let holder = File::create(dir.join(options)).expect("create");
        holder.lock().expect("lock");
        let flock = |seconds| command(["flock", "-E", "7", "-w", seconds]).arg(dir.join(options)).arg("true").spawn().expect("flock");
        let (mut patient, mut impatient) = (flock("600"), flock("1"));
        assert_eq!(wait_for("the timeout", PATIENCE, || impatient.try_wait().expect("wait")).code(), Some(7));
        holder.unlock().expect("unlock");
        assert!(wait_for("the lock", PATIENCE, || patient.try_wait().expect("wait")).success());
    }
}

#[test]
fn commands_treat_a_live_mount_as_live() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mut mount = cluster.mount("v", "a", "rw");
    let program = mount.dir.join("brickraft");
    run(command(["strip", BRICKRAFT, "-o"]).arg(&program));
    let refusal = text(&output(command([&program]).arg("remount").arg(&mount.dir)).stderr);
    assert!(refusal.contains("copy it to a local disk"), "{refusal}");

    run(command([BRICKRAFT, "127.0.0.1:v"]).arg0("/sbin/mount.fuse.brickraft").arg(&mount.dir).args(["-n", "-o", "remount,noexec"]));
    assert!(run(command(["findmnt", "-o", "OPTIONS"]).arg(&mount.dir)).contains("noexec"));

    let dir = mount.dir.display().to_string();
    let status_says = |what: &str| {
        let status = || text(&output(&mut cluster.in_network(&[BRICKRAFT, "status"])).stdout);
        wait_for(what, PATIENCE, || status().lines().any(|line| line.contains(&dir) && line.contains(what)).then_some(()));
    };
    cluster.brickraft(&["volume", "stop", "v"]);
    status_says("its volume is stopped");
    mount.process.kill();
    status_says("its process has exited");
}
