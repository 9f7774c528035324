//! A mount's resident memory stays within the bounds of docs/mounts.md.

use crate::lab::Host;
use crate::stripes;
use crate::support::{BRICKRAFT, run};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::thread;
use std::time::Duration;

const STREAMS: usize = 64;
const FILE_MIB: usize = 12;
const GROUPS: usize = 3;

const BASE_MIB: usize = 32;
const WRITTEN_MIB_PER_GROUP: usize = 32;
const READ_AHEAD_MIB: usize = 64;
/// Reads that the kernel has in flight besides those that processes wait for.
const BACKGROUND_READS: usize = 64;

/// A field of /proc/PID/status in MiB, summed over `pids`.
fn resident_mib(pids: &[u32], field: &str) -> usize {
    let kib = |pid: &u32| -> Option<usize> {
        let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.lines().find_map(|line| line.strip_prefix(field))?.split_whitespace().next()?.parse().ok()
    };
    pids.iter().filter_map(kib).reduce(|a, b| a + b).expect("the mount's process") >> 10
}

/// Runs all streams at once, and checks the peak memory of the mount on `host`.
#[track_caller]
fn assert_bounded(host: &Host, heap_mib_max: usize, stream: impl Fn(usize) + Sync) {
    let (pids, stream, mut heap) = (host.others(), &stream, 0);
    thread::scope(|scope| {
        let streams: Vec<_> = (0..STREAMS).map(|number| scope.spawn(move || stream(number))).collect();
        while !streams.iter().all(thread::ScopedJoinHandle::is_finished) {
            thread::sleep(Duration::from_millis(20));
            heap = heap.max(resident_mib(&pids, "RssAnon:"));
        }
    });
    let (rings, cpus) = (resident_mib(&pids, "RssShmem:"), thread::available_parallelism().expect("count the CPUs").get());
    println!("heap: {heap} of {heap_mib_max} MiB; ring buffers: {rings} MiB");
    assert!((1..=heap_mib_max).contains(&heap));
    assert!(rings <= cpus * (STREAMS + BACKGROUND_READS));
}

#[test]
fn the_bounds_hold_when_idle_and_while_64_files_stream() {
    let lab = stripes::start_volume();
    // The bounds do not cover the freed memory that malloc keeps in further arenas.
    let [writer, reader] = [&lab.hosts[0], &lab.hosts[2]].map(|host| {
        let dir = host.dir.join("mnt");
        run(host.command([BRICKRAFT, "mount", "-o", &host.log_option("mnt"), "h1,h2,h3:rep"]).arg(&dir).env("MALLOC_ARENA_MAX", "1"));
        host.path(dir)
    });
    // The FUSE rings map hundreds of 1 MiB buffers, which must not be resident until they are used.
    fs::write(writer.join("small"), "content").expect("write");
    let idle = ["RssAnon:", "RssShmem:"].map(|field| resident_mib(&lab.hosts[0].others(), field));
    assert!(idle.iter().sum::<usize>() <= BASE_MIB, "an idle mount takes {idle:?} MiB");
    let block = |file: usize, number: usize| [file as u8, number as u8].repeat(1 << 19);
    assert_bounded(&lab.hosts[0], BASE_MIB + GROUPS * WRITTEN_MIB_PER_GROUP, |stream| {
        let mut file = File::create(writer.join(stream.to_string())).expect("create");
        (0..FILE_MIB).for_each(|number| file.write_all(&block(stream, number)).expect("write"));
        file.sync_all().expect("fsync");
    });
    assert_bounded(&lab.hosts[2], BASE_MIB + READ_AHEAD_MIB + STREAMS, |stream| {
        let (mut file, mut read) = (File::open(reader.join(stream.to_string())).expect("open"), vec![0; 1 << 20]);
        for number in 0..FILE_MIB {
            file.read_exact(&mut read).expect("read");
            assert!(read == block(stream, number), "MiB {number} of file {stream} differs");
        }
    });
}
