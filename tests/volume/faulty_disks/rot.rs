//! Flips bits in data and in checksums. Each file rots on one of the two hosts only, so it always has a good copy.

use super::cluster::{BOTH, Cluster, drop_cache};
use crate::lab::HEAL;
use crate::support::{command, output, text, wait_for};
use brickraft_fs::store::{PlainBrick, XATTR_CHECKSUMS, XATTR_GFID};
use rand::RngExt;
use rand::seq::{IndexedRandom, IteratorRandom, SliceRandom};
use rustix::fs::{XattrFlags, getxattr, setxattr};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

const SECTOR_BYTES: u64 = 512;
/// Bits that flip on each disk at one time.
const FLIPS_MAX: usize = 6;

/// Damages files on these hosts, whether they are in use or not. Their other copies must stay in sync.
pub fn flip_bits(cluster: &mut Cluster, hosts: &[usize]) {
    let flipped: usize = hosts.iter().map(|&host| flip_on(cluster, host, false)).sum();
    eprintln!("  flipped {flipped} bits");
}

/// Damages files on both hosts, where no crash can excuse that. All files must be idle.
pub fn flip_bits_in_closed_regions(cluster: &mut Cluster) {
    let flip = || Some(BOTH.iter().map(|&host| flip_on(cluster, host, true)).sum::<usize>()).filter(|flipped| *flipped > 0);
    eprintln!("  flipped {} bits in closed regions", wait_for("a closed region to damage", HEAL, flip));
}

/// Finds and repairs the damage that no reader has met.
pub fn scrub(cluster: &Cluster) {
    BOTH.into_iter().for_each(|host| cluster.drop_caches(host));
    // Its exit status reports the damage. The checks decide whether that was repaired.
    cluster.client().output(&["volume", "scrub", "rep", "--wait"]);
    // Until the status is current.
    std::thread::sleep(Duration::from_secs(2));
    wait_for("the repairs end", HEAL, || (!text(&cluster.client().output(&["status"]).stdout).contains("changed on")).then_some(()));
    cluster.wait_in_sync();
    // A power cut may follow, which must not undo the repairs.
    for host in BOTH {
        rustix::fs::syncfs(File::open(cluster.disk(host)).expect("open")).expect("sync");
    }
}

fn flip_on(cluster: &mut Cluster, host: usize, only_closed: bool) -> usize {
    let (disk, all) = (cluster.disk(host), cluster.objects(host));
    let mut own: Vec<_> = all.iter().filter(|path| path.bytes().last().is_some_and(|digit| usize::from(digit) % 2 == host)).collect();
    own.shuffle(&mut cluster.rng);
    let mut flip = |object: &String| {
        let ((brick, _), (_, gfid)) = (object.split_once("/.brickraft/")?, object.rsplit_once('/')?);
        let is_proven = || {
            let file = File::open(disk.join(all.iter().find(|path| path.contains("/index/") && path.ends_with(gfid))?)).ok()?;
            PlainBrick::look(&disk.join(brick)).ok()?.is_damaged(&file).ok()
        };
        let path = disk.join(object);
        match cluster.rng.random_range(0..4) {
            _ if only_closed && is_proven()? => None,
            0 if !only_closed && object.contains("/index/") => flip_in_header(cluster, &path),
            _ => flip_bit(cluster, host, &path, || !only_closed || is_proven() == Some(true)),
        }
    };
    let count = super::variable("FLIPS").map_or(FLIPS_MAX, |count| count.parse().expect("BRICKRAFT_TESTER_FLIPS is a number"));
    own.into_iter().filter(|object| flip(object).is_some()).take(count).inspect(|object| eprintln!("    h{} {object}", host + 1)).count()
}

/// On the device, the file system's own checksum would notice it.
fn flip_in_header(cluster: &mut Cluster, path: &Path) -> Option<()> {
    let mut header = [0_u8; 256];
    // A short header is in the seal's record.
    let (name, range) = getxattr(path, XATTR_CHECKSUMS, &mut header).map_or((XATTR_GFID, 41..48), |len| (XATTR_CHECKSUMS, 0..len));
    let len = getxattr(path, name, &mut header).ok().filter(|len| *len >= range.end)?;
    header[cluster.rng.random_range(range)] ^= 1 << cluster.rng.random_range(0..8);
    setxattr(path, name, &header[..len], XattrFlags::REPLACE).ok()
}

/// A file's extents, in sectors: the first and the last in the file, and the first on the device.
fn extents(path: &Path) -> Vec<[u64; 3]> {
    let map = text(&output(command(["xfs_io", "-r", "-c", "fiemap"]).arg(path)).stdout);
    // A line is `0: [0..7]: 96..103`, or `1: [8..15]: hole`.
    let numbers = |line: &str| line.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok()).collect::<Vec<u64>>();
    map.lines().skip(1).filter_map(|line| numbers(line).get(1..4)?.try_into().ok()).collect()
}

/// `None`: the file is unchanged.
fn flip_bit(cluster: &mut Cluster, host: usize, path: &Path, counts: impl Fn() -> bool) -> Option<()> {
    let [first, last, physical] = *extents(path).choose(&mut cluster.rng)?;
    let sector = (first..=last.min(path.metadata().ok()?.len() / SECTOR_BYTES)).choose(&mut cluster.rng)?;
    let read = || {
        let mut bytes = [0; SECTOR_BYTES as usize];
        drop_cache(path);
        File::open(path).and_then(|file| file.read_at(&mut bytes, sector * SECTOR_BYTES)).ok().map(|_| bytes)
    };
    let good = read()?;
    let (mut bad, offset) = (good, (physical + sector - first) * SECTOR_BYTES);
    bad[(0..good.len()).filter(|&at| good[at] != 0).choose(&mut cluster.rng)?] ^= 1 << cluster.rng.random_range(0..8);
    cluster.devices[host].replace(offset, &good, &bad);
    if read() == Some(bad) && counts() {
        return Some(());
    }
    // If the page is pinned in the cache, the damage would show in a later round, when a power cut may excuse it.
    cluster.devices[host].replace(offset, &bad, &good);
    drop_cache(path);
    None
}
