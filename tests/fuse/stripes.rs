//! Striped files on disks that run full or lose power, and under a lock that is lost.

use crate::cluster::Cluster;
use crate::support::{command, output, run, text};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

const ALL: &[usize] = &[0, 1, 2];
const MIB: usize = 1 << 20;

fn write_mib(file: &File, number: usize, value: u8) -> std::io::Result<()> {
    file.write_all_at(&vec![value; MIB], (number * MIB) as u64)
}

fn leave_free(cluster: &Cluster, n: usize, mib: u64) {
    let disk = rustix::fs::statvfs(cluster.disk(n)).expect("statvfs");
    run(command(["fallocate", "-l", &(disk.f_bavail * disk.f_frsize - (mib << 20)).to_string()]).arg(cluster.disk(n).join("ballast")));
}

#[test]
fn synced_stripes_survive_a_power_cut_and_the_loss_of_others_is_reported() {
    let mut cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    let [synced, unsynced] = ["synced", "unsynced"].map(|name| File::create(ours.dir.join(name)).expect("create"));
    (0..14).try_for_each(|number| write_mib(&synced, number, 1)).expect("write");
    File::open(theirs.dir.join("synced")).and_then(|file| file.sync_data()).expect("another mount syncs it");
    (8..11).try_for_each(|number| write_mib(&unsynced, number, 2)).expect("write");
    assert_eq!(fs::read(theirs.dir.join("unsynced")).expect("read").last(), Some(&2));
    // The heads are in the first group, which keeps its power at first.
    cluster.cut_power(&ALL[1..]);
    cluster.boot(&ALL[1..]);
    let results = [&synced, &unsynced, &unsynced].map(rustix::fs::fsync);
    // On a slow machine the mount's checkpoint comes before the power cut.
    let is_whole = fs::read(cluster.mount("v", "c", "rw").dir.join("unsynced")).is_ok_and(|data| data.ends_with(&vec![2; 3 * MIB]));
    assert_eq!(results, [Ok(()), if is_whole { Ok(()) } else { Err(Errno::IO) }, Ok(())]);
    cluster.cut_power(ALL);
    cluster.boot(ALL);
    assert!(fs::read(theirs.dir.join("synced")).expect("read") == vec![1; 14 * MIB]);
    assert_eq!(synced.metadata().expect("stat").blocks() as usize * 512 / MIB, 14, "the head keeps no preallocated space");
}

#[test]
fn a_file_outgrows_each_group_and_goes_on_when_one_is_full() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    cluster.brickraft(&["volume", "set", "v", "cluster.min-free-disk", "0"]);
    for (n, free_mib) in [60, 20, 60].into_iter().enumerate() {
        leave_free(&cluster, n, free_mib);
    }
    let mount = cluster.mount("v", "a", "rw");
    let file = File::create(mount.dir.join("big")).expect("create");
    let (written, error) =
        (0..200).find_map(|number| Some((number, write_mib(&file, number, number as u8).err()?))).expect("a full volume");
    assert!(written >= 110 && error.kind() == std::io::ErrorKind::StorageFull, "{error} after {written} MiB");
    file.sync_all().expect("fsync");
    let content = fs::read(cluster.mount("v", "b", "rw").dir.join("big")).expect("read");
    assert!((0..written).all(|number| content[number * MIB..][..MIB] == vec![number as u8; MIB]));
    file.set_len(0).expect("truncate on full disks");
    (0..20).try_for_each(|number| write_mib(&file, number, 7)).and_then(|()| file.sync_all()).expect("there is room again");
}

