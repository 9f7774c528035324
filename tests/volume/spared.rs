//! What a mount spares the primary, and that nobody can tell: direct reads, small files, locks, appends, opens.

use crate::figures::{figure, page};
use crate::lab::{HEAL, Host, Lab};
use crate::support::wait_for;
use rustix::fs::{Advice, FlockOperation, OFlags, fadvise, flock};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const BYTES: usize = 4 << 20;

/// A figure of a server, once its page has caught up.
fn counted(host: &Host, name: &str, labels: &[(&str, &str)]) -> f64 {
    std::thread::sleep(Duration::from_millis(1500));
    figure(&page(host), name, labels).unwrap_or(0.0)
}

/// The whole of an open file is this byte, and not by the kernel's memory.
#[track_caller]
fn assert_holds(file: &File, byte: u8) {
    fadvise(file, 0, None, Advice::DontNeed).expect("drop its pages");
    let mut content = vec![0; BYTES];
    file.read_exact_at(&mut content, 0).expect("read");
    assert_eq!(content.iter().position(|b| *b != byte), None, "where it is not {byte}");
}

#[test]
fn a_copy_on_the_same_host_is_read_while_it_is_right() {
    let mut lab = Lab::with_volume();
    let near = 1 - lab.primary();
    let path = lab.hosts[near].mount("h3,h1,h2", "rep", "mnt").join("film");
    let file = File::options().read(true).write(true).create_new(true).open(&path).expect("create");
    // Neither size nor time tells one content from another.
    let fill = |file: &File, byte| {
        file.write_all_at(&vec![byte; BYTES], 0).and_then(|()| file.set_modified(std::time::UNIX_EPOCH)).expect("write");
        file.sync_all().expect("sync");
    };
    let read_nearby = |lab: &Lab, byte| {
        let given = || figure(&page(&lab.hosts[near]), "brickraft_brick_read_bytes_total", &[]).unwrap_or(0.0);
        let before = counted(&lab.hosts[near], "brickraft_brick_read_bytes_total", &[]);
        wait_for("reads from the copy on this host", HEAL, || {
            assert_holds(&file, byte);
            (given() >= before + BYTES as f64).then_some(())
        });
    };
    fill(&file, 1);
    read_nearby(&lab, 1);

    // The copy misses a change, and wakes up without knowing that.
    lab.hosts[near].server().signal("STOP");
    assert_holds(&file, 1);
    fill(&file, 2);
    lab.hosts[near].server().signal("CONT");
    (0..5).for_each(|_| assert_holds(&file, 2));
    lab.whole();
    read_nearby(&lab, 2);

    let other = File::options().write(true).open(lab.hosts[2].mount("h3", "rep", "mnt").join("film")).expect("open");
    fill(&other, 3);
    read_nearby(&lab, 3);

    fs::write(lab.brick_dir(near).join("film"), vec![9; BYTES]).expect("wreck the copy");
    assert_holds(&file, 3);
    lab.hosts[near].kill();
    assert_holds(&file, 3);
}

#[test]
fn concurrent_readers_use_both_copies_and_see_no_old_data() {
    const READ: &str = "brickraft_brick_read_bytes_total";
    let mut lab = Lab::with_volume();
    let secondary = 1 - lab.primary();
    let mnt = lab.hosts[2].mount("h3,h1,h2", "rep", "mnt");
    let create = |n| File::options().read(true).write(true).create_new(true).open(mnt.join(format!("file{n}"))).expect("create");
    let files: Vec<File> = (0..6).map(create).collect();
    // Neither size nor time tells one content from another.
    let fill = |byte| {
        for file in &files {
            file.write_all_at(&vec![byte; BYTES], 0).and_then(|()| file.set_modified(std::time::UNIX_EPOCH)).expect("write");
            file.sync_all().expect("sync");
        }
    };
    let read_at_once = |byte| std::thread::scope(|scope| files.iter().for_each(|file| drop(scope.spawn(move || assert_holds(file, byte)))));
    let use_secondary = |lab: &Lab, byte| {
        let before = counted(&lab.hosts[secondary], READ, &[]);
        wait_for("reads from the secondary", HEAL, || {
            // After a change each file's copy is chosen anew.
            fill(byte);
            read_at_once(byte);
            (counted(&lab.hosts[secondary], READ, &[]) > before).then_some(())
        });
    };
    // The mount knows that it is the only one some seconds after the volume's start.
    wait_for("a single reader stays with the primary", HEAL, || {
        let before = counted(&lab.hosts[secondary], READ, &[]);
        fill(1);
        files.iter().for_each(|file| assert_holds(file, 1));
        (counted(&lab.hosts[secondary], READ, &[]) == before).then_some(())
    });
    use_secondary(&lab, 1);

    // The secondary misses a change, and wakes up without knowing that.
    lab.hosts[secondary].server().signal("STOP");
    read_at_once(1);
    fill(2);
    lab.hosts[secondary].server().signal("CONT");
    (0..3).for_each(|_| read_at_once(2));
    lab.whole();
    use_secondary(&lab, 3);
    lab.hosts[secondary].kill();
    read_at_once(3);
}

