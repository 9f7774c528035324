//! Bounds on the requests of work that cannot simply be deferred. A loaded machine adds heartbeats and pauses, so the bounds
//! are generous.

use crate::cluster::{Cluster, Mount, PATIENCE};
use crate::stats::{json, mount};
use crate::support::{command, run, wait_for};
use brickraft_fs::fop::Gfid;
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};

/// The round trips of all `mounts` during `work`.
fn round_trips(mounts: &[Mount], work: impl FnOnce()) -> u64 {
    let total = || mounts.iter().map(|mount| json(&mount.dir, &[])["round_trips"]["count"].as_u64().expect("a count")).sum::<u64>();
    let before = total();
    work();
    total() - before
}

#[test]
fn mounts_that_create_in_turns_send_only_lookups_and_creates_and_stat_stays_exact() {
    const FILES: u64 = 300;
    let cluster = Cluster::start();
    cluster.create("v", 2, &[0, 1]);
    let (mounts, mut names) = (["a", "b", "c"].map(|on| mount(&cluster, on)), 0_usize..);
    let dirs = mounts.each_ref().map(|mount| mount.dir.join("shared"));
    fs::create_dir(&dirs[0]).expect("mkdir");
    let mut create = || {
        let name = names.next().expect("endless");
        File::create(dirs[name % 3].join(name.to_string())).expect("create");
    };
    wait_for("under three round trips for each file", PATIENCE, || {
        (round_trips(&mounts, || (0..FILES).for_each(|_| create())) < 3 * FILES).then_some(())
    });
    let mut last = None;
    for _ in 0..60 {
        create();
        let times = dirs.each_ref().map(|dir| fs::metadata(dir).map(|seen| (seen.mtime(), seen.mtime_nsec())).expect("stat"));
        assert!(times.iter().all(|time| *time == times[0]) && last.replace(times[0]) != Some(times[0]), "{times:?}");
    }
}

/// Three mounts write 600 records in turns, from the offset `start` on. The second half must take fewer than `cost_max` round trips.
fn write_records_in_turns(cluster: &Cluster, (start, record): (usize, usize), cost_max: u64) {
    const RECORDS: usize = 600;
    let (mounts, mut names) = (["a", "b", "c"].map(|on| mount(cluster, on)), 0_usize..);
    let content: Vec<u8> =
        (0..start + record * RECORDS).map(|at| at.checked_sub(start).map_or(0, |at| (at / record % 251) as u8 + 1)).collect();
    wait_for("few round trips for each record", PATIENCE, || {
        let name = names.next()?.to_string();
        let files = mounts.each_ref().map(|mount| File::create(mount.dir.join(&name)).expect("create"));
        let write = |numbers: std::ops::Range<usize>| {
            for (file, at) in numbers.map(|n| (&files[n % 3], start + n * record)) {
                file.write_all_at(&content[at..][..record], at as u64).expect("write");
            }
        };
        write(0..RECORDS / 2);
        assert!(fs::read(mounts[0].dir.join(&name)).expect("read") == content[..start + RECORDS / 2 * record], "in the midst");
        let cost = round_trips(&mounts, || write(RECORDS / 2..RECORDS));
        assert!(mounts.iter().all(|mount| fs::read(mount.dir.join(&name)).expect("read") == content), "at the end");
        fs::remove_file(mounts[0].dir.join(&name)).expect("unlink");
        println!("{cost} round trips");
        (cost < cost_max).then_some(())
    });
}

#[test]
fn mounts_that_write_records_in_turns_keep_their_leases_and_see_all_records() {
    let cluster = Cluster::start();
    cluster.create("v", 2, &[0, 1]);
    write_records_in_turns(&cluster, (0, 5000), 150);
}

#[test]
fn mounts_that_write_records_of_a_striped_file_in_turns_keep_their_leases_too() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1]);
    write_records_in_turns(&cluster, (9 << 20, 15_000), 450);
}

#[test]
fn many_directories_in_an_older_one_cost_a_round_trip_each_at_most() {
    const DIRS: u64 = 400;
    const ATTEMPTS: usize = 6;
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1]);
    let mut first = mount(&cluster, "a");
    (0..ATTEMPTS).for_each(|old| fs::create_dir(first.dir.join(old.to_string())).expect("mkdir"));
    first.unmount();
    let mounts = [mount(&cluster, "b")];
    let mut costs = Vec::new();
    // The mount recognizes a burst by the pauses between its mkdirs, and a loaded machine adds some.
    let is_cheap = (0..ATTEMPTS).any(|old| {
        let dirs: Vec<_> = (0..DIRS).map(|name| mounts[0].dir.join(format!("{old}/{name}"))).collect();
        costs.push(round_trips(&mounts, || {
            dirs.iter().for_each(|dir| fs::create_dir(dir).expect("mkdir"));
            dirs.iter().for_each(|dir| fs::remove_dir(dir).expect("rmdir"));
        }));
        costs[old] <= 2 * DIRS
    });
    println!("{costs:?} round trips");
    assert!(is_cheap);
}

