//! Computes the digests of an object on the disk.

use super::record::Record;
use crate::store::check;
use crate::store::dir::sys::{self, At, Res};
use crate::store::seals::{Digests, Seal};
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{FileKind, Gfid};
use brickraft_vocabulary::stripe::XATTR_LAYOUT;
use rustix::fs::Stat;

/// Never 0, which stands for "none" and for a damaged record.
fn crc(parts: &[&[u8]]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.finalize().max(1)
}

/// The kernel changes `security.*` by itself: a write removes capabilities, and SELinux labels files.
pub fn is_covered(name: &[u8]) -> bool {
    !check::is_private_xattr(name) && !is_local_xattr(name) && !name.starts_with(b"security.")
}

/// Without `reads_xattrs` the object counts as having none.
pub fn compute(gfid: Gfid, at: At<'_>, stat: &Stat, reads_xattrs: bool) -> Res<Digests> {
    let attr = sys::attr(gfid, stat);
    let text = match at {
        At::Path(dir, path) if attr.kind == FileKind::Symlink => sys::readlink(dir, path)?,
        _ => Vec::new(),
    };
    let identity = crc(&[&gfid.0, &(stat.st_mode & !0o7777).to_le_bytes(), &attr.rdev.to_le_bytes(), &text]);
    let rights = crc(&[[attr.mode, attr.uid, attr.gid].map(u32::to_le_bytes).as_flattened()]);
    let mut digests = Digests { identity, rights, xattrs: 0, layout: 0 };
    for name in reads_xattrs.then(|| at.list_xattr()).transpose()?.into_iter().flatten().filter(|name| is_covered(name)) {
        let sum = if name == XATTR_LAYOUT { &mut digests.layout } else { &mut digests.xattrs };
        *sum = sum.wrapping_add(crc(&[&name, &[0], &at.get_xattr(&name)?]));
    }
    Ok(digests)
}

pub const fn has_xattrs(digests: Digests) -> bool {
    digests.xattrs != 0 || digests.layout != 0
}

/// Whether an object is unfinished, or contradicts the digests in its record. Errors are left to the operation itself.
pub fn contradict(record: &Record, at: At<'_>, stat: &Stat, is_thorough: bool) -> bool {
    let differs = |recorded| compute(record.gfid, at, stat, is_thorough || has_xattrs(recorded)).is_ok_and(|actual| actual != recorded);
    record.seal.is_some_and(|seal| seal.is_unfinished || seal.digests.is_some_and(differs))
}

/// Whether an object has another kind, device or link text than its seal has recorded.
pub fn has_wrong_identity(at: At<'_>, stat: &Stat) -> Res<bool> {
    let Some(Record { gfid, seal: Some(Seal { digests: Some(recorded), .. }), .. }) = Record::read(at)? else { return Ok(false) };
    Ok(compute(gfid, at, stat, false)?.identity != recorded.identity)
}
