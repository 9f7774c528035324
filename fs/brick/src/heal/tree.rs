//! Directories: their places, their names, and the removal of what the source does not have.
//!
//! A directory gets its place only after all its ancestors have theirs (as the source has them), so whatever order renames
//! come up in, a move never goes into what it moves; what is in the way goes to limbo and is looked at again at the end.
//! Moves happen one at a time.

use super::calls::{BATCH_CALLS_MAX, ENTRIES_MAX, HealCall, HealReturn, NameEntry, ObjectInfo, Place, STRANGER};
use super::cx::Cx;
use super::judge::Permit;
use super::loss::{bring_back, bring_back_dir, is_lost, remember};
use super::proof::{is_left_to_repair, review_names};
use super::wire::{self, Side, Window};
use super::work::limit_touched;
use super::{rewrite, seals};
use crate::store::seals::{SealCall, SealReturn};
use brickraft_vocabulary::fop::{Errno, Gfid};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The deepest path.
const DEPTH_MAX: usize = 4096;
/// How often a name that is in the way is moved out of it.
const TRIES_MAX: usize = 4;
/// Names under way for one directory.
const LINKS_MAX: usize = 8;

/// Brings a directory and all above it to their places. False: the source has no such directory (any more).
pub(super) async fn ensure_dir(cx: &Cx, dir: Gfid) -> Result<bool, Errno> {
    cx.wire.exclusively(ensure_chain(cx, dir)).await
}

async fn ensure_chain(cx: &Cx, dir: Gfid) -> Result<bool, Errno> {
    let mut chain = Vec::new();
    let mut at = dir;
    while !at.is_top() && !cx.state().verified.contains(&at) {
        let place = cx.stat(cx.source, at).await?.and_then(|o| o.place);
        match place {
            Some(Place::At { parent, name }) if chain.len() < DEPTH_MAX => {
                chain.push((at, parent, name));
                at = parent;
            }
            // Above it, the parent may belong to another replica group: the store knows what to do.
            None if at != dir => break,
            _ => return Ok(false),
        }
    }
    for (at, parent, name) in chain.into_iter().rev() {
        let wanted = Place::At { parent, name };
        let found = cx.stat(cx.target, at).await?.and_then(|o| o.place);
        if found.as_ref() != Some(&wanted) {
            let Place::At { parent, name } = wanted else { continue };
            if !is_move_left_to_repair(cx, found.clone(), parent).await? {
                if may_have_lost_place(cx, at, found.clone()).await? {
                    cx.look_at(at, false);
                    continue;
                }
                if found.is_none() {
                    rewrite::before_creation(cx, at).await?;
                }
                place(cx, at, parent, name).await?;
            }
        }
        cx.verified(at);
    }
    Ok(true)
}

/// A move changes the names of two directories, and needs the source's seals of both.
async fn is_move_left_to_repair(cx: &Cx, from: Option<Place>, to: Gfid) -> Result<bool, Errno> {
    let Some(Place::At { parent: from, .. }) = from else { return Ok(false) };
    let mut is_left = false;
    for dir in BTreeSet::from([from, to]) {
        is_left |= are_names_left_to_repair(cx, dir).await?;
    }
    Ok(is_left)
}

/// Whether the source's seal may still count a directory at its place on the target. A comparison of all names there decides that.
async fn may_have_lost_place(cx: &Cx, gfid: Gfid, place: Option<Place>) -> Result<bool, Errno> {
    let Some(Place::At { parent, name }) = place.filter(|_| cx.peers.is_target_stale) else { return Ok(false) };
    if !seals::inspect(cx, cx.source, parent, true).await?.has_wrong_names() {
        return Ok(false);
    }
    if !*cx.state().reviewed.entry(parent).or_default() {
        cx.look_at(parent, true);
        return Ok(true);
    }
    Ok(cx.state().missed_by_seal.contains(&(parent, NameEntry { name, gfid, is_dir: true })))
}

async fn are_names_left_to_repair(cx: &Cx, dir: Gfid) -> Result<bool, Errno> {
    is_left_to_repair(cx, dir, &seals::inspect(cx, cx.source, dir, cx.is_current_at_target(dir)).await?).await
}

