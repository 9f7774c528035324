//! Validation of the fields that several requests have.

use crate::pb::access_mode::Mode;
use crate::{Context, pb};
use brickraft_management::quota::LIMIT_MAX;
use brickraft_management::speaker::Credential;
use rustix::fs::{MemfdFlags, memfd_create};
use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::ops::RangeInclusive;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use tonic::{Result, Status};

/// Parameters or secrets.
pub(crate) type Map = HashMap<String, String>;

/// Mount options that would defeat the driver's own handling of a mount.
const RESERVED_OPTIONS: [&str; 5] = ["bg", "remount", "credential", "subdir-mount", "single-writer"];
/// In the context of a volume that has ReadWriteMany or ReadOnlyMany among its access modes. kubelet passes on only the first mode.
pub(crate) const MULTI_WRITER: &str = "multi-writer";
/// Starts the parameters that the sidecars add.
pub(crate) const SIDECAR_PREFIX: &str = "csi.storage.k8s.io/";
/// A token for the next page is this and the last id, so it stays valid when entries come and go.
const TOKEN_PREFIX: &str = "after:";

pub(crate) fn missing(field: &str) -> Status {
    Status::invalid_argument(format!("{field} is required"))
}

pub(crate) fn require(field: &str, value: &str) -> Result<()> {
    if value.is_empty() { Err(missing(field)) } else { Ok(()) }
}

/// A mount point as the mount table spells it. The last component is not looked up, because the mount may hang.
pub(crate) fn mount_point(field: &str, value: &str) -> Result<PathBuf> {
    require(field, value)?;
    let path = Path::new(value);
    let parts = path.parent().zip(path.file_name()).filter(|_| path.is_absolute() && !value.contains('\0'));
    let (parent, name) = parts.ok_or_else(|| Status::invalid_argument(format!("{field} {value:?} is not an absolute path below /")))?;
    Ok(parent.canonicalize().unwrap_or_else(|_| parent.to_owned()).join(name))
}

/// The sizes in bytes that satisfy a request.
pub(crate) fn sizes(range: pb::CapacityRange) -> Result<RangeInclusive<u64>> {
    let most = if range.limit_bytes == 0 { i64::MAX } else { range.limit_bytes };
    if !(0..=most).contains(&range.required_bytes) {
        return Err(Status::invalid_argument("capacity_range: sizes must not be negative, nor required_bytes above limit_bytes"));
    }
    if range.required_bytes.unsigned_abs() > LIMIT_MAX {
        return Err(Status::out_of_range(format!("capacity_range: a volume has at most {LIMIT_MAX} bytes")));
    }
    Ok(range.required_bytes.unsigned_abs()..=most.unsigned_abs())
}

/// The part of a listing that a request asks for.
pub(crate) struct Page<'a> {
    /// 0: no limit.
    entries_max: usize,
    after: &'a str,
}

impl<'a> Page<'a> {
    pub(crate) fn parse(max_entries: i32, starting_token: &'a str) -> Result<Self> {
        let entries_max = usize::try_from(max_entries).map_err(|_| Status::invalid_argument("max_entries must not be negative"))?;
        let after = match starting_token {
            "" => "",
            token => token.strip_prefix(TOKEN_PREFIX).ok_or_else(|| Status::aborted("invalid starting_token; list from the start"))?,
        };
        Ok(Self { entries_max, after })
    }

    /// Keeps the entries of this page, sorted by id. Returns the token for the next page, which is empty after the last.
    pub(crate) fn select<T>(&self, entries: &mut Vec<T>, id: impl Fn(&T) -> &str) -> String {
        entries.retain(|entry| id(entry) > self.after);
        entries.sort_by(|a, b| id(a).cmp(id(b)));
        if !(1..entries.len()).contains(&self.entries_max) {
            return String::new();
        }
        entries.truncate(self.entries_max);
        format!("{TOKEN_PREFIX}{}", id(&entries[self.entries_max - 1]))
    }
}

/// A volume capability that the driver supports.
pub(crate) struct Access {
    pub(crate) mode: Mode,
    /// Mount options, separated by commas.
    pub(crate) options: String,
}

impl Access {
    pub(crate) fn parse(capability: Option<&pb::VolumeCapability>) -> Result<Self> {
        let invalid = |why: String| Status::invalid_argument(why);
        let capability = capability.ok_or_else(|| missing("volume_capability"))?;
        if capability.block.is_some() {
            return Err(invalid("block volumes are not supported; use volumeMode: Filesystem".into()));
        }
        let mount = capability.mount.as_ref().ok_or_else(|| missing("an access type"))?;
        let mode = capability.access_mode.map(|access| access.mode()).filter(|mode| *mode != Mode::Unknown);
        let options = mount.mount_flags.join(",");
        if let Some(name) = options.split(',').filter_map(|option| option.split('=').next()).find(|name| RESERVED_OPTIONS.contains(name)) {
            return Err(invalid(format!("the mount option {name} cannot be used with CSI; remove it from mountOptions")));
        }
        // `fs_type` is ignored: provisioners fill in defaults such as ext4.
        Ok(Self { mode: mode.ok_or_else(|| missing("access_mode"))?, options })
    }
}

/// The credential in a request's secrets.
pub(crate) struct Secret {
    pub(crate) text: String,
    pub(crate) credential: Credential,
    /// The memory file that `credential` reads.
    _file: File,
}

impl Secret {
    /// `None` if there are no secrets. Errors never quote them.
    pub(crate) fn parse(secrets: &Map) -> Result<Option<Self>> {
        if secrets.is_empty() {
            return Ok(None);
        }
        let invalid = || Status::invalid_argument("the Secret needs the key `credential`, with a file from `brickraft credential create`");
        let text = secrets.get("credential").ok_or_else(invalid)?.clone();
        let mut file = File::from(memfd_create("credential", MemfdFlags::CLOEXEC).context("create a memory file")?);
        file.write_all(text.as_bytes()).context("write a memory file")?;
        let credential = Credential::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd()))).map_err(|_| invalid())?;
        Ok(Some(Self { text, credential, _file: file }))
    }
}
