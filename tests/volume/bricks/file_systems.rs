//! One group on ext4 and XFS: what either cannot hold is refused, and the copies stay in sync and equal.

use crate::lab::{HEAL, Host, Lab};
use crate::support::{run, wait_for};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, setxattr};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

const MIB: u64 = 1 << 20;

/// Replaces the host's disk, which is 3 GiB of ext4, by 400 MiB of XFS.
fn use_xfs(host: &Host) {
    let script = "umount disk && rm disk.img && truncate -s 400M disk.img && mkfs.xfs -q disk.img && mount -o loop disk.img disk";
    run(host.command(["sh", "-c", &format!("cd \"$0\" && {script}")]).arg(&host.dir));
}

#[track_caller]
fn assert_fails(result: std::io::Result<impl Sized>, error: Errno) {
    assert_eq!(result.err().and_then(|e| e.raw_os_error()), Some(error.raw_os_error()));
}

/// Goes beyond each limit of either file system.
fn exceed_limits(mnt: &Path, name: &str) {
    let path = mnt.join(name);
    let file = File::create(&path).expect("create a file");
    assert_fails(symlink("x".repeat(2000), mnt.join("too-long")), Errno::NAMETOOLONG);
    symlink("x".repeat(1023), path.with_extension("link")).expect("the longest link of XFS");
    assert_fails(file.set_len(1 << 45), Errno::FBIG);
    assert_fails(file.write_at(b"x", 1 << 45), Errno::FBIG);
    assert_eq!(fallocate(&file, FallocateFlags::KEEP_SIZE, 1 << 45, 1), Err(Errno::FBIG));
    assert_eq!(setxattr(&path, "user.large", &[1; 5000], XattrFlags::empty()), Err(Errno::NOSPC));
    let taken = (0..100).take_while(|n| setxattr(&path, format!("user.{n}"), &[1; 200], XattrFlags::empty()).is_ok()).count();
    assert!((15..20).contains(&taken), "{taken} attributes in ext4's one block");
    // ext4 ends in 2446, and XFS in 2486 or 2038.
    file.set_modified(UNIX_EPOCH + Duration::from_secs(500 * 31_556_952)).expect("set the mtime to 2470");
    file.sync_all().expect("fsync");
}

/// Size and space in MiB of both copies.
fn space(lab: &Lab, name: &str) -> [(u64, u64); 2] {
    [0, 1].map(|host| lab.brick_dir(host).join(name).metadata().map(|m| (m.len() / MIB, m.blocks() * 512 / MIB)).expect("a copy"))
}

#[test]
fn what_one_file_system_cannot_hold_is_refused() {
    let mut lab = Lab::with_cluster();
    use_xfs(&lab.hosts[1]);
    lab.start_volume();
    let mnt = lab.hosts[2].mount("h3", "rep", "mnt");
    let mut primaries = Vec::new();
    for round in 0..2 {
        let primary = lab.primary();
        primaries.push(primary);
        exceed_limits(&mnt, &format!("both{round}"));
        // It fits on ext4 only, or on neither.
        let file = File::create(mnt.join("reserved")).expect("create a file");
        for bytes in [500 * MIB, 4000 * MIB] {
            assert_eq!(fallocate(&file, FallocateFlags::empty(), 0, bytes), Err(Errno::NOSPC));
            assert_eq!(space(&lab, "reserved"), [(0, 0); 2]);
        }
        assert_eq!(lab.brick_differences(), "");
        assert_eq!((lab.primary(), lab.states()[1 - primary].as_str()), (primary, "in sync"));

        // The limits hold while a brick is down, and space is reserved on it when it returns.
        lab.hosts[primary].kill();
        exceed_limits(&mnt, &format!("alone{round}"));
        fallocate(&file, FallocateFlags::empty(), 0, 8 * MIB).expect("reserve");
        fallocate(&file, FallocateFlags::KEEP_SIZE, 8 * MIB, 4 * MIB).expect("reserve beyond the end");
        fallocate(&file, FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE, MIB, 2 * MIB).expect("punch a hole");
        // XFS allocates ahead of a file that grows, which is no reservation.
        let growing = File::create(mnt.join("growing")).expect("create a file");
        for n in 0..5 {
            growing.write_all_at(&vec![1; MIB as usize], n * MIB).and_then(|()| growing.sync_all()).expect("write");
        }
        lab.hosts[primary].start();
        lab.bricks_become_equal();
        assert_eq!(space(&lab, "reserved"), [(8, 10); 2]);
        assert_eq!(space(&lab, "growing")[0], (5, 5));
    }
    assert_ne!(primaries[0], primaries[1]);
}

#[test]
fn a_replacement_that_cannot_hold_a_file_names_it() {
    let lab = Lab::with_volume();
    use_xfs(&lab.hosts[2]);
    let mnt = lab.hosts[0].mount("h1", "rep", "mnt");
    symlink("x".repeat(2000), mnt.join("long")).expect("a link that ext4 takes");
    fallocate(File::create(mnt.join("reserved")).expect("create a file"), FallocateFlags::KEEP_SIZE, 0, 4 * MIB).expect("reserve");
    let (old, new) = (lab.hosts[1].brick_name("brick"), lab.hosts[2].brick_name("brick"));
    lab.hosts[0].ok(&["volume", "replace-brick", "rep", &old, &new, "commit", "force"]);
    wait_for("heal info names the link", HEAL, || {
        let info = lab.hosts[0].ok(&["volume", "heal", "rep", "info"]);
        info.contains("cannot copy /long (name or symbolic link too long for the brick's file system)").then_some(())
    });
    fs::remove_file(mnt.join("long")).expect("remove the link");
    lab.hosts[0].ok(&["volume", "heal", "rep"]);
    lab.whole();
    assert_eq!(lab.brick_dir(2).join("reserved").metadata().expect("the new copy").blocks() * 512 / MIB, 4);
}
