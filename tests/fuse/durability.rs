//! What fsync and close report after bricks have restarted, lost power or run full.

use crate::cluster::{Cluster, Mount};
use crate::support::{command, run, wait_for};
use brickraft_fs::wire::ALONE;
use rustix::io::Errno;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

const ALL: &[usize] = &[0, 1, 2];
const DATA: &[u8] = &[7; 100_000];

fn fsync(file: &File) -> Result<(), Errno> {
    rustix::fs::fsync(file)
}

/// An empty, durable file.
fn durable(path: &Path) -> File {
    let file = File::create(path).expect("create");
    fsync(&file).expect("fsync");
    file
}

/// Returns when the servers have acknowledged all that was deferred: a lock waits for that.
fn delivered(file: &File) {
    file.lock().and_then(|()| file.unlock()).expect("lock");
}

/// Unsynced writes: through two descriptors that stay open, and through one that is closed.
struct Writers([File; 2]);

impl Writers {
    fn new(mount: &Mount) -> Self {
        let (mut closed, mut first) = (durable(&mount.dir.join("closed")), durable(&mount.dir.join("open")));
        let mut second = OpenOptions::new().append(true).open(mount.dir.join("open")).expect("open");
        for file in [&mut closed, &mut first, &mut second] {
            file.write_all(DATA).expect("write");
            delivered(file);
        }
        Self([first, second])
    }

    /// Each fsync fails exactly if its file has lost data, and only once. Whether it has.
    fn check(self, mount: &Mount) -> bool {
        let open = |name| File::open(mount.dir.join(name)).expect("open");
        // A reader comes and goes first.
        drop(open("open"));
        let synced = [fsync(&self.0[0]), fsync(&self.0[1]), fsync(&open("closed"))];
        assert_eq!([fsync(&self.0[0]), fsync(&self.0[1]), fsync(&open("closed"))], [Ok(()); 3]);
        let expected = |name, writes| if read_uncached(&mount.dir.join(name)) == DATA.repeat(writes) { Ok(()) } else { Err(Errno::IO) };
        assert_eq!(synced, [expected("open", 2), expected("open", 2), expected("closed", 1)], "{}", mount.dir.display());
        synced.iter().any(Result::is_err)
    }
}

fn read_uncached(path: &Path) -> Vec<u8> {
    let file = File::open(path).expect("open");
    rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).expect("fadvise");
    fs::read(path).expect("read")
}

#[test]
fn fsync_fails_when_all_bricks_lost_power_and_not_when_they_only_restarted() {
    let mut cluster = Cluster::start();
    let volumes = [("one", 1, &ALL[..1], "dirsync"), ("three", 3, ALL, "noio_uring"), ("groups", 1, ALL, "rw")];
    let mounts = volumes.map(|(name, copies, servers, options)| {
        cluster.create(name, copies, servers);
        cluster.mount(name, name, options)
    });

    let writers = mounts.each_ref().map(Writers::new);
    cluster.kill(ALL);
    cluster.boot(ALL);
    assert!(!writers.into_iter().zip(&mounts).any(|(writers, mount)| writers.check(mount)), "the page caches had everything");

    volumes.iter().for_each(|(name, ..)| _ = cluster.in_sync(name));
    let mut log = OpenOptions::new().append(true).create(true).custom_flags(O_SYNC).open(mounts[0].dir.join("log")).expect("open");
    let writers = mounts.each_ref().map(Writers::new);
    log.write_all(b"synced by its flags").expect("write");
    let dirs = mounts.each_ref().map(|mount| {
        fs::rename(mount.dir.join("closed"), mount.dir.join("away")).expect("rename");
        fs::rename(mount.dir.join("away"), mount.dir.join("closed")).expect("rename");
        fs::create_dir(mount.dir.join("new")).expect("mkdir");
        File::open(&mount.dir).expect("open")
    });
    writers.iter().for_each(|writers| delivered(&writers.0[0]));
    cluster.cut_power(ALL);
    cluster.boot(ALL);
    let lost = writers.into_iter().zip(&mounts).map(|(writers, mount)| writers.check(mount)).filter(|lost| *lost).count();
    assert!(lost > 0, "the power cut has lost nothing, so this test shows nothing");
    for (dir, mount) in dirs.iter().zip(&mounts) {
        assert_eq!(fsync(dir).is_ok(), mount.dir.join("new").exists(), "{}", mount.dir.display());
    }
    assert_eq!(read_uncached(&mounts[0].dir.join("log")), b"synced by its flags");
}

#[test]
fn fsync_of_a_directory_fails_when_another_group_lost_a_new_subdirectory() {
    let mut cluster = Cluster::start();
    cluster.create("groups", 1, ALL);
    let mount = cluster.mount("groups", "mnt", "rw");
    let root = File::open(&mount.dir).expect("open");
    let dirs: Vec<_> = (0..9).map(|n| mount.dir.join(n.to_string())).collect();
    dirs.iter().for_each(|dir| fs::create_dir(dir).expect("mkdir"));
    // The root's own group keeps running.
    cluster.cut_power(&ALL[1..]);
    cluster.boot(&ALL[1..]);
    let all_exist = || dirs.iter().all(|dir| dir.exists());
    if fsync(&root).is_ok() {
        std::thread::sleep(ALONE);
        assert!(all_exist());
    } else {
        // These servers can be back before the lease under which the kernel caches the directories has expired.
        wait_for("the loss to show", 10 * ALONE, || (!all_exist()).then_some(()));
    }
}

