//! After quiet time the bricks of a group hold the same objects, with the same names, attributes and content.

use super::require;
use brickraft_brick::heal::HealStore;
use brickraft_brick::store::SimStore;
use brickraft_vocabulary::fop::{Attr, FileKind, Gfid};
use bytes::Bytes;
use std::collections::BTreeMap;

/// What a brick has of one object.
#[derive(Debug, PartialEq, Eq)]
pub struct Object {
    /// Without what is each brick's own: ctime, atime, blocks, and the size of a directory.
    pub attr: Attr,
    pub entries: BTreeMap<Bytes, Gfid>,
    /// Of a symbolic link.
    pub target: Bytes,
    content_hash: u64,
    pub xattrs: Vec<(Bytes, Bytes)>,
}

/// All objects in a brick's index, with or without a name.
pub fn objects(store: &mut SimStore) -> BTreeMap<Gfid, Object> {
    gfids(store).into_iter().map(|gfid| (gfid, object(store, gfid))).collect()
}

/// Their gfids.
pub fn gfids(store: &mut SimStore) -> Vec<Gfid> {
    let mut gfids = vec![Gfid::ROOT, Gfid::FAR];
    for part in 0..=u8::MAX {
        for bucket in store.heal_filled(part).expect("list buckets") {
            gfids.extend(store.heal_objects(bucket, None, usize::MAX).expect("list a bucket"));
        }
    }
    gfids
}

fn object(store: &mut SimStore, gfid: Gfid) -> Object {
    let (attr, _) = store.heal_stat(gfid).expect("stat a listed object");
    let size = if attr.kind == FileKind::Dir { 0 } else { attr.size };
    let (mut entries, mut target, mut content) = Default::default();
    match attr.kind {
        FileKind::Dir => entries = store.heal_entries(gfid, 0, usize::MAX).expect("list").0.into_iter().map(|e| (e.name, e.gfid)).collect(),
        FileKind::Symlink => target = store.heal_readlink(gfid).expect("read a link"),
        _ => content = store.heal_read(gfid, 0, 1 << 20).expect("read"),
    }
    let content: Bytes = content;
    // No mount sees the times of `FAR`, which each brick makes by itself.
    let mtime = if gfid == Gfid::FAR { Default::default() } else { attr.mtime };
    let attr = Attr { size, mtime, blocks: 0, atime: Default::default(), ctime: Default::default(), ..attr };
    Object { attr, entries, target, content_hash: xxhash_rust::xxh3::xxh3_64(&content), xattrs: store.heal_xattrs(gfid).expect("xattrs") }
}

/// `group` has the name and the objects of each brick.
pub fn check(group: &[(String, BTreeMap<Gfid, Object>)]) {
    let difference = compare(group).err();
    require!(difference.is_none(), "{}", difference.unwrap_or_default());
}

/// The error describes the first difference.
pub fn compare(group: &[(String, BTreeMap<Gfid, Object>)]) -> Result<(), String> {
    let (first, expected) = &group[0];
    for (name, objects) in group {
        if let Some(gfid) = expected.keys().chain(objects.keys()).find(|gfid| expected.get(gfid) != objects.get(gfid)) {
            return Err(format!("the copies of {gfid} differ: {first} has {:?}, {name} has {:?}", expected.get(gfid), objects.get(gfid)));
        }
    }
    Ok(())
}