#[test]
fn one_of_several_mounts_reads_from_both_copies() {
    const FILES: usize = 40;
    // The kernel asks for such a file in one request.
    const SIZE: usize = 512 << 10;
    let lab = Lab::with_volume();
    let [writer, reader] = ["mnt", "mnt2"].map(|on| lab.hosts[2].mount("h1,h2", "rep", on));
    let served = || [0, 1].map(|host| counted(&lab.hosts[host], "brickraft_brick_read_bytes_total", &[]));
    let mut rounds = 0..;
    // A mount that has no lease yet reads from the primary.
    wait_for("each copy serves a quarter", HEAL, || {
        let (round, before) = (rounds.next()?, served());
        let name = |n| format!("{round}.{n}");
        (0..FILES).for_each(|n| fs::write(writer.join(name(n)), vec![n as u8; SIZE]).expect("write"));
        (0..FILES).for_each(|n| assert!(fs::read(reader.join(name(n))).expect("read") == vec![n as u8; SIZE]));
        std::iter::zip(served(), before).all(|(after, before)| after - before >= (FILES * SIZE / 4) as f64).then_some(())
    });
}

#[test]
fn mounts_that_poll_a_cached_file_send_no_requests_and_still_see_the_roots_new_owner() {
    let lab = Lab::with_volume();
    let mounts = ["mnt", "mnt2"].map(|on| lab.hosts[2].mount("h1,h2", "rep", on));
    fs::write(mounts[0].join("file"), "unchanged").expect("write");
    let primary = &lab.hosts[lab.primary()];
    let poll = || {
        mounts.iter().for_each(|mount| assert_eq!(fs::metadata(mount.join("file")).expect("stat").len(), 9));
        counted(primary, "brickraft_brick_operation_duration_seconds_count", &[("from", "mount")])
    };
    wait_for("polls ask no server", HEAL, || (poll() == [poll(), poll()][1]).then_some(()));
    primary.ok(&["volume", "set", "rep", "storage.owner-uid", "36"]);
    assert_eq!(mounts.map(|mount| fs::metadata(mount).expect("stat").uid()), [36; 2]);
}

#[test]
fn large_reads_are_spliced_and_never_old() {
    const SPLICED: &str = "brickraft_brick_spliced_bytes_total";
    let mut lab = Lab::with_volume();
    let primary = lab.primary();
    let path = lab.hosts[2].mount("h1,h2", "rep", "mnt").join("film");
    // Neighbouring pages differ, and the last one is not whole.
    let content = |version: usize| (0..BYTES - 5).map(|n| (n % 251 + (n >> 20) + version) as u8).collect::<Vec<_>>();
    fs::write(&path, content(0)).expect("write");
    let file = File::options().read(true).write(true).open(&path).expect("open");
    let holds = |wanted: &[u8]| {
        fadvise(&file, 0, None, Advice::DontNeed).expect("drop its pages");
        let mut found = vec![0; BYTES];
        let len = file.read_at(&mut found, 0).expect("read");
        assert!(found[..len] == *wanted, "{len} other bytes");
    };
    let spliced = |hosts: &[Host], version| {
        let (before, wanted) = (hosts.iter().map(|host| counted(host, SPLICED, &[])).sum::<f64>(), content(version));
        wait_for("reads are spliced", HEAL, || {
            holds(&wanted);
            (hosts.iter().filter_map(|host| figure(&page(host), SPLICED, &[])).sum::<f64>() >= before + BYTES as f64).then_some(())
        });
    };
    spliced(&lab.hosts[..2], 0);
    let other = File::options().write(true).open(lab.hosts[2].mount("h1,h2", "rep", "mnt2").join("film")).expect("open");
    for (version, writer) in [(1, &other), (2, &file)] {
        writer.write_all_at(&content(version), 0).expect("write over it");
        holds(&content(version));
        spliced(&lab.hosts[..2], version);
    }
    // The primary dies in the midst of reads.
    let wanted = content(2);
    std::thread::scope(|scope| {
        scope.spawn(|| (0..100).for_each(|_| holds(&wanted)));
        std::thread::sleep(Duration::from_millis(50));
        lab.hosts[primary].kill();
    });
    spliced(std::slice::from_ref(&lab.hosts[1 - primary]), 2);
}

