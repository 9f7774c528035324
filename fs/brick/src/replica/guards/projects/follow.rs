//! Keeps the accounts of a brick that is not the primary: it loads an object's entry before a change, and measures the object afterwards.

use super::accounts::{Accounts, Entry, affects_entry, changes_xattrs, optional};
use super::count::is_out_of_sync;
use super::snapshots::heals_snapshot;
use crate::heal::{HealCall, STRANGER};
use crate::replica::protocol::{flight::Op, tasks::DataTask};
use crate::replica::{Cx, RepOp};
use crate::store::DataDone;
use brickraft_vocabulary::fop::{Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::project::XATTR_LABEL;
use std::collections::BTreeSet;

/// If a heal has more objects waiting for their names, their buckets are counted after the heal instead.
const UNNAMED_MAX: usize = if cfg!(test) { 16 } else { 16_384 };

impl Accounts {
    /// Runs `apply`, which carries out a replicated change of names or attributes.
    pub fn follow_change(&mut self, cx: &mut Cx, op: &Op, apply: impl FnOnce(&mut Cx) -> FopResult) -> FopResult {
        let mut before = Vec::new();
        for gfid in charged_by(op, self.generation.is_some()) {
            match optional(cx.attr(gfid).and_then(|attr| self.entry_with(cx, &attr).map(|_| attr))) {
                Ok(attr) => before.extend(attr),
                Err(_) => self.recount([gfid.bucket()]),
            }
        }
        let result = apply(cx);
        match (&result, &op.rep) {
            (Ok(Reply::Attr(new)), RepOp::Fop { fop, .. }) if fop.creates().is_some() => {
                self.charge_creation(cx, new, &op.payload);
            }
            (Ok(_), RepOp::Fop { fop, keep }) => {
                self.origins.note(cx, (fop, &[]), &before, keep);
                self.charge_removal(cx, fop, &before, keep);
            }
            _ => {}
        }
        for attr in before {
            if let Some(old) = self.entries.get(&attr.gfid).copied() {
                self.refresh(cx, attr.gfid, (!changes_xattrs(op.fop())).then_some(old));
            }
        }
        result
    }

    /// A replicated write is about to be submitted.
    pub fn begin_write(&mut self, cx: &mut Cx, op: &Op) {
        if let Some(&Fop::Write { gfid, .. }) = op.fop() {
            self.watch(cx, gfid);
            self.unsettled.insert(gfid);
        }
    }

    /// Takes the charge from its result. After an error, [`Self::settle`] measures the file.
    pub fn end_write(&mut self, cx: &mut Cx, op: &Op, done: &DataDone) {
        let Some(&Fop::Write { gfid, offset }) = op.fop() else { return };
        let DataDone::Write(Ok(attr)) = done else { return self.unsettled.extend([gfid]) };
        // Other writes to the file may be in flight.
        if !cx.tasks.on_disk().any(|task| matches!(task, DataTask::Replicated(other, 1..) if other.touches == op.touches)) {
            self.unsettled.remove(&gfid);
        }
        if let Some(old) = self.entries.get(&gfid).copied() {
            let dense = Entry { xattr_bytes: old.xattr_bytes, ..Entry::dense(attr, old.label) };
            let new = if old.is_dense && offset <= old.size { dense } else { self.measure(cx, attr, Some(old)).unwrap_or(dense) };
            self.update(cx, gfid, Some(new));
        }
    }

    /// Runs `execute`, which carries out a heal's call. `is_behind`: the heal brings changes that this brick has missed. Any other heal
    /// repairs damage, so the objects do not show what they were charged.
    pub fn follow_heal<T>(&mut self, cx: &mut Cx, call: &HealCall, is_behind: bool, execute: impl FnOnce(&mut Cx) -> T) -> T {
        let mut objects = healed_by(cx, call);
        objects.dedup();
        if heals_snapshot(call) {
            self.has_snapshots = Some(true);
        }
        if is_out_of_sync(cx) {
            // The count waits for the end of the heal, so the buckets that it has to visit need no entries.
            let uncounted: Vec<_> = objects.extract_if(.., |gfid| self.count.due.contains(gfid.bucket())).map(Gfid::bucket).collect();
            self.recount(uncounted);
        }
        match *call {
            _ if !is_behind => self.recount(objects.drain(..).map(Gfid::bucket)),
            // A heal of a whole bucket may find damage too, and costs more than a count.
            HealCall::Objects { bucket, after: None, .. } if self.has_usage(bucket) => self.recount([bucket]),
            _ => objects.iter().for_each(|gfid| self.watch(cx, *gfid)),
        }
        let result = execute(cx);
        objects.iter().for_each(|gfid| self.refresh(cx, *gfid, None));
        if is_out_of_sync(cx) {
            self.limit_unnamed(objects);
        }
        result
    }

    /// A repair has written into a file, which may have been counted with its damage. A file without an entry was counted as dense.
    /// `is_changing`: changes to it are in flight. Their estimates are dropped here, so their results have to be measured.
    pub fn follow_patch(&mut self, cx: &mut Cx, gfid: Gfid, is_changing: bool) {
        self.refresh_known(cx, [gfid]);
        self.entries.entry(gfid).and_modify(|entry| entry.is_dense &= !is_changing);
    }

    fn limit_unnamed(&mut self, healed: Vec<Gfid>) {
        for gfid in healed {
            if self.entries.get(&gfid).is_some_and(|entry| entry.is_unlinked) {
                self.unnamed.insert(gfid);
            } else {
                self.unnamed.remove(&gfid);
            }
        }
        if self.unnamed.len() > UNNAMED_MAX {
            let unnamed = std::mem::take(&mut self.unnamed);
            self.recount(unnamed.into_iter().map(Gfid::bucket));
        }
    }

    /// The primary's role has ended while these objects were changing.
    pub fn abandon(&mut self, objects: impl Iterator<Item = Gfid>) {
        self.unsettled.extend(objects);
    }

    /// Measures the objects whose changes have ended without a result.
    pub(super) fn settle(&mut self, cx: &mut Cx) {
        if !self.unsettled.is_empty() && !cx.tasks.is_writing() {
            let objects = std::mem::take(&mut self.unsettled);
            self.refresh_known(cx, objects);
        }
    }

    /// Measures the nameless objects that are no orphans. Takeovers and sweeps remove such objects without an operation.
    pub(super) fn settle_unlinked(&mut self, cx: &mut Cx) {
        let mut unlinked: BTreeSet<Gfid> = self.entries.iter().filter(|(_, entry)| entry.is_unlinked).map(|(gfid, _)| *gfid).collect();
        if !unlinked.is_empty() {
            cx.store.orphans().unwrap_or_default().iter().for_each(|orphan| _ = unlinked.remove(orphan));
            self.refresh_known(cx, unlinked);
        }
    }

    /// Loads the entry of an object that is about to change, if it exists.
    fn watch(&mut self, cx: &mut Cx, gfid: Gfid) {
        if optional(self.entry(cx, gfid)).is_err() {
            self.recount([gfid.bucket()]);
        }
    }

    /// Charges what an object takes now. One without an entry counts as new. See [`Self::measure`] for `old`.
    pub(super) fn refresh(&mut self, cx: &mut Cx, gfid: Gfid, old: Option<Entry>) {
        match optional(cx.attr(gfid).and_then(|attr| self.measure(cx, &attr, old))) {
            Ok(entry) => self.update(cx, gfid, entry),
            Err(_) => self.recount([gfid.bucket()]),
        }
    }

    pub(super) fn refresh_known(&mut self, cx: &mut Cx, objects: impl IntoIterator<Item = Gfid>) {
        for gfid in objects {
            if self.entries.contains_key(&gfid) {
                self.refresh(cx, gfid, None);
            }
        }
    }
}

/// The existing objects whose entries an operation may change.
fn charged_by(op: &Op, has_projects: bool) -> impl Iterator<Item = Gfid> {
    let objects = || op.touches.iter().copied().filter(|gfid| op.fop().is_none_or(|fop| fop.names().all(|(dir, _)| dir != *gfid)));
    let is_free = match op.fop() {
        // With a second object, one is replaced.
        Some(Fop::Rename { .. }) => objects().count() == 1,
        Some(Fop::SetAttr { set, .. }) => set.size.is_none(),
        Some(Fop::SetXattr { name, .. } | Fop::RemoveXattr { name, .. }) => name != XATTR_LABEL && (!has_projects || !affects_entry(name)),
        Some(Fop::Point { .. }) => true,
        fop => fop.is_some_and(|fop| fop.creates().is_some()),
    };
    objects().filter(move |_| !is_free)
}

/// The objects whose entries a heal's call may change.
fn healed_by(cx: &mut Cx, call: &HealCall) -> Vec<Gfid> {
    match call {
        HealCall::Batch(calls) => calls.iter().flat_map(|call| healed_by(cx, call)).collect(),
        HealCall::Unlink { parent, name } => {
            Vec::from_iter(cx.store.heal_lookup(*parent, name).ok().flatten().map(|entry| entry.gfid).filter(|gfid| *gfid != STRANGER))
        }
        HealCall::SetXattr { gfid, name, .. } if affects_entry(name) => vec![*gfid],
        HealCall::Make { gfid, .. }
        | HealCall::PlaceDir { gfid, .. }
        | HealCall::Restore { gfid, .. }
        | HealCall::Link { gfid, .. }
        | HealCall::Write { gfid, .. }
        | HealCall::Truncate { gfid, .. }
        | HealCall::Reserve { gfid, .. }
        | HealCall::Remove { gfid } => vec![*gfid],
        _ => Vec::new(),
    }
}
