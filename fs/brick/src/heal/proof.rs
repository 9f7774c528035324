//! The source of a heal has to prove by its seals that it is intact, before the target loses attributes or names.

use super::calls::{HealCall, HealReturn, NameEntry, ObjectInfo, STRANGER};
use super::cx::{Cx, lock};
use super::judge::{Candidate, Integrity, Permit, Standing, judge};
use super::loss::review_restored;
use super::request::Request;
use super::rewrite;
use super::seals::{self, inspect, inspect_fully, integrity};
use super::wire::Side;
use crate::checksums::INVALID_SUM;
use crate::checksums::calls::{BlockCall, Report};
use crate::store::seals::{Digests, Evidence, FIRST_VERSION, Retention, Seal, SealCall, SealReturn, name_hash};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Gfid};
use std::ops::Range;

/// With more names, some subset could match a 64-bit sum by chance.
const COMBINED_MAX: usize = 32;

/// What [`verify_source`] has found.
pub(super) struct Proof {
    /// For the target's attributes and size. Its data is judged by the checksums. `None`: the target's copy stays as it is.
    pub permit: Option<Permit>,
    /// The source's recorded digests, if they are still not met.
    pub unmet: Option<Digests>,
}

fn candidate(found: &Evidence, standing: Standing) -> Candidate<Digests> {
    let Seal { digests: recorded, version, .. } = found.recorded();
    Candidate { recorded, version, ..Candidate::new(Some(found.digests), integrity(found), standing) }
}

/// Whether the target has a later version than the source, which the source once had too. The object has then not changed since.
async fn has_lost_write(cx: &Cx, ours: &Evidence, theirs: &Evidence) -> Result<bool, Errno> {
    let seq = theirs.recorded().version;
    Ok(theirs.is_verified()
        && (FIRST_VERSION + 1..seq).contains(&ours.recorded().version)
        && (ours.has_lost_write || seals::call(cx, cx.source, SealCall::HasApplied { seq }).await? == Some(SealReturn::Answer(true))))
}

/// A directory's repair waits until the target is in sync, which another object can delay. Its older state must not be served meanwhile.
async fn note_lost_write(cx: &Cx, gfid: Gfid, theirs: &Evidence) -> Result<(), Errno> {
    seals::call(cx, cx.source, SealCall::NoteLostWrite { gfid, version: theirs.recorded().version }).await.map(drop)
}

/// Whether the source has lost an inode write that the target cannot give back. A copy of it would pass for right.
pub(super) async fn has_irreparable_lost_write(cx: &Cx, gfid: Gfid) -> Result<bool, Errno> {
    let (ours, theirs) = (inspect(cx, cx.source, gfid, false).await?, inspect(cx, cx.target, gfid, false).await?);
    Ok(cx.peers.is_target_stale && ours.has_lost_write && theirs.recorded().version <= ours.recorded().version)
}

