//! Flips bits on the devices, in files that have a signature on both copies.

use super::cluster::{BOTH, Cluster, drop_cache};
use super::model::has_file_data;
use crate::lab::HEAL;
use crate::support::{command, output, text, wait_for};
use rand::Rng;
use rand::seq::{IndexedRandom, SliceRandom};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;

const SECTOR_BYTES: u64 = 512;
/// Files that rot on each disk in one round.
const FILES_MAX: usize = 4;

/// Damages some files on one disk, and others on the other. All files must be synced and idle.
pub fn flip_bits(cluster: &mut Cluster) {
    let disks = BOTH.map(|host| cluster.disk(host));
    let is_signed = |path| rustix::fs::getxattr(path, brickraft_fs::store::XATTR_SUM, &mut [0; 256]).is_ok();
    wait_for("a signed file to damage", HEAL, || {
        let mut objects = cluster.objects(0);
        objects.retain(|object| disks.iter().all(|disk| is_signed(disk.join(object))));
        objects.shuffle(&mut cluster.rng);
        let victims = objects.iter().zip(BOTH.into_iter().cycle());
        let flipped = victims.filter_map(|(object, host)| flip_bit(cluster, host, &disks[host].join(object))).take(2 * FILES_MAX).count();
        (flipped > 0).then(|| eprintln!("  flipped {flipped} bits"))
    });
}

/// A file's extents, in sectors: the first and the last in the file, and the first on the device.
fn extents(path: &Path) -> Vec<[u64; 3]> {
    let map = text(&output(command(["xfs_io", "-r", "-c", "fiemap"]).arg(path)).stdout);
    // A line is `0: [0..7]: 96..103`, or `1: [8..15]: hole`.
    let numbers = |line: &str| line.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok()).collect::<Vec<u64>>();
    map.lines().skip(1).filter_map(|line| numbers(line).get(1..4)?.try_into().ok()).collect()
}

/// `None`: the file is unchanged.
fn flip_bit(cluster: &mut Cluster, host: usize, path: &Path) -> Option<()> {
    let [first, last, physical] = *extents(path).choose(&mut cluster.rng)?;
    let sector = cluster.rng.random_range(first..=last);
    let read = || {
        let mut bytes = [0; SECTOR_BYTES as usize];
        drop_cache(path);
        File::open(path).and_then(|file| file.read_exact_at(&mut bytes, sector * SECTOR_BYTES)).ok().map(|()| bytes)
    };
    let good = read().filter(|bytes| has_file_data(bytes))?;
    let (mut bad, offset) = (good, (physical + sector - first) * SECTOR_BYTES);
    bad[cluster.rng.random_range(0..good.len())] ^= 1 << cluster.rng.random_range(0..8);
    cluster.devices[host].replace(offset, &good, &bad);
    if read() == Some(bad) {
        return Some(());
    }
    // The page is pinned in the cache. The damage would show later, when the file may have no signature.
    cluster.devices[host].replace(offset, &bad, &good);
    None
}
