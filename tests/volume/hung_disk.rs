//! A brick's disk hangs while its server lives.

use crate::lab::{HEAL, Host, Lab};
use crate::support::{command, output, run, text, wait_for};
use crate::writer::Writer;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

/// A host's frozen disk; dropping it thaws it. Whatever succeeds meanwhile has not waited for that disk.
pub struct Frozen(PathBuf);

impl Frozen {
    pub fn new(host: &Host) -> Self {
        let disk = host.path(host.dir.join("disk"));
        run(command(["fsfreeze", "-f"]).arg(&disk));
        Self(disk)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = output(command(["fsfreeze", "-u"]).arg(&self.0));
    }
}

fn wait_until_status_names(lab: &Lab, host: usize) {
    let expected = format!("{} is not running (its disk has not responded for", lab.hosts[host].brick_name("brick"));
    wait_for("status names the hung disk", HEAL, || text(&lab.hosts[2].output(&["status"]).stdout).contains(&expected).then_some(()));
}

#[test]
fn a_hung_brick_leaves_its_group_and_returns_by_itself() {
    let lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    let writer = Writer::start(mnt.join("writes"));
    writer.goes_on(20);
    let victim = lab.primary();
    let frozen = Frozen::new(&lab.hosts[victim]);
    writer.goes_on(50);
    assert_eq!(lab.primary(), 1 - victim);
    wait_until_status_names(&lab, victim);
    drop(frozen);
    lab.whole();
    writer.goes_on(20);
    let written = writer.finish();
    written.assert_no_error();
    lab.bricks_become_equal();
    written.assert_kept(&lab.brick_dir(victim));

    // Nobody uses the volume, so only the probe can find this one.
    let victim = lab.primary();
    let frozen = Frozen::new(&lab.hosts[victim]);
    wait_for("the other brick is the primary", HEAL, || (lab.states().get(1 - victim)? == "primary").then_some(()));
    drop(frozen);
    lab.whole();
}

#[test]
fn hung_disks_hold_up_neither_other_volumes_nor_a_restart() {
    let mut lab = Lab::with_volume();
    let bricks = [0, 1].map(|n| format!("{}:{}", lab.hosts[n].name, lab.hosts[n].dir.join("healthy").display()));
    lab.hosts[0].ok(&["volume", "create", "healthy", "replica", "2", &bricks[0], &bricks[1], "force"]);
    lab.hosts[0].ok(&["volume", "start", "healthy"]);
    let (hung, healthy) = (lab.hosts[2].mount_with("h3", "rep", "mnt", "op-timeout=600"), lab.hosts[2].mount("h3", "healthy", "mnt2"));
    let writer = Writer::start(healthy.join("writes"));
    // Declared first, so that it is dropped after the thaw: the process cannot end before.
    let mut stopped;
    let frozen = [0, 1].map(|n| Frozen::new(&lab.hosts[n]));
    let blocked = std::thread::spawn(move || fs::create_dir(hung.join("dir")).and_then(|()| fs::File::open(hung.join("dir"))?.sync_all()));
    (0..2).for_each(|host| wait_until_status_names(&lab, host));
    writer.goes_on(50);

    stopped = lab.hosts[0].take_server();
    stopped.signal("TERM");
    // The kernel keeps a thread that waits for a frozen disk; the main thread's exit shows as a zombie.
    let state = format!("/proc/{}/status", stopped.pid());
    wait_for("the server has stopped", HEAL, || fs::read_to_string(&state).ok()?.contains("State:\tZ").then_some(()));
    lab.hosts[0].start();
    lab.hosts[2].wait_in_sync("healthy");
    writer.goes_on(20);
    writer.finish().assert_no_error();

    drop(frozen);
    assert!(stopped.ended_well(Duration::from_secs(60)), "{}", stopped.log());
    blocked.join().expect("no panic").expect("the change that waited for the disks succeeds");
    lab.bricks_become_equal();
    assert!(lab.brick_dir(0).join("dir").is_dir());
}