#[test]
fn reads_beside_writes_are_current_and_share_one_thread() {
    const BLOCK: usize = 4096;
    const THREADS: usize = 16;
    let lab = Lab::with_volume();
    for (host, options) in [(0, "rw"), (2, "noio_uring")] {
        let path = lab.hosts[host].mount_with("h1,h2", "rep", "mnt", options).join(options);
        fs::write(&path, vec![0; 2 * THREADS * BLOCK]).expect("write");
        let file = &File::options().read(true).write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(&path).expect("open");
        // Each thread writes its two blocks in turns, and reads first the other one, then the one that it has just written.
        let work = move |thread: usize| {
            let (offset, mut block) = (|version: u8| ((2 * thread + usize::from(version % 2)) * BLOCK) as u64, [0; BLOCK]);
            for version in 0..40_u8 {
                file.write_all_at(&[version; BLOCK], offset(version)).expect("write");
                for expected in [version.saturating_sub(1), version] {
                    file.read_exact_at(&mut block, offset(expected)).expect("read");
                    assert!(block == [expected; BLOCK], "version {} instead of {expected}", block[0]);
                }
            }
        };
        wait_for("direct reads with at most one thread for each brick", HEAL, || {
            std::thread::scope(|scope| (0..THREADS).for_each(|thread| drop(scope.spawn(move || work(thread)))));
            let tasks = lab.hosts[host].others().into_iter().flat_map(|pid| fs::read_dir(format!("/proc/{pid}/task"))).flatten().flatten();
            let receivers = tasks.filter(|task| fs::read(task.path().join("comm")).is_ok_and(|name| name == b"direct-read\n"));
            (1..=2).contains(&receivers.count()).then_some(())
        });
    }
}

#[test]
fn locks_of_one_mount_cost_no_requests_and_bar_the_next_one_over_a_fail_over() {
    const ROUNDS: u32 = 300;
    let mut lab = Lab::with_volume();
    let primary = lab.primary();
    let mine = File::create(lab.hosts[2].mount("h1,h2", "rep", "mnt").join("file")).expect("create");
    let (inside, turns, over) = (AtomicBool::new(false), AtomicU64::new(0), AtomicBool::new(false));
    let turn = |file: &File| {
        flock(file, FlockOperation::LockExclusive).expect("lock");
        assert!(!inside.swap(true, Ordering::SeqCst), "both have the lock");
        std::thread::sleep(Duration::from_millis(1));
        inside.store(false, Ordering::SeqCst);
        flock(file, FlockOperation::Unlock).expect("unlock");
        turns.fetch_add(1, Ordering::SeqCst);
    };
    let asked = || counted(&lab.hosts[primary], "brickraft_brick_operation_duration_seconds_count", &[("from", "mount")]);
    wait_for("most locks ask no server", Duration::from_secs(60), || {
        let before = asked();
        (0..ROUNDS).for_each(|_| turn(&mine));
        (asked() - before < f64::from(ROUNDS) / 2.0).then_some(())
    });
    let other = File::open(lab.hosts[2].mount("h1,h2", "rep", "mnt2").join("file")).expect("open");
    for _ in 0..3 {
        (0..ROUNDS).for_each(|_| turn(&mine));
        flock(&other, FlockOperation::NonBlockingLockExclusive).expect("nobody has it");
        flock(&other, FlockOperation::Unlock).expect("unlock");
    }
    std::thread::scope(|scope| {
        let until = Instant::now() + Duration::from_secs(90);
        let (over, turn, mine) = (&over, &turn, &mine);
        scope.spawn(move || {
            while !over.load(Ordering::SeqCst) && Instant::now() < until {
                turn(mine);
            }
        });
        for round in 0..6 {
            // Long enough for the first to decide by itself again.
            let before = turns.load(Ordering::SeqCst);
            wait_for("the first goes on", Duration::from_secs(60), || (turns.load(Ordering::SeqCst) > before + 500).then_some(()));
            if round == 2 {
                lab.hosts[primary].kill();
            }
            turn(&other);
        }
        over.store(true, Ordering::SeqCst);
    });
}

#[test]
fn files_are_open_at_the_servers_for_as_long_as_they_are_open() {
    const FILES: usize = 200;
    let lab = Lab::with_volume();
    let mnt = lab.hosts[2].mount("h1", "rep", "mnt");
    let path = |n: usize| mnt.join(n.to_string());
    for n in 0..FILES {
        let mut file = File::options().append(true).create(true).open(path(n)).expect("create");
        (0..3).for_each(|_| file.write_all(n.to_string().as_bytes()).expect("append"));
    }
    assert_eq!(fs::read_dir(&mnt).expect("list").count(), FILES);
    for n in 0..FILES {
        let file = File::open(path(n)).expect("open");
        drop(File::open(path(n)).expect("open"));
        if n % 2 == 0 {
            fs::remove_file(path(n)).expect("unlink");
        }
        assert_eq!(std::io::read_to_string(file).expect("read"), n.to_string().repeat(3));
    }
    (1..FILES).step_by(2).for_each(|n| fs::remove_file(path(n)).expect("unlink"));
    File::open(&mnt).and_then(|dir| dir.sync_all()).expect("sync");
    // A new primary keeps all that is removed for a while.
    let orphans = lab.brick_dir(0).join(".brickraft/orphans");
    wait_for("their room is free", Duration::from_secs(90), || fs::read_dir(&orphans).expect("list").next().is_none().then_some(()));
}
