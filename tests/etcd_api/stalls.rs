//! Members whose disk hangs, or goes back in time.

use crate::servers::{PATIENCE, Servers, client, cluster, host};
use crate::support::dev::enter;
use crate::support::{Daemon, Unmount, command, output, run, text, wait_for};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A frozen file system; dropping it thaws it.
struct Frozen(PathBuf);

impl Frozen {
    fn new(dir: &Path) -> Self {
        run(command(["fsfreeze", "-f"]).arg(dir));
        Self(dir.to_owned())
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = output(command(["fsfreeze", "-u"]).arg(&self.0));
    }
}

fn page(s: &Servers, i: usize, path: &str) -> String {
    run(enter(&s.netns, ["curl", "-sS", "--max-time", "10"]).arg(format!("{}{path}", client(i))))
}

fn move_leader(s: &Servers, to: usize) {
    let id = s.id(to, &format!("m{to}"));
    wait_for("leadership to move", PATIENCE, || {
        let leader = s.wait_leader(&[0, 1, 2]);
        (leader == to || output(&mut s.etcdctl(leader, &["move-leader", &id])).status.success()).then_some(())
    });
}

fn grant(s: &Servers, ttl_s: &str) -> String {
    s.ctl_in_time(1, &["lease", "grant", ttl_s]).split(' ').nth(1).expect("an id").to_owned()
}

#[test]
fn a_leader_whose_disk_hangs_hands_over_and_no_renewed_lease_is_lost() {
    let mut s = Servers::new();
    let (image, disk) = (s.dir.path().join("image"), s.data(0));
    std::fs::File::create(&image).and_then(|f| f.set_len(512 << 20)).expect("an image");
    std::fs::create_dir(&disk).expect("a mount point");
    run(command(["mkfs.ext4", "-q"]).arg(&image));
    run(command(["mount", "-o", "loop"]).args([&image, &disk]));
    let _unmount = Unmount(disk.clone());
    (0..3).for_each(|i| s.start(i, &["--initial-cluster", &cluster(&[0, 1, 2])]));
    let lease = grant(&s, "5");
    let _holder = Daemon::spawn(s.etcdctl(1, &["lease", "keep-alive", &lease]), &s.dir.path().join("renewals"));
    s.ctl(1, &["put", "held", "yes", "--lease", &lease]);

    for busy in [true, false] {
        move_leader(&s, 0);
        let frozen = Frozen::new(&disk);
        if busy {
            s.ctl_in_time(2, &["put", "during", "the hang"]);
        }
        s.wait_leader(&[1, 2]);
        // The stalled member itself still answers.
        assert!(page(&s, 0, "/metrics").contains("\nbrickraft_store_disk_stalled 1\n"));
        assert!(page(&s, 0, "/health").contains("\"false\""));
        wait_for("status to name the disk", PATIENCE, || {
            let said = output(&mut s.brickraft(&["status", "--json", "--server", &host(1)]));
            text(&said.stdout).contains("\"disk-stalled\"").then_some(())
        });
        if busy {
            std::thread::sleep(Duration::from_secs(6));
        }
        assert_eq!(s.ctl_in_time(2, &["get", "held", "--print-value-only"]).trim(), "yes");
        drop(frozen);
        wait_for("its return", PATIENCE, || page(&s, 0, "/metrics").contains("\nbrickraft_store_disk_stalled 0\n").then_some(()));
        s.wait_keys(0, "during", 1);
    }
    let log = s.daemons[&0].log();
    assert!(log.contains("has stalled") && log.contains("accepts writes again"), "{log}");
    s.daemons.clear();
}

#[test]
fn the_remaining_time_of_a_lease_survives_its_leader() {
    let mut s = Servers::cluster(3);
    let lease = grant(&s, "600");
    let remaining = |s: &Servers, i| {
        let said = s.ctl_in_time(i, &["lease", "timetolive", &lease, "--write-out=json"]);
        serde_json::from_str::<serde_json::Value>(&said).expect("json")["ttl"].as_i64().expect("a time")
    };
    wait_for("time to pass", PATIENCE, || (remaining(&s, 0) <= 594).then_some(()));
    let leader = s.wait_leader(&[0, 1, 2]);
    s.kill(leader);
    let left = remaining(&s, (leader + 1) % 3);
    assert!((500..=598).contains(&left), "{left}");
}

#[test]
fn a_member_restored_from_an_older_copy_catches_up_and_counts_again() {
    let mut s = Servers::cluster(3);
    let backup = s.dir.path().join("backup");
    s.stop(1);
    run(command(["cp", "-a"]).args([&s.data(1), &backup]));
    s.start(1, &[]);
    move_leader(&s, 0);
    for i in 0..5 {
        s.ctl_in_time(1, &["put", &format!("k{i}"), "v"]);
    }
    s.kill(1);
    std::fs::remove_dir_all(s.data(1)).and_then(|()| std::fs::rename(&backup, s.data(1))).expect("put the copy back");
    s.start(1, &[]);
    s.wait_keys(1, "k", 5);
    s.kill(2);
    s.ctl_in_time(0, &["put", "last", "v"]);
}
