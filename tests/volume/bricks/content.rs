//! Changes through a mount that restore the old mtime, as tag editors do.

use crate::lab::{HEAL, Lab};
use crate::support::wait_for;
use rustix::fs::{FallocateFlags, fallocate, getxattr};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

#[test]
fn a_change_that_restores_the_mtime_leaves_no_stale_checksum() {
    let changes: [(&str, fn(&File)); 3] = [
        ("written", |file| file.write_all_at(b"tag", 0).expect("write")),
        ("truncated", |file| file.set_len(10).and_then(|()| file.set_len(10_000)).expect("truncate")),
        ("punched", |file| fallocate(file, FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE, 0, 10).expect("punch a hole")),
    ];
    let mut lab = Lab::with_cluster();
    lab.start_volume_with(&["--format-level", "3"]);
    let mnt = lab.hosts[2].mount("h3", "rep", "mnt");
    for (name, _) in changes {
        crate::writer::write_durably(&mnt.join(name), &[1; 10_000]).expect("write");
    }
    let signed =
        |lab: &Lab, name: &str| [0, 1].map(|host| getxattr(lab.brick_dir(host).join(name), "trusted.brickraft.sum", &mut [0; 64]).is_ok());
    lab.hosts[2].ok(&["volume", "scrub", "rep"]);
    wait_for("the files are signed", HEAL, || changes.iter().all(|(name, _)| signed(&lab, name) == [true; 2]).then_some(()));
    for (number, (name, change)) in changes.into_iter().enumerate() {
        // The last change reaches one brick by a heal.
        let away = (number == 2).then(|| 1 - lab.primary());
        away.into_iter().for_each(|host| lab.hosts[host].kill());
        let file = File::options().write(true).open(mnt.join(name)).expect("open");
        let mtime = fs::metadata(mnt.join(name)).and_then(|meta| meta.modified()).expect("the mtime");
        change(&file);
        file.set_modified(mtime).and_then(|()| file.sync_all()).expect("restore the mtime");
        away.into_iter().for_each(|host| lab.hosts[host].start());
        lab.bricks_become_equal();
        assert_eq!(signed(&lab, name), [false; 2], "{name}");
    }
}
