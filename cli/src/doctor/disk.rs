//! What the store's log and the bricks lie on, and how fast an fsync is there.

use brickraft_engine::mountinfo::{self, Mount};
use brickraft_management::survey::{Host, Survey, plain};
use rustix::fs::{Mode, OFlags};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Writes that are timed at most, each with an fsync.
const WRITES_MAX: usize = 20;
/// No more are begun after so long.
const MEASURE: Duration = Duration::from_millis(500);
/// As much as a small put takes in the log.
const WRITE_BYTES: usize = 4096;

/// A directory that must keep what it is given.
#[derive(Clone, Debug)]
pub(super) struct Place {
    /// `HOST:/DIR` and its volume; `None`: the server's data directory.
    pub(super) brick: Option<(String, String)>,
    pub(super) dir: PathBuf,
    /// `ext4`.
    pub(super) file_system: String,
    pub(super) mount: PathBuf,
    /// The disk keeps writes in a cache that a power cut empties; `None`: it does not tell.
    pub(super) volatile_cache: Option<bool>,
    /// The file system has the disk empty its cache at an fsync.
    pub(super) barriers: bool,
    /// Median and longest time of an fsync.
    pub(super) fsync: Result<(Duration, Duration), String>,
}

/// The places of this machine's server, or of one that is to be.
pub(super) fn look(survey: Option<&Survey>, server: Option<&Host>, data_dir: &Path) -> Vec<Place> {
    let Some(server) = server else {
        let there = data_dir.ancestors().find(|dir| dir.is_dir()).unwrap_or(Path::new("."));
        return vec![place(None, there, there)];
    };
    let mut places = vec![place(None, &server.data.path, &server.data.path)];
    let volumes = survey.into_iter().flat_map(|s| &s.volumes);
    for (volume, copy) in volumes.flat_map(|v| v.groups.iter().flat_map(|g| &g.copies).map(move |c| (&v.name, c))) {
        if let Some(brick) = server.bricks.iter().find(|b| b.id == copy.id && b.incarnation.is_some()) {
            // Beside the volume's files, not among them.
            places.push(place(Some((copy.name.clone(), volume.clone())), &brick.disk.path, &brick.disk.path.join(".brickraft")));
        }
    }
    places
}

fn place(brick: Option<(String, String)>, dir: &Path, measured_in: &Path) -> Place {
    let found = mount_id(dir).and_then(|id| mountinfo::read("self").ok()?.into_iter().find(|mount| mount.id == id));
    let barriers = found.as_ref().is_some_and(has_barriers);
    let Mount { kind: file_system, point: mount, source, .. } = found.unwrap_or_default();
    // Btrfs reports an anonymous device number for its files; the disk is the mount's source.
    let disk = std::fs::metadata(source).ok().filter(|found| found.file_type().is_block_device()).map(|found| found.rdev());
    let device = disk.or_else(|| Some(dir.metadata().ok()?.dev())).map(|dev| (rustix::fs::major(dev), rustix::fs::minor(dev)));
    let fsync = fsync(measured_in).map_err(|e| plain(&e.to_string()));
    Place { brick, dir: dir.to_owned(), file_system, mount, barriers, volatile_cache: device.and_then(volatile_cache), fsync }
}

/// The id of the mount that contains `dir`. Unlike a device number or a path prefix, it is right for subvolumes and symbolic links.
fn mount_id(dir: &Path) -> Option<i32> {
    let opened = rustix::fs::open(dir, OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
    let info = std::fs::read_to_string(format!("/proc/self/fdinfo/{}", opened.as_raw_fd())).ok()?;
    info.lines().find_map(|line| line.strip_prefix("mnt_id:")?.trim().parse().ok())
}

fn has_barriers(mount: &Mount) -> bool {
    !mount.super_options.contains("nobarrier") && !mount.super_options.contains("barrier=0")
}

/// Whether the disk has a cache that must be emptied. A partition has its disk's.
fn volatile_cache((major, minor): (u32, u32)) -> Option<bool> {
    let device = std::fs::canonicalize(format!("/sys/dev/block/{major}:{minor}")).ok()?;
    let cache = [device.as_path(), device.parent()?].into_iter().find_map(|d| std::fs::read_to_string(d.join("queue/write_cache")).ok())?;
    Some(cache.trim() == "write back")
}

/// A file without a name: nothing is left of it, however this ends.
fn nameless(dir: &Path) -> io::Result<File> {
    let path = dir.join(format!(".fsync-{}", std::process::id()));
    let file = OpenOptions::new().write(true).create_new(true).open(&path)?;
    std::fs::remove_file(&path)?;
    Ok(file)
}

fn fsync(dir: &Path) -> io::Result<(Duration, Duration)> {
    let (mut file, began, mut times) = (nameless(dir)?, Instant::now(), Vec::new());
    while times.len() < WRITES_MAX && (times.is_empty() || began.elapsed() < MEASURE) {
        let write = Instant::now();
        file.write_all(&[0x5a; WRITE_BYTES])?;
        file.sync_all()?;
        times.push(write.elapsed());
    }
    times.sort();
    Ok((times[times.len() / 2], times[times.len() - 1]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_fsync_is_timed_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let (median, longest) = fsync(dir.path()).expect("measured");
        assert!(median > Duration::ZERO && median <= longest);
        assert_eq!(dir.path().read_dir().expect("read").count(), 0);
        assert!(fsync(&dir.path().join("missing")).is_err());
    }

    #[test]
    fn barriers_are_read_from_the_table_of_mounts() {
        let line = |options: &str| format!("6 28 8:1 / /data rw,relatime shared:1 - ext4 /dev/sda1 {options}");
        let read = |options: &str| mountinfo::parse(line(options).as_bytes()).first().map(has_barriers);
        assert_eq!([read("rw"), read("rw,barrier=0"), read("rw,nobarrier,discard")], [Some(true), Some(false), Some(false)]);
    }
}
