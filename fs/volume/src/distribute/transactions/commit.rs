//! A rename over several buckets, as a two-phase commit whose decision is the new name itself.
//!
//! 1. **Prepare.** Each name that will change gets an intent, which locks it. The new name comes first: its intent is the *primary*, and
//!    the pointer for it is staged in `FAR`. The other intents are synced.
//! 2. **Commit.** One rename puts the staged pointer in its place, and is synced. Removing the staged pointer instead aborts.
//! 3. **Apply.** Each group removes or renames what had its locked name, and drops its intent. The primary intent is marked done.
//! 4. In the background the other groups sync, and the primary intent is removed.
//!
//! If one group has all buckets, steps 1 to 3 are one request. A directory needs checks by the mount after step 1, and so two.
//!
//! An intent has all that its group needs for step 3, so [`super::resolve`] can go on from any point. Percolator (Peng and Dabek, OSDI
//! 2010) uses a primary lock in the same way.

use super::Transactions;
use super::pending::Stage;
use crate::distribute::CHANGED;
use crate::distribute::pointers::{At, Pointer};
use crate::distribute::routing::requests::{Fenced, erase, is_unanswered, sync};
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, RENAME_EXCHANGE, RENAME_NOREPLACE, Reply, if_any};
use brickraft_vocabulary::intent::{Holder, Intent, Part, Slot, Transaction, UNCACHED, intent_name, primary_of, token};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::pointer::{bucket_of_name, far_name, passing_name};
use brickraft_vocabulary::translator::Translator;
use std::ops::Range;

/// What a transaction changes.
pub(crate) struct Plan {
    pub(crate) id: Transaction,
    /// The new name first.
    pub(crate) slots: Vec<Slot>,
    /// The pointers that the slots name; the new name's first.
    pub(crate) staged: Vec<Pointer>,
}

impl Plan {
    fn intents(&self) -> Vec<Intent> {
        let gfid =
            |(index, slot): (u8, &Slot)| self.id.gfid(bucket_of_name(slot.parent, &slot.name).unwrap_or(slot.parent.bucket()), index);
        let gfids: Vec<Gfid> = (0..).zip(&self.slots).map(gfid).collect();
        let intent = |(&gfid, slot): (&Gfid, &Slot)| {
            let others = if gfid == gfids[0] { gfids[1..].to_vec() } else { Vec::new() };
            Intent { gfid, pointer: self.id.gfid(gfids[0].bucket(), 0x80), part: Part::Rename { slot: slot.clone(), others } }
        };
        gfids.iter().zip(&self.slots).map(intent).collect()
    }

    /// The steps that commit, and then apply so many of the `intents`.
    fn commit(&self, intents: &[Intent], applied: usize) -> Vec<Fenced> {
        let durable = (intents.iter().any(is_in_other_bucket) && !Mutation::RemoveBeforeDurable.is_on()).then(|| sync(Gfid::FAR));
        let applying = intents[..applied].iter().zip(&self.slots).rev().flat_map(|(intent, slot)| steps(intent, slot, true));
        [(install(&self.slots[0], self.staged[0].own), token(intents[0].gfid))].into_iter().chain(durable).chain(applying).collect()
    }
}

/// Puts a slot's staged pointer in its place. What was there gets the pointer's name in `FAR`.
fn install(slot: &Slot, staged: Gfid) -> Fop {
    let flags = if slot.holder.is_some() { RENAME_EXCHANGE } else { RENAME_NOREPLACE };
    At { parent: Gfid::FAR, name: &passing_name(staged) }.rename(At { parent: slot.parent, name: &slot.name }, flags)
}

/// What an intent's group does once the transaction has ended so. Each step fails with `ENOENT` if it was done before.
fn steps(intent: &Intent, slot: &Slot, committed: bool) -> Vec<Fenced> {
    let (is_primary, mut steps) = (intent.gfid == primary_of(intent.pointer), Vec::new());
    let passing = slot.staged.map(passing_name);
    let at = passing.as_ref().map_or(At { parent: slot.parent, name: &slot.name }, |name| At { parent: Gfid::FAR, name });
    if !committed {
        return slot.staged.map(|staged| (at.leave(staged), token(intent.gfid))).into_iter().chain([erase(intent.gfid, false)]).collect();
    }
    steps.extend(slot.staged.filter(|_| !is_primary).map(|staged| install(slot, staged)));
    steps.extend(slot.holder.and_then(|holder| match holder.next.map(|by| far_name(holder.gfid, by)) {
        Some(next) if (Gfid::FAR, &next) == (at.parent, at.name) => None,
        Some(next) => Some(at.rename(At { parent: Gfid::FAR, name: &next }, RENAME_NOREPLACE)),
        None => Some(at.leave(holder.gfid)),
    }));
    let [open, done] = [false, true].map(|done| intent_name(intent.gfid, done));
    let [open, done] = [&open, &done].map(|name| At { parent: Gfid::INTENTS, name });
    steps.push(if is_primary { open.rename(done, 0) } else { erase(intent.gfid, false).0 });
    steps.into_iter().map(|fop| (fop, token(intent.gfid))).collect()
}

