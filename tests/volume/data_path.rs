//! What a brick does concurrently: overwrites of one file, and the encryption of direct reads.

use crate::access::credential;
use crate::lab::{HEAL, Lab};
use crate::support::wait_for;
use rustix::fs::{Advice, OFlags, fadvise};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

/// No multiple of a block, so neighbours share one.
const RECORD: usize = 70_001;
const RECORDS: usize = 48;
const WRITERS: usize = 6;

#[test]
fn concurrent_overwrites_leave_equal_and_verified_copies_across_a_failover() {
    let mut lab = Lab::with_volume();
    let path = lab.hosts[2].mount("h3,h1,h2", "rep", "mnt").join("image");
    fs::write(&path, vec![0; RECORD * RECORDS]).expect("write");
    let file = &File::options().read(true).write(true).custom_flags(OFlags::DIRECT.bits().cast_signed()).open(&path).expect("open");
    let (is_over, passes) = (&AtomicBool::new(false), &AtomicUsize::new(0));
    // Returns the byte that it wrote last.
    let overwrite = move |writer: usize| {
        let pass = |byte: &u8| {
            for record in (writer..RECORDS).step_by(WRITERS) {
                file.write_all_at(&vec![*byte; RECORD], (record * RECORD) as u64).expect("overwrite");
            }
            passes.fetch_add(1, Relaxed);
            is_over.load(Relaxed)
        };
        (1..=u8::MAX).cycle().skip(40 * writer).find(pass).expect("a cycle has no end")
    };
    let await_passes = || {
        let goal = passes.load(Relaxed) + 3 * WRITERS;
        wait_for("the writers go on", HEAL, || (passes.load(Relaxed) >= goal).then_some(()));
    };
    let last: Vec<u8> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS).map(|writer| scope.spawn(move || overwrite(writer))).collect();
        // The writers must end even if a step fails.
        let failover = scope.spawn(|| {
            await_passes();
            let primary = lab.primary();
            lab.hosts[primary].kill();
            await_passes();
            lab.hosts[primary].start();
            await_passes();
        });
        let failover = failover.join();
        is_over.store(true, Relaxed);
        failover.expect("the failover");
        writers.into_iter().map(|writer| writer.join().expect("a writer")).collect()
    });
    file.sync_all().expect("sync");
    let expected: Vec<u8> = (0..RECORDS).flat_map(|record| vec![last[record % WRITERS]; RECORD]).collect();
    lab.bricks_become_equal();
    // Each copy is read alone, so that the other one cannot hide a wrong checksum.
    for host in 0..2 {
        lab.hosts[host].kill();
        assert!(fs::read(&path).expect("read") == expected, "without host {host}");
        fadvise(file, 0, None, Advice::DontNeed).expect("drop its pages");
        lab.hosts[host].start();
        lab.whole();
    }
}

/// The context switches of a process's threads that encrypt direct reads.
fn switches_of_tls_threads(pid: u32) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("list the threads").flatten();
    let statuses =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("status")).ok()).filter(|text| text.starts_with("Name:\ttls\n"));
    statuses.filter_map(|text| text.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:\t")?.parse::<u64>().ok())).sum()
}

#[test]
fn encrypted_direct_reads_are_right_and_leave_the_bricks_thread() {
    let mut lab = Lab::with_cluster();
    lab.hosts[0].ok(&["cluster", "secure"]);
    lab.start_volume();
    let option = format!("credential={}", credential(&lab.hosts[0], "reader", &[]));
    let path = lab.hosts[2].mount_with("h3,h1,h2", "rep", "mnt", &option).join("film");
    let content: Vec<u8> = (0..6u32 << 20).map(|at| (at % 251) as u8).collect();
    fs::write(&path, &content).expect("write");
    let file = File::open(&path).expect("open");
    file.sync_all().expect("sync");
    let read = || {
        fadvise(&file, 0, None, Advice::DontNeed).expect("drop its pages");
        assert!(fs::read(&path).expect("read") == content);
    };
    let servers = [0, 1].map(|host| lab.hosts[host].server().pid());
    let has_one_core = std::thread::available_parallelism().is_ok_and(|cores| cores.get() == 1);
    wait_for("the TLS threads send the data", HEAL, || {
        read();
        (has_one_core || servers.map(switches_of_tls_threads).iter().sum::<u64>() > 50).then_some(())
    });
    let primary = lab.primary();
    lab.hosts[primary].kill();
    read();
}
