//! `volume stop` is no crash, so it excuses no damage.

use crate::bad_copies::rot;
use crate::lab::Lab;
use crate::support::text;
use crate::writer::write_durably;
use brickraft_fs::store::PlainBrick;
use std::fs;

/// Runs `meanwhile` while the volume is stopped. The mount ends before.
pub fn stop_and_start(lab: &Lab, meanwhile: impl FnOnce()) {
    lab.hosts[2].unmount("mnt");
    lab.hosts[2].ok(&["volume", "stop", "rep"]);
    meanwhile();
    lab.hosts[2].ok(&["volume", "start", "rep"]);
    lab.whole();
}

#[test]
fn rot_in_a_stopped_volume_fails_reads_and_the_scrub_and_stays_counted() {
    let lab = Lab::with_volume();
    let host = &lab.hosts[2];
    write_durably(&host.mount("h3", "rep", "mnt").join("file"), &[7; 9000]).expect("write");
    stop_and_start(&lab, || {
        for brick in [0, 1].map(|host| lab.brick_dir(host)) {
            assert!(!PlainBrick::look(&brick).expect("a brick").has_open_regions().expect("read"));
            rot(&brick.join("file"), 5000);
        }
    });
    let file = host.mount("h3", "rep", "mnt").join("file");
    assert_eq!(fs::read(&file).map(drop).expect_err("rot was served").raw_os_error(), Some(rustix::io::Errno::IO.raw_os_error()));
    let scrub = host.output(&["volume", "scrub", "rep", "--wait"]);
    assert!(!scrub.status.success() && text(&scrub.stderr).contains("no good copy: /file"), "{scrub:?}");
    fs::remove_file(file).expect("remove");
    stop_and_start(&lab, || {});
    assert!(host.ok(&["volume", "heal", "rep", "info"]).contains("checksum errors on brick"));
}
