//! Small files and directories that must be private, or survive a crash.

use anyhow::{Context, Result};
use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

/// The end of a name under which something was put aside.
pub const LEFT: &str = ".left";

/// Makes a directory, and those above it, that nobody else may look into, as etcd does: users' keys lie there, and secrets among them.
pub fn make_private(dir: &Path) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)
}

/// Writes a file in the place of the one that is there, durably. `mode`: who may read it, as far as the process's umask allows.
///
/// # Errors
/// The file system's own.
pub fn replace_file(path: &Path, content: &[u8], mode: u32) -> Result<()> {
    let dir = path.parent().context("a file in a directory")?;
    let temporary = path.with_extension("json.tmp");
    let file = File::options().write(true).create(true).truncate(true).mode(mode).open(&temporary);
    file.and_then(|mut file| file.write_all(content).and_then(|()| file.sync_all()))
        .with_context(|| format!("write {}", temporary.display()))?;
    std::fs::rename(&temporary, path).with_context(|| format!("rename {} into place", temporary.display()))?;
    File::open(dir).and_then(|dir| dir.sync_all()).with_context(|| format!("sync {}", dir.display()))
}

/// The first of `PATH.ENDING`, `PATH.ENDING-2`, ... that is not there.
pub fn free_name(path: &Path, ending: &str) -> PathBuf {
    let name = |n: u32| {
        let mut name = path.as_os_str().to_owned();
        name.push(if n == 1 { ending.to_owned() } else { format!("{ending}-{n}") });
        PathBuf::from(name)
    };
    (1..).map(name).find(|p| p.symlink_metadata().is_err_and(|e| e.kind() == ErrorKind::NotFound)).unwrap_or_else(|| name(u32::MAX))
}

/// Puts a directory aside, under a name beside its own.
///
/// # Errors
/// The file system's own.
pub fn put_aside(dir: &Path) -> Result<PathBuf> {
    let aside = free_name(dir, LEFT);
    std::fs::rename(dir, &aside).with_context(|| format!("rename {} to {}", dir.display(), aside.display()))?;
    Ok(aside)
}

/// Reads a JSON file, if it exists. `if_damaged` follows its path in the error.
pub fn read_json<T: DeserializeOwned>(path: &Path, if_damaged: &str) -> Result<Option<T>> {
    match std::fs::read(path) {
        Err(e) if e.kind() == ErrorKind::NotFound => Ok(None),
        Err(e) => Err(e).with_context(|| format!("read {}", path.display())),
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).with_context(|| format!("{} {if_damaged}", path.display())),
    }
}
