//! Where a brick lies: on which mount, found out without a look at anything on a mount of our own. This very server may be the
//! one that would have to answer, and would wait for itself for ever.

use super::StoreError;
use brickraft_engine::mountinfo::{self, Mount};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};

/// What the kernel calls mounts of volumes (plain `fuse` in earlier releases) and of unions.
const OWN_KINDS: [&str; 3] = ["fuse.brickraft", "fuse.aufs", "fuse"];
/// Disks that nobody keeps data on.
const OTHER_KINDS: [&str; 4] = ["vfat", "squashfs", "iso9660", "erofs"];
/// As the kernel's bound.
const LINKS_MAX: u32 = 40;

/// A path as the kernel would walk it, and the mount that it lies on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// Without symbolic links. What does not exist yet is as it was given.
    pub path: PathBuf,
    /// Where the file system is mounted that holds the path, or would.
    pub mount: PathBuf,
}

/// The mount that holds `path`: the deepest, and of several at one place the last.
fn mount_of<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    mounts.iter().filter(|m| path.starts_with(&m.point)).max_by_key(|m| m.point.components().count())
}

/// Whether a disk is mounted besides the one of `/` that could hold a brick.
#[must_use]
pub fn has_data_disk() -> bool {
    mountinfo::read("self").is_ok_and(|mounts| data_disks(&mounts).any(|m| m.point.is_dir()))
}

fn data_disks(mounts: &[Mount]) -> impl Iterator<Item = &Mount> {
    let root = mount_of(mounts, Path::new("/")).map(|m| &m.source);
    let is_disk = move |m: &&Mount| m.options.contains("rw") && m.source.as_bytes().starts_with(b"/dev/") && Some(&m.source) != root;
    let for_data =
        |m: &&Mount| !OTHER_KINDS.contains(&m.kind.as_str()) && !OWN_KINDS.contains(&m.kind.as_str()) && !m.point.starts_with("/boot");
    mounts.iter().filter(is_disk).filter(for_data)
}

/// Finds out where `path` lies.
///
/// # Errors
/// It lies on a mount of a volume or of a union, or cannot be looked at.
pub fn locate(path: &Path) -> Result<Place, StoreError> {
    let fail = |doing| move |source: io::Error| StoreError::Io { path: path.into(), doing, source };
    let mounts = mountinfo::read("self").map_err(fail("read the list of mounts"))?;
    let mut at = PathBuf::from("/");
    let mut rest: Vec<OsString> = names(&std::path::absolute(path).map_err(fail("resolve the path"))?);
    let mut links = 0;
    while let Some(name) = rest.pop() {
        if name == ".." {
            at.pop();
            continue;
        }
        let next = at.join(&name);
        if let Some(own) = mount_of(&mounts, &next).filter(|m| OWN_KINDS.contains(&m.kind.as_str())) {
            return Err(StoreError::OwnMount { path: path.into(), mount: own.point.clone() });
        }
        match next.symlink_metadata() {
            Ok(m) if m.is_symlink() => {
                links += 1;
                if links > LINKS_MAX {
                    return Err(fail("resolve the path")(io::Error::from(rustix::io::Errno::LOOP)));
                }
                let target = std::fs::read_link(&next).map_err(fail("resolve the path"))?;
                if target.is_absolute() {
                    at = PathBuf::from("/");
                }
                rest.extend(names(&target));
            }
            Ok(_) => at = next,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {
                at = next;
                at.extend(rest.drain(..).rev());
            }
            Err(e) => return Err(fail("resolve the path")(e)),
        }
    }
    let mount = mount_of(&mounts, &at).map_or_else(|| PathBuf::from("/"), |m| m.point.clone());
    Ok(Place { path: at, mount })
}

/// The kind of the file system that is mounted there (`ext4`), and what it is mounted from: a device, mostly.
///
/// # Errors
/// The kernel does not tell.
pub fn file_system(place: &Place) -> io::Result<(String, String)> {
    let mounts = mountinfo::read("self")?;
    let mount = mounts.into_iter().rfind(|m| m.point == place.mount).ok_or(io::ErrorKind::NotFound)?;
    Ok((mount.kind, mount.source.to_string_lossy().into_owned()))
}

/// The names of a path, the last one first.
fn names(path: &Path) -> Vec<OsString> {
    let name = |c| match c {
        Component::Normal(name) => Some(name),
        Component::ParentDir => Some(OsStr::from_bytes(b"..")),
        _ => None,
    };
    path.components().rev().filter_map(name).map(OsStr::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_deepest_mount_holds_a_path_and_of_several_the_last() {
        let info = b"1 0 8:1 / / rw shared:1 - ext4 /dev/sda1 rw\n\
            2 1 8:2 / /my\\040disk rw - xfs /dev/sdb rw\n\
            3 1 0:50 / /mnt rw,nosuid shared:7 master:2 - fuse.brickraft host:rep rw\n\
            4 1 0:51 / /mnt rw - tmpfs none rw\nnonsense\n\
            5 1 8:3 / /boot rw - ext4 /dev/sda3 rw\n6 1 8:1 /home /home rw - ext4 /dev/sda1 rw\n7 1 7:0 / /snap ro - ext4 /dev/loop0 ro\n";
        let mounts = mountinfo::parse(info);
        let kind = |path: &str| mount_of(&mounts, Path::new(path)).map(|m| m.kind.as_str());
        assert_eq!(mounts.len(), 7);
        assert_eq!(data_disks(&mounts).map(|m| m.point.to_str().unwrap()).collect::<Vec<_>>(), ["/my disk"]);
        assert_eq!((kind("/my disk/brick"), kind("/my diskette"), kind("/mnt/x")), (Some("xfs"), Some("ext4"), Some("tmpfs")));
    }

    #[test]
    fn links_are_followed_and_what_is_missing_stays() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().canonicalize().unwrap();
        std::fs::create_dir_all(root.join("a/b")).unwrap();
        std::os::unix::fs::symlink("../a/b", root.join("a/link")).unwrap();
        std::os::unix::fs::symlink(root.join("a/link"), root.join("far")).unwrap();
        std::os::unix::fs::symlink("loop", root.join("loop")).unwrap();
        assert_eq!(locate(&root.join("far/new/brick")).unwrap().path, root.join("a/b/new/brick"));
        assert!(locate(&root.join("loop")).is_err());
    }

    #[test]
    fn a_relative_path_starts_at_the_working_directory() {
        assert_eq!(locate(Path::new("src/new")).unwrap().path, std::env::current_dir().unwrap().join("src/new"));
    }
}
