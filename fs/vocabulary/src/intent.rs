//! Intents: what a group records of an operation that spans several buckets, so that a server can finish it if the mount does not.
//!
//! An intent is a symbolic link in [`Gfid::INTENTS`] with a gfid in the bucket that it is about. So it is replicated, healed and moved
//! like any object. The primary enforces the locks that it implies ([`IntentTable`]). `fs/volume/src/distribute` has the protocols, and
//! FORMAT.md the encoding.

mod table;

pub use table::{IntentTable, Refusal};

use crate::fop::{Bucket, FileKind, Fop, Gfid};
use crate::pointer::{POINTER_ID, far_name};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The name of [`Gfid::INTENTS`] in [`Gfid::FAR`].
pub const DIRECTORY: &[u8] = b"intents";
/// A token that belongs to no intent. It only makes a request bypass the mount's cache.
pub const UNCACHED: u64 = u64::MAX;
const DONE: &str = ".done";

/// Identifies one attempt of an operation. Its intents and pointers have gfids that differ only in the bucket and the last byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transaction(pub [u8; 13]);

impl Transaction {
    /// The gfid with this index. The primary intent has 0.
    #[must_use]
    pub fn gfid(self, bucket: Bucket, index: u8) -> Gfid {
        let mut rest = [index; 14];
        rest[..13].copy_from_slice(&self.0);
        Gfid::in_bucket(bucket, rest)
    }
}

/// The token of an intent. It travels as the fence of an operation on names: the operation passes the transaction's locks, and a change
/// is refused with `ESTALE` once that intent is gone.
#[must_use]
pub const fn token(intent: Gfid) -> u64 {
    u128::from_be_bytes(intent.0) as u64
}

/// The primary intent of the transaction that creates `pointer`. It is in the same bucket, and the commit needs its token.
#[must_use]
pub const fn primary_of(mut pointer: Gfid) -> Gfid {
    pointer.0[15] = 0;
    pointer
}

/// An intent's name in [`Gfid::INTENTS`]. `done`: it holds no lock any more, and only proves that its transaction has committed.
#[must_use]
pub fn intent_name(gfid: Gfid, done: bool) -> Bytes {
    format!("{gfid}{}", if done { DONE } else { "" }).into()
}

/// Parses [`intent_name`].
#[must_use]
pub fn parse_intent_name(name: &[u8]) -> Option<(Gfid, bool)> {
    let name = std::str::from_utf8(name).ok()?;
    let done = name.strip_suffix(DONE);
    Some((Gfid::parse(done.unwrap_or(name))?, done.is_some()))
}

/// One part of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Intent {
    /// Its own gfid.
    pub gfid: Gfid,
    /// The pointer whose creation or removal is the commit point. A rename that needs none still has a gfid for it.
    pub pointer: Gfid,
    /// What is to be done.
    pub part: Part,
}

/// The kinds of intents. New ones go to the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Part {
    /// Permits the creation of the pointer in this directory. Whoever removes the intent prevents it.
    Permit(Gfid),
    /// At the object's home: its link in `FAR` is kept only if the pointer has become durable.
    Create(Link),
    /// At the pointer: it goes together with the object's link in `FAR`.
    Remove(Link),
    /// One name of a rename.
    Rename {
        /// The name, and what becomes of it.
        slot: Slot,
        /// In the primary intent: all others.
        others: Vec<Gfid>,
    },
    /// Locks a directory that one group moves by itself.
    Lock(Slot),
}

/// A name that points to an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The directory with the name.
    pub parent: Gfid,
    /// The name.
    pub name: Bytes,
    /// The object.
    pub object: Gfid,
    /// Its kind.
    pub kind: FileKind,
}

impl Link {
    /// The object's name in `FAR` at its home, if the name is the pointer with this gfid.
    #[must_use]
    pub fn far_name(&self, pointer: Gfid) -> Bytes {
        far_name(self.object, if self.kind == FileKind::Dir { self.parent } else { pointer })
    }
}

/// A locked name, in a user's directory or in `FAR`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Slot {
    /// The directory.
    pub parent: Gfid,
    /// The name.
    pub name: Bytes,
    /// What has the name before the rename.
    pub holder: Option<Holder>,
    /// The pointer, or the file of this bucket, that has it afterwards. Until then it has its [`crate::pointer::passing_name`] in `FAR`.
    pub staged: Option<Gfid>,
}

/// An object or a pointer that a rename takes out of its [`Slot`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// Its own gfid.
    pub gfid: Gfid,
    /// Whether it is a directory itself, and not a pointer to one.
    pub is_dir: bool,
    /// The second half of its next [`far_name`]; `None`: it loses this link.
    pub next: Option<Gfid>,
}

impl Intent {
    /// The operation that records it.
    ///
    /// # Panics
    /// Never: it is plain data.
    #[must_use]
    pub fn record(&self) -> Fop {
        let digit = |nibble: u8| b"0123456789abcdef"[usize::from(nibble)];
        let bytes = postcard::to_vec(self).expect("plain data");
        let target = bytes.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect();
        Fop::Symlink {
            parent: Gfid::INTENTS,
            name: intent_name(self.gfid, false),
            gfid: self.gfid,
            target,
            uid: POINTER_ID,
            gid: POINTER_ID,
        }
    }

    /// Parses the text of the symbolic link.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
        postcard::from_bytes(&text.chunks(2).map(byte).collect::<Option<Vec<u8>>>()?).ok()
    }

    /// The intent that `fop` records, if any.
    #[must_use]
    pub fn recorded_by(fop: &Fop) -> Option<Self> {
        let Fop::Symlink { parent: Gfid::INTENTS, gfid, target, .. } = fop else { return None };
        Self::parse(target).filter(|intent| intent.gfid == *gfid)
    }

    /// The name that it locks.
    #[must_use]
    pub const fn slot(&self) -> Option<&Slot> {
        match &self.part {
            Part::Rename { slot, .. } | Part::Lock(slot) => Some(slot),
            Part::Permit(_) | Part::Create(_) | Part::Remove(_) => None,
        }
    }

    /// The buckets in which it delays operations. Only its own mount may have leases on them.
    pub fn locked_buckets(&self) -> impl Iterator<Item = Bucket> + use<> {
        let own = (self.slot().is_some() || matches!(self.part, Part::Create(_))).then_some(self.gfid);
        own.into_iter().chain(self.slot().and_then(|slot| Some(slot.holder?.gfid))).map(Gfid::bucket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_intent_round_trips_and_fits_a_symbolic_link_on_xfs() {
        let gfid = Transaction([0xee; 13]).gfid(Bucket(9), 3);
        let holder = Some(Holder { gfid, is_dir: true, next: Some(gfid) });
        let slot = Slot { parent: gfid, name: vec![0xff; 255].into(), holder, staged: Some(gfid) };
        let intent = Intent { gfid, pointer: gfid, part: Part::Rename { slot, others: vec![gfid; 3] } };
        assert!(matches!(intent.record(), Fop::Symlink { target, .. } if target.len() < 1024));
        assert_eq!(Intent::recorded_by(&intent.record()), Some(intent));
        assert_eq!([&b""[..], b"0", b"zz", b"\xff\xff"].map(Intent::parse), [None, None, None, None]);
        assert_eq!(parse_intent_name(&intent_name(gfid, true)), Some((gfid, true)));
    }
}
