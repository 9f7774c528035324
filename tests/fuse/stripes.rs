//! Striped files on disks that run full or lose power, and under a lock that is lost.

use crate::cluster::Cluster;
use crate::support::{command, run};
use rustix::io::Errno;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

const ALL: &[usize] = &[0, 1, 2];
const MIB: usize = 1 << 20;

fn write_mib(file: &File, number: usize, value: u8) -> std::io::Result<()> {
    file.write_all_at(&vec![value; MIB], (number * MIB) as u64)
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
    assert_eq!([&synced, &unsynced, &unsynced].map(rustix::fs::fsync), [Ok(()), Err(Errno::IO), Ok(())]);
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
        let disk = rustix::fs::statvfs(cluster.disk(n)).expect("statvfs");
        run(command(["fallocate", "-l", &(disk.f_bavail * disk.f_frsize - (free_mib << 20)).to_string()])
            .arg(cluster.disk(n).join("ballast")));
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
fn a_mount_that_has_lost_its_lock_changes_no_chunk() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let [ours, theirs] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    // In a process of its own: the children of other tests would inherit a descriptor of the stopped mount, and hang when they close it.
    let script = r"
import fcntl, os, signal, sys
ours, theirs = (os.open(dir + '/image', os.O_RDWR | os.O_CREAT) for dir in sys.argv[1:3])
fcntl.flock(ours, fcntl.LOCK_EX)
os.pwrite(ours, bytes([1]) * (3 << 20), 8 << 20)
os.kill(int(sys.argv[3]), signal.SIGSTOP)
try: fcntl.flock(theirs, fcntl.LOCK_EX)
finally: os.kill(int(sys.argv[3]), signal.SIGCONT)
for mib in 8, 9, 10:
    try: os.pwrite(ours, b'late', mib << 20)
    except OSError as e: print(e.errno, end=' ')
";
    let errors = run(command(["python3", "-c", script]).args([&ours.dir, &theirs.dir]).arg(ours.process.pid().to_string()));
    assert_eq!(errors.trim(), "5 5 5");
    assert!(fs::read(theirs.dir.join("image")).expect("read")[8 * MIB..] == vec![1; 3 * MIB]);
}