async fn place(cx: &Cx, dir: Gfid, parent: Gfid, name: Bytes) -> Result<(), Errno> {
    cx.touch(parent);
    for _ in 0..TRIES_MAX {
        match cx.tell(HealCall::PlaceDir { gfid: dir, parent, name: name.clone() }).await {
            Ok(r) => {
                let before = wire::moved(r)?;
                cx.touch_place(before.as_ref());
                // Another unit may have finished the parent since it was noted above.
                cx.touch(parent);
                cx.touch(dir);
                cx.healed();
                if before.is_none() && !cx.planned(dir) {
                    cx.look_at_created(dir);
                }
                return Ok(());
            }
            Err(Errno::EEXIST) => {
                if let Some(found) = wire::entry(cx.tell(HealCall::Lookup { parent, name: name.clone() }).await?)? {
                    out_of_the_way(cx, parent, &found).await?;
                }
            }
            Err(Errno::EINVAL) => to_limbo(cx, parent).await?,
            Err(e) => return Err(e),
        }
    }
    Err(Errno::EEXIST)
}

async fn to_limbo(cx: &Cx, dir: Gfid) -> Result<(), Errno> {
    cx.state().verified.remove(&dir);
    let before = wire::moved(cx.tell(HealCall::ToLimbo { gfid: dir }).await?)?;
    cx.touch_place(before.as_ref());
    cx.look_at(dir, false);
    Ok(())
}

async fn out_of_the_way(cx: &Cx, parent: Gfid, found: &NameEntry) -> Result<(), Errno> {
    cx.touch(parent);
    if found.is_dir && found.gfid != STRANGER {
        return to_limbo(cx, found.gfid).await;
    }
    wire::done(cx.tell(HealCall::Unlink { parent, name: found.name.clone() }).await?)?;
    cx.look_at(found.gfid, false);
    Ok(())
}

/// Names of one directory that are held in memory, of each brick. (Few in tests, so that both ways are tried.)
/// Directories' signatures depend on this number.
pub(super) const NAMES_MAX: usize = if cfg!(test) { 6 } else { 1 << 14 };

pub(super) type Names = BTreeMap<Bytes, NameEntry>;

/// Names from `cookie` on, at most about [`NAMES_MAX`], and where to go on; 0 at the end.
pub(super) async fn some_entries(cx: &Cx, side: Side, dir: Gfid, mut cookie: u64) -> Result<(Names, u64), Errno> {
    let mut some = Names::new();
    loop {
        let call = HealCall::Entries { dir, cookie, max: ENTRIES_MAX as u32 };
        let (entries, next) = wire::entries(cx.wire.call(side, call).await?)?;
        some.extend(entries.into_iter().map(|e| (e.name.clone(), e)));
        if next != 0 && next == cookie {
            return Err(wire::PROTOCOL);
        }
        cookie = next;
        if next == 0 || some.len() >= NAMES_MAX {
            return Ok((some, next));
        }
    }
}

/// What a brick has under these names.
pub(super) async fn look_up(cx: &Cx, side: Side, dir: Gfid, names: Vec<&Bytes>) -> Result<Names, Errno> {
    let mut there = Names::new();
    for part in names.chunks(BATCH_CALLS_MAX) {
        let calls = part.iter().map(|name| HealCall::Lookup { parent: dir, name: (*name).clone() }).collect();
        let HealReturn::Batch { returns, failed } = cx.wire.call(side, HealCall::Batch(calls)).await? else { return Err(wire::PROTOCOL) };
        if let Some(e) = failed {
            return Err(e);
        }
        for found in returns {
            there.extend(wire::entry(found)?.map(|e| (e.name.clone(), e)));
        }
    }
    Ok(there)
}

/// The entries of `found` that `wanted` lacks.
fn surplus<'a>(wanted: &Names, found: &'a Names) -> Vec<&'a NameEntry> {
    found.values().filter(|entry| wanted.get(&entry.name) != Some(entry)).collect()
}

/// An entry that is foreign on one brick only may have lost its gfid or its place in the index. True: that may have happened.
async fn identify_foreign(cx: &Cx, dir: Gfid, wanted: &Names, found: &Names) -> Result<bool, Errno> {
    let mut has_restored = false;
    for (side, own, other) in [(cx.source, wanted, found), (cx.target, found, wanted)] {
        for entry in own.values() {
            if let Some(known) = other.get(&entry.name).filter(|known| entry.gfid == STRANGER && known.gfid != STRANGER) {
                has_restored |= reindex(cx, side, dir, known).await?;
            }
        }
    }
    Ok(has_restored)
}

