//! After quiet time the bricks hold nothing that no path leads to: no file that was unlinked while open, nothing that a heal put aside,
//! no half of an operation on several groups, no second copy of what a rebalance moved. Of deleted snapshots only the last marker stays.

use super::copies_are_equal::{Object, gfids};
use super::require;
use brickraft_brick::heal::HealStore;
use brickraft_brick::store::{BrickStore, SimStore};
use brickraft_vocabulary::fop::{FileKind, Gfid};
use brickraft_vocabulary::snapshot::layout::{MARKERS, is_hidden, is_marker};
use brickraft_vocabulary::stripe::{Layout, XATTR_LAYOUT, is_chunk};
use std::collections::{BTreeMap, BTreeSet};

/// Whether the brick keeps files without a name, as it does for a while after a mount has died or the primary has changed.
pub fn keeps_orphans(store: &mut SimStore) -> bool {
    !store.orphans().expect("list orphans").is_empty()
}

/// Whether an operation on several groups is not finished yet.
pub fn keeps_intents(store: &mut SimStore) -> bool {
    store.heal_entries(Gfid::INTENTS, 0, 1).is_ok_and(|(entries, _)| !entries.is_empty())
}

/// The parts of versions, and all markers but one.
fn snapshot_remains(store: &mut SimStore) -> Vec<Gfid> {
    let hidden = gfids(store).into_iter().filter(|gfid| is_hidden(*gfid) && *gfid != MARKERS);
    let (markers, versions): (Vec<_>, Vec<_>) = hidden.partition(|gfid| is_marker(*gfid));
    versions.into_iter().chain(markers.into_iter().skip(1)).collect()
}

/// Whether a snapshot exists or is still being trimmed.
pub fn keeps_snapshots(store: &mut SimStore) -> bool {
    !snapshot_remains(store).is_empty()
}

pub fn check_brick(name: &str, store: &mut SimStore) {
    require!(!keeps_snapshots(store), "{name} keeps parts of snapshots: {:?}", snapshot_remains(store));
    require!(!keeps_intents(store), "{name} keeps intents: {:?}", store.heal_entries(Gfid::INTENTS, 0, usize::MAX));
    let (orphans, limbo) = (store.orphans().expect("list orphans"), store.heal_limbo().expect("list limbo"));
    require!(orphans.is_empty(), "{name} keeps files that nobody has open: {orphans:?}");
    require!(limbo.is_empty(), "a heal left directories in the limbo of {name}: {limbo:?}");
}

/// `groups` are the objects of one brick of each group; `reachable` is what a mount finds.
pub fn check_volume(groups: &[&BTreeMap<Gfid, Object>], reachable: &BTreeSet<Gfid>) {
    let mut seen = BTreeSet::new();
    // Symbolic links may be pointers, gates or markers.
    let stored = groups
        .iter()
        .copied()
        .flatten()
        .filter(|(gfid, object)| !gfid.is_top() && **gfid != MARKERS && !gfid.is_per_group() && object.attr.kind != FileKind::Symlink);
    let layout = |(_, object): (_, &Object)| {
        let (_, value) = object.xattrs.iter().find(|(name, _)| name == XATTR_LAYOUT)?;
        Some(Layout::decode(value, object.attr.size).expect("a valid layout").0)
    };
    let layouts: Vec<Layout> = stored.clone().filter_map(layout).collect();
    let chunks: BTreeSet<Gfid> = layouts.iter().flat_map(Layout::chunks).collect();
    for (gfid, object) in stored {
        // A fault between the creation of chunks and their entry in the layout leaves them empty, until `volume check --repair`.
        let is_unused_chunk = is_chunk(*gfid) && object.attr.size == 0;
        require!(reachable.contains(gfid) || chunks.contains(gfid) || is_unused_chunk, "no path leads to {object:?}");
        require!(seen.insert(*gfid), "two groups have {object:?}");
    }
    require!(chunks.is_subset(&seen), "chunks are missing: {:?}", chunks.difference(&seen).collect::<Vec<_>>());
}
