//! Snapshots under a database, on full or damaged disks, and at their limits.

mod damage;
mod full_disk;
mod limits;
mod postgres;

use crate::lab::{Host, Lab};
use crate::support::repeated;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

pub use full_disk::use_small_disk;

const MIB: usize = 1 << 20;

/// Makes a cluster of h1 and h2, with the volume `rep`. With several groups, files are striped beyond 4 MiB.
fn start_volume(lab: &mut Lab, groups: usize, copies: usize) {
    start_volume_with(lab, groups, copies, &[]);
}

fn start_volume_with(lab: &mut Lab, groups: usize, copies: usize, flags: &[&str]) {
    lab.hosts[..2].iter_mut().for_each(Host::start);
    let host = &lab.hosts[0];
    host.ok(&["peer", "probe", "h2"]);
    let bricks: Vec<_> = (0..groups * copies).map(|n| lab.hosts[n % 2].brick_name(&format!("g{}", n / copies))).collect();
    let replica = if copies == 2 { &["replica", "2"][..] } else { &[] };
    host.ok(&[&["volume", "create", "rep"], replica, &Vec::from_iter(bricks.iter().map(String::as_str)), flags].concat());
    host.ok(&["volume", "set", "rep", "features.shard-block-size", "4MB"]);
    host.ok(&["volume", "start", "rep"]);
    host.wait_in_sync("rep");
}

#[track_caller]
fn create(host: &Host, name: &str, scope: &str) {
    host.ok(&["volume", "snapshot", "create", name, scope, "no-timestamp"]);
}

#[track_caller]
fn delete(host: &Host, name: &str) {
    host.ok(&["volume", "snapshot", "delete", name]);
}

/// Its period is a prime, so misplaced blocks differ.
fn content(version: usize, len: usize) -> Vec<u8> {
    repeated(format!("{version:-<61}").as_bytes(), len)
}

fn write_durably(path: &Path, offset: usize, data: &[u8]) -> io::Result<()> {
    let file = File::options().write(true).create(true).truncate(false).open(path)?;
    file.write_all_at(data, offset as u64).and_then(|()| file.sync_all())
}

#[track_caller]
fn assert_content(path: &Path, expected: &[u8]) {
    let found = std::fs::read(path).unwrap_or_else(|e| panic!("read {}: {e}", path.display()));
    let equal = || found.iter().zip(expected).take_while(|(a, b)| a == b).count();
    assert!(found == expected, "{} has {} bytes, and differs from byte {}", path.display(), found.len(), equal());
}