/// One side has a foreign entry under the name of the other side's `known` one. Returns whether that may be identified now.
async fn reindex(cx: &Cx, side: Side, dir: Gfid, known: &NameEntry) -> Result<bool, Errno> {
    let gfid = known.gfid;
    if seals::inspect(cx, side, gfid, false).await?.is_broken() {
        return Ok(true);
    }
    let is_restored =
        seals::call(cx, side, SealCall::Reindex { parent: dir, name: known.name.clone(), gfid }).await? == Some(SealReturn::Answer(true));
    // Without a seal nothing shows whether it has lost its other extended attributes with its gfid.
    if is_restored
        && side == cx.source
        && let (Some(ours), Some(theirs)) = (cx.stat(cx.source, gfid).await?, cx.stat(cx.target, gfid).await?)
        && let Some(permit) = Permit::if_equal(ours.xattr_sum, 0).filter(|_| !cx.is_repair && theirs.xattr_sum != 0)
    {
        cx.reverse_copier(permit).copy_attributes(&ObjectInfo { xattr_sum: theirs.xattr_sum, ..ours.clone() }, Some(&ours), false).await?;
    }
    Ok(is_restored)
}

/// Makes the names of a directory equal: first takes away, then adds. `merge`: only adds.
pub(super) async fn heal_entries(cx: &Cx, dir: Gfid, merge: bool) -> Result<(), Errno> {
    let (mut wanted, mut wanted_next) = some_entries(cx, cx.source, dir, 0).await?;
    let (mut found, mut found_next) = some_entries(cx, cx.target, dir, 0).await?;
    let mut changed = false;
    if (wanted_next, found_next) == (0, 0) {
        if identify_foreign(cx, dir, &wanted, &found).await? {
            (wanted, found) = (some_entries(cx, cx.source, dir, 0).await?.0, some_entries(cx, cx.target, dir, 0).await?.0);
        }
        let is_reviewed = !merge && (!found.is_empty() || cx.is_current_at_target(dir));
        if is_reviewed && !review_names(cx, dir, surplus(&wanted, &found), Some(surplus(&found, &wanted))).await? {
            return Ok(());
        }
        changed |= take_away_others(cx, dir, &wanted, &found, merge).await?;
        changed |= add_missing(cx, dir, &wanted, &found, merge).await?;
    } else {
        // Too many to be held: the other brick is asked for the names of one part after the other.
        loop {
            let there = look_up(cx, cx.source, dir, found.keys().collect()).await?;
            if !merge && !review_names(cx, dir, surplus(&there, &found), Some(Vec::new())).await? {
                return Ok(());
            }
            changed |= take_away_others(cx, dir, &there, &found, merge).await?;
            if found_next == 0 {
                break;
            }
            (found, found_next) = some_entries(cx, cx.target, dir, found_next).await?;
        }
        loop {
            let there = look_up(cx, cx.target, dir, wanted.keys().collect()).await?;
            changed |= add_missing(cx, dir, &wanted, &there, merge).await?;
            limit_touched(cx).await?;
            if wanted_next == 0 {
                break;
            }
            (wanted, wanted_next) = some_entries(cx, cx.source, dir, wanted_next).await?;
        }
    }
    cx.state().listed.remove(&dir);
    if changed {
        cx.touch(dir);
        cx.healed();
    }
    Ok(())
}

/// Makes some names of a directory equal, without listing it.
pub(super) async fn heal_names(cx: &Cx, dir: Gfid, names: &BTreeSet<Bytes>) -> Result<(), Errno> {
    let mut changed = false;
    for part in names.iter().collect::<Vec<_>>().chunks(NAMES_MAX) {
        let look =
            async || Ok::<_, Errno>((look_up(cx, cx.source, dir, part.to_vec()).await?, look_up(cx, cx.target, dir, part.to_vec()).await?));
        let (mut wanted, mut found) = look().await?;
        if identify_foreign(cx, dir, &wanted, &found).await? {
            (wanted, found) = look().await?;
        }
        if !may_add(cx, dir, &surplus(&found, &wanted)).await? || !review_names(cx, dir, surplus(&wanted, &found), None).await? {
            break;
        }
        changed |= take_away_others(cx, dir, &wanted, &found, false).await?;
        changed |= add_missing(cx, dir, &wanted, &found, false).await?;
    }
    if changed {
        cx.touch(dir);
        cx.healed();
    }
    Ok(())
}

