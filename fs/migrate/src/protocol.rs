//! What the coordinator and the agents send each other, as postcard.

use crate::format::{Format, GlusterOptions};
use anyhow::{Context, Result};
use brickraft_vocabulary::fop::Gfid;
use bytes::Bytes;
use rustix::fs::FileType;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;
/// A message is closed when it has this size.
pub(crate) const MESSAGE_BYTES: usize = if cfg!(test) { 2000 } else { 1 << 20 };
/// Levels of directories.
pub(crate) const DEPTH_MAX: usize = 4096;

/// A mark in [`Node::pending`]: the copy has bit rot.
pub(crate) const DAMAGED: &str = "/damaged";
/// A mark in [`Node::pending`]: DHT has given the group a range of this directory's names. A group that was just added has none.
pub(crate) const IN_LAYOUT: &str = "/in-layout";
/// A mark in [`Node::pending`]: the file has our checksums or our signature.
pub(crate) const HAS_CHECKSUMS: &str = "/checksums";
/// Begins a mark whose rest says why the object cannot be converted.
pub(crate) const OBSTACLE: &str = "/obstacle ";
/// Begins a mark whose rest the user should read.
pub(crate) const WARNING: &str = "/warning ";

pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    brickraft_vocabulary::wire::append(message, vec![VERSION]).into()
}

pub(crate) fn decode<T: DeserializeOwned>(message: &[u8]) -> Result<T> {
    let parse = || postcard::from_bytes(message.strip_prefix(&[VERSION])?).ok();
    parse().context("invalid migration message; run the same release of brickraft on all servers")
}

/// Commands of 0.3.0 send no options, and its agents ignore them.
pub(crate) fn decode_request(message: &[u8]) -> Result<(Job, Request, GlusterOptions)> {
    decode(message).or_else(|_| decode(message).map(|(job, request)| (job, request, GlusterOptions::default())))
}

/// Identifies a migration in one direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The ID of our volume.
    pub volume: [u8; 16],
    /// The ID of GlusterFS's volume, or zeros.
    pub gluster_volume: [u8; 16],
    /// The format that the bricks are leaving.
    pub from: Format,
    /// A fencing token that grows with each attempt.
    pub attempt: u64,
}

/// Seconds since 1970, and nanoseconds.
pub(crate) type Time = (i64, u32);
/// Whether a file matches its signature or checksums, if it has any. `None`: it differs only where it was recently written.
pub(crate) type Verdict = Option<bool>;
/// Names and values.
pub(crate) type Xattrs = Vec<(Bytes, Bytes)>;

/// An object as users see it, apart from its data.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attributes {
    /// With the file type.
    pub(crate) mode: u32,
    pub(crate) owner: (u32, u32),
    pub(crate) device: u64,
    pub(crate) link_target: Bytes,
    /// Sorted.
    pub(crate) xattrs: Xattrs,
    pub(crate) atime: Time,
    pub(crate) mtime: Time,
}

impl Attributes {
    pub(crate) const fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.mode)
    }

    pub(crate) fn equals_apart_from_times(&self, other: &Self) -> bool {
        (self.mode, self.owner, self.device, &self.link_target, &self.xattrs)
            == (other.mode, other.owner, other.device, &other.link_target, &other.xattrs)
    }

    /// An estimate of its size in a message.
    pub(crate) fn weight(&self) -> usize {
        128 + self.link_target.len() + self.xattrs.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>()
    }
}

/// An object on one brick.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Node {
    pub path: Bytes,
    pub attributes: Attributes,
    /// In the old format.
    pub id: Option<Gfid>,
    pub inode: u64,
    pub size: u64,
    pub disk_bytes: u64,
    /// Hard links, without the handle.
    pub names: u64,
    pub ctime: Time,
    /// GlusterFS's pending-heal marks: a brick's client name or `dirty`, and whether data, metadata and entries are pending.
    /// Also our own marks, whose names no brick can have, so that commands of 0.3.0 ignore them.
    pub pending: Vec<(Bytes, [bool; 3])>,
    /// It has DHT's link-to attribute: it is a link file, or a rebalance was moving it.
    pub links_to_group: bool,
    /// This group has the authoritative attributes of the directory.
    pub is_metadata_home: bool,
    /// Of a sharded file: the size of a shard, and of the whole.
    pub sharding: Option<(u64, u64)>,
}