/// Repairs the source's attributes if the target has the recorded ones, or a later version that the source has lost.
pub(super) async fn verify_source(cx: &Cx, source: &mut ObjectInfo, ours: Evidence, target: Option<&ObjectInfo>) -> Result<Proof, Errno> {
    let gfid = source.attr.gfid;
    let target = target.filter(|_| !cx.state().unfilled.contains(&gfid));
    if ours.is_unfinished() {
        cx.note_damaged(gfid);
        let permit = Permit::if_absent(rewrite::spare_target(cx, gfid, &ours).await?.then_some(target));
        return Ok(Proof { permit, unmet: permit.map(|_| Digests { identity: 0, ..ours.digests }) });
    }
    // The inode of a small file also has its checksums, so an overwrite can be lost with it.
    let content = |o: &ObjectInfo| (o.attr.kind == FileKind::File).then_some((o.attr.size, o.attr.mtime));
    let attributes = |o: &ObjectInfo| (o.attr.mode, o.attr.uid, o.attr.gid, o.xattr_sum);
    let key = |o: &ObjectInfo| (attributes(o), content(o));
    let unmet = ours.recorded().digests.filter(|_| ours.is_broken());
    if unmet.is_some() {
        cx.note_damaged(gfid);
    }
    if ours.is_damaged() {
        // The listing may predate the damage. A repair based on it would change nothing, and the damage would be replicated.
        *source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
    }
    if ours.seal.is_none() && cx.is_unchanged(gfid) && target.is_some_and(|target| attributes(target) != attributes(source)) {
        // Nothing tells damage from a change just before the crash.
        let _ = seals::save(cx, cx.target, gfid, &format!("<gfid:{gfid}> (attributes only)"), Retention::Temporary, 0..0).await;
    }
    let may_be_newer = |target: &ObjectInfo| cx.peers.is_target_stale && ours.recorded().version != 0 && key(target) != key(source);
    let alone = judge(&[candidate(&ours, Standing::Source)]).filter(|_| !target.is_some_and(may_be_newer)).map(Permit::from);
    let target = match (alone.or_else(|| Permit::if_absent(target)), target) {
        (permit @ Some(_), _) => return Ok(Proof { permit, unmet }),
        (None, target) => target.ok_or(Errno::ENOENT)?,
    };
    let theirs = inspect(cx, cx.target, gfid, false).await?;
    let (path, version) = (format!("<gfid:{gfid}>"), theirs.recorded().version);
    let differs = ours.digests != theirs.digests || content(source) != content(target);
    let has_lost_write = differs && unmet.is_none() && has_lost_write(cx, &ours, &theirs).await?;
    if has_lost_write && source.attr.kind == FileKind::Dir {
        // Its names may be older too, which only its version shows.
        note_lost_write(cx, gfid, &theirs).await?;
        cx.note_damaged(gfid);
        return Ok(Proof { permit: None, unmet: None });
    }
    let is_current = unmet.is_some() && cx.is_unchanged(gfid);
    let standing = if has_lost_write || is_current { Standing::Current } else { Standing::Stale };
    let Some(verdict) = judge(&[candidate(&ours, Standing::Source), candidate(&theirs, standing)]) else {
        if (ours.is_unreadable() && theirs.is_unreadable()) || (!cx.peers.is_target_stale && theirs.is_verified()) {
            // Both stay if neither is known to be right, or until the repair between copies in sync.
            return Ok(Proof { permit: None, unmet: None });
        }
        // Otherwise the source may have lost a change that the target never got.
        let is_seal_behind = unmet.is_some_and(|recorded| recorded.rights == 0) || version > ours.recorded().version;
        let is_only_the_seal = theirs.is_verified() && theirs.digests == ours.digests && is_seal_behind;
        let is_unwritten = content(source) == content(target) && cx.plan.items.get(&gfid).is_some_and(|item| item.data.is_empty());
        let reads_alike = (ours.digests.identity, ours.digests.layout) == (theirs.digests.identity, theirs.digests.layout);
        if ours.is_unreadable() && !is_only_the_seal && theirs.is_verified() && is_unwritten && reads_alike {
            // The target's seal verifies the content, so only the attributes remain unverified.
            let (permit, digests) = (keep_attributes(cx, &target.attr, None).await?, Some(Digests { rights: 0, ..ours.digests }));
            seals::replace(cx, cx.source, gfid, &ours, Seal { digests, ..ours.recorded() }).await?;
            return Ok(Proof { permit, unmet: digests });
        }
        let permit = if ours.is_unreadable() && !is_only_the_seal && target.attr.kind == FileKind::File {
            // It is about to become unreadable too.
            Some(seals::save(cx, cx.target, gfid, &path, Retention::Permanent, 0..u64::MAX).await?.into())
        } else {
            keep_attributes(cx, &target.attr, Permit::if_equal(theirs.digests, ours.digests)).await?
        };
        return Ok(Proof { permit, unmet: unmet.filter(|_| !is_only_the_seal) });
    };
    match verdict.winner() {
        0 => {}
        // The repair between copies in sync locks the object, and can also replace what never changes.
        _ if is_current || (ours.digests.identity != theirs.digests.identity && theirs.is_verified()) => {
            return Ok(Proof { permit: None, unmet: None });
        }
        _ => {
            cx.require_all_current_copies()?;
            let (copier, mut right) = (cx.reverse_copier(verdict.into()), target.clone());
            if has_lost_write && source.attr.kind == FileKind::File {
                if right.attr.size < source.attr.size {
                    seals::save(cx, cx.source, gfid, &path, Retention::Permanent, 0..u64::MAX).await?;
                }
                // The data that the source has may have been overwritten since.
                rewrite::of_source(cx, gfid, copier.copy(&right, Some(source), &[(source.attr.size, u64::MAX)])).await?;
            } else {
                right.attr.mtime = source.attr.mtime;
                rewrite::of_source(cx, gfid, copier.copy_attributes(&right, Some(source), false)).await?;
            }
            seals::take_version(cx, cx.source, gfid, if has_lost_write { &theirs } else { &ours }).await?;
            *source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
            cx.counts().objects_restored += 1;
        }
    }
    Ok(Proof { permit: Some(verdict.into()), unmet: None })
}