/// A name that only the source has may be one that a lost write has brought back, and the target would seal it as right.
/// False: the names wait for a comparison of the whole directory, or for the repair between copies in sync.
async fn may_add(cx: &Cx, dir: Gfid, added: &[&NameEntry]) -> Result<bool, Errno> {
    if added.is_empty() || !cx.peers.is_target_stale {
        return Ok(added.is_empty() || !are_names_left_to_repair(cx, dir).await?);
    }
    // An operation that gives a name also changes its object. So a large directory is rarely listed.
    let is_suspect = added.iter().any(|entry| cx.is_unchanged(entry.gfid));
    let found =
        if is_suspect { seals::inspect_fully(cx, cx.source, dir, true).await? } else { seals::inspect(cx, cx.source, dir, true).await? };
    if is_left_to_repair(cx, dir, &found).await? {
        return Ok(false);
    }
    found.has_wrong_names().then(|| cx.look_at(dir, true));
    Ok(!found.has_wrong_names())
}

/// Takes the names away that the source does not have, or for another object. True: there were some.
async fn take_away_others(cx: &Cx, dir: Gfid, wanted: &Names, found: &Names, merge: bool) -> Result<bool, Errno> {
    let mut changed = false;
    for (name, t) in found {
        match wanted.get(name) {
            Some(s) if s == t && t.gfid != STRANGER => continue,
            // A foreign file has taken the name of a lost one, and is set aside.
            Some(s) if s.gfid == STRANGER && cx.state().missed_by_seal.contains(&(dir, t.clone())) => {
                cx.ask(HealCall::Unlink { parent: dir, name: name.clone() }).await?;
                remember(cx, dir, t);
            }
            // The source itself is damaged there: nothing to learn from it.
            Some(s) if s.gfid == STRANGER => cx.tolerate(Err(Errno::ESTALE))?,
            _ if merge => {}
            _ => {
                if is_lost(cx, dir, t).await? {
                    if !wanted.contains_key(name) {
                        remember(cx, dir, t);
                        continue;
                    }
                    // Its name is another's by now: it must have one before it loses this one.
                    let back = bring_back(cx, dir, t).await.map(drop);
                    cx.tolerate(back)?;
                }
                changed = true;
                cx.tolerate(take_away(cx, dir, t).await)?;
            }
        }
    }
    Ok(changed)
}

/// Adds the names that the target does not have, or for another object. True: there were some.
async fn add_missing(cx: &Cx, dir: Gfid, wanted: &Names, found: &Names, merge: bool) -> Result<bool, Errno> {
    let mut changed = false;
    let mut links = Window::new(LINKS_MAX);
    for (name, s) in wanted {
        let taken = merge && found.get(name).is_some_and(|t| t.gfid != STRANGER);
        if s.gfid == STRANGER || taken || found.get(name) == Some(s) || cx.state().unknown_to_seal.contains(&(dir, s.clone())) {
            continue;
        }
        changed = true;
        if s.is_dir {
            let there = ensure_dir(cx, s.gfid).await;
            cx.set_aside(s.gfid, there.map(drop))?;
        } else {
            links.push(async move { cx.set_aside(s.gfid, link(cx, dir, name, s.gfid).await) }).await?;
        }
    }
    links.drain().await?;
    Ok(changed)
}

/// A name that the source does not have here: a directory goes to where the source has it, or to limbo.
pub(super) async fn take_away(cx: &Cx, dir: Gfid, found: &NameEntry) -> Result<(), Errno> {
    if found.is_dir && found.gfid != STRANGER && ensure_dir(cx, found.gfid).await? {
        // It may be that it stays: it came back here since the source was listed.
        return Ok(());
    }
    match cx.wire.exclusively(out_of_the_way(cx, dir, found)).await {
        // Since the listing, a directory of the source was put there, and the name that was in its way is gone.
        Err(Errno::EISDIR) => Ok(()),
        other => other,
    }
}

