//! Keeps the file systems of writable branches busy until the union's process has closed them.
//!
//! A union works through private mounts of its branches, which do not stop umount(2) of the original mount. Without a pin, unmounting the
//! union and then a branch's disk would both succeed while the process is still writing to that disk.

use brickraft_fs::union::Union;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, makedev};
use std::collections::HashMap;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Mutex;

/// An open directory for each writable local branch, by its path.
#[derive(Debug, Default)]
pub(super) struct Pins(Mutex<HashMap<String, OwnedFd>>);

impl Pins {
    /// Follows the union's current branches. `own` is the union's device once it is mounted: it may cover a branch's path, and must not be
    /// pinned itself.
    pub(super) fn update(&self, union: &Union, own: Option<u64>) {
        let pin = |path: &str| {
            let dir = rustix::fs::open(path, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty()).ok()?;
            let stat = rustix::fs::statx(&dir, "", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
            (Some(makedev(stat.stx_dev_major, stat.stx_dev_minor)) != own).then_some(dir)
        };
        let mut pins = self.0.lock().expect("no panic holds it");
        let mut before = std::mem::take(&mut *pins);
        let writable = union.branches().into_iter().filter(|b| b.perm.writable() && b.label.starts_with('/'));
        pins.extend(writable.filter_map(|b| before.remove(&b.label).or_else(|| pin(&b.label)).map(|dir| (b.label, dir))));
    }

    pub(super) fn descriptors(&self) -> Vec<RawFd> {
        self.0.lock().expect("no panic holds it").values().map(AsRawFd::as_raw_fd).collect()
    }

    pub(super) fn release(&self) {
        self.0.lock().expect("no panic holds it").clear();
    }
}