/// No copy has won. The target's attributes are held, unless they are the `same` as the source's. What cannot be held stays.
async fn keep_attributes(cx: &Cx, target: &Attr, same: Option<Permit>) -> Result<Option<Permit>, Errno> {
    if same.is_some() || !matches!(target.kind, FileKind::File | FileKind::Dir) {
        return Ok(same);
    }
    let path = format!("<gfid:{}> (attributes only)", target.gfid);
    Ok(Some(seals::save(cx, cx.target, target.gfid, &path, Retention::Permanent, 0..0).await?.into()))
}

/// After a crash a file may have another size than it has recorded, and so may a damaged one. A current copy with that size is right
/// in both cases.
pub(super) async fn verify_size(cx: &Cx, source: &mut ObjectInfo, target: &ObjectInfo) -> Result<(), Errno> {
    let (gfid, sizes) = (source.attr.gfid, [source.attr.size, target.attr.size]);
    if sizes[0] == sizes[1] || target.attr.kind != FileKind::File || !cx.is_current_at_target(gfid) {
        return Ok(());
    }
    let copies = [
        Candidate {
            recorded: seals::recorded_size(cx, cx.source, gfid).await?,
            ..Candidate::new(Some(sizes[0]), Integrity::Damaged, Standing::Source)
        },
        Candidate::new(Some(sizes[1]), Integrity::Unverified, Standing::Stale),
    ];
    if let Some(verdict) = judge(&copies)
        && !inspect(cx, cx.target, gfid, false).await?.is_unreadable()
    {
        let (copier, end) = (cx.reverse_copier(verdict.into()), [(sizes[0].min(sizes[1]), u64::MAX)]);
        rewrite::of_source(cx, gfid, copier.copy_content(&target.attr, sizes[0], &end)).await?;
        cx.ask(HealCall::SetAttr { gfid, attr: (&source.attr).into() }).await?;
        *source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
    }
    Ok(())
}

/// Forgives the objects that only the source's disk cannot read, if the target's copies are current. The brick that has them must join.
pub(super) async fn excuse_unreadable(cx: &Cx) {
    let is_readable = async |side, gfid| match cx.stat(side, gfid).await {
        Ok(Some(object)) if object.attr.kind == FileKind::Dir => seals::sum_of_names(cx, side, gfid).await.is_ok(),
        // Its checksums may be in a file of their own.
        Ok(Some(object)) if object.attr.kind == FileKind::File => {
            match cx.wire.call(side, Request::Blocks(gfid, BlockCall::Check(0..1)).encode()).await {
                Ok(answer) => Report::decode(&answer).is_none_or(|report| report.blocks.iter().all(|block| block.stored != INVALID_SUM)),
                Err(error) => error != Errno::EIO,
            }
        }
        found => found.is_ok(),
    };
    let failed: Vec<_> = lock(cx.refused()).iter().filter(|(_, error)| **error == Errno::EIO).map(|(gfid, _)| *gfid).collect();
    for gfid in failed.into_iter().filter(|gfid| cx.is_unchanged(*gfid)) {
        if !is_readable(cx.source, gfid).await && is_readable(cx.target, gfid).await {
            lock(cx.refused()).remove(&gfid);
            cx.note_damaged(gfid);
        }
    }
}

/// Holds a returning brick's file for a while if no journal says what has changed in it, and it may be newer than the source's.
/// A write that the source has lost since its last sync looks like a power cut.
pub(super) async fn hold_if_newer(cx: &Cx, source: &Attr, target: &Attr, ranges: &[(u64, u64)]) {
    let is_compared_whole = cx.peers.is_target_stale && target.kind == FileKind::File && ranges.contains(&(0, u64::MAX));
    let differs = (source.size, source.mtime) != (target.size, target.mtime);
    if is_compared_whole && differs && target.size > 0 && (cx.absence.is_restart || target.mtime > source.mtime) {
        hold_briefly(cx, target.gfid).await;
    }
}

