//! One fault on the primary's disk must not reach the other copy, nor be made good by a new one.

use crate::bad_copies::rot;
use crate::clean_stop::stop_and_start;
use crate::lab::Lab;
use crate::outage_damage::{OLD, save_inode, volume_with, write_at};
use crate::support::{command, run, text, wait_for};
use crate::writer::write_durably;
use brickraft_fs::store::XATTR_GFID;
use std::fs;
use std::io::Write;
use std::time::Duration;

#[test]
fn rot_beside_the_last_write_before_a_crash_is_repaired() {
    let mut lab = Lab::with_volume();
    write_durably(&lab.hosts[2].mount("h3", "rep", "mnt").join("file"), &[7; 20_000]).expect("write");
    stop_and_start(&lab, || {});
    let mut file = fs::File::options().append(true).open(lab.hosts[2].mount("h3", "rep", "mnt").join("file")).expect("open");
    file.write_all(&[7; 20_000]).and_then(|()| file.sync_all()).expect("append");
    drop(file);
    lab.hosts[2].unmount("mnt");
    let primary = lab.primary();
    lab.hosts[..2].iter_mut().for_each(|host| host.kill());
    rot(&lab.brick_dir(primary).join("file"), 5000);
    lab.hosts[..2].iter_mut().for_each(|host| host.start());
    lab.whole();
    assert!(fs::read(lab.hosts[2].mount("h3", "rep", "mnt").join("file")).expect("read") == [7; 40_000]);
}

#[test]
fn a_marker_that_says_deleted_on_one_brick_deletes_no_snapshot() {
    let lab = Lab::with_volume();
    let file = lab.hosts[2].mount("h3", "rep", "mnt").join("file");
    write_durably(&file, b"old").expect("write");
    lab.hosts[2].ok(&["volume", "snapshot", "create", "first", "rep", "no-timestamp"]);
    fs::write(&file, b"new").expect("write");
    let markers = lab.brick_dir(lab.primary()).join(".brickraft/far/snapshots");
    stop_and_start(&lab, || {
        for marker in fs::read_dir(markers).expect("list") {
            // The owner is the state.
            std::os::unix::fs::lchown(marker.expect("list").path(), Some(2), None).expect("chown");
        }
    });
    assert_eq!(fs::read(lab.hosts[2].mount("h3", "rep", "mnt").join(".snaps/first/file")).expect("read"), b"old");
}

#[test]
fn a_marker_without_a_seal_that_is_lost_or_says_deleted_deletes_no_snapshot() {
    let lab = Lab::with_cluster();
    lab.start_volume_with(&["--format-level", "4"]);
    let file = lab.hosts[2].mount("h3", "rep", "mnt").join("file");
    write_durably(&file, b"old").expect("write");
    lab.hosts[2].ok(&["volume", "snapshot", "create", "first", "rep", "no-timestamp"]);
    fs::write(&file, b"new").expect("write");
    for is_lost in [true, false] {
        let private = lab.brick_dir(lab.primary()).join(".brickraft");
        stop_and_start(&lab, || {
            let marker = private.join("far/snapshots/1");
            if is_lost {
                run(command(["find"]).arg(&private).arg("-samefile").arg(marker).arg("-delete"));
            } else {
                std::os::unix::fs::lchown(marker, Some(2), None).expect("chown");
            }
        });
        let saved = lab.hosts[2].mount("h3", "rep", "mnt").join(".snaps/first/file");
        assert_eq!(wait_for("the snapshot", Duration::from_secs(60), || fs::read(&saved).ok()), b"old");
    }
}

