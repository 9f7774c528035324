//! Files in a brick's directory that are not part of the volume. They are never deleted: they stay, or move to `.brickraft/lost`.

use super::index::Index;
use crate::store::SET_ASIDE;
use crate::store::dir::sys::{self, At, Res};
use brickraft_vocabulary::fop::{Errno, RENAME_NOREPLACE};
use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The file system's own directory, in a brick's root.
pub const LOST_AND_FOUND: &str = "lost+found";
/// Names that the operator is told.
const NAMED_MAX: usize = 3;
/// The levels of directories in `index`, which have no gfids. fsck may have moved any of them.
const INDEX_DEPTH: u32 = 2;
/// The entries that are examined in a subdirectory. One of the index has only ours.
const SEARCHED_MAX: usize = 16;

/// Moves what stands under a name to `lost`, if anything does.
pub fn displace(index: &Index, dir: &File, path: &[u8]) -> Res<()> {
    move_to_lost(index.private(), index.path(), dir, path)
}

/// The same for a brick that has no [`Index`] yet.
pub fn move_to_lost(private: &File, brick: &Path, dir: &File, path: &[u8]) -> Res<()> {
    let Some(stat) = sys::stat_opt(dir, path)? else { return Ok(()) };
    let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or(path);
    // Many files may have the same name, and few of them the same inode.
    for number in std::iter::once(0).chain(stat.st_ino..u64::MAX) {
        let to = [format!("lost/{number}-").as_bytes(), &name[..name.len().min(200)]].concat();
        match sys::rename(dir, path, private, &to, RENAME_NOREPLACE) {
            Err(Errno::EEXIST) => continue,
            moved => moved?,
        }
        tracing::warn!(brick = %brick.display(), to = ?String::from_utf8_lossy(&to), "set aside a file that is not part of the volume");
        return Ok(());
    }
    Err(Errno::EEXIST)
}

/// See [`crate::store::BrickStore::set_aside`].
pub fn describe(index: &Index) -> Option<String> {
    describe_found_by_fsck(index).or_else(|| describe_lost(index))
}

/// A file that fsck has linked into the disk's `lost+found` has one link too many, and is never freed or moved.
fn describe_found_by_fsck(index: &Index) -> Option<String> {
    let device = index.root().metadata().ok()?.dev();
    let top = index.path().ancestors().take_while(|dir| dir.metadata().is_ok_and(|found| found.dev() == device)).last()?;
    let path = top.join(LOST_AND_FOUND);
    // The volume may have a directory of that name.
    let dir = File::open(&path).ok().filter(|dir| At::Fd(dir).gfid() == Ok(None))?;
    has_objects(&dir, INDEX_DEPTH).then(|| {
        format!("{SET_ASIDE} by fsck in {}, where they count as hard links and block a rebalance; scrub the volume first", path.display())
    })
}

/// Looks at the first page of a directory, and at a few entries of those up to `depth` below it.
pub fn has_objects(dir: &File, depth: u32) -> bool {
    fn search(dir: &File, entries_max: usize, depth: u32) -> bool {
        sys::list(dir, 0, 0).unwrap_or_default().iter().filter(|entry| !entry.name.is_empty()).take(entries_max).any(|entry| {
            At::Path(dir, &entry.name).gfid().is_ok_and(|gfid| gfid.is_some())
                || (depth > 0 && sys::open_dir(dir, &entry.name).is_ok_and(|below| search(&below, SEARCHED_MAX, depth - 1)))
        })
    }
    search(dir, usize::MAX, depth)
}

fn describe_lost(index: &Index) -> Option<String> {
    let entries = sys::list(&sys::open_dir(index.private(), b"lost").ok()?, 0, 0).ok()?;
    let mut names =
        entries.iter().filter(|entry| !entry.name.is_empty()).map(|entry| format!("{:?}", String::from_utf8_lossy(&entry.name)));
    let named: Vec<String> = names.by_ref().take(NAMED_MAX).collect();
    let more = if names.next().is_some() { " and more" } else { "" };
    (!named.is_empty()).then(|| format!("{SET_ASIDE} in {}/.brickraft/lost: {}{more}", index.path().display(), named.join(", ")))
}
