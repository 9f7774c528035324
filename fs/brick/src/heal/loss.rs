//! What the source of a heal lost behind its back, and how it comes back from the target.
//!
//! A heal takes away from the target what the source does not have. That is right for what users removed while the target was
//! away, and would be the end of what somebody removed in the source's own directory meanwhile: nobody was there to ask, so
//! nobody noticed. The source's index tells one from the other. A change takes the last name and the index's entry away in
//! one, so an entry without a name (of a directory: without the directory) is none that users removed.
//!
//! While the plan's units run side by side such names are only remembered, and come back one at a time afterwards; but one whose
//! name is another's by now comes back elsewhere at once, before the target's loses it. Each comes back by one call
//! ([`HealCall::Restore`]), since users change the source meanwhile.

use super::calls::{ExactAttr, HealCall, HealReturn, NameEntry, Place, STRANGER};
use super::cx::{Cx, OBJECTS_MAX, lock};
use super::judge::{Candidate, Integrity, Permit, Standing, Verdict, judge};
use super::proof::{mark_both_unreadable, mark_incomplete, mark_unreadable};
use super::tree::{heal_entries, link, take_away};
use super::wire::{self, Part};
use super::{rewrite, seals};
use crate::store::seals::{Retention, SealCall, name_hash};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid, NAME_BYTES_MAX};
use brickraft_vocabulary::snapshot::MarkerState;
use brickraft_vocabulary::snapshot::layout::{MARKERS, is_hidden, is_marker};
use bytes::Bytes;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

/// How often a name is tried again that something came in the way of.
const TRIES_MAX: usize = 4;

/// Objects that the source had lost and has again. The legs of a heal share them, because a file's names may be in different legs.
pub(super) type Restored = Arc<Mutex<BTreeSet<Gfid>>>;

/// Judges a name in the target's directory `dir` that the source's lacks. True: the source has lost it, so the target's copy wins.
pub(super) async fn is_lost(cx: &Cx, dir: Gfid, found: &NameEntry) -> Result<bool, Errno> {
    let gfid = found.gfid;
    if !cx.peers.is_target_stale || gfid == STRANGER {
        return Ok(false);
    }
    // A file's other names are as lost as its first. And one whose directory was lost may have been moved out of it by hand.
    let named = [gfid, dir].iter().any(|object| lock(&cx.restored).contains(object));
    let is_missed = cx.state().missed_by_seal.contains(&(dir, found.clone()));
    let is_recorded = is_missed || !wire::gfids(cx.ask(HealCall::Lost { gfids: vec![gfid], named }).await?)?.is_empty();
    let (recorded, integrity) = if is_recorded { (Some(gfid), Integrity::Damaged) } else { (None, Integrity::Unverified) };
    let copies = [
        Candidate { recorded, ..Candidate::new(None, integrity, Standing::Source) },
        Candidate::new(Some(gfid), Integrity::Unverified, Standing::Stale),
    ];
    match judge(&copies).map(Verdict::winner) {
        Some(0) => Ok(false),
        _ => cx.require_all_current_copies().map(|()| true),
    }
}

/// Brings back the names that were remembered, and what comes up below them.
pub(super) async fn restore(cx: &Cx) -> Result<(), Errno> {
    loop {
        // All names of one file one after the other, so that an end of the heal hardly comes between them.
        let Some((_, dir, found)) = cx.state().lost.pop_first() else { break };
        let mut tries = 0;
        loop {
            tries += 1;
            let done = match bring_back(cx, dir, &found).await {
                Ok(true) => Ok(()),
                Ok(false) => take_away(cx, dir, &found).await,
                Err(e) => Err(e),
            };
            if done.is_ok() || tries == TRIES_MAX {
                cx.tolerate(done)?;
                break;
            }
        }
    }
    let dirs = std::mem::take(&mut cx.state().unfinished_dirs);
    if !dirs.is_empty() {
        // From here on the directories' seals would prove to another heal that the names which they lack were deleted.
        seals::call(cx, cx.target, SealCall::SyncHeld).await?;
    }
    for dir in dirs {
        finish_restored(cx, dir).await?;
    }
    Ok(())
}

/// Decides about the target's `names` in a directory that the source has lost with its seal. The index may know nothing of them either,
/// since one block has the inodes of a directory and of its first files. Those that may have been deleted are held.
pub(super) async fn review_restored(cx: &Cx, dir: Gfid, names: &[&NameEntry]) -> Result<(), Errno> {
    for &entry in names {
        let is_current = cx.is_unchanged(dir) || cx.is_unchanged(entry.gfid);
        if (is_current || dir == MARKERS) && cx.stat(cx.source, entry.gfid).await?.is_none() {
            if !is_current {
                unpublish_marker(cx, entry.gfid).await?;
            }
            cx.state().missed_by_seal.insert((dir, entry.clone()));
        }
    }
    seals::retain(cx, &names.iter().map(|entry| entry.gfid).collect::<Vec<_>>(), Err(Retention::Permanent)).await
}

