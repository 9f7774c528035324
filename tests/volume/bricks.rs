//! Bricks whose disk is missing, full, or takes less than the other's.

mod content;
mod file_systems;

use crate::lab::Lab;
use crate::support::{run, run_unmount, text, wait_for};
use std::fs;
use std::time::Duration;

#[test]
fn a_brick_stays_down_while_its_disk_is_missing() {
    let mut lab = Lab::with_volume();
    let mnt = lab.hosts[0].mount("h1", "rep", "mnt");
    crate::writer::write_durably(&mnt.join("file"), b"content").expect("write");
    // No brick lies on a mount of ours: the server would wait for itself.
    let inner = format!("h1:{}", lab.hosts[0].dir.join("mnt").display());
    let refused = lab.hosts[0].output(&["volume", "create", "inner", &inner, "force"]);
    assert!(!refused.status.success() && text(&refused.stderr).contains("a brick must lie on a disk"), "{}", text(&refused.stderr));

    lab.hosts[1].kill();
    let disk = lab.hosts[1].dir.join("disk");
    run_unmount(lab.hosts[1].command(["umount"]).arg(&disk));
    let below = lab.hosts[1].path(disk.join("brick"));
    fs::create_dir(&below).expect("make a directory in the brick's place");
    lab.hosts[1].start();
    wait_for("the status says why", Duration::from_secs(30), || {
        lab.hosts[2].ok(&["volume", "status", "rep"]).contains("its disk is missing: mount it at").then_some(())
    });
    assert_eq!(fs::read_dir(&below).expect("the directory").count(), 0, "something was healed onto the wrong disk");
    let image = lab.hosts[1].dir.join("disk.img");
    run(lab.hosts[1].command(["mount", "-o", "loop"]).args([&image, &disk]));
    lab.bricks_become_equal();
}