#[test]
fn a_copy_up_during_an_open_gets_the_exact_time_of_a_contended_directory() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mounts = ["a", "b"].map(|on| mount(&cluster, on));
    // One process, so that no time passes between the last create and the copy-up.
    let script = r"
import ctypes, os, sys
a, b, top = sys.argv[1:]
libc = ctypes.CDLL(None)
upper, work, merged = (f'{top}/{name}' for name in ['upper', 'work', 'merged'])
for path in [f'{a}/busy/sub', upper, work, merged]: os.makedirs(path)
for n in range(61): open(f'{[a, b][n % 2]}/busy/{n}', 'w').close()
assert libc.mount(b'overlay', merged.encode(), b'overlay', 0, f'lowerdir={b},upperdir={upper},workdir={work}'.encode()) == 0
try: open(f'{merged}/busy/sub/new', 'w').close()
finally: libc.umount(merged.encode())
print(os.stat(f'{upper}/busy').st_mtime_ns - os.stat(f'{a}/busy').st_mtime_ns)
";
    let difference = run(command(["python3", "-c", script]).args([&mounts[0].dir, &mounts[1].dir, &cluster.disk(1)]));
    assert_eq!(difference.trim(), "0");
}

#[test]
fn a_move_between_trees_asks_nothing_that_the_mount_has_just_learned() {
    const FILES: u64 = 200;
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0, 1]);
    let mounts = ["a", "b"].map(|on| mount(&cluster, on));
    let mut rounds = 0_usize..;
    // Between two groups the transaction takes four, and the background work of many is shared.
    wait_for("under six round trips for each move", PATIENCE, || {
        let round = rounds.next()?;
        // Each group has half of the buckets.
        let is_in_group = |name: &String, group| usize::from(Gfid::directory_bucket(Gfid::ROOT, name.as_bytes()).0 >> 15) == group;
        let dirs = [0, 1].map(|group| (0..).map(|n| format!("{round}.{n}")).find(|name| is_in_group(name, group)).expect("a name"));
        let path = |mount: usize, dir: usize, name: u64| mounts[mount].dir.join(format!("{}/{name}", dirs[dir]));
        dirs.iter().for_each(|dir| fs::create_dir(mounts[0].dir.join(dir)).expect("mkdir"));
        let (from, to) = (0, 1);
        (0..FILES).for_each(|name| fs::write(path(0, from, name), name.to_string()).expect("write"));
        assert!(!path(1, to, 0).exists());
        let cost = round_trips(&mounts, || (0..FILES).for_each(|n| fs::rename(path(0, from, n), path(0, to, n)).expect("rename")));
        println!("{cost} round trips");
        for (mount, name) in (0..2).flat_map(|mount| (0..FILES).map(move |name| (mount, name))) {
            assert_eq!(fs::read_to_string(path(mount, to, name)).expect("read"), name.to_string());
            assert!(!path(mount, from, name).exists());
        }
        assert!(cost >= 3 * FILES, "the directories are in one group");
        (cost < 6 * FILES).then_some(())
    });
}

#[test]
fn writes_through_a_locked_descriptor_are_batched_and_reach_the_next_holder() {
    const WRITES: u64 = 1000;
    let cluster = Cluster::start();
    cluster.create("v", 2, &[0, 1]);
    let (mounts, mut rounds) = (["a", "b"].map(|on| mount(&cluster, on)), 0_u8..);
    wait_for("under a round trip for four writes", PATIENCE, || {
        let round = rounds.next()?;
        let open = |mount: &Mount| File::options().read(true).write(true).create(true).truncate(false).open(mount.dir.join("image"));
        let [writer, reader] = mounts.each_ref().map(|mount| open(mount).expect("open"));
        writer.lock().expect("lock");
        let cost = round_trips(&mounts, || (0..WRITES).for_each(|n| writer.write_all_at(&[round; 512], n * 512).expect("write")));
        writer.unlock().and_then(|()| reader.lock()).expect("pass the lock on");
        let mut content = vec![0; WRITES as usize * 512];
        reader.read_exact_at(&mut content, 0).expect("read");
        assert!(content.iter().all(|byte| *byte == round));
        println!("{cost} round trips");
        (cost < WRITES / 4).then_some(())
    });
}
