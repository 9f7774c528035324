//! What a store offers to a repair beyond [`HealStore`](crate::heal::HealStore): seals, and a place for what the repair replaces.
//!
//! From format level 5 each object has a *seal*, by which a copy can show that its attributes, layout and names are whole. A change
//! updates the seal by the difference that it makes, so earlier damage stays visible.

use brickraft_vocabulary::fop::{Errno, Gfid, TimeSpec};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::ops::Range;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

/// Begins the report of a brick that holds objects because of damage.
pub const HELD: &str = "a repair has put objects aside";

/// The version of an object that has not changed since a scrub gave it a seal. Each operation has a higher one.
pub const FIRST_VERSION: u64 = 1;

/// One name's part in its directory's sum, which is their XOR.
pub(crate) fn name_hash(name: &[u8], gfid: Gfid) -> u64 {
    xxh3_64_with_seed(name, xxh3_64(&gfid.0))
}

/// CRCs of an object's metadata.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Digests {
    /// What never changes: gfid, kind, device and link text.
    pub identity: u32,
    /// Mode, owner and group.
    pub rights: u32,
    /// The extended attributes but the layout; 0 without any.
    pub xattrs: u32,
    /// The layout of a striped file; 0 without one.
    pub layout: u32,
}

/// What is recorded of an object. A part is unknown while it changes, so a crash never looks like damage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Seal {
    /// The sequence number of its last change; 0: unknown.
    pub version: u64,
    /// That change was made to a copy that had not been compared with another one, and so may have lost an earlier write.
    pub is_unconfirmed: bool,
    /// A repair has begun to write this copy. The version is that of the repair's source.
    pub is_unfinished: bool,
    pub digests: Option<Digests>,
    /// The sum of a directory's names.
    pub names: Option<u64>,
}

/// A seal, and what its object has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Evidence {
    pub seal: Option<Seal>,
    pub digests: Digests,
    /// `None` unless it is a directory that was listed.
    pub names: Option<u64>,
    /// The brick has written another version than its disk has.
    pub has_lost_write: bool,
}

impl Evidence {
    pub fn recorded(&self) -> Seal {
        self.seal.unwrap_or_default()
    }

    /// The sum of the names that were lost or added.
    pub fn imbalance(&self) -> Option<u64> {
        Some(self.recorded().names? ^ self.names?)
    }

    /// See [`Seal::is_unfinished`].
    pub fn is_unfinished(&self) -> bool {
        self.recorded().is_unfinished
    }

    pub fn has_wrong_attributes(&self) -> bool {
        self.is_unfinished() || self.recorded().digests.is_some_and(|recorded| recorded != self.digests)
    }

    pub fn has_wrong_names(&self) -> bool {
        self.imbalance().is_some_and(|sum| sum != 0)
    }

    pub fn is_broken(&self) -> bool {
        self.has_wrong_attributes() || self.has_wrong_names()
    }

    pub fn is_damaged(&self) -> bool {
        self.is_broken() || self.has_lost_write
    }

    /// Whether all that was looked at is recorded, and matches.
    pub fn is_verified(&self) -> bool {
        !self.is_unfinished() && self.recorded().digests == Some(self.digests) && self.names.is_none_or(|_| self.imbalance() == Some(0))
    }

    /// Whether reading the object could return wrong bytes.
    pub fn is_unreadable(&self) -> bool {
        let reads_otherwise = |recorded: Digests| (recorded.identity, recorded.layout) != (self.digests.identity, self.digests.layout);
        self.is_unfinished() || self.recorded().digests.is_some_and(reads_otherwise)
    }
}

/// What two bricks compare of an object without reading its content.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fingerprint {
    pub gfid: Gfid,
    /// Equal copies may have different versions, so this is not compared.
    pub version: u64,
    /// Nor is this.
    pub is_sealed: bool,
    pub digests: Digests,
    /// A file's size, or the recorded sum of a directory's names.
    pub content: Option<u64>,
    /// Of a file.
    pub mtime: Option<TimeSpec>,
}

impl Fingerprint {
    pub fn matches(&self, other: &Self) -> bool {
        (self.gfid, self.digests, self.mtime) == (other.gfid, other.digests, other.mtime)
            && self.content.zip(other.content).is_none_or(|(ours, theirs)| ours == theirs)
    }
}

/// What a directory's seal says about its names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameCheck {
    /// They match, or there is no seal.
    Passed,
    Wrong,
    /// They are too many to be listed at once.
    TooMany,
}

/// How long an object is held after a repair has removed or replaced it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retention {
    /// A seal proves that a user has deleted it.
    None,
    /// Until it expires.
    #[default]
    Temporary,
    /// Until the operator removes it, because damage was seen.
    Permanent,
}

