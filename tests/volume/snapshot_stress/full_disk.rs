//! On a full disk writes fail, snapshots stay intact, and deleting frees space.

use super::{MIB, assert_content, content, create, delete, start_volume, write_durably};
use crate::lab::{HEAL, Host, Lab};
use crate::support::{BRICKRAFT, run, wait_for};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::Path;

const SMALL_FILES: usize = 20;

/// Gives a host a disk with 64 MiB free. XFS cannot be that small, so a file beside the brick takes the rest.
pub fn use_small_disk(host: &Host, mkfs: &str, options: &str) {
    let script = r#"cd "$0"; umount disk; rm disk.img; truncate -s 300M disk.img; $1 -q disk.img; mount -o $2 disk.img disk
        fallocate -l $(($(df -m --output=avail disk | tail -1) - 64))M disk/ballast"#;
    run(host.command(["sh", "-ec", script]).arg(&host.dir).args([mkfs, options]));
}

/// Writes a new file until not even one more page fits.
fn fill(path: &Path) {
    let mut size = 0;
    for len in [MIB, 64 << 10, 4096] {
        let error = loop {
            match write_durably(path, size, &content(9, len)) {
                Ok(()) => size += len,
                Err(e) => break e,
            }
        };
        assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
    }
}

fn fill_and_free(mkfs: &str, options: &str) {
    let mut lab = Lab::of(2);
    lab.hosts.iter().for_each(|host| use_small_disk(host, mkfs, options));
    start_volume(&mut lab, 1, 2);
    let host = &lab.hosts[0];
    let mnt = host.mount("h1", "rep", "mnt");
    let free_mib = || rustix::fs::statvfs(&mnt).map(|fs| (fs.f_bavail * fs.f_frsize) >> 20).expect("statvfs");
    let wait_for_space = |what, mib| wait_for(what, HEAL / 2, || (free_mib() >= mib).then_some(()));
    (0..SMALL_FILES).for_each(|n| fs::write(mnt.join(n.to_string()), content(n, 5000)).expect("write"));

    // Deleting `middle` frees 4 MiB, and must move 12 MiB to `first`. That is more than the bricks keep in reserve.
    let (image, mut data, mut snapshots) = (mnt.join("image"), vec![0; 16 * MIB], Vec::new());
    for (name, len) in [("first", 16 * MIB), ("middle", 4 * MIB), ("last", 16 * MIB)] {
        data[..len].copy_from_slice(&content(snapshots.len(), len));
        write_durably(&image, 0, &data[..len]).expect("write");
        create(host, name, "rep");
        snapshots.push((name, data.clone()));
    }
    let check = |snapshots: &[(&str, Vec<u8>)]| {
        let snaps = host.mount("h1", "rep", "mnt2").join(".snaps");
        for (name, data) in snapshots {
            assert_content(&snaps.join(name).join("image"), data);
            (0..SMALL_FILES).for_each(|n| assert_content(&snaps.join(format!("{name}/{n}")), &content(n, 5000)));
        }
        host.unmount("mnt2");
    };

    fill(&mnt.join("filler"));
    let truncated = File::options().write(true).open(&image).and_then(|file| file.set_len(0).and_then(|()| file.sync_all()));
    for result in [truncated, write_durably(&image, 0, &content(8, 16 * MIB))] {
        assert_eq!(result.map_err(|e| e.kind()), Err(ErrorKind::StorageFull), "the old data cannot be saved");
    }
    (0..SMALL_FILES).for_each(|n| fs::remove_file(mnt.join(n.to_string())).expect("remove a file that snapshots have"));
    File::open(&mnt).and_then(|dir| dir.sync_all()).expect("sync the removals");
    check(&snapshots);

    delete(host, snapshots.remove(1).0);
    wait_for_space("the middle snapshot's space is free", 3);
    write_durably(&image, 15 * MIB, &content(8, MIB)).expect("overwrite");
    fill(&mnt.join("second-filler"));
    for name in ["image", "filler", "second-filler"] {
        fs::remove_file(mnt.join(name)).expect("remove");
    }
    wait_for_space("the new files' space is free", 8);
    check(&snapshots);

    fill(&mnt.join("filler"));
    snapshots.iter().for_each(|(name, _)| delete(host, name));
    wait_for_space("all snapshots' space is free", 32);
    write_durably(&image, 0, &data).expect("write");
    host.wait_in_sync("rep");
}

#[test]
fn a_full_ext4_keeps_its_snapshots_and_can_delete_them() {
    fill_and_free("mkfs.ext4 -b 4096 -m 0", "loop");
}

#[test]
fn a_full_xfs_keeps_its_snapshots_and_can_delete_them() {
    // By default XFS allocates ahead of growing files, so its free space comes and goes.
    fill_and_free("mkfs.xfs", "loop,allocsize=4k");
}

#[test]
fn a_restore_that_fills_the_disk_is_cancelled_or_forced() {
    let mut lab = Lab::of(2);
    lab.hosts.iter().for_each(|host| use_small_disk(host, "mkfs.ext4 -b 4096 -m 0", "loop"));
    start_volume(&mut lab, 1, 2);
    let host = &lab.hosts[0];
    let (mnt, [old, new]) = (host.mount("h1", "rep", "mnt"), [0, 1].map(|version| content(version, 22 * MIB)));
    write_durably(&mnt.join("image"), 0, &old).expect("write");
    create(host, "good", "rep");
    fs::create_dir(mnt.join("later")).and_then(|()| write_durably(&mnt.join("later/note"), 0, b"note")).expect("write");
    write_durably(&mnt.join("image"), 0, &new).expect("overwrite");

    let snapshot =
        |line: &str| run(&mut host.command(["timeout", "120", BRICKRAFT, "volume", "snapshot"].into_iter().chain(line.split(' '))));
    for (way_out, expected, names) in [("cancel rep", &new, 2), ("restore good --no-undo", &old, 1)] {
        snapshot("restore good --no-wait");
        wait_for("the disk is full", HEAL, || snapshot("jobs").contains("--no-undo").then_some(()));
        snapshot(way_out);
        assert_content(&mnt.join("image"), expected);
        assert_content(&mnt.join(".snaps/good/image"), &old);
        assert_eq!(fs::read_dir(&mnt).expect("list").count(), names);
        host.ok(&["volume", "check", "rep"]);
        snapshot("list rep").lines().filter(|name| name.starts_with("before-restore")).for_each(|name| delete(host, name));
    }
}
