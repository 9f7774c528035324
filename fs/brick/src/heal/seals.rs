//! Reads and renews the seals of either brick. A brick without seals, as of an earlier release, gives no evidence.

use super::calls::{OBJECTS_MAX, ObjectInfo, STRANGER};
use super::cx::Cx;
use super::judge::{Integrity, Permit};
use super::tree::some_entries;
use super::wire::{PROTOCOL, Side};
use crate::store::seals::{Evidence, Retention, Seal, SealCall, SealReturn, name_hash};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, if_any};
use std::ops::Range;

/// The first byte of a [`SealCall`] in a message. No `HealCall` begins with it.
const TAG: u8 = 0x40;

/// `None` for any other message.
pub(crate) fn decode(message: &[u8]) -> Option<SealCall> {
    postcard::from_bytes(message.strip_prefix(&[TAG])?).ok()
}

/// `None`: that brick does not know the call.
pub(super) async fn call(cx: &Cx, side: Side, call: SealCall) -> Result<Option<SealReturn>, Errno> {
    let message = postcard::to_vec(&(TAG, call)).expect("plain data");
    let Some(answer) = cx.wire.exchange(side, message.into()).await else { return Ok(None) };
    match postcard::from_bytes(&answer).unwrap_or(Err(PROTOCOL)) {
        Err(Errno::EINVAL | Errno::EOPNOTSUPP) => Ok(None),
        result => result.map(Some),
    }
}

pub(super) fn integrity(evidence: &Evidence) -> Integrity {
    match (evidence.is_broken(), evidence.is_verified()) {
        (true, _) => Integrity::Damaged,
        (_, true) => Integrity::Verified,
        _ => Integrity::Unverified,
    }
}

/// See [`SealCall::Inspect`].
pub(super) async fn inspect(cx: &Cx, side: Side, gfid: Gfid, lists: bool) -> Result<Evidence, Errno> {
    match call(cx, side, SealCall::Inspect { gfid, lists }).await {
        Ok(Some(SealReturn::Evidence(evidence))) => Ok(evidence),
        Ok(_) | Err(Errno::ENOENT | Errno::ENOTDIR) => Ok(Evidence::default()),
        Err(e) => Err(e),
    }
}

/// See [`SealCall::RecordedSize`].
pub(super) async fn recorded_size(cx: &Cx, side: Side, gfid: Gfid) -> Result<Option<u64>, Errno> {
    Ok(if let Some(SealReturn::Size(size)) = call(cx, side, SealCall::RecordedSize { gfid }).await? { size } else { None })
}

pub(super) async fn sum_of_names(cx: &Cx, side: Side, dir: Gfid) -> Result<u64, Errno> {
    Ok(list_names(cx, side, dir).await?.0)
}

/// The sum of a directory's names, and whether it also has foreign ones.
pub(super) async fn list_names(cx: &Cx, side: Side, dir: Gfid) -> Result<(u64, bool), Errno> {
    let (mut sum, mut has_foreign, mut cookie, mut last) = (0, false, 0, super::tree::Names::new());
    loop {
        let (names, next) = some_entries(cx, side, dir, cookie).await?;
        has_foreign |= names.values().any(|entry| entry.gfid == STRANGER);
        let new = names.values().filter(|entry| entry.gfid != STRANGER && !last.contains_key(&entry.name));
        sum = new.fold(sum, |sum, entry| sum ^ name_hash(&entry.name, entry.gfid));
        if next == 0 {
            return Ok((sum, has_foreign));
        }
        (cookie, last) = (next, names);
    }
}

/// Also lists a large directory that has a seal. That counts only if it has not changed meanwhile.
pub(super) async fn inspect_fully(cx: &Cx, side: Side, gfid: Gfid, is_dir: bool) -> Result<Evidence, Errno> {
    let before = inspect(cx, side, gfid, is_dir).await?;
    if !is_dir || before.names.is_some() || before.seal.is_none() {
        return Ok(before);
    }
    let (sum, after) = (sum_of_names(cx, side, gfid).await?, inspect(cx, side, gfid, false).await?);
    let found = Evidence { names: (before.seal == after.seal).then_some(sum), ..after };
    if found.has_wrong_names() {
        call(cx, side, SealCall::NoteWrongNames { gfid }).await?;
    }
    Ok(found)
}

