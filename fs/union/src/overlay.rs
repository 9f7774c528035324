//! What container tools need from a union beyond [`UnionConfig`](crate::UnionConfig).

use crate::BadValue;
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use std::str::FromStr;

/// What an id without a mapping becomes, as in the kernel.
const OVERFLOW_ID: u32 = 65_534;
/// The tags of the ACL entries that name a user and a group.
const ACL_USER: u8 = 2;
const ACL_GROUP: u8 = 8;

/// See [`Union::open_overlay`](crate::Union::open_overlay).
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct OverlayConfig {
    /// Nothing is synced, not even at the end. The caller must keep the branch from being used after a power cut.
    pub volatile: bool,
    /// Unless `dirren` is on, no directory is merged with a lower one of another name. Any owner can set a `user.` attribute that asks for it.
    pub ignores_redirects: bool,
    /// The front end applies this to owners; the union itself works with stored ids.
    pub uids: IdMap,
    /// The same for groups.
    pub gids: IdMap,
}

impl OverlayConfig {
    /// Translates the ids in an extended attribute, if it is an ACL, with [`IdMap::shown`] or [`IdMap::stored`].
    #[must_use]
    pub fn map_xattr(&self, name: &[u8], mut value: Vec<u8>, map: fn(&IdMap, u32) -> u32) -> Vec<u8> {
        let entries = value.get_mut(4..).filter(|_| matches!(name, XATTR_ACCESS | XATTR_DEFAULT)).unwrap_or_default();
        for [tag, _, _, _, id @ ..] in entries.as_chunks_mut::<8>().0 {
            let ids = match *tag {
                ACL_USER => &self.uids,
                ACL_GROUP => &self.gids,
                _ => continue,
            };
            *id = map(ids, u32::from_le_bytes(*id)).to_le_bytes();
        }
        value
    }
}

/// Ranges of user or group ids, written `STORED:SHOWN:COUNT[:...]`. The default changes no id.
#[derive(Clone, Debug, Default)]
pub struct IdMap(Vec<[u32; 3]>);

impl IdMap {
    /// What the mount shows for an id in a branch.
    #[must_use]
    pub fn shown(&self, stored: u32) -> u32 {
        self.translate(stored, |range| range)
    }

    /// What a branch stores for an id of the mount.
    #[must_use]
    pub fn stored(&self, shown: u32) -> u32 {
        self.translate(shown, |[stored, shown, count]| [shown, stored, count])
    }

    fn translate(&self, id: u32, direction: fn([u32; 3]) -> [u32; 3]) -> u32 {
        let within = |[from, to, count]: [u32; 3]| (from..from + count).contains(&id).then(|| to + (id - from));
        if self.0.is_empty() { id } else { self.0.iter().copied().map(direction).find_map(within).unwrap_or(OVERFLOW_ID) }
    }
}

impl FromStr for IdMap {
    type Err = BadValue;

    fn from_str(text: &str) -> Result<Self, BadValue> {
        let bad = || BadValue { value: text.into(), what: "mapping of ids", expected: "STORED:SHOWN:COUNT, once or more" };
        let numbers: Vec<u32> = text.trim_start_matches(':').split(':').map(str::parse).collect::<Result<_, _>>().map_err(|_| bad())?;
        let fits = |[stored, shown, count]: &[u32; 3]| stored.max(shown).checked_add(*count).is_some();
        match numbers.as_chunks() {
            (ranges, []) if ranges.iter().all(fits) => Ok(Self(ranges.to_vec())),
            _ => Err(bad()),
        }
    }
}