const O_SYNC: i32 = rustix::fs::OFlags::SYNC.bits().cast_signed();

#[test]
fn fsync_succeeds_while_one_brick_keeps_its_power_and_fails_when_the_other_follows() {
    let mut cluster = Cluster::start();
    cluster.create("two", 2, &ALL[..2]);
    let mount = cluster.mount("two", "mnt", "rw");

    let writers = Writers::new(&mount);
    for n in 0..2 {
        cluster.cut_power(&[n]);
        delivered(&writers.0[0]);
        cluster.boot(&[n]);
        cluster.in_sync("two");
    }
    assert!(!writers.check(&mount));

    let (primary, writers) = (cluster.in_sync("two"), Writers::new(&mount));
    cluster.cut_power(&[primary]);
    delivered(&writers.0[0]);
    cluster.cut_power(&[1 - primary]);
    cluster.boot(&[0, 1]);
    writers.check(&mount);
}

#[test]
fn a_mount_that_was_idle_while_the_volume_ran_full_does_not_defer_writes() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "mnt", "rw");
    (0..20).for_each(|n| fs::write(mount.dir.join(n.to_string()), DATA).expect("write"));
    let mut file = durable(&mount.dir.join("file"));
    // The mount measures the free space for five seconds after its last use.
    std::thread::sleep(Duration::from_secs(6));
    let room = rustix::fs::statvfs(cluster.disk(0)).expect("statvfs");
    run(command(["fallocate", "-l", &(room.f_bavail * room.f_frsize - (512 << 10)).to_string()]).arg(cluster.disk(0).join("ballast")));
    // A measurement is valid for half a second, and `brickraft status` in another test would cause a new one.
    std::thread::sleep(Duration::from_secs(1));
    file.metadata().expect("stat");
    assert_eq!(file.write_all(&DATA.repeat(20)).map_err(|e| e.kind()), Err(std::io::ErrorKind::StorageFull));
}

/// Their fsyncs share commits.
#[test]
fn files_of_concurrent_writers_survive_a_power_cut_after_their_fsync() {
    new_files_survive_a_power_cut(8, "off");
}

#[test]
fn files_of_a_lone_writer_survive_a_power_cut_after_their_fsync() {
    new_files_survive_a_power_cut(1, "off");
}

/// On XFS neither these files nor their directories get an fsync of their own.
#[test]
fn files_survive_a_power_cut_after_a_batched_fsync() {
    new_files_survive_a_power_cut(4, "on");
}

#[test]
fn a_running_brick_batches_fsyncs_only_while_the_option_is_on() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "a", "rw");
    // A batch ends with a change and an fsync of this file. Otherwise only a new dirty bucket or a checkpoint changes it.
    let (bitmap, mut files) = (File::open(cluster.disk(0).join("v/.brickraft/dirty")).expect("open"), 0);
    fs::create_dir(mount.dir.join("dir")).expect("mkdir");
    let mut is_batched = || {
        files += 1;
        bitmap.set_modified(UNIX_EPOCH).expect("set the mtime");
        let mut file = File::create(mount.dir.join(format!("dir/{files}"))).expect("create");
        file.write_all(b"data").and_then(|()| file.sync_all()).expect("write and sync");
        bitmap.metadata().expect("stat").mtime() != 0
    };
    let mut expect = |what, is_on| wait_for(what, Duration::from_secs(60), || (0..10).all(|_| is_batched() == is_on).then_some(()));
    expect("separate fsyncs by default", false);
    cluster.brickraft(&["volume", "set", "v", "storage.xfs-batch-fsync", "on"]);
    expect("batched fsyncs", true);
    cluster.brickraft(&["volume", "reset", "v", "storage.xfs-batch-fsync"]);
    expect("separate fsyncs again", false);
}

fn new_files_survive_a_power_cut(writers: usize, xfs_batch_fsync: &str) {
    let mut cluster = Cluster::start_on(["xfs", "ext4", "xfs"]);
    cluster.create("v", 3, ALL);
    cluster.brickraft(&["volume", "set", "v", "storage.xfs-batch-fsync", xfs_batch_fsync]);
    let mount = cluster.mount("v", "a", "rw");
    let names = |writer: usize| (0..40).map(move |number| format!("{writer}/{number}"));
    std::thread::scope(|scope| {
        for writer in 0..writers {
            let dir = &mount.dir;
            scope.spawn(move || {
                fs::create_dir(dir.join(writer.to_string())).expect("mkdir");
                for name in names(writer) {
                    let mut file = File::create(dir.join(&name)).expect("create");
                    file.write_all(name.as_bytes()).and_then(|()| file.sync_all()).expect("write and sync");
                }
            });
        }
    });
    cluster.cut_power(ALL);
    for path in (0..writers).flat_map(names).flat_map(|name| [0, 1, 2].map(|n| cluster.disk(n).join("v").join(&name))) {
        let (content, links) = (fs::read_to_string(&path).expect("read a brick"), path.metadata().expect("stat").nlink());
        assert!(content.contains('/') && path.ends_with(&content) && links == 2, "{}: {content:?}, {links} links", path.display());
    }
}
