//! Attributes in the standard library's types.

use brickraft_vocabulary::fop::{Attr, Bucket, FileKind, TimeSpec};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// An object's attributes, like [`std::fs::Metadata`].
#[derive(Clone, Debug)]
pub struct Metadata(pub(crate) Attr);

#[allow(clippy::len_without_is_empty, reason = "as in std::fs")]
impl Metadata {
    /// The kind of object.
    pub fn file_type(&self) -> FileKind {
        self.0.kind
    }

    /// Whether it is a regular file.
    pub fn is_file(&self) -> bool {
        self.0.kind == FileKind::File
    }

    /// Whether it is a directory.
    pub fn is_dir(&self) -> bool {
        self.0.kind == FileKind::Dir
    }

    /// Whether it is a symbolic link.
    pub fn is_symlink(&self) -> bool {
        self.0.kind == FileKind::Symlink
    }

    /// The size in bytes.
    pub fn len(&self) -> u64 {
        self.0.size
    }

    /// The space in use, in units of 512 bytes.
    pub fn blocks(&self) -> u64 {
        self.0.blocks
    }

    /// The permission, set-id and sticky bits, without the file type.
    pub fn permissions(&self) -> Permissions {
        Permissions::from_mode(self.0.mode)
    }

    /// The owner.
    pub fn uid(&self) -> u32 {
        self.0.uid
    }

    /// The group.
    pub fn gid(&self) -> u32 {
        self.0.gid
    }

    /// The number of hard links.
    pub fn nlink(&self) -> u64 {
        self.0.nlink.into()
    }

    /// Identifies the object within its volume, in place of an inode number. It is never reused.
    pub fn id(&self) -> u128 {
        u128::from_be_bytes(self.0.gfid.moved_to(Bucket(0)).0)
    }

    /// The atime.
    pub fn accessed(&self) -> SystemTime {
        system_time(self.0.atime)
    }

    /// The mtime.
    pub fn modified(&self) -> SystemTime {
        system_time(self.0.mtime)
    }

    /// The ctime.
    pub fn changed(&self) -> SystemTime {
        system_time(self.0.ctime)
    }
}

fn system_time(time: TimeSpec) -> SystemTime {
    let seconds = Duration::from_secs(time.sec.unsigned_abs());
    let whole = if time.sec < 0 { UNIX_EPOCH.checked_sub(seconds) } else { UNIX_EPOCH.checked_add(seconds) };
    whole.and_then(|whole| whole.checked_add(Duration::from_nanos(time.nsec.into()))).unwrap_or(UNIX_EPOCH)
}

pub(crate) fn time_spec(time: SystemTime) -> TimeSpec {
    let nanos =
        time.duration_since(UNIX_EPOCH).map_or_else(|before| -(before.duration().as_nanos() as i128), |after| after.as_nanos() as i128);
    TimeSpec { sec: nanos.div_euclid(1_000_000_000) as i64, nsec: nanos.rem_euclid(1_000_000_000) as u32 }
}
