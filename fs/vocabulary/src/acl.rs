//! POSIX ACLs (acl(5)) where the kernel does not look at them for us: a brick makes objects nameless, outside of their directory,
//! so it sees to what they inherit; and a server checks the rights of users whom it takes for others.

use crate::caller::User;
use crate::fop::Attr;

/// The extended attribute that holds an object's ACL.
pub const XATTR_ACCESS: &[u8] = b"system.posix_acl_access";
/// The one that holds what a directory's new objects inherit.
pub const XATTR_DEFAULT: &[u8] = b"system.posix_acl_default";

/// Whether `name` is the second name under which XFS lists an ACL. Removing it there removes the ACL, and other file systems would store
/// it as an unrelated attribute. So it must not be copied, removed or compared.
#[must_use]
pub fn is_xfs_alias(name: &[u8]) -> bool {
    matches!(name, b"trusted.SGI_ACL_FILE" | b"trusted.SGI_ACL_DEFAULT")
}

/// Whether an extended attribute belongs to a brick's file system, which adds it by itself. It is no part of the volume: it is not listed,
/// sealed, compared or copied.
#[doc(hidden)]
#[must_use]
pub fn is_local_xattr(name: &[u8]) -> bool {
    is_xfs_alias(name)
        || [&b"btrfs."[..], b"bcachefs.", b"bcachefs_effective.", b"system.nfs4_acl"].iter().any(|prefix| name.starts_with(prefix))
}

const VERSION: u32 = 2;
const TAG_USER_OBJ: u16 = 0x01;
const TAG_USER: u16 = 0x02;
const TAG_GROUP_OBJ: u16 = 0x04;
const TAG_GROUP: u16 = 0x08;
const TAG_MASK: u16 = 0x10;
const TAG_OTHER: u16 = 0x20;

/// The right to read.
pub const READ: u32 = 4;
/// The right to write; in a directory, to change its names together with [`SEARCH`].
pub const WRITE: u32 = 2;
/// The right to find names in a directory, or to execute a file.
pub const SEARCH: u32 = 1;

/// Whether `who`, of one group and no privilege, has all of the rights `want` on an object with this access ACL, if it has one
/// (acl(5), "ACCESS CHECK ALGORITHM"). An ACL that cannot be read gives nothing to who is not the owner.
#[must_use]
pub fn permits(attr: &Attr, list: Option<&[u8]>, who: User, want: u32) -> bool {
    let has = |rights: u32| rights & want == want;
    if who.uid == attr.uid {
        return has(attr.mode >> 6);
    }
    let Some(list) = list else { return has(if who.gid == attr.gid { attr.mode >> 3 } else { attr.mode }) };
    let Some((version, entries)) = list.split_first_chunk::<4>() else { return false };
    if u32::from_le_bytes(*version) != VERSION {
        return false;
    }
    let entries: Vec<(u16, u32, u32)> = entries
        .as_chunks::<8>()
        .0
        .iter()
        .map(|e| (u16::from_le_bytes([e[0], e[1]]), u16::from_le_bytes([e[2], e[3]]).into(), u32::from_le_bytes([e[4], e[5], e[6], e[7]])))
        .collect();
    let mask = entries.iter().find(|e| e.0 == TAG_MASK).map_or(u32::MAX, |e| e.1);
    if let Some(user) = entries.iter().find(|e| e.0 == TAG_USER && e.2 == who.uid) {
        return has(user.1 & mask);
    }
    let is_in = |e: &&(u16, u32, u32)| (e.0 == TAG_GROUP_OBJ && attr.gid == who.gid) || (e.0 == TAG_GROUP && e.2 == who.gid);
    let mut groups = entries.iter().filter(is_in).peekable();
    if groups.peek().is_some() {
        return groups.any(|group| has(group.1 & mask));
    }
    entries.iter().any(|e| e.0 == TAG_OTHER && has(e.1))
}

/// The groups that have an entry of their own in an ACL.
pub fn named_groups(list: &[u8]) -> impl Iterator<Item = u32> {
    let entries = list.get(4..).unwrap_or_default().as_chunks::<8>().0.iter();
    entries.filter(|e| u16::from_le_bytes([e[0], e[1]]) == TAG_GROUP).map(|e| u32::from_le_bytes([e[4], e[5], e[6], e[7]]))
}

