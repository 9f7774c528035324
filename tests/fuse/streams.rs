//! Large writes and reads that do not fill the bricks' page caches.

use crate::cluster::Cluster;
use crate::support::{command, run, wait_for};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

const MIB: usize = 1 << 20;

/// The content of the MiB with this number.
fn block(number: usize) -> Vec<u8> {
    (number as u64).to_le_bytes().repeat(MIB / 8)
}

fn cached_bytes(file: &Path) -> usize {
    run(command(["fincore", "--bytes", "--noheadings", "--output=RES"]).arg(file)).trim().parse().expect("a number")
}

#[test]
fn a_brick_caches_a_large_file_from_its_second_read_on() {
    const MIBS: usize = 160;
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let (mount, copy) = (cluster.mount("v", "a", "rw"), cluster.disk(0).join("v/film"));
    let mut file = File::create_new(mount.dir.join("film")).expect("create");
    (0..MIBS).for_each(|number| file.write_all(&block(number)).expect("write"));
    file.sync_all().expect("fsync");
    let evict = |file: &File| fadvise(file, 0, None, Advice::DontNeed).expect("drop its pages");
    let cached_after_read = || {
        evict(&file);
        let mut read = vec![0; MIB];
        for number in 0..MIBS {
            file.read_exact_at(&mut read, (number * MIB) as u64).expect("read");
            assert!(read == block(number), "MiB {number} differs");
        }
        cached_bytes(&copy) / MIB
    };
    // On a busy machine a direct read may time out. The mount then uses ordinary reads for 10 s, and those are always cached.
    wait_for("a first read that is not cached, and a second that is", Duration::from_secs(120), || {
        file.set_modified(SystemTime::now()).and_then(|()| file.sync_all()).expect("change the file");
        evict(&File::open(&copy).expect("open"));
        (cached_after_read() < MIBS * 2 / 3 && cached_after_read() > MIBS * 9 / 10).then_some(())
    });
}

#[test]
fn direct_appends_mix_with_cached_writes_and_survive_a_power_cut_of_all_bricks() {
    let mut cluster = Cluster::start_on(["xfs", "ext4", "xfs"]);
    cluster.create("v", 3, &[0, 1, 2]);
    let copies = [0, 1, 2].map(|n| cluster.disk(n).join("v/film"));
    // Without write-behind, a write reaches the bricks in one piece however busy the machine is.
    let [unbuffered, other] = [("a", "dirsync"), ("b", "rw")].map(|(on, options)| cluster.mount("v", on, options));
    let mut expected = [vec![0; 32 * MIB], block(32)].concat();
    File::create(unbuffered.dir.join("film")).and_then(|file| file.write_all_at(&block(32), 32 * MIB as u64)).expect("write");
    for copy in &copies {
        assert_eq!(cached_bytes(copy), 0, "{copy:?}");
    }

    let file = File::options().write(true).open(other.dir.join("film")).expect("open");
    let mut write = |offset: usize, data: &[u8]| {
        file.write_all_at(data, offset as u64).expect("write");
        expected.resize(expected.len().max(offset + data.len()), 0);
        expected[offset..][..data.len()].copy_from_slice(data);
    };
    for number in 33..64_usize {
        write(number * MIB, &block(number));
        if number.is_multiple_of(8) {
            write((number + 1) * MIB - 3, b"across the end");
            write((number - 1) * MIB, &block(0));
        }
    }
    file.sync_all().expect("fsync");
    assert!(fs::read(unbuffered.dir.join("film")).expect("read") == expected);
    cluster.cut_power(&[0, 1, 2]);
    copies.iter().for_each(|copy| assert!(fs::read(copy).expect("read") == expected, "{copy:?} differs"));
}

#[test]
fn a_stream_that_fills_the_disk_gets_enospc_and_keeps_what_was_written() {
    let cluster = Cluster::start_on(["ext4", "xfs", "xfs"]);
    for (n, name) in ["on-ext4", "on-xfs"].into_iter().enumerate() {
        cluster.create(name, 1, &[n]);
        let free = rustix::fs::statvfs(cluster.disk(n)).map(|disk| disk.f_bavail * disk.f_frsize).expect("statvfs");
        run(command(["fallocate", "--length", &(free - 12 * MIB as u64).to_string()]).arg(cluster.disk(n).join("ballast")));
        let mount = cluster.mount(name, name, "dirsync");
        let mut file = File::create(mount.dir.join("film")).expect("create");
        file.write_all_at(b"x", 32 * MIB as u64 - 1).expect("write");
        file = File::options().append(true).open(mount.dir.join("film")).expect("open");
        let (full, error) = (32..200).find_map(|number| Some((number, file.write_all(&block(number)).err()?))).expect("the disk fills");
        assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
        file.sync_all().expect("fsync");
        let stored = fs::read(cluster.disk(n).join(name).join("film")).expect("read");
        let sent = (32..=full).map(block).collect::<Vec<_>>().concat();
        assert!(full > 36 && stored.len() >= full * MIB && sent.starts_with(&stored[32 * MIB..]), "{full} MiB, {} bytes", stored.len());
    }
}
