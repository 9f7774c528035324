//! (b) a server is killed, and (d) cut off, in the middle of writes.

use crate::lab::Lab;
use crate::support::{command, output, short_or_soak, wait_for};
use crate::writer::{Writer, content};
use std::fs;
use std::time::{Duration, Instant};

/// A failover does not wait for a connection or an operation to time out. Other tests load this machine's processors and disk, so the
/// promised times are checked in simulated time instead (`sim/src/failover.rs`).
const STALL_MAX: Duration = Duration::from_secs(10);

fn killed_in_the_middle_of_writes(of: impl FnOnce(&Lab) -> usize) {
    let mut lab = Lab::with_volume();
    let victim = of(&lab);
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    let writer = Writer::start_as(mnt.join("writes"), 1000);
    writer.goes_on(50);
    lab.hosts[victim].kill();
    writer.goes_on(100);
    lab.hosts[victim].start();
    lab.whole();
    writer.goes_on(50);
    let written = writer.finish();
    written.assert_no_error();
    written.assert_kept(&mnt);
    eprintln!("{} steps, longest {:?}", written.steps.len(), written.stall());
    lab.bricks_become_equal();
    written.assert_kept(&lab.brick_dir(victim));
    assert!(written.stall() < STALL_MAX, "a write stalled for {:?}", written.stall());
}

#[test]
fn primary_killed() {
    killed_in_the_middle_of_writes(Lab::primary);
}

#[test]
fn secondary_killed() {
    killed_in_the_middle_of_writes(|lab| 1 - lab.primary());
}

/// A write on a host that is cut off; it must not be acknowledged. What waits for a mount cannot be killed: it ends
/// when the mount gives up.
fn write_in_vain(lab: &Lab, host: usize, dir: &std::path::Path) -> bool {
    let script = format!("echo minority > {0}/minority && sync {0}/minority && echo acknowledged", dir.display());
    let answer = output(&mut lab.hosts[host].command(["sh", "-c", &script]));
    String::from_utf8_lossy(&answer.stdout).contains("acknowledged")
}

fn cut_off(of: impl FnOnce(&Lab) -> usize, cut: impl FnOnce(&Lab, usize)) {
    let lab = Lab::with_volume();
    let victim = of(&lab);
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    lab.hosts[victim].mount_with("localhost", "rep", "mnt2", "op-timeout=5");
    let inside = lab.hosts[victim].dir.join("mnt2");
    let writer = Writer::start(mnt.join("writes"));
    writer.goes_on(50);
    cut(&lab, victim);
    writer.goes_on(100);
    let at = Instant::now();
    assert!(!write_in_vain(&lab, victim, &inside), "a server without the majority acknowledged a write");
    assert!(at.elapsed() < Duration::from_secs(30), "a write without the majority waited for {:?}", at.elapsed());
    lab.connect(victim);
    lab.whole();
    writer.goes_on(50);
    let written = writer.finish();
    written.assert_no_error();
    written.assert_kept(&mnt);
    lab.bricks_become_equal();
    written.assert_kept(&lab.brick_dir(victim));
    eprintln!("{} steps, longest {:?}", written.steps.len(), written.stall());
    assert!(written.stall() < STALL_MAX, "a write stalled for {:?}", written.stall());
}

#[test]
fn primary_cut_off() {
    cut_off(Lab::primary, Lab::pull_cable);
}

#[test]
fn secondary_cut_off() {
    cut_off(|lab| 1 - lab.primary(), Lab::interface_down);
}

/// A mount that is alone does not wait for the servers. What it was told outlives the one that is killed meanwhile, and shows to whoever
/// comes.
#[test]
fn what_was_put_off_outlives_the_primary() {
    let files: usize = short_or_soak(1000, 3000);
    let mut lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    // So long after the last change of the primary nobody counts as alone.
    std::thread::sleep(Duration::from_secs(5));
    let (victim, dir) = (lab.primary(), mnt.join("many"));
    fs::create_dir(&dir).expect("mkdir");
    for n in 0..files {
        if n == files / 2 {
            lab.hosts[victim].kill();
        }
        fs::write(dir.join(format!("new-{n}")), n.to_string()).expect("write");
        fs::rename(dir.join(format!("new-{n}")), dir.join(n.to_string())).expect("rename");
    }
    let other = lab.hosts[1 - victim].mount("localhost", "rep", "mnt2").join("many");
    assert_eq!(other.read_dir().expect("list").count(), files);
    for n in 0..files {
        assert_eq!(fs::read(other.join(n.to_string())).expect("read"), n.to_string().as_bytes());
    }
    lab.hosts[victim].start();
    lab.bricks_become_equal();
}

/// The client is killed: what it synced is there, and its mount can be taken away and made anew.
#[test]
fn client_killed() {
    let lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h1", "rep", "mnt");
    let writer = Writer::start(mnt.join("writes"));
    writer.goes_on(100);
    for pid in lab.hosts[2].others() {
        output(&mut command(["kill", "-9", &pid.to_string()]));
    }
    let written = writer.finish();
    lab.hosts[2].unmount("mnt");
    wait_for("the end of the killed processes", Duration::from_secs(2), || lab.hosts[2].others().is_empty().then_some(()));
    let again = lab.hosts[2].mount("h2", "rep", "mnt");
    written.assert_kept(&again);
    std::fs::write(again.join("after"), content(3)).expect("write after");
    lab.bricks_become_equal();
}
