//! The precondition that makes a mount's permission check atomic with its change.

use crate::fop::Attr;

/// Stands for any group. No object has this id.
const ANY_GROUP: u32 = u32::MAX;

/// The optional payload of `SetAttr`, `SetXattr` and `RemoveXattr`: the owner against which the change was checked. The primary refuses
/// the change with `ESTALE` if the object has another one by then. Servers before 0.4.0 ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpectedOwner {
    uid: u32,
    gid: u32,
}

impl ExpectedOwner {
    /// Without a `gid` the group does not matter.
    #[must_use]
    pub fn new(uid: u32, gid: Option<u32>) -> Self {
        Self { uid, gid: gid.unwrap_or(ANY_GROUP) }
    }

    /// The uid and then the gid, little-endian.
    #[must_use]
    pub fn encode(self) -> [u8; 8] {
        (u64::from(self.gid) << 32 | u64::from(self.uid)).to_le_bytes()
    }

    /// Ignores further bytes: when write-behind merges changes, the precondition of the first one applies.
    #[must_use]
    pub fn decode(payload: &[u8]) -> Option<Self> {
        let (uid, rest) = payload.split_first_chunk()?;
        Some(Self { uid: u32::from_le_bytes(*uid), gid: u32::from_le_bytes(*rest.first_chunk()?) })
    }

    /// Whether an object meets the precondition.
    #[must_use]
    pub const fn matches(self, attr: &Attr) -> bool {
        self.uid == attr.uid && (self.gid == ANY_GROUP || self.gid == attr.gid)
    }
}