#[test]
fn a_presized_file_uses_the_other_groups_when_one_is_small_or_fills_up() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    cluster.brickraft(&["volume", "set", "v", "cluster.min-free-disk", "0"]);
    // A deferred write could only report its failure.
    cluster.brickraft(&["volume", "set", "v", "performance.write-behind", "off"]);
    leave_free(&cluster, 1, 10);
    let mount = cluster.mount("v", "a", "rw");
    let [backwards, forwards] = ["backwards", "forwards"].map(|name| File::create(mount.dir.join(name)).expect("create"));
    [&backwards, &forwards].iter().try_for_each(|file| file.set_len(50 << 20)).expect("truncate");
    (0..50).rev().try_for_each(|number| write_mib(&backwards, number, 1)).and_then(|()| backwards.sync_all()).expect("write");
    (0..10).try_for_each(|number| write_mib(&forwards, number, 1)).and_then(|()| forwards.sync_all()).expect("write");
    leave_free(&cluster, 2, 4);
    (10..50).try_for_each(|number| write_mib(&forwards, number, 1)).and_then(|()| forwards.sync_all()).expect("write");
    let other = cluster.mount("v", "b", "rw");
    assert!(["backwards", "forwards"].iter().all(|name| fs::read(other.dir.join(name)).expect("read") == vec![1; 50 * MIB]));
}

#[test]
fn a_power_cut_of_the_chunks_leaves_a_prefix_or_all_of_a_renamed_file() {
    let mut cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    cluster.brickraft(&["volume", "set", "v", "performance.write-behind", "off"]);
    let mut writer = cluster.mount("v", "a", "rw");
    let [part, log] = ["part", "log"].map(|name| File::create(writer.dir.join(name)).expect("create"));
    (0..9).try_for_each(|number| write_mib(&log, number, 1)).and_then(|()| log.sync_all()).expect("write");
    (0..12).try_for_each(|number| write_mib(&part, number, 1)).expect("write");
    fs::rename(writer.dir.join("part"), writer.dir.join("copy")).expect("rename");
    (9..14).try_for_each(|number| write_mib(&log, number, 1)).expect("write");
    writer.process.kill();
    cluster.cut_power(&ALL[1..]);
    cluster.boot(&ALL[1..]);
    cluster.in_sync("v");
    let mount = cluster.mount("v", "b", "rw");
    assert!(fs::read(mount.dir.join("copy")).expect("read") == vec![1; 12 * MIB]);
    let left = fs::read(mount.dir.join("log")).expect("read");
    assert!(left.len() >= 9 * MIB && left == vec![1; left.len()], "{} bytes are left", left.len());
    run(command(["sh", "-ec", "echo more >>log; sync log"]).current_dir(&mount.dir));
    assert!(fs::read(mount.dir.join("log")).expect("read") == [&left[..], b"more\n"].concat());
}

#[test]
fn a_file_that_is_truncated_in_steps_is_not_taken_for_damaged() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    let file = File::create(ours.dir.join("file")).expect("create");
    (0..12).try_for_each(|number| write_mib(&file, number, 1)).and_then(|()| file.sync_all()).expect("write");
    for len in [10, 8, 6, 1, 0].map(|mib| mib * MIB) {
        file.set_len(len as u64).expect("truncate");
        assert!(fs::read(theirs.dir.join("file")).expect("read") == vec![1; len], "at {len} bytes");
    }
}

#[test]
fn a_short_head_or_an_old_chunk_is_an_error_and_a_little_data_has_blocks() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let mut mount = cluster.mount("v", "a", "rw");
    let [head, image, sparse] = ["head", "image", "sparse"].map(|name| File::create(mount.dir.join(name)).expect("create"));
    write_mib(&sparse, 20, 1).and_then(|()| sparse.set_len(15 << 20)).and_then(|()| sparse.write_all_at(b"x", 12 << 20)).expect("write");
    assert_ne!(sparse.metadata().expect("stat").blocks(), 0, "tar --sparse would skip it");
    image.set_len(30 << 20).and_then(|()| (8..14).try_for_each(|number| write_mib(&image, number, 1))).expect("write");
    (0..9).try_for_each(|number| write_mib(&head, number, 1)).expect("write");
    // The unmount records the sizes, without an fsync.
    drop((head, image, sparse));
    mount.unmount();
    run(command(["truncate", "-s", "1M"]).arg(cluster.disk(0).join("v/head")));
    run(command(["find"]).arg(cluster.disk(1).join("v/.brickraft/far")).args("-size 2048k -exec truncate -s 1M {} +".split(' ')));
    let mount = cluster.mount("v", "b", "rw");
    let read = |name| fs::read(mount.dir.join(name)).map(|data| data.len()).map_err(|e| Errno::from_io_error(&e));
    assert_eq!(["head", "image"].map(read), [Err(Some(Errno::UCLEAN)), Err(Some(Errno::IO))]);
    let check = output(&mut cluster.in_network(&[crate::support::BRICKRAFT, "volume", "check", "v"]));
    assert!(text(&check.stdout).contains("has 1048576 of 9437184 bytes"), "{check:?}");
    let head = File::options().write(true).open(mount.dir.join("head")).expect("open");
    assert!(head.set_len(9 << 20).is_err() && write_mib(&head, 6, 2).is_err(), "the loss would become a hole");
    head.set_len(1 << 20).expect("accept the loss");
    assert_eq!(read("head"), Ok(MIB));
}