/// Makes the target's marker pending, because its state is in doubt. Versions are saved for it until the store has decided.
pub(super) async fn unpublish_marker(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    let marker = cx.stat(cx.target, gfid).await?.ok_or(Errno::ENOENT)?;
    let attr = ExactAttr { uid: MarkerState::Pending as u32, ..ExactAttr::from(&marker.attr) };
    wire::done(cx.tell(HealCall::SetAttr { gfid, attr }).await?)
}

/// Whether the target's copy of a directory that the source has lost may be incomplete, and so must not verify. For a user's directory
/// the journal has to show a change. For a snapshot's any doubt suffices, since it takes a missing version for an unchanged object.
/// Markers that both bricks lack are restored from the store.
pub(super) fn may_lack_names(cx: &Cx, dir: Gfid) -> bool {
    (is_hidden(dir) || cx.plan.items.contains_key(&dir)) && !is_marker(dir) && !cx.is_unchanged(dir)
}

async fn finish_restored(cx: &Cx, dir: Gfid) -> Result<(), Errno> {
    if may_lack_names(cx, dir) {
        mark_incomplete(cx, cx.source, dir).await?;
    }
    rewrite::finish(cx, cx.source, dir).await
}

/// Remembers a name that is to come back.
pub(super) fn remember(cx: &Cx, dir: Gfid, found: &NameEntry) {
    let mut state = cx.state();
    if state.lost.len() < OBJECTS_MAX {
        state.lost.insert((found.gfid, dir, found.clone()));
    } else {
        cx.counts().left_out = true;
    }
}

/// A name in the target that the source does not have. True: the source has it now. False: the target is to lose it, since users
/// took it away, or since the object came back elsewhere. What lies below a directory is remembered.
pub(super) async fn bring_back(cx: &Cx, dir: Gfid, found: &NameEntry) -> Result<bool, Errno> {
    let gfid = found.gfid;
    let there = cx.ask(HealCall::Lookup { parent: dir, name: found.name.clone() }).await;
    if matches!(there, Ok(HealReturn::Entry(Some(e))) if e == *found) {
        return Ok(true);
    }
    if !is_lost(cx, dir, found).await? {
        return Ok(false);
    }
    let mut wrong_place = None;
    let attrs = if found.is_dir {
        let Some(there) = cx.stat(cx.target, gfid).await? else { return Ok(false) };
        if let Some(here) = cx.stat(cx.source, gfid).await? {
            wrong_place = here.place;
        } else {
            if may_lack_names(cx, gfid) {
                mark_incomplete(cx, cx.target, gfid).await?;
            }
            rewrite::begin(cx, cx.source, gfid).await?;
            cx.state().unfinished_dirs.insert(gfid);
        }
        Some((ExactAttr::from(&there.attr), wire::xattrs(cx.tell(HealCall::Xattrs { gfid }).await?)?))
    } else {
        None
    };
    if !found.is_dir
        && let Some(permit) = Permit::if_absent(cx.stat(cx.source, gfid).await?)
    {
        let copy = cx.stat(cx.target, gfid).await?.ok_or(Errno::ENOENT)?;
        let restore = async {
            if let Err(e) = cx.reverse_copier(permit).copy(&copy, None, &[]).await {
                return cx.ask(HealCall::Remove { gfid }).await.and(Err(e));
            }
            if copy.attr.kind == FileKind::File && has_missed_write(cx, gfid) { mark_both_unreadable(cx, gfid).await } else { Ok(()) }
        };
        rewrite::of_source(cx, gfid, restore).await?;
    }
    // Users may have removed the directory that it was in, or made something else of its name.
    let parent = if cx.stat(cx.source, dir).await?.is_some() { dir } else { Gfid::ROOT };
    let (mut name, hash) = (found.name.clone(), name_hash(&found.name, gfid));
    // The correction at the end of the heal would be lost in a crash, and the other lost names could then not be told from deleted ones.
    let is_counted = parent == dir && wrong_place.is_none() && is_counted_by_seal(cx, dir, found);
    if is_counted {
        seals::call(cx, cx.source, SealCall::ExpectName { dir, hash }).await?;
    }
    let call = |name: &Bytes| cx.ask(HealCall::Restore { parent, name: name.clone(), gfid, dir: attrs.clone() });
    match call(&name).await {
        Err(Errno::EEXIST) => {
            let begin = &found.name[..found.name.len().min(NAME_BYTES_MAX - 33)];
            name = [begin, b".", gfid.to_string().as_bytes()].concat().into();
            wire::done(call(&name).await?)?;
            // Users take the other object for this one, so `status` has to tell them.
            let path = format!("<gfid:{parent}>/{} (attributes only; it is back under this name)", String::from_utf8_lossy(&name));
            let _ = seals::save(cx, cx.source, gfid, &path, Retention::Permanent, 0..0).await;
        }
        done => wire::done(done?)?,
    }
    cx.counts().objects_restored += 1;
    lock(&cx.restored).insert(gfid);
    cx.touch(parent);
    *cx.state().corrected.entry(parent).or_default() ^= if parent == dir && !(is_counted && name == found.name) { hash } else { 0 };
    if let Some(Place::At { parent, name }) = wrong_place {
        // The name that damage gave it is gone too.
        *cx.state().corrected.entry(parent).or_default() ^= name_hash(&name, gfid);
    }
    cx.state().missed_by_seal.remove(&(dir, found.clone()));
    if found.is_dir {
        names_below(cx, gfid).await?;
    }
    let same_place = parent == dir && name == found.name;
    if !same_place && !found.is_dir {
        link(cx, parent, &name, gfid).await?;
    }
    Ok(same_place)
}