pub(super) async fn link(cx: &Cx, parent: Gfid, name: &Bytes, gfid: Gfid) -> Result<(), Errno> {
    for _ in 0..TRIES_MAX {
        match cx.tell(HealCall::Link { parent, name: name.clone(), gfid }).await {
            Ok(r) => return wire::done(r),
            Err(Errno::ENOENT) => {
                let source = cx.stat(cx.source, gfid).await?.ok_or(Errno::ENOENT)?;
                if cx.stat(cx.target, parent).await?.is_none() {
                    return Err(Errno::ENOENT);
                }
                let make = HealCall::Make { gfid, kind: source.attr.kind, rdev: source.attr.rdev, target: source.target.clone() };
                rewrite::before_creation(cx, gfid).await?;
                wire::done(cx.tell(make).await?)?;
                // One that the plan has passed already appeared since: the change set knows it. One that it has not
                // reached yet is filled in its turn.
                if !cx.span.ends_before(gfid) {
                    cx.look_at(gfid, true);
                }
            }
            Err(Errno::EEXIST) => {
                let found = wire::entry(cx.tell(HealCall::Lookup { parent, name: name.clone() }).await?)?;
                if let Some(found) = found {
                    cx.wire.exclusively(out_of_the_way(cx, parent, &found)).await?;
                }
            }
            Err(e) => return Err(e),
        }
    }
    Err(Errno::EEXIST)
}

/// Of a directory that only the target has, and those above it: the one whose parent the source has too. That parent's seal decides for all.
async fn uppermost_missing(cx: &Cx, mut parent: Gfid, mut entry: NameEntry) -> Result<(Gfid, NameEntry), Errno> {
    for _ in 0..DEPTH_MAX {
        let is_missing = cx.stat(cx.source, parent).await?.is_none();
        let above = if is_missing { cx.stat(cx.target, parent).await?.and_then(|dir| dir.place) } else { None };
        let Some(Place::At { parent: above, name }) = above else { break };
        (entry, parent) = (NameEntry { name, gfid: parent, is_dir: true }, above);
    }
    Ok((parent, entry))
}

/// Removes an object that the source does not have, with what is left below it.
pub(super) async fn remove(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    if cx.stat(cx.source, gfid).await?.is_some() {
        cx.look_at(gfid, true);
        return Ok(());
    }
    let target = cx.stat(cx.target, gfid).await?;
    if let Some(Place::At { parent, name }) = target.as_ref().and_then(|t| t.place.clone()) {
        // Its name was not compared. The lookup restores a lost index entry.
        let entry = NameEntry { name: name.clone(), gfid, is_dir: true };
        let found = cx.ask(HealCall::Lookup { parent, name }).await.and_then(wire::entry).ok().flatten();
        let is_foreign = found.as_ref().is_some_and(|found| found.gfid == STRANGER);
        if found.as_ref() == Some(&entry) || (is_foreign && reindex(cx, cx.source, parent, &entry).await?) {
            cx.look_at(gfid, true);
            return Ok(());
        }
        let (parent, entry) = if cx.absence.is_restart { uppermost_missing(cx, parent, entry).await? } else { (parent, entry) };
        if !review_names(cx, parent, vec![&entry], None).await? {
            return Ok(());
        }
    }
    if target.as_ref().is_some_and(|t| t.place.is_some()) && bring_back_dir(cx, gfid).await? {
        return Ok(());
    }
    if target.as_ref().is_some_and(|t| t.place.is_some()) {
        cx.wire.exclusively(to_limbo(cx, gfid)).await?;
        cx.state().extra.remove(&gfid);
        let mut cookie = 0;
        loop {
            let (some, next) = some_entries(cx, cx.target, gfid, cookie).await?;
            for found in some.values() {
                // What the source lost comes back elsewhere, since it does not have this directory.
                if is_lost(cx, gfid, found).await? {
                    bring_back(cx, gfid, found).await?;
                }
                take_away(cx, gfid, found).await?;
            }
            if next == 0 {
                break;
            }
            cookie = next;
        }
    }
    wire::done(cx.tell(HealCall::Remove { gfid }).await?)?;
    {
        let mut state = cx.state();
        state.touched.remove(&gfid);
        state.verified.remove(&gfid);
    }
    if target.is_some() {
        cx.counts().objects_removed += 1;
    }
    Ok(())
}