#[test]
fn a_write_to_a_chunk_removes_capabilities_that_another_mount_has_set() {
    const NAME: &str = "security.capability";
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    let (file, other) = (File::create(ours.dir.join("program")).expect("create"), theirs.dir.join("program"));
    (0..11).try_for_each(|number| write_mib(&file, number, 1)).expect("write");
    // Revision 2, with CAP_NET_RAW permitted.
    let capability = [0x0200_0001_u32, 1 << 13, 0, 0, 0].map(u32::to_le_bytes).concat();
    rustix::fs::setxattr(&other, NAME, &capability, rustix::fs::XattrFlags::empty()).expect("setxattr");
    write_mib(&file, 9, 2).and_then(|()| file.sync_all()).expect("write");
    assert_eq!(rustix::fs::getxattr(&other, NAME, &mut [0; 64][..]), Err(Errno::NODATA));
}

#[test]
fn a_mount_that_has_lost_its_lock_changes_no_chunk() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    // In a process of its own: the children of other tests would inherit a descriptor of the stopped mount, and hang when they close it.
    let script = r"
import fcntl, glob, os, signal, sys, time
ours, theirs = (os.open(dir + '/image', os.O_RDWR | os.O_CREAT) for dir in sys.argv[1:3])
fcntl.flock(ours, fcntl.LOCK_EX)
os.pwrite(ours, bytes([1]) * (3 << 20), 8 << 20)
os.fsync(ours)
# These are deferred. Any of them may arrive before the mount stops, but none after the lock has passed on.
for mib in 8, 9, 10: os.pwrite(ours, bytes([2]) * 4096, mib << 20)
os.kill(int(sys.argv[3]), signal.SIGSTOP)
try:
    fcntl.flock(theirs, fcntl.LOCK_EX)
    inherited = os.pread(theirs, 3 << 20, 8 << 20)
finally: os.kill(int(sys.argv[3]), signal.SIGCONT)
assert inherited.replace(bytes([2]), bytes([1])) == bytes([1]) * (3 << 20), 'synced data is lost'
for mib in 8, 9, 10:
    try: os.pwrite(ours, b'late', mib << 20)
    except OSError as e: print(e.errno, end=' ')
try:
    os.fsync(ours)
    assert inherited.count(2) == 3 * 4096, 'fsync does not report the writes that were put aside'
except OSError: pass
def saved(): return sum(open(path, 'rb').read().count(2) for path in glob.glob(sys.argv[2] + '/lost+found/conflict-*/*'))
deadline = time.monotonic() + 30
while inherited.count(2) + saved() < 3 * 4096:
    assert time.monotonic() < deadline, 'a deferred write is neither in the file nor in lost+found'
    time.sleep(0.1)
assert os.pread(theirs, 3 << 20, 8 << 20) == inherited, 'the file has changed under its new holder'
";
    let errors = run(command(["python3", "-c", script]).args([&ours.dir, &theirs.dir]).arg(ours.process.pid().to_string()));
    assert_eq!(errors.trim(), "5 5 5");
}