/// Holds the target's file if it is longer than the source's, which may have lost a write before its last change.
/// A truncation would be among the journals' `ranges`, unless it is later than those.
pub(super) async fn hold_if_cut(cx: &Cx, (source, found): (&Attr, &Evidence), target: &Attr, ranges: &[(u64, u64)]) -> Result<(), Errno> {
    let is_cut = target.kind == FileKind::File && source.size < target.size && ranges.iter().all(|(_, end)| *end < target.size);
    let may_have_lost = found.recorded().is_unconfirmed && found.recorded().version <= cx.absence.last_seq;
    if is_cut && may_have_lost && cx.absence.changed.as_ref().is_some_and(|changed| changed.contains(&source.gfid)) {
        hold_range(cx, target.gfid, 0..target.size).await?;
    }
    Ok(())
}

/// Holds data of the target that damage to the source is about to replace.
pub(super) async fn hold_range(cx: &Cx, gfid: Gfid, range: Range<u64>) -> Result<(), Errno> {
    let path = format!("<gfid:{gfid}> (bytes {} to {})", range.start, range.end);
    seals::save(cx, cx.target, gfid, &path, Retention::Permanent, range).await.map(drop)
}

/// Holds the target's file if there is room.
pub(super) async fn hold_briefly(cx: &Cx, gfid: Gfid) {
    let _ = seals::save(cx, cx.target, gfid, &format!("<gfid:{gfid}>"), Retention::Temporary, 0..u64::MAX).await;
}

/// A copy of a damaged object must not verify.
pub(super) async fn pass_on_damage(cx: &Cx, gfid: Gfid, digests: Digests) -> Result<(), Errno> {
    let found = inspect(cx, cx.target, gfid, false).await?;
    seals::replace(cx, cx.target, gfid, &found, Seal { digests: Some(digests), ..found.recorded() }).await.map(drop)
}

/// Breaks the seal of one side's copy, so that it cannot be read.
pub(super) async fn mark_unreadable(cx: &Cx, side: Side, gfid: Gfid) -> Result<(), Errno> {
    let found = inspect(cx, side, gfid, false).await?;
    let digests = Some(Digests { identity: 0, ..found.digests });
    seals::replace(cx, side, gfid, &found, Seal { digests, ..found.recorded() }).await.map(drop)
}

/// Neither brick is known to have the file's content.
pub(super) async fn mark_both_unreadable(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    cx.note_damaged(gfid);
    mark_unreadable(cx, cx.source, gfid).await?;
    mark_unreadable(cx, cx.target, gfid).await
}

/// As [`pass_on_damage`], for a directory whose names the target has got from the source. Otherwise that copy would win the next repair.
pub(super) async fn pass_on_imbalance(cx: &Cx, dir: Gfid) -> Result<(), Errno> {
    let source = inspect_fully(cx, cx.source, dir, true).await?;
    if source.recorded().names.is_some() && source.names.is_none() {
        // It has changed during its listing. The repair after the heal lists it under a lock.
        cx.note_damaged(dir);
        return mark_incomplete(cx, cx.target, dir).await;
    }
    let found = inspect_fully(cx, cx.target, dir, true).await?;
    source.has_wrong_names().then(|| cx.note_damaged(dir));
    // If the source has recorded the target's names, they were copied before the damage.
    let imbalance = source.imbalance().filter(|_| found.names != source.recorded().names).unwrap_or_default();
    let Some(names) = found.names.map(|sum| sum ^ imbalance).filter(|names| found.recorded().names != Some(*names)) else { return Ok(()) };
    seals::replace(cx, cx.target, dir, &found, Seal { names: Some(names), ..found.recorded() }).await.map(drop)
}

/// Breaks the sum of the names of one side's directory. [`pass_on_imbalance`] comes too late if the heal is interrupted.
pub(super) async fn mark_incomplete(cx: &Cx, side: Side, dir: Gfid) -> Result<(), Errno> {
    cx.state().unbalanced.insert(dir);
    let found = inspect_fully(cx, side, dir, true).await?;
    if found.seal.is_some() && !found.has_wrong_names() {
        seals::replace(cx, side, dir, &found, Seal { names: found.names.map(|sum| !sum), ..found.recorded() }).await?;
        seals::call(cx, side, SealCall::NoteWrongNames { gfid: dir }).await?;
    }
    Ok(())
}

