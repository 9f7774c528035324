//! Large writes that bypass the bricks' page caches.

use crate::cluster::Cluster;
use crate::support::{command, run};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;

const MIB: usize = 1 << 20;

/// The content of the MiB with this number.
fn block(number: usize) -> Vec<u8> {
    (number as u64).to_le_bytes().repeat(MIB / 8)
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
        assert_eq!(run(command(["fincore", "--bytes", "--noheadings", "--output=RES"]).arg(copy)).trim(), "0", "{copy:?} is cached");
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
