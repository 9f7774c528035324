//! Replica groups lose power one at a time, in the middle of renames and of a rebalance. The mounts keep running.
//! Locks and unlinked files follow a rebalance.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::wait_for;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

const PARENTS: usize = 8;
const JOBS: usize = 40;

fn content(job: usize) -> Vec<u8> {
    format!("job {job}\n").repeat(20_000).into_bytes()
}

/// Even jobs are files, odd ones directories with a file.
fn create_jobs(root: &Path) {
    (0..PARENTS).for_each(|parent| fs::create_dir(root.join(format!("p{parent}"))).expect("mkdir"));
    for job in 0..JOBS {
        let mut path = root.join(format!("p{}/j{job}", job % PARENTS));
        if job % 2 == 1 {
            fs::create_dir(&path).expect("mkdir");
            path.push("data");
        }
        File::create(path).and_then(|mut file| file.write_all(&content(job)).and_then(|()| file.sync_all())).expect("write");
    }
}

/// Moves jobs between the parents. A rename may fail because the other mount was faster.
fn shuffle(root: &Path, step: usize, moved: &AtomicUsize, is_over: &AtomicBool) {
    for from in (0..PARENTS).cycle().take_while(|_| !is_over.load(Ordering::Relaxed)) {
        for entry in fs::read_dir(root.join(format!("p{from}"))).into_iter().flatten().flatten().take(2) {
            let to = root.join(format!("p{}", (from + step) % PARENTS)).join(entry.file_name());
            moved.fetch_add(usize::from(fs::rename(entry.path(), to).is_ok()), Ordering::Relaxed);
        }
    }
}

/// Ends the other threads, also when the test fails.
struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

#[test]
fn each_object_keeps_one_name_when_groups_lose_power() {
    let mut cluster = Cluster::start_on(["xfs", "ext4", "xfs"]);
    cluster.create("jobs", 1, &[0, 1]);
    let mut mounts = ["a", "b"].map(|on| cluster.mount("jobs", on, "rw"));
    create_jobs(&mounts[0].dir);
    let (moved, is_over) = (AtomicUsize::new(0), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _end = EndOnDrop(&is_over);
        for (mount, step) in mounts.iter().zip([3, 5]) {
            let (dir, moved, is_over) = (&mount.dir, &moved, &is_over);
            scope.spawn(move || shuffle(dir, step, moved, is_over));
        }
        let cut_amid_renames = |cluster: &mut Cluster, server| {
            let before = moved.load(Ordering::Relaxed);
            wait_for("renames go on", PATIENCE, || (moved.load(Ordering::Relaxed) > before + 20).then_some(()));
            cluster.cut_power(&[server]);
            cluster.boot(&[server]);
            cluster.in_sync("jobs");
        };
        [0, 1].into_iter().for_each(|server| cut_amid_renames(&mut cluster, server));
        cluster.brickraft(&["volume", "add-brick", "jobs", &format!("127.0.0.3:{}", cluster.disk(2).join("jobs").display()), "force"]);
        cluster.in_sync("jobs");
        cluster.brickraft(&["volume", "remove-brick", "jobs", &format!("127.0.0.2:{}", cluster.disk(1).join("jobs").display()), "start"]);
        std::thread::sleep(Duration::from_millis(500));
        [2, 1].into_iter().for_each(|server| cut_amid_renames(&mut cluster, server));
    });
    cluster.brickraft(&["volume", "rebalance", "jobs", "status", "--wait"]);
    for job in 0..JOBS {
        let paths = (0..PARENTS).map(|parent| mounts[job % 2].dir.join(format!("p{parent}/j{job}{}", ["", "/data"][job % 2])));
        let found: Vec<Vec<u8>> = paths.filter_map(|path| fs::read(path).ok()).collect();
        assert!(found == [content(job)], "job {job} has {} names, or other content", found.len());
    }
    cluster.brickraft(&["volume", "check", "jobs"]);
    mounts.iter_mut().for_each(|mount| mount.unmount());
}

#[test]
fn locks_and_unlinked_files_outlive_their_group() {
    let mut cluster = Cluster::start();
    cluster.create("busy", 1, &[0, 1]);
    let mut mounts = ["a", "b"].map(|on| cluster.mount("busy", on, "rw"));
    let open = |mount: usize, path: String| {
        File::options().read(true).write(true).create(true).truncate(false).open(mounts[mount].dir.join(path)).expect("open")
    };
    let use_dir = |dir: usize| {
        fs::create_dir(mounts[0].dir.join(format!("p{dir}"))).expect("mkdir");
        let (locked, scratch) = (open(0, format!("p{dir}/locked")), open(0, format!("p{dir}/scratch")));
        flock(&locked, FlockOperation::LockExclusive).expect("lock");
        fs::remove_file(mounts[0].dir.join(format!("p{dir}/scratch"))).expect("unlink");
        scratch.write_all_at(&content(dir), 0).expect("write");
        (locked, scratch)
    };
    let files: Vec<(File, File)> = (0..PARENTS).map(use_dir).collect();
    let brick = format!("127.0.0.2:{}", cluster.disk(1).join("busy").display());
    cluster.brickraft(&["volume", "remove-brick", "busy", &brick, "start"]);
    cluster.brickraft(&["volume", "rebalance", "busy", "status", "--wait"]);
    cluster.brickraft(&["volume", "remove-brick", "busy", &brick, "commit"]);
    cluster.kill(&[1]);
    for (dir, (locked, scratch)) in files.into_iter().enumerate() {
        let (other, mut read) = (open(1, format!("p{dir}/locked")), vec![0; content(dir).len()]);
        assert_eq!(flock(&other, FlockOperation::NonBlockingLockExclusive), Err(Errno::AGAIN), "p{dir}");
        locked.write_all_at(b"still locked", 0).and_then(|()| locked.sync_all()).expect("a write under the lock");
        flock(&locked, FlockOperation::Unlock).expect("unlock");
        flock(&other, FlockOperation::NonBlockingLockExclusive).expect("it is free");
        scratch.read_exact_at(&mut read, 0).expect("read");
        assert!(read == content(dir), "the unlinked file of p{dir} has changed");
    }
    mounts.iter_mut().for_each(|mount| mount.unmount());
}
