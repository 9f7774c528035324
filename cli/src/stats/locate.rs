//! Finds the mount that a path is in, without a request to it: that would wait for the servers, and change the counters.

use crate::probe::{containing, resolve};
use anyhow::{Context, Result, ensure};
use brickraft_fs::fuse::{Mount, Mounted, UnionMount, mounts};
use std::path::Path;

/// A union can have the same type, but its source names no server.
pub(super) fn is_volume(mounted: &Mounted) -> bool {
    mounted.kind == Mount::TYPE && mounted.source.contains(':')
}

pub(super) fn volume_at(path: &Path) -> Result<Mounted> {
    let (mounts, name) = (mounts()?, path.display());
    let real = resolve(&mounts, path, is_volume, &mut 0).with_context(|| format!("look up {name}"))?;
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