/// Replaces a seal, unless its object has changed since `found` or has no room for one. Returns whether it did.
pub(super) async fn replace(cx: &Cx, side: Side, gfid: Gfid, found: &Evidence, seal: Seal) -> Result<bool, Errno> {
    match call(cx, side, SealCall::Reseal { gfid, expected: found.seal, seal }).await {
        Err(Errno::ESTALE | Errno::ENOENT | Errno::ENOSPC | Errno::EDQUOT) => Ok(false),
        result => Ok(result?.is_some()),
    }
}

/// Seals a copy that is known to be right, as it was `found`.
pub(super) async fn renew(cx: &Cx, side: Side, object: &ObjectInfo, mut found: Evidence, version: u64) -> Result<(), Errno> {
    let (gfid, is_dir) = (object.attr.gfid, object.attr.kind == FileKind::Dir);
    if found.seal.is_none() {
        // Only a seal shows whether the object changes meanwhile.
        if !replace(cx, side, gfid, &found, Seal { version, ..Seal::default() }).await? || !is_dir {
            return Ok(());
        }
        found = inspect_fully(cx, side, gfid, is_dir).await?;
    }
    if !found.is_verified() || found.has_lost_write || found.recorded().version < version {
        let old = found.recorded();
        let seal = Seal { version: version.max(old.version), digests: None, names: found.names.or(old.names), ..old };
        replace(cx, side, gfid, &found, seal).await?;
    }
    Ok(())
}

/// One side's copy has become equal to the `source`. Without a version it would tie with a copy that loses a write later.
/// If its own seal is broken, it is repaired once its brick is in sync.
pub(super) async fn take_version(cx: &Cx, side: Side, gfid: Gfid, source: &Evidence) -> Result<(), Errno> {
    let Some(source) = source.seal else { return Ok(()) };
    if if_any(call(cx, side, SealCall::TakeVersion { gfid, source }).await)?.flatten() == Some(SealReturn::Answer(true)) {
        cx.note_damaged(gfid);
    }
    Ok(())
}

/// Seals the names of a directory that a heal has made right. If it has only `corrected` those with this sum, the rest of an imbalance
/// stays. Returns whether there is one.
pub(super) async fn renew_names(cx: &Cx, side: Side, dir: Gfid, corrected: Option<u64>) -> Result<bool, Errno> {
    let found = inspect_fully(cx, side, dir, true).await?;
    // A seal that has gone back together with the names never showed their loss.
    let still_wrong = found.imbalance().filter(|sum| *sum != 0).zip(corrected).map_or(0, |(sum, corrected)| sum ^ corrected);
    let names = found.names.map(|sum| sum ^ still_wrong);
    if let Some(seal) = found.seal.filter(|seal| names.is_some() && seal.names != names) {
        replace(cx, side, dir, &found, Seal { names, ..seal }).await?;
    }
    Ok(still_wrong != 0)
}

/// Shows that a copy was put aside, unless its brick is of an earlier release.
pub(crate) struct Saved(());

/// These objects are about to lose a name on the target, and are held unless there is a permit.
pub(super) async fn retain(cx: &Cx, gfids: &[Gfid], retention: Result<Permit, Retention>) -> Result<(), Errno> {
    let retention = retention.err().unwrap_or(Retention::None);
    for part in gfids.chunks(OBJECTS_MAX) {
        call(cx, cx.target, SealCall::Retain { gfids: part.to_vec(), retention }).await?;
    }
    Ok(())
}

/// Puts a copy of a file aside, with a range of its data. Of a directory it saves the attributes, with an empty range.
pub(super) async fn save(cx: &Cx, side: Side, gfid: Gfid, path: &str, retention: Retention, range: Range<u64>) -> Result<Saved, Errno> {
    let mut offset = range.start;
    while let Some(SealReturn::Next(next)) =
        call(cx, side, SealCall::Save { gfid, path: path.into(), retention, offset, range: range.clone() }).await?
    {
        offset = Some(next).filter(|next| *next > offset).ok_or(PROTOCOL)?;
    }
    Ok(Saved(()))
}