/// What follows the record of an intent: it checks the name, and stages what replaces it.
fn preparation(intent: &Intent, staged: &[Pointer]) -> Vec<Fenced> {
    let Some(slot) = intent.slot() else { return Vec::new() };
    let pointer = staged.iter().find(|pointer| Some(pointer.own) == slot.staged);
    let steps = [
        expected_holder(intent).map(|_| Fop::Lookup { parent: slot.parent, name: slot.name.clone() }),
        replaced_dir(intent).map(|dir| Fop::ReadDir { gfid: dir.gfid, cookie: 0, bytes: 1, plus: false }),
        pointer.map(|pointer| pointer.create(At { parent: Gfid::FAR, name: &passing_name(pointer.own) })),
    ];
    steps.into_iter().flatten().map(|fop| (fop, token(intent.gfid))).collect()
}

/// The steps that prepare all intents in one group, and where the [`preparation`] of each is among them.
fn joint_preparation(intents: &[Intent], staged: &[Pointer]) -> (Vec<Fenced>, Vec<Range<usize>>) {
    let (mut all, mut parts) = (Vec::new(), Vec::new());
    for intent in intents {
        all.push((intent.record(), UNCACHED));
        let start = all.len();
        all.extend(preparation(intent, staged));
        parts.push(start..all.len());
    }
    all.extend(intents.iter().any(is_in_other_bucket).then(|| sync(Gfid::INTENTS)));
    (all, parts)
}

fn replaced_dir(intent: &Intent) -> Option<Holder> {
    expected_holder(intent).filter(|holder| holder.is_dir && holder.next.is_none())
}

fn expected_holder(intent: &Intent) -> Option<Holder> {
    intent.slot()?.holder.filter(|_| !Mutation::TwoCommitPoints.is_on())
}

/// Checks the replies to a [`preparation`]. False: the name is that of a directory that is to go, and is not empty.
fn check_preparation(intent: &Intent, replies: &[Reply]) -> Result<bool, Errno> {
    if expected_holder(intent).is_some_and(|holder| replies.first().and_then(Reply::object) != Some(holder.gfid)) {
        return Err(CHANGED);
    }
    Ok(!replies.iter().any(|reply| matches!(reply, Reply::Entries { entries, .. } if !entries.is_empty())))
}

/// Whether an intent has to be synced before the commit. Within one bucket the journal keeps the order.
fn is_in_other_bucket(intent: &Intent) -> bool {
    intent.gfid.bucket() != intent.pointer.bucket()
}

impl<V: Translator> Transactions<V> {
    /// `check` runs with a token of the transaction while all names are locked, and may still refuse it.
    pub(crate) fn transact(&self, caller: &Caller, plan: Plan, check: Option<impl Fn(u64) -> Result<(), Errno>>) -> Result<(), Errno> {
        let intents = plan.intents();
        let primary = &intents[0];
        let sent = if check.is_none()
            && let Some(sent) = self.transact_in_one_request(caller, &plan, &intents)
        {
            sent
        } else {
            let (recorded, prepared) = self.prepare(caller, &intents, &plan.staged);
            let check = || check.map_or(Ok(()), |check| check(token(primary.gfid)));
            let checked = prepared.and_then(|is_empty| check().and(is_empty.then_some(()).ok_or(Errno::ENOTEMPTY)));
            if let Err(e) = checked {
                self.finish(caller, &intents[..recorded], false);
                return Err(if matches!(e, Errno::ESTALE | Errno::EREMCHG) { CHANGED } else { e });
            }
            self.commit(caller, &plan, &intents)
        };
        let Err(failure) = sent else {
            self.hand_over(caller, primary, Stage::Applied);
            return Ok(());
        };
        let outcome = if is_unanswered(failure) { Err(failure) } else { self.decide(caller, primary.pointer) };
        let committed = outcome.inspect_err(|_| intents.iter().for_each(|intent| self.hand_over(caller, intent, Stage::InDoubt)))?;
        self.finish(caller, &intents, committed);
        match failure {
            _ if committed => Ok(()),
            // The next attempt finds out whether that is the caller's answer. Servers abort by removing the staged pointer.
            Errno::ESTALE | Errno::EEXIST | Errno::EREMCHG => Err(CHANGED),
            Errno::ENOENT if self.router.exists(caller, plan.slots[0].parent)? => Err(CHANGED),
            e => Err(e),
        }
    }

