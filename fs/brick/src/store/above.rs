//! The way up from a directory, for renames that must not put one into itself.

use crate::heal::{HealStore, Place};
use brickraft_vocabulary::fop::{Errno, FileKind, FopResult, Gfid, Reply};
use brickraft_vocabulary::pointer::parse_far_name;

/// The name that asks for it, in a `Lookup`.
pub(super) const ABOVE: &[u8] = b"..";

/// What is above `dir`: `to` is its parent, and `pointer` the directory that it lies in here, [`Gfid::FAR`] if its parent is at
/// home in another group. The root is above itself.
pub(super) fn above(store: &mut impl HealStore, dir: Gfid) -> FopResult {
    let (attr, place) = store.heal_stat(dir)?;
    let to = match &place {
        _ if attr.kind != FileKind::Dir => return Err(Errno::ENOTDIR),
        _ if dir == Gfid::ROOT => (dir, dir),
        Some(Place::At { parent: Gfid::FAR, name }) => (Gfid::FAR, parse_far_name(name).ok_or(Errno::ENOENT)?.1),
        Some(Place::At { parent, .. }) => (*parent, *parent),
        _ => return Err(Errno::ENOENT),
    };
    Ok(Reply::Pointer { pointer: to.0, to: to.1, kind: FileKind::Dir })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{BrickMeta, BrickStore, DirStore, OpCtx, SimStore};
    use brickraft_vocabulary::fop::Fop;
    use bytes::Bytes;

    fn climb(store: &mut impl BrickStore) {
        let (uid, gid, mode, name) = (0, 0, 0o755, Bytes::from_static(b"d"));
        let (a, b, file) = (Gfid([3; 16]), Gfid([4; 16]), Gfid([5; 16]));
        let dirs = [(Gfid::ROOT, a), (a, b)].map(|(parent, gfid)| Fop::MkDir { parent, name: name.clone(), gfid, mode, uid, gid });
        let create = Fop::Create { parent: b, name: name.clone(), gfid: file, mode, uid, gid, open: false };
        for fop in dirs.iter().chain([&create]) {
            store.apply(fop, &OpCtx::default()).expect("made");
        }
        let mut up = |parent| store.query(&Fop::Lookup { parent, name: Bytes::from_static(ABOVE) });
        for (dir, to) in [(b, a), (a, Gfid::ROOT), (Gfid::ROOT, Gfid::ROOT)] {
            assert_eq!(up(dir), Ok(Reply::Pointer { pointer: to, to, kind: FileKind::Dir }));
        }
        assert_eq!((up(file), up(Gfid([6; 16]))), (Err(Errno::ENOTDIR), Err(Errno::ENOENT)));
    }

    #[test]
    #[ignore = "needs root"]
    fn the_way_up_ends_at_the_root() {
        climb(&mut SimStore::new(BrickMeta::default()));
        let dir = tempfile::tempdir().expect("temporary directory");
        DirStore::create(dir.path(), BrickMeta::default()).expect("create");
        climb(&mut DirStore::open(dir.path()).expect("open"));
    }
}