/// The indexes of the hashes whose XOR is `sum`: any of a few, or else one or all.
fn subset_with_sum(hashes: &[u64], sum: u64) -> Option<Vec<usize>> {
    if hashes.len() > COMBINED_MAX {
        let all = || (hashes.iter().fold(sum, |rest, hash| rest ^ hash) == 0).then(|| (0..hashes.len()).collect());
        return hashes.iter().position(|hash| *hash == sum).map(|index| vec![index]).or_else(all);
    }
    // Gaussian elimination. Each value comes with the set of hashes that it combines.
    let reduce = |basis: &[(u64, u32)], start: (u64, u32)| basis.iter().fold(start, |row, by| row.min((row.0 ^ by.0, row.1 ^ by.1)));
    let mut basis = Vec::new();
    for (index, hash) in hashes.iter().enumerate() {
        basis.push(reduce(&basis, (*hash, 1 << index)));
    }
    let (rest, set) = reduce(&basis, (sum, 0));
    (rest == 0).then(|| (0..hashes.len()).filter(|index| set >> index & 1 != 0).collect())
}

/// Looks for the `missing` and `added` names that the source's seal contradicts. Returns how long the other missing ones are held.
async fn explain_imbalance(cx: &Cx, dir: Gfid, found: &Evidence, missing: &[&NameEntry], added: &[&NameEntry]) -> Result<Retention, Errno> {
    let hashes: Vec<_> = missing.iter().chain(added).map(|entry| name_hash(&entry.name, entry.gfid)).collect();
    let sum = found.imbalance().unwrap_or_default() ^ cx.state().corrected.get(&dir).copied().unwrap_or_default();
    let Some(wrong) = subset_with_sum(&hashes[..missing.len()], sum).or_else(|| subset_with_sum(&hashes, sum)) else {
        cx.state().has_unexplained_names = true;
        // A deletion is a change of its object. And a name of a file that has others would go without a trace.
        for &entry in missing.iter().filter(|entry| added.iter().all(|new| new.gfid != entry.gfid)) {
            if cx.is_unchanged(entry.gfid) || (!entry.is_dir && cx.stat(cx.source, entry.gfid).await?.is_some()) {
                cx.state().missed_by_seal.insert((dir, entry.clone()));
            }
        }
        return Ok(Retention::Permanent);
    };
    let (lost, extra) = wrong.split_at(wrong.partition_point(|index| *index < missing.len()));
    let extra: Vec<_> = extra.iter().map(|index| added[index - missing.len()]).collect();
    for entry in extra.iter().filter(|entry| lost.iter().all(|&index| missing[index].gfid != entry.gfid)) {
        // An object that is newer than the seal shows that it is the seal that went back.
        let version = inspect(cx, cx.source, entry.gfid, false).await?.recorded().version;
        if entry.is_dir || !(1..=found.recorded().version).contains(&version) {
            return Ok(Retention::Permanent);
        }
    }
    let mut state = cx.state();
    state.missed_by_seal.extend(lost.iter().map(|&index| (dir, missing[index].clone())));
    state.unknown_to_seal.extend(extra.into_iter().map(|entry| (dir, entry.clone())));
    Ok(Retention::Temporary)
}

/// Removes the source's names that no operation has created, once the lost ones are back. An object without another name is held.
pub(super) async fn remove_unknown_names(cx: &Cx) -> Result<(), Errno> {
    let unknown = std::mem::take(&mut cx.state().unknown_to_seal);
    for (parent, entry @ NameEntry { gfid, .. }) in unknown {
        let (name, hash) = (entry.name.clone(), name_hash(&entry.name, gfid));
        if entry.is_dir || cx.ask(HealCall::Lookup { parent, name: name.clone() }).await != Ok(HealReturn::Entry(Some(entry))) {
            continue;
        }
        seals::call(cx, cx.source, SealCall::Retain { gfids: vec![gfid], retention: Retention::Permanent }).await?;
        // The removal fails while it has other names.
        cx.ask(HealCall::Batch(vec![HealCall::Unlink { parent, name }, HealCall::Remove { gfid }])).await?;
        *cx.state().corrected.entry(parent).or_default() ^= hash;
        cx.touch(parent);
        cx.look_at(gfid, false);
    }
    Ok(())
}

