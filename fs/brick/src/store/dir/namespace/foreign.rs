//! Files in a brick's directory that are not part of the volume. They are never deleted: they stay, or move to `.brickraft/lost`.

use super::far::name_of;
use super::index::Index;
use crate::store::SET_ASIDE;
use crate::store::dir::sys::{self, Res};
use brickraft_vocabulary::fop::{Errno, RENAME_NOREPLACE};
use std::fs::File;

/// The file system's own directory, in a brick's root.
pub const LOST_AND_FOUND: &str = "lost+found";
/// Names that the operator is told.
const NAMED_MAX: usize = 3;

/// Moves what stands under a name to `lost`, if anything does.
pub fn displace(index: &Index, dir: &File, path: &[u8]) -> Res<()> {
    let Some(stat) = sys::stat_opt(dir, path)? else { return Ok(()) };
    let name = name_of(path);
    // Many files may have the same name, and few of them the same inode.
    for number in std::iter::once(0).chain(stat.st_ino..u64::MAX) {
        let to = [format!("lost/{number}-").as_bytes(), &name[..name.len().min(200)]].concat();
        match sys::rename(dir, path, index.private(), &to, RENAME_NOREPLACE) {
            Err(Errno::EEXIST) => continue,
            moved => moved?,
        }
        tracing::warn!(brick = %index.path().display(), to = ?String::from_utf8_lossy(&to), "set aside a file that is not part of the volume");
        return Ok(());
    }
    Err(Errno::EEXIST)
}

/// See [`crate::store::BrickStore::set_aside`].
pub fn describe_lost(index: &Index) -> Option<String> {
    let entries = sys::list(&sys::open_dir(index.private(), b"lost").ok()?, 0, 0).ok()?;
    let mut names =
        entries.iter().filter(|entry| !entry.name.is_empty()).map(|entry| format!("{:?}", String::from_utf8_lossy(&entry.name)));
    let named: Vec<String> = names.by_ref().take(NAMED_MAX).collect();
    let more = if names.next().is_some() { " and more" } else { "" };
    (!named.is_empty()).then(|| format!("{SET_ASIDE} in {}/.brickraft/lost: {}{more}", index.path().display(), named.join(", ")))
}
