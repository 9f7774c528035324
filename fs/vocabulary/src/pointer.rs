//! Names that stand for objects of other replica groups, and where such objects lie in their own group.
//!
//! The name of an object whose home is another group is a *pointer*: on the bricks a symbolic link that belongs to
//! [`POINTER_ID`], with a gfid of its own in the bucket of its directory. Its text says which object it stands for. At its home
//! that object has a name in the directory [`Gfid::FAR`], which no path leads to: [`far_name`].

use crate::fop::{Bucket, FileKind, Gfid};
use crate::intent::parse_intent_name;
use bytes::Bytes;

/// Owner and group of a pointer. No user has this number.
pub const POINTER_ID: u32 = 4_294_967_294;
/// What its text begins with.
const PREFIX: &str = "brickraft:";
const GFID_CHARS: usize = 32;
const PASSING: &str = "new.";

/// What a pointer stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pointer {
    /// The object.
    pub to: Gfid,
    /// Its kind, which never changes.
    pub kind: FileKind,
}

const KINDS: [(char, FileKind); 7] = [
    ('f', FileKind::File),
    ('d', FileKind::Dir),
    ('l', FileKind::Symlink),
    ('p', FileKind::Fifo),
    ('s', FileKind::Socket),
    ('c', FileKind::CharDevice),
    ('b', FileKind::BlockDevice),
];

impl Pointer {
    /// The text of the symbolic link: `brickraft:<gfid>:<kind>`.
    #[must_use]
    pub fn text(self) -> String {
        let letter = KINDS.iter().find(|k| k.1 == self.kind).map_or('f', |k| k.0);
        format!("{PREFIX}{}:{letter}", self.to)
    }

    /// Reads [`Pointer::text`] back; `None`: it is another text.
    #[must_use]
    pub fn parse(text: &[u8]) -> Option<Self> {
        let (gfid, letter) = std::str::from_utf8(text).ok()?.strip_prefix(PREFIX)?.split_once(':')?;
        let kind = KINDS.iter().find(|k| letter.len() == 1 && letter.starts_with(k.0))?.1;
        Some(Self { to: Gfid::parse(gfid)?, kind })
    }
}

/// An object's name in [`Gfid::FAR`]: `<gfid>.<by>`. `by`: of a directory the gfid of its parent, of all else that of the
/// pointer that this link is counted for.
#[must_use]
pub fn far_name(gfid: Gfid, by: Gfid) -> Bytes {
    format!("{gfid}.{by}").into()
}

/// Reads [`far_name`] back: the object, and by what it is named.
#[must_use]
pub fn parse_far_name(name: &[u8]) -> Option<(Gfid, Gfid)> {
    let (gfid, by) = std::str::from_utf8(name).ok()?.split_once('.')?;
    (gfid.len() == GFID_CHARS).then_some(())?;
    Some((Gfid::parse(gfid)?, Gfid::parse(by)?))
}

/// The name in [`Gfid::FAR`] under which a pointer is made that is to replace something: `new.<gfid of the pointer>`. A rename
/// then takes it to its place at once. What it has replaced has this name until the rename is finished.
#[must_use]
pub fn passing_name(pointer: Gfid) -> Bytes {
    format!("{PASSING}{pointer}").into()
}

/// Reads [`passing_name`] back: the pointer.
#[must_use]
pub fn parse_passing_name(name: &[u8]) -> Option<Gfid> {
    Gfid::parse(std::str::from_utf8(name).ok()?.strip_prefix(PASSING)?)
}

/// The bucket with which a name moves to another group; `None` for those that stay, such as the gate.
#[must_use]
pub fn bucket_of_name(parent: Gfid, name: &[u8]) -> Option<Bucket> {
    let owner = match parent {
        Gfid::FAR => parse_far_name(name).map(|(object, _)| object).or_else(|| parse_passing_name(name)),
        Gfid::INTENTS => parse_intent_name(name).map(|(intent, _)| intent),
        _ => Some(parent),
    };
    owner.map(Gfid::bucket)
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Gfid = Gfid([0xab; 16]);

    #[test]
    fn texts_come_back_and_others_are_none() {
        for (_, kind) in KINDS {
            let pointer = Pointer { to: A, kind };
            assert_eq!(Pointer::parse(pointer.text().as_bytes()), Some(pointer));
        }
        let good = Pointer { to: A, kind: FileKind::Dir }.text();
        assert_eq!(good, format!("brickraft:{}:d", "ab".repeat(16)));
        for bad in ["", "brickraft:", "brickraft::d", &good[1..], &good[..good.len() - 1], &format!("{good}d"), &good.to_uppercase()] {
            assert_eq!(Pointer::parse(bad.as_bytes()), None, "{bad:?}");
        }
        assert_eq!(Pointer::parse(b"\xff"), None);
    }

    #[test]
    fn names_in_far_come_back() {
        assert_eq!(parse_far_name(&far_name(A, Gfid::ROOT)), Some((A, Gfid::ROOT)));
        assert_eq!((parse_far_name(&passing_name(A)), parse_passing_name(&passing_name(A))), (None, Some(A)));
        assert_eq!(parse_passing_name(&far_name(A, Gfid::ROOT)), None);
        assert_eq!(parse_far_name(b"x"), None);
    }
}