/// Whether the source's names, as they were `found`, are damaged while the target's are current. Those then stay as they are.
pub(super) async fn is_left_to_repair(cx: &Cx, dir: Gfid, found: &Evidence) -> Result<bool, Errno> {
    let is_left = if found.is_unfinished() {
        rewrite::spare_target(cx, dir, found).await?
    } else if found.is_broken() {
        cx.is_current_at_target(dir) && {
            let theirs = inspect(cx, cx.target, dir, true).await?;
            theirs.seal.is_some() && !theirs.is_broken()
        }
    } else if cx.peers.is_target_stale && found.seal.is_some() {
        // XFS keeps the names of a small directory in its inode, so one lost write takes them back together with their seal.
        let theirs = inspect(cx, cx.target, dir, false).await?;
        has_lost_write(cx, found, &theirs).await? && note_lost_write(cx, dir, &theirs).await.map(|()| true)?
    } else {
        false
    };
    is_left.then(|| cx.note_damaged(dir));
    Ok(is_left)
}

/// Decides about the target's `names` that the source's directory lacks. Those that its seal misses are noted as lost, and the objects
/// of the others are held unless the seal is whole. Returns false if they have to wait for a comparison of the whole directory,
/// or for the repair between copies in sync.
/// `added` are the source's names that the target lacks, if the directory was listed.
pub(super) async fn review_names(cx: &Cx, dir: Gfid, names: Vec<&NameEntry>, added: Option<Vec<&NameEntry>>) -> Result<bool, Errno> {
    let is_awaited = added.is_some() && cx.state().reviewed.contains_key(&dir);
    let may_proceed = judge_names(cx, dir, names, added).await?;
    // Not earlier: another unit would move a subdirectory to its damaged name before the right one is noted as lost.
    if is_awaited {
        cx.state().reviewed.insert(dir, true);
    }
    Ok(may_proceed)
}

async fn judge_names(cx: &Cx, dir: Gfid, mut names: Vec<&NameEntry>, added: Option<Vec<&NameEntry>>) -> Result<bool, Errno> {
    let (is_listed, mut added) = (added.is_some(), added.unwrap_or_default());
    [&mut names, &mut added].into_iter().for_each(|entries| entries.retain(|entry| entry.gfid != STRANGER));
    if cx.state().unfinished_dirs.contains(&dir) {
        return review_restored(cx, dir, &names).await.map(|()| true);
    }
    if (names.is_empty() && added.is_empty()) || lock(&cx.restored).contains(&dir) {
        return Ok(true);
    }
    // A large directory is compared in parts.
    let known = cx.state().listed.get(&dir).copied();
    let found = match known {
        Some(found) => found,
        None if is_listed => inspect_fully(cx, cx.source, dir, true).await.inspect(|found| _ = cx.state().listed.insert(dir, *found))?,
        None => inspect(cx, cx.source, dir, true).await?,
    };
    let integrity = found.imbalance().map_or(Integrity::Unverified, |sum| if sum == 0 { Integrity::Verified } else { Integrity::Damaged });
    if is_left_to_repair(cx, dir, &found).await? {
        return Ok(false);
    }
    let retention = match judge(&[Candidate::new(found.names, integrity, Standing::Source)]) {
        _ if cx.is_repair => Err(Retention::Permanent),
        Some(verdict) if integrity == Integrity::Verified => Ok(verdict.into()),
        Some(_) => return Ok(true),
        None if !cx.peers.is_target_stale => Err(Retention::Permanent),
        None if !is_listed => {
            cx.look_at(dir, true);
            return Ok(false);
        }
        None => {
            cx.require_all_current_copies()?;
            let retention = explain_imbalance(cx, dir, &found, &names, &added).await?;
            if retention == Retention::Permanent {
                mark_incomplete(cx, cx.target, dir).await?;
            }
            Err(retention)
        }
    };
    seals::retain(cx, &names.iter().map(|entry| entry.gfid).collect::<Vec<_>>(), retention).await.map(|()| true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lost_names_are_told_from_the_deleted_ones() {
        let hashes: Vec<_> = (0..100).map(|byte| name_hash(&[byte], Gfid::ROOT)).collect();
        for (count, lost) in [(COMBINED_MAX, vec![0, 7, 31]), (100, vec![50]), (100, (0..100).collect())] {
            let sum = lost.iter().fold(0, |sum, &index: &usize| sum ^ hashes[index]);
            assert_eq!(subset_with_sum(&hashes[..count], sum), Some(lost));
            assert_eq!(subset_with_sum(&hashes[..count], sum ^ 1), None);
        }
    }
}
