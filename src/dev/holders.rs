//! Who keeps a mount from going away.

use brickraft_engine::mountinfo;
use std::fs;
use std::path::{Path, PathBuf};

/// How many are named.
const NAMED_MAX: usize = 5;

/// A mount, as it is found again in /proc by other processes.
pub(super) struct Held {
    dir: PathBuf,
    /// The device number of its file system.
    device: Option<u64>,
}

/// The device of what is mounted on `dir`, `None` where nothing is.
pub(super) fn mounted(dir: &Path) -> Option<u64> {
    mountinfo::read("self").ok()?.iter().rfind(|mount| mount.point == dir).map(|mount| mount.device)
}

impl Held {
    /// To be asked while it is still mounted.
    pub(super) fn new(dir: &Path) -> Self {
        Self { dir: dir.to_owned(), device: mounted(dir) }
    }

    /// `PID (NAME)` of processes that work in it, or whose own mount namespace has it.
    pub(super) fn holders(&self) -> Vec<String> {
        let own = fs::read_link("/proc/self/ns/mnt").ok();
        let me = std::process::id().to_string();
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten().filter_map(|e| e.file_name().into_string().ok());
        let others = processes.filter(|pid| pid.parse::<u32>().is_ok() && *pid != me);
        let held = others.filter(|pid| {
            let dir = Path::new("/proc").join(pid);
            if fs::read_link(dir.join("ns/mnt")).ok() != own {
                return mountinfo::read(pid).is_ok_and(|all| all.iter().any(|mount| Some(mount.device) == self.device));
            }
            let files = fs::read_dir(dir.join("fd")).into_iter().flatten().flatten().map(|e| e.path());
            let mut links = ["cwd", "root", "exe"].map(|name| dir.join(name)).into_iter().chain(files);
            links.any(|link| fs::read_link(link).is_ok_and(|to| to.starts_with(&self.dir)))
        });
        let name = |pid: &String| fs::read_to_string(Path::new("/proc").join(pid).join("comm")).unwrap_or_default().trim().to_owned();
        held.take(NAMED_MAX).map(|pid| format!("{pid} ({})", name(&pid))).collect()
    }
}
