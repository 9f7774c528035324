//! Finds the mount that a path is in, without a request to it: that would wait for the servers, and change the counters.

use anyhow::{Context, Result, ensure};
use brickraft_fs::fuse::{Mount, Mounted, UnionMount, mounts};
use rustix::io::Errno;
use std::io;
use std::path::{Component, Path, PathBuf};

/// As in the kernel.
const SYMLINKS_MAX: u32 = 40;

/// A union can have the same type, but its source names no server.
pub(super) fn is_volume(mounted: &Mounted) -> bool {
    mounted.kind == Mount::TYPE && mounted.source.contains(':')
}

pub(super) fn volume_at(path: &Path) -> Result<Mounted> {
    let (mounts, name) = (mounts()?, path.display());
    let real = resolve(&mounts, path, &mut 0).with_context(|| format!("look up {name}"))?;
    let mounted = containing(&mounts, &real).with_context(|| format!("{name} is not in a mounted volume"))?;
    let is_union = !is_volume(mounted) && (mounted.kind == UnionMount::TYPE || mounted.kind.ends_with("brickraft"));
    ensure!(!is_union, "{name} is in a union: statistics of unions are not supported yet; see `brickraft union metrics`");
    ensure!(
        is_volume(mounted),
        "{name} is not in a mounted volume: its file system has the type {}; `findmnt -t {}` lists the volumes",
        mounted.kind,
        Mount::TYPE
    );
    Ok(mounted.clone())
}

fn containing<'a>(mounts: &'a [Mounted], path: &Path) -> Option<&'a Mounted> {
    mounts.iter().filter(|mounted| path.starts_with(&mounted.point)).max_by_key(|mounted| mounted.point.as_os_str().len())
}

/// As [`Path::canonicalize`], but takes the names inside a volume as they are.
fn resolve(mounts: &[Mounted], path: &Path, symlinks: &mut u32) -> io::Result<PathBuf> {
    let mut real = PathBuf::new();
    for component in std::path::absolute(path)?.components() {
        match component {
            Component::ParentDir => _ = real.pop(),
            name => real.push(name),
        }
        if !containing(mounts, &real).is_some_and(is_volume) && real.symlink_metadata()?.is_symlink() {
            *symlinks += 1;
            if *symlinks > SYMLINKS_MAX {
                return Err(Errno::LOOP.into());
            }
            real = resolve(mounts, &real.with_file_name(real.read_link()?), symlinks)?;
        }
    }
    Ok(real)
}