impl Node {
    pub(crate) fn mark(&mut self, name: &'static str) {
        self.pending.push((name.into(), [true; 3]));
    }

    pub(crate) fn is_marked(&self, name: &str) -> bool {
        self.pending.iter().any(|(marked, _)| marked == name)
    }

    /// Adds an [`OBSTACLE`] or a [`WARNING`].
    pub(crate) fn remark(&mut self, kind: &str, text: &str) {
        self.pending.push(([kind, text].concat().into(), [true; 3]));
    }

    pub(crate) fn remarks(&self, kind: &str) -> impl Iterator<Item = &str> {
        self.pending.iter().filter_map(move |(name, _)| str::from_utf8(name).ok()?.strip_prefix(kind))
    }

    pub(crate) fn is_dir(&self) -> bool {
        self.attributes.kind() == FileType::Directory
    }
}

/// A directory that is to be converted.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct Inspection {
    /// It is missing, or holds no file.
    pub is_empty: bool,
    /// It is on the root file system, although the server has another disk.
    pub is_on_root: bool,
    /// Operations between replica groups are unfinished.
    pub has_intents: bool,
    pub(crate) free_bytes: u64,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Query {
    Path(Bytes),
    File(Gfid),
    Dir(Gfid),
}

/// Copies the bytes `start..end` of `from` into `to`, at offsets that are greater by `shift`. Holes are skipped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub from: Bytes,
    pub to: Bytes,
    pub start: u64,
    pub end: u64,
    pub shift: u64,
}

/// A change of the object at some path. Missing directories above a new name are created.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum Op {
    /// Creates an object of this type, without its other attributes. A file is a hole of the size.
    Create(Attributes, u64),
    /// Creates a hard link to this path.
    LinkFrom(Bytes),
    Write(u64, Bytes),
    Sync,
    SetAttributes(Attributes),
    /// The atime and the mtime.
    SetTimes(Time, Time),
    /// Sets extended attributes of the new format, and removes those with empty values.
    Tag(Xattrs),
}

/// Each variant names the type of its answer, unless that is `()`.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Checks that the directory is what the job expects: [`Inspection`].
    Inspect,
    /// The entries of these directories in order, from the one after the name `after` in the first: [`Page`].
    List {
        dirs: Vec<(usize, Bytes)>,
        after: Bytes,
    },
    /// `Vec<Option<Node>>`, for at least the first query.
    Find(Vec<Query>),
    /// [`Data`].
    Read(Vec<Transfer>),
    /// Fences the old system, and starts an empty staged brick. It is in sync under `incarnation`, unless that is 0.
    Begin {
        brick: u64,
        incarnation: u64,
    },
    Apply(Vec<(Bytes, Op)>),
    /// Transfers within the brick.
    Copy(Vec<Transfer>),
    /// Makes the staged brick durable.
    Prepare,
    /// Rolls back.
    Discard,
    /// Installs the staged brick, and gives its root these attributes and tags.
    Switch(Attributes, Xattrs),
    /// Deletes what was kept of GlusterFS's brick.
    Commit {
        is_arbiter: bool,
    },
    /// A [`Verdict`] for each of these files. Since 0.4.0.
    Verify(Vec<Bytes>),
    /// `Option<u64>`, if the file system limits them. Since 0.4.0.
    FreeInodes,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Page {
    /// With the number of each one's directory.
    pub entries: Vec<(usize, Node)>,
    pub is_last: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Data {
    pub writes: Vec<(Bytes, Op)>,
    /// What did not fit into this message.
    pub rest: Vec<Transfer>,
}
