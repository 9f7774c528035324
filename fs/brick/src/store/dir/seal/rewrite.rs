//! Sets and clears the mark of a copy that a repair is writing. The file system's journal keeps the mark ahead of those writes.

use super::record::Record;
use super::reseal;
use crate::heal::HealStore;
use crate::store::dir::DirStore;
use crate::store::dir::namespace::index::Index;
use crate::store::dir::sys::{self, Res};
use crate::store::seals::Seal;
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};

/// `None` if the object is absent or has lost its record. The repair then fails or creates it.
fn find(index: &mut Index, gfid: Gfid) -> Option<(Option<Seal>, FileKind)> {
    let (obj, stat) = index.find(gfid).ok()?;
    Record::read(obj.at(index.private())).ok()?.filter(|record| record.gfid == gfid).map(|record| (record.seal, sys::kind(&stat)))
}

/// See [`SealCall::BeginRewrite`](crate::store::seals::SealCall::BeginRewrite).
pub fn begin(index: &mut Index, gfid: Gfid, version: u64) -> Res<()> {
    if !index.sealer.is_on {
        return Ok(());
    }
    index.sealer.rewrites().put(gfid, version);
    let Some((old, _)) = find(index, gfid) else { return Ok(()) };
    match reseal(index, gfid, old, Seal { version, is_unfinished: true, ..old.unwrap_or_default() }) {
        // It has no room for a seal.
        Err(Errno::ENOSPC | Errno::EDQUOT) if old.is_none() => Ok(()),
        result => result,
    }
}

/// See [`SealCall::FinishRewrite`](crate::store::seals::SealCall::FinishRewrite).
pub fn finish(store: &mut DirStore, gfid: Gfid) -> Res<()> {
    store.index.sealer.rewrites().remove(gfid);
    let Some((Some(old @ Seal { is_unfinished: true, .. }), kind)) = find(&mut store.index, gfid) else { return Ok(()) };
    if kind == FileKind::File {
        // The journal does not order data. A power cut would leave holes without checksums, which read as zeros.
        store.heal_flush(gfid)?;
        if let Some(sums) = store.index.companions.get(gfid)? {
            sums.sync_data().inspect_err(|_| store.durability.syncs.latch())?;
        }
    }
    reseal(&mut store.index, gfid, Some(old), Seal { is_unfinished: false, ..old })
}