/// The access ACL (`None`: the mode says it all) and the mode of an object that is made with `mode` in a directory
/// with this default ACL. `None`: the text is no ACL.
pub fn inherit(default: &[u8], mode: u32) -> Option<(Option<Vec<u8>>, u32)> {
    let (version, rest) = default.split_first_chunk::<4>()?;
    if u32::from_le_bytes(*version) != VERSION || rest.is_empty() || rest.len() % 8 != 0 {
        return None;
    }
    let mut out = default.to_vec();
    let tag = |e: &[u8]| u16::from_le_bytes([e[0], e[1]]);
    let has_mask = rest.as_chunks::<8>().0.iter().any(|e| tag(e) == TAG_MASK);
    let mut new_mode = mode & !0o777;
    for entry in out[4..].as_chunks_mut::<8>().0 {
        let shift = match tag(entry) {
            TAG_USER_OBJ => Some(6),
            TAG_MASK => Some(3),
            TAG_GROUP_OBJ if !has_mask => Some(3),
            TAG_OTHER => Some(0),
            TAG_USER | TAG_GROUP | TAG_GROUP_OBJ => None,
            _ => return None,
        };
        if let Some(shift) = shift {
            let perm = u16::from_le_bytes([entry[2], entry[3]]) & (mode >> shift & 7) as u16;
            entry[2..4].copy_from_slice(&perm.to_le_bytes());
            new_mode |= u32::from(perm) << shift;
        }
    }
    let extended = rest.as_chunks::<8>().0.iter().any(|e| !matches!(tag(e), TAG_USER_OBJ | TAG_GROUP_OBJ | TAG_OTHER));
    Some((extended.then_some(out), new_mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn acl(entries: &[(u16, u16)]) -> Vec<u8> {
        let mut out = VERSION.to_le_bytes().to_vec();
        for (tag, perm) in entries {
            out.extend_from_slice(&tag.to_le_bytes());
            out.extend_from_slice(&perm.to_le_bytes());
            out.extend_from_slice(&7u32.to_le_bytes());
        }
        out
    }

    #[test]
    fn the_first_entry_that_fits_decides() {
        let (gfid, time) = (crate::fop::Gfid::ROOT, crate::fop::TimeSpec::default());
        let attr = |mode| Attr {
            gfid,
            kind: crate::fop::FileKind::File,
            mode,
            nlink: 1,
            uid: 1,
            gid: 2,
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: time,
            mtime: time,
            ctime: time,
        };
        let by_mode = |uid, gid, want| permits(&attr(0o467), None, User { uid, gid }, want);
        assert!(by_mode(1, 2, READ) && !by_mode(1, 2, WRITE), "the owner, though his group may");
        assert!(by_mode(9, 2, READ | WRITE) && !by_mode(9, 2, SEARCH) && by_mode(9, 9, SEARCH));
        // All entries are of id 7.
        let list = acl(&[(TAG_USER_OBJ, 7), (TAG_USER, 6), (TAG_GROUP_OBJ, 0), (TAG_GROUP, 4), (TAG_MASK, 5), (TAG_OTHER, 2)]);
        let by_list = |uid, gid, want| permits(&attr(0o752), Some(&list), User { uid, gid }, want);
        assert!(by_list(7, 9, READ) && !by_list(7, 9, WRITE), "masked");
        assert!(by_list(9, 7, READ) && !by_list(9, 2, READ) && by_list(9, 9, WRITE) && !by_list(9, 9, READ));
        assert!(!permits(&attr(0o777), Some(b"junk"), User { uid: 9, gid: 9 }, READ));
    }

    #[test]
    fn the_mode_masks_the_inherited_entries() {
        let default = acl(&[(TAG_USER_OBJ, 7), (TAG_USER, 7), (TAG_GROUP_OBJ, 5), (TAG_MASK, 7), (TAG_OTHER, 5)]);
        let (access, mode) = inherit(&default, 0o4640).unwrap();
        assert_eq!(mode, 0o4640);
        assert_eq!(access.unwrap(), acl(&[(TAG_USER_OBJ, 6), (TAG_USER, 7), (TAG_GROUP_OBJ, 5), (TAG_MASK, 4), (TAG_OTHER, 0)]));
        let minimal = acl(&[(TAG_USER_OBJ, 7), (TAG_GROUP_OBJ, 5), (TAG_OTHER, 0)]);
        assert_eq!(inherit(&minimal, 0o666), Some((None, 0o640)));
        assert_eq!(inherit(b"junk", 0o666), None);
    }
}