/// A call of a repair (FORMAT.md, "Heal messages"). New variants go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SealCall {
    /// Returns the [`Evidence`]. `lists`: with the names, if they are few. An object that has lost its gfid gets it back, with a broken seal.
    Inspect { gfid: Gfid, lists: bool },
    /// Replaces the seal; `ESTALE` unless it is the `expected` one. Missing digests are computed.
    Reseal { gfid: Gfid, expected: Option<Seal>, seal: Seal },
    /// These objects are about to lose a name. A directory passes this on to its entries.
    Retain { gfids: Vec<Gfid>, retention: Retention },
    /// Copies a file's attributes and a `range` of its data to the held objects, from `offset` on. Returns that of the next call, if any.
    Save { gfid: Gfid, path: String, retention: Retention, offset: u64, range: Range<u64> },
    /// Takes an object of the wrong kind or link text out of the index, so that it can be created again. Its names count as foreign.
    Disown { gfid: Gfid },
    /// Drops a file's cached pages, so that it is read from the disk.
    Evict { gfid: Gfid },
    /// Whether [`SealStore::note_applied`] has covered this operation.
    HasApplied { seq: u64 },
    /// The size in a file's checksum header, also if a crash has left it in doubt.
    RecordedSize { gfid: Gfid },
    /// Another brick has this object under this name. If the entry here is foreign only because it has lost its gfid or its place in the
    /// index, it gets that back. Answers whether it did.
    Reindex { parent: Gfid, name: Bytes, gfid: Gfid },
    /// A healed copy takes the version in its source's seal, if that is higher and the two seals are otherwise equal.
    /// A copy whose names or attributes still differ takes the lowest version, so that it does not tie. Answers whether the copy is still damaged.
    TakeVersion { gfid: Gfid, source: Seal },
    /// Marks an object as unfinished, at once or when it is created. `version` is that of the copy that it is to become.
    BeginRewrite { gfid: Gfid, version: u64 },
    /// Syncs the data of an unfinished object, and clears the mark.
    FinishRewrite { gfid: Gfid },
    /// Makes it durable that the objects which have lost their names under [`Retention::Permanent`] are held.
    SyncHeld,
    /// A listing has shown that a large directory contradicts its seal. No crash in a change of its names may hide that.
    NoteWrongNames { gfid: Gfid },
    /// The lost name with this hash is about to return. The directory's sum still has it, and so stays as it is.
    ExpectName { dir: Gfid, hash: u64 },
    /// Another brick shows that the object once had this later version here. It counts as having lost a write until it is repaired.
    NoteLostWrite { gfid: Gfid, version: u64 },
}

/// The result of a [`SealCall`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SealReturn {
    Done,
    Evidence(Evidence),
    Next(u64),
    Answer(bool),
    Size(Option<u64>),
}

/// What the following changes do to the versions of their objects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stamp {
    /// They belong to the operation with this sequence number.
    Operation(u64),
    /// They repair blocks, and leave the version.
    Keep,
    /// They belong to a heal, whose intermediate states must not win against another copy.
    #[default]
    Unknown,
}

/// See the module's text.
pub trait SealStore {
    /// New objects get seals from now on. Existing seals are always kept up to date.
    fn enable(&mut self);

    /// The operations of this primary up to `seq` have been applied.
    fn note_applied(&mut self, seq: u64);

    /// Stamps a file whose size may change although its checksum header does not.
    fn touch(&mut self, gfid: Gfid) -> Result<(), Errno>;

    fn stamp(&mut self) -> &mut Stamp;

    /// Whether the store would notice that the object has lost an inode write, which takes a seal.
    fn is_confirmed(&mut self, gfid: Gfid) -> bool;

    /// Of the entry `name` in a directory, or of the object itself if the name is empty.
    fn fingerprint(&mut self, gfid: Gfid, name: &[u8]) -> Option<Fingerprint>;

    /// The sum of the names that a directory has now, unless they are too many to be listed at once.
    fn sum_of_names(&mut self, gfid: Gfid) -> Option<u64>;

    /// This copy was compared with another brick's.
    fn confirm(&mut self, copy: &Fingerprint);

    /// The files that lookups and listings have found to differ from their recorded size since the last call. A write may explain that.
    fn take_resized(&mut self) -> Vec<Gfid>;

    /// Whether an object has got its gfid or its place in the index back since the last call. What was listed before may lack it.
    fn take_restored(&mut self) -> bool;

    /// Whether an object contradicts its seal, or has lost a write.
    /// `is_thorough`: also if it has gained its first attribute, or lost its last name.
    fn is_broken(&mut self, gfid: Gfid, is_thorough: bool) -> bool;

    /// Verifies the names of a directory that is open. It is listed again only if something else than this store has changed it.
    fn check_names(&mut self, gfid: Gfid) -> NameCheck;

    /// Whether a directory has a seal that its names were not compared with, since it was last changed from outside. This reads nothing.
    fn has_unchecked_names(&mut self, gfid: Gfid) -> bool;

    /// The objects that lookups and listings have found to contradict their seals since the last call.
    fn take_broken(&mut self) -> Vec<Gfid>;

    fn execute(&mut self, call: &SealCall) -> Result<SealReturn, Errno>;

    /// Deletes the held objects that have expired. Returns a report, which begins with [`HELD`], if there are permanent ones.
    fn expire_held(&mut self, now: TimeSpec) -> Option<String>;
}
