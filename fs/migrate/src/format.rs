//! The names, paths and extended attributes that GlusterFS and we use in a brick. Paths are bytes, relative to the brick.

use brickraft_brick::replica::is_hidden_xattr;
use brickraft_brick::store::{PRIVATE_DIR, PRIVATE_XATTR_PREFIX, XATTR_GFID};
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The work directory. After the switch it moves into the new format's private directory.
pub(crate) const WORK: &[u8] = b".brickraft-migration";
/// The staged brick.
pub(crate) const NEW: &[u8] = b".brickraft-migration/new";
/// Large copies that are complete and durable, which a second attempt need not repeat.
pub(crate) const COPIES: &[u8] = b".brickraft-migration/copies";
/// The old brick, from the switch on.
pub(crate) const OLD: &[u8] = b".brickraft-migration/old";
pub(crate) const FAR: &[u8] = b".brickraft/far";
pub(crate) const SHARDS: &[u8] = b".shard";
pub(crate) const SHARDS_ID: Gfid = Gfid(0xbe31_8638_e8a0_4c6d_977d_7a93_7aa8_4806_u128.to_be_bytes());
pub(crate) const LOST_AND_FOUND: &[u8] = b"lost+found";

/// GlusterFS does not start a brick whose root lacks it.
pub(crate) const VOLUME_ID: &[u8] = b"trusted.glusterfs.volume-id";
/// The times that GlusterFS shows: a version byte, flags, then seconds and nanoseconds of ctime, mtime and atime, as big-endian u64.
pub(crate) const TIMES: &[u8] = b"trusted.glusterfs.mdata";
/// Of a directory: a commit hash, a type, and the first and last hash of the group's names, as big-endian u32.
pub(crate) const DHT_LAYOUT: &[u8] = b"trusted.glusterfs.dht";
/// GlusterFS shows it as `security.selinux`. It is kept like a user's attribute.
pub(crate) const SELINUX_LABEL: &[u8] = b"trusted.glusterfs.selinux";
const GLUSTER_XATTRS: [&str; 6] = ["gfid2path.", "afr.", "glusterfs.", "pgfid.", "bit-rot.", "distribute."];

/// The settings of a GlusterFS volume that change the meaning of its bricks' attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GlusterOptions {
    /// `features.ctime` is off: mounts show the bricks' own times, and those in the attributes are stale.
    pub shows_disk_times: bool,
    /// How often quotas were enabled, if they are. Limits of earlier times may linger on the bricks.
    pub quota_version: Option<u32>,
}

impl GlusterOptions {
    /// The name of one of a directory's quota attributes.
    pub(crate) fn quota_xattr(self, kind: &str) -> Option<Bytes> {
        let suffix = self.quota_version.map(|version| if version == 0 { String::new() } else { format!(".{version}") })?;
        Some(format!("trusted.glusterfs.quota.{kind}{suffix}").into())
    }

    /// Those of its limits on bytes and on objects.
    pub(crate) fn limit_xattrs(self) -> Option<[Bytes; 2]> {
        Some([self.quota_xattr("limit-set")?, self.quota_xattr("limit-objects")?])
    }
}

/// How files are kept in a directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// An ordinary tree.
    Plain,
    /// A brick of GlusterFS.
    Gluster,
    /// One of our bricks.
    Brickraft,
}

impl Format {
    /// What it is converted into.
    pub(crate) const fn target(self) -> Self {
        if matches!(self, Self::Brickraft) { Self::Gluster } else { Self::Brickraft }
    }

    pub(crate) fn private_dir(self) -> &'static [u8] {
        if self == Self::Gluster { b".glusterfs" } else { PRIVATE_DIR }
    }

    pub(crate) fn id_xattr(self) -> &'static [u8] {
        if self == Self::Gluster { b"trusted.gfid" } else { XATTR_GFID.as_bytes() }
    }

    pub(crate) fn owns_xattr(self, name: &[u8]) -> bool {
        let Some(rest) = name.strip_prefix(b"trusted.") else { return false };
        match self {
            Self::Plain => false,
            Self::Gluster if name == SELINUX_LABEL => false,
            Self::Gluster => name == self.id_xattr() || GLUSTER_XATTRS.iter().any(|prefix| rest.starts_with(prefix.as_bytes())),
            Self::Brickraft => name.starts_with(PRIVATE_XATTR_PREFIX) || is_hidden_xattr(name),
        }
    }

    /// Where an object is found by its ID: a hard link, or for a directory a symbolic link with the text of [`Self::place`].
    pub(crate) fn handle(self, id: Gfid, is_dir: bool) -> Bytes {
        let [a, b, ..] = id.0;
        match self {
            Self::Gluster => format!(".glusterfs/{a:02x}/{b:02x}/{}", uuid(id)).into(),
            _ => format!(".brickraft/index/{a:02x}/{b:02x}/{id}{}", if is_dir { ".dir" } else { "" }).into(),
        }
    }

    pub(crate) fn place(self, parent: Gfid, name: &[u8]) -> Bytes {
        let [a, b, ..] = parent.0;
        join(if self == Self::Gluster { format!("../../{a:02x}/{b:02x}/{}", uuid(parent)) } else { parent.to_string() }.as_bytes(), name)
    }
}

/// Reads [`Format::place`] of either format.
pub(crate) fn parse_place(text: &[u8]) -> Option<(Gfid, &[u8])> {
    let (parent, name) = split(text);
    Some((Gfid::parse(&str::from_utf8(split(parent).1).ok()?.replace('-', ""))?, name))
}

/// An ID as GlusterFS writes it.
pub(crate) fn uuid(id: Gfid) -> String {
    let hex = id.to_string();
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

/// The brick's root is the empty path.
pub(crate) fn join(dir: &[u8], name: &[u8]) -> Bytes {
    [dir, if dir.is_empty() { b"" } else { b"/" }, name].concat().into()
}

/// The directory and the name.
pub(crate) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    path.iter().rposition(|byte| *byte == b'/').map_or((&[], path), |at| (&path[..at], &path[at + 1..]))
}

/// A path for messages, with control characters and invalid UTF-8 escaped.
pub(crate) fn show(path: &[u8]) -> String {
    path.utf8_chunks().fold("/".into(), |text, chunk| format!("{text}{}{}", chunk.valid().escape_debug(), chunk.invalid().escape_ascii()))
}
