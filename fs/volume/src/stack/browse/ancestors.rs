//! Keeps `.snaps` from opening a way around the directories that were above a moved one.
//!
//! A user who reaches `.snaps` has passed the directory's present ancestors. Those that it had only in the snapshot are checked here.

use super::reader::Reader;
use brickraft_vocabulary::acl::{SEARCH, XATTR_ACCESS, permits};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::snapshot::Cut;
use std::collections::BTreeSet;

/// Fails with `EACCES` unless the caller may search those ancestors of `dir`.
pub(super) fn check(reader: &Reader, dir: Gfid) -> Result<(), Errno> {
    let (live, mut present, mut at) = (Reader { cut: Cut::LIVE, ..reader.clone() }, BTreeSet::new(), dir);
    while present.insert(at) && at != Gfid::ROOT {
        at = parent(&live, at).unwrap_or(at);
    }
    let (mut seen, mut at) = (BTreeSet::new(), dir);
    while seen.insert(at) {
        // The snapshot, or what a tenant may see of it, ends here.
        let attr = match reader.attr(at) {
            Err(Errno::ENOENT | Errno::EACCES) => break,
            attr => attr?,
        };
        if !present.contains(&at) && !may_search(reader, &attr)? {
            return Err(Errno::EACCES);
        }
        // The servers refuse this lookup to a squashed user who may not search the directory.
        at = match parent(reader, at) {
            Err(Errno::EACCES) if at == dir => break,
            above => above?,
        };
    }
    Ok(())
}

fn parent(reader: &Reader, dir: Gfid) -> Result<Gfid, Errno> {
    let (Reply::Pointer { to, .. }, _) = reader.call(Fop::Lookup { parent: dir, name: "..".into() })? else { return Err(Errno::EIO) };
    Ok(to)
}

/// The caller's supplementary groups are unknown here, so the answer must be yes for any of them.
fn may_search(reader: &Reader, dir: &Attr) -> Result<bool, Errno> {
    let user = reader.caller.user();
    if user.uid == 0 || user.uid == dir.uid {
        return Ok(user.uid == 0 || permits(dir, None, user, SEARCH));
    }
    match reader.call(Fop::GetXattr { gfid: dir.gfid, name: XATTR_ACCESS.into() }) {
        Err(Errno::ENODATA) => Ok(permits(dir, None, user, SEARCH) && dir.mode >> 3 & SEARCH != 0),
        acl => acl.map(|_| false),
    }
}