    /// Locks the names, and checks that they still are what the plan says. Returns how many intents may have been recorded, and the
    /// result of [`check_preparation`].
    fn prepare(&self, caller: &Caller, intents: &[Intent], staged: &[Pointer]) -> (usize, Result<bool, Errno>) {
        if let Some(prepared) = self.prepare_in_one_request(caller, intents, staged) {
            // If the request was repeated, it may have got further the first time.
            return (intents.len(), prepared);
        }
        let mut recorded = 0;
        let prepared = intents.iter().try_fold(true, |is_empty, intent| {
            self.pending.begin(intent);
            recorded += 1;
            let steps = preparation(intent, staged).into_iter().chain(is_in_other_bucket(intent).then(|| sync(Gfid::INTENTS)));
            let replies = self.record(caller, intent, steps).map_err(|e| if e == Errno::ENOENT { CHANGED } else { e })?;
            Ok(check_preparation(intent, &replies)? && is_empty)
        });
        (recorded, prepared)
    }

    /// Sends `steps`, which begin with the primary intent's record, to the group that has all intents.
    ///
    /// `None`: they are in several groups, or theirs has no directory for intents yet.
    fn begin_together(&self, caller: &Caller, intents: &[Intent], steps: &[Fenced]) -> Option<Result<Vec<Reply>, Errno>> {
        let gfids: Vec<Gfid> = intents.iter().map(|intent| intent.gfid).collect();
        if gfids.iter().any(|gfid| self.router.home(*gfid) != self.router.home(gfids[0])) {
            return None;
        }
        intents.iter().for_each(|intent| self.pending.begin(intent));
        match self.router.send_together(caller, &gfids, steps, &[]) {
            Some((replies, None)) => Some(Ok(replies)),
            Some((replies, Some(e))) if e != Errno::ENOENT || !replies.is_empty() => Some(Err(e)),
            _ => {
                gfids.iter().for_each(|gfid| self.pending.end(*gfid));
                None
            }
        }
    }

    fn prepare_in_one_request(&self, caller: &Caller, intents: &[Intent], staged: &[Pointer]) -> Option<Result<bool, Errno>> {
        let (steps, parts) = joint_preparation(intents, staged);
        let check = |replies: Vec<Reply>| {
            let mut each = intents.iter().zip(parts);
            each.try_fold(true, |is_empty, (intent, part)| Ok(check_preparation(intent, &replies[part])? && is_empty))
        };
        Some(self.begin_together(caller, intents, &steps)?.map_err(|e| if e == Errno::ENOENT { CHANGED } else { e }).and_then(check))
    }

    /// Prepares, commits and applies, unless a directory has to be empty. The primary checks the names when it records the intents.
    /// After an error only [`Self::decide`] can tell the outcome.
    fn transact_in_one_request(&self, caller: &Caller, plan: &Plan, intents: &[Intent]) -> Option<Result<(), Errno>> {
        if intents.iter().any(|intent| replaced_dir(intent).is_some()) || self.router.known().level < FormatLevel::V5 {
            return None;
        }
        let steps = [joint_preparation(intents, &plan.staged).0, plan.commit(intents, intents.len())].concat();
        Some(self.begin_together(caller, intents, &steps)?.map(|_| intents[1..].iter().for_each(|intent| self.pending.end(intent.gfid))))
    }

    /// Commits and applies. The request of the commit also applies the primary intent, and the others if one group has them all.
    /// After an error only [`Self::decide`] can tell the outcome.
    fn commit(&self, caller: &Caller, plan: &Plan, intents: &[Intent]) -> Result<(), Errno> {
        let (primary, others) = intents.split_first().ok_or(Errno::EINVAL)?;
        let gfids: Vec<Gfid> = intents.iter().map(|intent| intent.gfid).collect();
        match self.router.send_together(caller, &gfids, &plan.commit(intents, intents.len()), &[]) {
            Some((_, failure)) => failure.map_or(Ok(()), Err).map(|()| others.iter().for_each(|intent| self.pending.end(intent.gfid))),
            None => self.router.send_all(caller, primary.gfid, &plan.commit(intents, 1)).map(|_| self.finish(caller, others, true)),
        }
    }