/// Whether the source's seal of `dir` is known to have a lost name. A directory that was restored has a new seal.
fn is_counted_by_seal(cx: &Cx, dir: Gfid, name: &NameEntry) -> bool {
    let is_restored = lock(&cx.restored).contains(&dir);
    !is_restored && cx.state().missed_by_seal.contains(&(dir, name.clone()))
}

/// Whether a file may have been written after the target had left. After a power cut the journals know only its bucket.
pub(super) fn has_missed_write(cx: &Cx, gfid: Gfid) -> bool {
    !cx.is_unchanged(gfid) && (cx.planned(gfid) || cx.plan.items.get(&gfid).is_some_and(|item| !item.data.is_empty()))
}

/// The source lacks a file that still has a name on the target. Either the next round removes that, or the source has lost the file.
/// Then a repair must not take the target's copy for the latest.
pub(super) async fn distrust_leftover(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    let is_outdated = cx.peers.is_target_stale
        && has_missed_write(cx, gfid)
        && cx.stat(cx.target, gfid).await?.is_some_and(|copy| copy.attr.kind == FileKind::File);
    if is_outdated { mark_unreadable(cx, cx.target, gfid).await } else { Ok(()) }
}

/// Remembers a file of the source that has no name.
pub(super) fn note_nameless(cx: &Cx, gfid: Gfid) {
    let mut state = cx.state();
    if cx.peers.is_target_stale && !cx.peers.has_unexamined_copy && state.nameless.len() < OBJECTS_MAX {
        state.nameless.insert(gfid);
    }
}

/// Where the source has lost names, a file that is still without one was created while the target was away. No copy knows its
/// name, so it is held, and thereby reported.
pub(super) async fn hold_nameless(cx: &Cx) -> Result<(), Errno> {
    let nameless = std::mem::take(&mut cx.state().nameless);
    let has_lost_names = !lock(&cx.restored).is_empty() || cx.state().has_unexplained_names;
    for gfid in nameless.into_iter().filter(|_| has_lost_names) {
        hold_if_nameless(cx, gfid).await?;
    }
    Ok(())
}

/// Holds a file of the source that has lost its last name.
pub(super) async fn hold_if_nameless(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    let is_lost = !wire::gfids(cx.ask(HealCall::Lost { gfids: vec![gfid], named: false }).await?)?.is_empty();
    if is_lost && cx.stat(cx.source, gfid).await?.is_some_and(|file| file.attr.kind == FileKind::File) {
        // Without room it stays in the index.
        let _ = seals::save(cx, cx.source, gfid, &format!("<gfid:{gfid}> (its name is lost)"), Retention::Permanent, 0..u64::MAX).await;
    }
    Ok(())
}

/// [`heal_entries`], which comes by here.
fn names_below(cx: &Cx, dir: Gfid) -> Part<'_> {
    Box::pin(heal_entries(cx, dir, false))
}

/// A directory that the source does not have. True: it has it again, or one above it.
pub(super) async fn bring_back_dir(cx: &Cx, gfid: Gfid) -> Result<bool, Errno> {
    let (mut parent, mut found) = (Gfid::ROOT, NameEntry { name: Bytes::from(gfid.to_string()), gfid, is_dir: true });
    if !is_lost(cx, parent, &found).await? {
        return Ok(false);
    }
    // The uppermost of those that are lost, so that each comes back where it was. One in limbo has no place any more.
    while let Some(Place::At { parent: above, name }) = cx.stat(cx.target, found.gfid).await?.and_then(|o| o.place) {
        (parent, found.name) = (above, name);
        let one_above = NameEntry { name: Bytes::new(), gfid: parent, is_dir: true };
        if cx.stat(cx.source, parent).await?.is_some() || !is_lost(cx, Gfid::ROOT, &one_above).await? {
            break;
        }
        found.gfid = parent;
    }
    bring_back(cx, parent, &found).await?;
    let back = cx.stat(cx.source, found.gfid).await?.is_some();
    if back {
        cx.look_at(found.gfid, true);
        cx.look_at(gfid, true);
    }
    Ok(back)
}