#[test]
fn a_new_copy_does_not_hide_a_lost_name() {
    let lab = Lab::with_volume();
    let (host, dir) = (&lab.hosts[2], lab.hosts[2].mount("h3", "rep", "mnt").join("dir"));
    fs::create_dir(&dir).and_then(|()| fs::write(dir.join("lost"), "1")).and_then(|()| fs::write(dir.join("kept"), "2")).expect("write");
    host.ok(&["volume", "remove-brick", "rep", "replica", "1", &lab.hosts[1].brick_name("brick"), "force"]);
    host.unmount("mnt");
    fs::remove_file(lab.brick_dir(0).join("dir/lost")).expect("remove");
    host.ok(&["volume", "add-brick", "rep", "replica", "2", &lab.hosts[1].brick_name("new"), "force"]);
    lab.whole();
    let scrub = host.output(&["volume", "scrub", "rep", "--wait"]);
    assert!(!scrub.status.success() && text(&scrub.stderr).contains("names: /dir"), "{scrub:?}");
}

#[test]
fn a_brick_repairs_the_last_copy_before_it_is_replaced() {
    let lab = Lab::with_volume();
    let host = &lab.hosts[2];
    write_durably(&host.mount("h3", "rep", "mnt").join("file"), &[7; 20_000]).expect("write");
    stop_and_start(&lab, || {});
    rot(&lab.brick_dir(0).join("file"), 5000);
    host.ok(&["volume", "replace-brick", "rep", &lab.hosts[1].brick_name("brick"), &lab.hosts[1].brick_name("new"), "commit", "force"]);
    assert!(fs::read(host.mount("h3", "rep", "mnt").join("file")).expect("read") == [7; 20_000]);
}

#[test]
fn a_marker_that_has_lost_its_gfid_deletes_no_snapshot() {
    let lab = Lab::with_volume();
    write_durably(&lab.hosts[2].mount("h3", "rep", "mnt").join("file"), b"old").expect("write");
    lab.hosts[2].ok(&["volume", "snapshot", "create", "first", "rep", "no-timestamp"]);
    let marker = lab.brick_dir(lab.primary()).join(".brickraft/far/snapshots/1");
    stop_and_start(&lab, || rustix::fs::lremovexattr(marker, XATTR_GFID).expect("remove"));
    let mount = lab.hosts[2].mount("h3", "rep", "mnt");
    fs::write(mount.join("file"), b"new").expect("write");
    assert_eq!(fs::read(mount.join(".snaps/first/file")).expect("read"), b"old");
}

#[test]
fn a_snapshot_has_the_write_that_the_primary_has_lost() {
    let lab = volume_with(&["file"]);
    let revert = save_inode(&lab.brick_dir(lab.primary()).join("file"));
    write_at(&lab.hosts[2].mount("h3", "rep", "mnt").join("file"), OLD.len() as u64).expect("write");
    lab.hosts[2].ok(&["volume", "snapshot", "create", "first", "rep", "no-timestamp"]);
    stop_and_start(&lab, revert);
    assert!(fs::read(lab.hosts[2].mount("h3", "rep", "mnt").join(".snaps/first/file")).expect("read") == [&OLD[..], &[8; 50]].concat());
}

#[test]
fn a_restore_brings_back_a_deleted_file_whose_hidden_name_the_primary_has_lost() {
    let lab = Lab::with_volume();
    let (host, far) = (&lab.hosts[2], lab.brick_dir(lab.primary()).join(".brickraft/far"));
    let file = host.mount("h3", "rep", "mnt").join("file");
    write_durably(&file, &OLD).expect("write");
    host.ok(&["volume", "snapshot", "create", "first", "rep", "no-timestamp"]);
    fs::remove_file(file).expect("remove");
    let retired = || text(&command(["find"]).arg(&far).args(["-path", "*/retired/*"]).output().expect("find").stdout).trim().to_owned();
    let name = wait_for("the file's hidden name", Duration::from_secs(60), || Some(retired()).filter(|name| !name.is_empty()));
    stop_and_start(&lab, || fs::remove_file(name).expect("remove"));
    host.ok(&["volume", "snapshot", "restore", "first"]);
    assert!(fs::read(host.mount("h3", "rep", "mnt").join("file")).expect("read") == OLD);
}
