//! Signals and unmounts while no server answers.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::{command, wait_for};
use std::fs::{self, File};
use std::io::{Seek, Write};
use std::time::Duration;

/// Has handlers for two signals, and makes one call. Exits with 3 after SIGINT.
const WAITER: &str = "
import ctypes, signal, sys
signal.signal(signal.SIGINT, lambda *_: sys.exit(3)); signal.signal(signal.SIGCHLD, lambda *_: None)
open(sys.argv[2], 'w'); ctypes.CDLL(None).access(sys.argv[1].encode(), 0)";

#[test]
fn with_frozen_servers_a_signal_interrupts_and_an_unmount_ends() {
    let cluster = Cluster::start();
    cluster.create("v", 2, &[0, 1]);
    cluster.create("w", 2, &[0, 1]);
    // The idle one must not end because its calls time out, and the busy one must outlast its timeout.
    let (mut idle, mut busy) = (cluster.mount("v", "idle", "op-timeout=600,noio_uring"), cluster.mount("w", "busy", "op-timeout=3"));
    fs::write(idle.dir.join("file"), "written").expect("write");
    File::open(idle.dir.join("file")).and_then(|file| file.sync_all()).expect("fsync");
    let mut file = File::create(busy.dir.join("file")).expect("create");
    // A mount defers writes once it has been alone for a while. Only then does one return while the servers are frozen.
    let write = |mut file: File| std::thread::spawn(move || file.write_all(b"deferred").map(|()| file));
    wait_for("a deferred write", PATIENCE, || {
        (0..100).for_each(|_| file.write_all(b"x").expect("write"));
        cluster.signal(&[0, 1, 2], "STOP");
        let writer = write(file.try_clone().expect("dup"));
        std::thread::sleep(Duration::from_millis(300));
        let is_deferred = writer.is_finished();
        if !is_deferred {
            cluster.signal(&[0, 1, 2], "CONT");
        }
        writer.join().expect("the writer").expect("write");
        is_deferred.then_some(())
    });
    let length = file.stream_position().expect("tell");
    drop(file);

    let ready = cluster.dir.path().join("ready");
    let mut waiter = command(["python3", "-c", WAITER]).arg(idle.dir.join("missing")).arg(&ready).spawn().expect("python3");
    wait_for("the waiter", PATIENCE, || ready.exists().then_some(()));
    std::thread::sleep(Duration::from_millis(500));
    let pid = rustix::process::Pid::from_child(&waiter);
    rustix::process::kill_process(pid, rustix::process::Signal::CHILD).expect("kill");
    std::thread::scope(|scope| {
        let delivery = scope.spawn(|| busy.unmount());
        std::thread::sleep(Duration::from_secs(5));
        assert!(waiter.try_wait().expect("wait").is_none(), "SIGCHLD has interrupted it");
        rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("kill");
        assert_eq!(wait_for("the waiter's end", PATIENCE, || waiter.try_wait().expect("wait")).code(), Some(3));
        idle.unmount();
        assert!(!delivery.is_finished(), "the process has ended with a deferred write");
        cluster.signal(&[0, 1, 2], "CONT");
    });
    let content = fs::read(cluster.mount("w", "busy", "rw").dir.join("file")).expect("read");
    assert!(content.len() as u64 == length && content.ends_with(b"deferred"), "{} of {length} bytes", content.len());
}

#[test]
fn a_mount_that_hears_of_the_restart_from_the_bricks_first_resumes() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1]);
    let mount = cluster.mount("v", "a", "rw");
    let file = File::create(mount.dir.join("open")).expect("create");
    file.sync_all().expect("fsync");
    cluster.brickraft(&["volume", "stop", "v"]);
    wait_for("the mount notices", PATIENCE, || file.sync_all().err());
    cluster.brickraft(&["volume", "start", "v"]);
    cluster.in_sync("v");
    std::thread::sleep(Duration::from_secs(2));
    wait_for("the mount resumes", PATIENCE, || file.sync_all().ok());
}