    /// Applies an outcome that is certain. What a group does not answer in time is left to the background.
    fn finish(&self, caller: &Caller, intents: &[Intent], committed: bool) {
        for intent in intents.iter().rev() {
            let all = intent.slot().map(|slot| steps(intent, slot, committed)).unwrap_or_default();
            let applied = caller.within(OPTIONAL, || match self.router.send_all(caller, intent.gfid, &all) {
                Err(e) if !is_unanswered(e) => self.apply(caller, intent, committed),
                sent => sent.map(drop),
            });
            match applied {
                Ok(()) if committed && intent.gfid == primary_of(intent.pointer) => self.hand_over(caller, intent, Stage::Applied),
                Ok(()) => self.pending.end(intent.gfid),
                Err(_) => self.hand_over(caller, intent, Stage::Decided(committed)),
            }
        }
    }

    /// The same for one intent, of which any part may have been done before, or is done by somebody else meanwhile.
    pub(super) fn apply(&self, caller: &Caller, intent: &Intent, committed: bool) -> Result<(), Errno> {
        let slot = intent.slot().ok_or(Errno::EINVAL)?;
        let steps = steps(intent, slot, committed);
        let (changes, end) = steps.split_at(steps.len() - 1);
        // A power cut between two requests can undo the changes, and only the intent would bring them back.
        self.send_steps(caller, intent, changes)?;
        self.retry(caller, || {
            if_any(self.router.send(caller, intent.gfid, sync(Gfid::FAR)))?;
            if self.send_steps(caller, intent, changes)? { Err(CHANGED) } else { Ok(()) }
        })?;
        self.send_steps(caller, intent, end).map(drop)
    }

    /// Sends them one by one. Returns whether any of them was still to be done.
    fn send_steps(&self, caller: &Caller, intent: &Intent, steps: &[Fenced]) -> Result<bool, Errno> {
        let (slot, mut has_changed) = (intent.slot().ok_or(Errno::EINVAL)?, false);
        for (fop, token) in steps.iter().cloned() {
            // A server of an earlier release may have let somebody else take the name.
            if let Fop::Rename { parent, name, flags: RENAME_NOREPLACE, .. } = &fop
                && self.router.holder(caller, intent.gfid, (*parent, name.clone()), token)? != slot.holder.map(|holder| holder.gfid)
            {
                continue;
            }
            match if_any(self.router.send(caller, intent.gfid, (fop, token))) {
                Err(Errno::ESTALE) => break,
                other => has_changed |= other?.is_some(),
            }
        }
        Ok(has_changed)
    }

    /// Whether the transaction with this [`Intent::pointer`] has committed. It is aborted if it has not. The answer is durable.
    pub(super) fn decide(&self, caller: &Caller, pointer: Gfid) -> Result<bool, Errno> {
        let (primary, token) = (primary_of(pointer), token(primary_of(pointer)));
        let Some((intent, _)) = self.read_intent(caller, primary)? else {
            if_any(self.router.send(caller, primary, sync(Gfid::INTENTS)))?;
            return if self.router.exists(caller, primary)? { self.decide(caller, pointer) } else { Ok(false) };
        };
        let Some(Slot { parent, name, staged: Some(staged), .. }) = intent.slot() else { return Err(Errno::EIO) };
        let has = |name, gfid| self.router.holder(caller, primary, name, token).map(|found| found == Some(gfid));
        let outcome = || {
            // The name counts only if the intent still locks it afterwards.
            let has_arrived = match has((*parent, name.clone()), *staged) {
                Err(Errno::EBUSY) => false,
                other => other?,
            };
            if has((Gfid::INTENTS, intent_name(primary, false)), primary)? {
                return Ok(has_arrived.then_some(true));
            }
            has((Gfid::INTENTS, intent_name(primary, true)), primary).map(Some)
        };
        self.retry(caller, || {
            let Some(before) = outcome()? else {
                for (fop, token) in steps(&intent, intent.slot().ok_or(Errno::EIO)?, false) {
                    match self.router.send(caller, primary, (fop, token)) {
                        Ok(_) | Err(Errno::ENOENT | Errno::EEXIST | Errno::ESTALE) => {}
                        Err(e) => return Err(e),
                    }
                }
                return Err(CHANGED);
            };
            if_any(self.router.send_all(caller, pointer, &[sync(Gfid::FAR), sync(Gfid::INTENTS)]))?;
            if outcome()? == Some(before) { Ok(before) } else { Err(CHANGED) }
        })
    }
}
