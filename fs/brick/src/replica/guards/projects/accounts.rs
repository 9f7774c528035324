//! What each object is charged, and the sums for each bucket and project. Each brick keeps them for its own disk in any role, so a
//! new primary has nothing to count.
//!
//! A change is charged the difference between the object's [`Entry`] before and after it. Block counts change by themselves (delayed
//! allocation, extent trees, XFS's preallocation), so differences between them would drift. Therefore a *dense* file is charged by its
//! size, and its entry is only a cache. Entries of sparse, preallocated and unlinked files stay in memory, and so do those
//! of objects with large extended attributes.
//!
//! Without projects the sums only guide a rebalance, which tolerates that drift. Sparse files are evicted too then, and labels are
//! read only for [snapshots](super::snapshots).

use super::count::Count;
use super::origins::Origins;
use super::quotas::Quotas;
use super::space::{allocated_bytes, reserved_end, unpaid, xattr_charge};
use crate::replica::protocol::{flight::Flight, pipeline::Pipeline};
use crate::replica::{Cx, RepOp, Role};
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Passage;
use brickraft_vocabulary::pointer::POINTER_ID;
use brickraft_vocabulary::project::{ProjectId, Projects};
use brickraft_vocabulary::quota::{Usage, growth};
use brickraft_vocabulary::snapshot::layout::is_marker;
use brickraft_vocabulary::stripe::{XATTR_LAYOUT, is_chunk};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The end of the space that a user has reserved beyond the end of a file. Without it that could not be told from XFS's own preallocation.
pub const XATTR_RESERVED: &[u8] = b"trusted.brickraft-reserved";
/// Sizes are rounded up to this.
const BLOCK_BYTES: u64 = 4096;
/// Entries that are cached.
const CACHED_MAX: usize = 16_384;

pub fn optional<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    result.map(Some).or_else(|e| if e == Errno::ENOENT { Ok(None) } else { Err(e) })
}

const fn rounded(size: u64) -> u64 {
    size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
}

/// What an object is charged. The fields are part of the stored record.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Entry {
    pub label: ProjectId,
    /// For the object and its data.
    pub charge: Usage,
    /// Of a file; 0 for others.
    pub size: u64,
    /// The charge follows from the size.
    pub is_dense: bool,
    /// It is a pointer or an intent.
    pub is_internal: bool,
    pub is_unlinked: bool,
    /// The charge for its extended attributes.
    pub xattr_bytes: u64,
}

impl Entry {
    pub fn dense(attr: &Attr, label: ProjectId) -> Self {
        let is_internal = attr.kind == FileKind::Symlink && attr.uid == POINTER_ID && label == ProjectId::ROOT;
        let size = if attr.kind == FileKind::File { attr.size } else { 0 };
        let is_visible = !is_internal && !is_chunk(attr.gfid) && !attr.gfid.is_per_group();
        let objects = i64::from(if label.is_snapshots() { !is_marker(attr.gfid) } else { is_visible });
        Self {
            label,
            charge: Usage { objects, ..Usage::bytes(rounded(size)) },
            size,
            is_dense: true,
            is_internal,
            is_unlinked: attr.nlink == 0,
            xattr_bytes: 0,
        }
    }

    pub fn total(&self) -> Usage {
        self.charge + Usage::bytes(self.xattr_bytes)
    }

    /// The bytes that a write or an fallocate of this range is expected to add.
    pub fn growth(&self, offset: u64, len: u64) -> Usage {
        let (end, backed) = (rounded(offset.saturating_add(len)), self.charge.bytes.unsigned_abs());
        let start = offset - offset % BLOCK_BYTES;
        Usage::bytes(end.saturating_sub(if backed >= self.size { start.max(backed) } else { start }))
    }
}

pub fn add_to<K: Ord + Copy>(sums: &mut BTreeMap<K, Usage>, key: K, amount: Usage) {
    let sum = sums.entry(key).or_default();
    *sum = *sum + amount;
    if *sum == Usage::ZERO {
        sums.remove(&key);
    }
}

/// The usage in the buckets that the group serves.
#[derive(Default)]
pub struct Totals {
    pub by_label: BTreeMap<ProjectId, Usage>,
    /// Each includes the projects below it.
    pub by_project: BTreeMap<ProjectId, Usage>,
    /// Since the last report.
    pub changed: BTreeSet<ProjectId>,
    /// False: the first count has not ended, and these are only the changes since it began.
    pub is_counted: bool,
}

impl Totals {
    pub fn of(&self, project: ProjectId) -> Usage {
        self.by_project.get(&project).copied().unwrap_or_default()
    }

    fn add(&mut self, projects: &Projects, label: ProjectId, amount: Usage) {
        add_to(&mut self.by_label, label, amount);
        for project in projects.ancestry(label) {
            add_to(&mut self.by_project, project, amount);
            self.changed.insert(project);
        }
    }

    /// Sums up the labels anew.
    pub fn roll_up(&mut self, projects: &Projects) {
        let mut old = std::mem::take(&mut self.by_project);
        for (label, amount) in &self.by_label {
            projects.ancestry(*label).for_each(|project| add_to(&mut self.by_project, project, *amount));
        }
        self.changed.extend(self.by_project.iter().filter(|(id, sum)| old.remove(*id) != Some(**sum)).map(|(id, _)| *id));
        self.changed.extend(old.keys());
    }
}

/// See the module's text.
#[derive(Default)]
pub struct Accounts {
    pub(in crate::replica) entries: BTreeMap<Gfid, Entry>,
    /// Entries that may be evicted, oldest first.
    cached: VecDeque<Gfid>,
    /// The objects that the count has passed, in all buckets.
    pub(in crate::replica) by_bucket: BTreeMap<(Bucket, ProjectId), Usage>,
    pub(super) count: Count,
    /// The configuration's `recount` that the sums belong to; `None`: the volume has no projects.
    pub(super) generation: Option<u64>,
    /// Whether the brick may hold versions; `None`: not looked up yet.
    pub(super) has_snapshots: Option<bool>,
    /// Objects that may differ from their entries: they are being written, or a change has ended without a result.
    pub(super) unsettled: BTreeSet<Gfid>,
    /// Objects that a heal has created and not named yet. Their entries cannot be evicted.
    pub(super) unnamed: BTreeSet<Gfid>,
    /// The checkpoint mark of the last save; `None`: a save is due.
    pub(super) saved_mark: Option<u64>,
    pub(super) origins: Origins,
    /// Only the primary of a volume with projects keeps these two.
    pub(super) totals: Totals,
    pub(super) quotas: Quotas,
}

impl Accounts {
    pub(super) const fn is_cache_only(&self, entry: &Entry) -> bool {
        (entry.is_dense || self.generation.is_none() || entry.label.is_snapshots()) && !entry.is_unlinked && entry.xattr_bytes == 0
    }

    /// The present entry of an object. `old`: its last one, if no extended attribute has changed since.
    pub(super) fn measure(&mut self, cx: &mut Cx, attr: &Attr, old: Option<Entry>) -> Result<Entry, Errno> {
        let (label, xattr_bytes) = match old {
            Some(old) => (old.label, old.xattr_bytes),
            None => (self.label(cx, attr.gfid)?, self.generation.map_or(0, |_| xattr_charge(cx, attr.gfid, None))),
        };
        let entry = Entry { xattr_bytes, ..Entry::dense(attr, label) };
        let (size, allocated) = (rounded(entry.size), if attr.kind == FileKind::File { attr.blocks.saturating_mul(512) } else { 0 });
        // Some file systems count the blocks of extended attributes too.
        let allocated =
            if xattr_bytes > 0 && allocated > 0 { allocated_bytes(cx, attr.gfid, 0, u64::MAX).unwrap_or(allocated) } else { allocated };
        let reserved = if allocated >= size.max(1) && self.generation.is_some() { rounded(reserved_end(cx, attr.gfid)) } else { 0 };
        let charged = allocated.min(size.max(reserved));
        Ok(Entry {
            is_dense: charged == size && reserved <= size,
            charge: Usage { bytes: Usage::bytes(charged).bytes, ..entry.charge },
            ..entry
        })
    }

    pub fn insert(&mut self, gfid: Gfid, entry: Entry) -> Option<Entry> {
        let old = self.entries.insert(gfid, entry);
        if entry.label.is_snapshots() {
            self.has_snapshots = Some(true);
        }
        if self.is_cache_only(&entry) && !old.is_some_and(|old| self.is_cache_only(&old)) {
            self.cached.push_back(gfid);
        }
        old
    }

    pub fn entry(&mut self, cx: &mut Cx, gfid: Gfid) -> Result<Entry, Errno> {
        match self.entries.get(&gfid) {
            Some(entry) => Ok(*entry),
            None => cx.attr(gfid).and_then(|attr| self.entry_with(cx, &attr)),
        }
    }

    pub fn entry_with(&mut self, cx: &mut Cx, attr: &Attr) -> Result<Entry, Errno> {
        if let Some(entry) = self.entries.get(&attr.gfid) {
            return Ok(*entry);
        }
        if attr.nlink == 0 && self.count.has_passed(attr.gfid) {
            // It has lost its names outside of any operation, so it may or may not be charged.
            self.recount([attr.gfid.bucket()]);
        }
        // An object that was counted and has no entry was charged as dense, unless it belongs to snapshots.
        let is_dense = self.generation.is_some() && self.count.has_passed(attr.gfid);
        let entry = match is_dense.then(|| self.label(cx, attr.gfid)).transpose()?.map(|label| Entry::dense(attr, label)) {
            Some(dense) if !dense.label.is_snapshots() => dense,
            known => self.measure(cx, attr, known)?,
        };
        self.insert(attr.gfid, entry);
        Ok(entry)
    }

    /// Raises [`XATTR_RESERVED`] if `fop` needs that.
    pub fn record_reservation(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, fop: &Fop) -> Result<(), Errno> {
        match reservation(fop) {
            Some((gfid, end)) if end > self.entry(cx, gfid)?.size.max(reserved_end(cx, gfid)) => pipeline.replicate(
                cx,
                gfid,
                Fop::SetXattr { gfid, name: XATTR_RESERVED.into(), value: end.to_be_bytes().to_vec().into(), flags: 0 },
            ),
            _ => Ok(()),
        }
    }

    /// Replaces or removes an entry, and charges the difference.
    pub(super) fn update(&mut self, cx: &mut Cx, gfid: Gfid, new: Option<Entry>) {
        let is_open = keeps_totals(cx) && cx.gate().passage(0, gfid.bucket()) == Passage::Open;
        let old = if let Some(new) = new { self.insert(gfid, new) } else { self.entries.remove(&gfid) };
        let changes = match (old, new) {
            (Some(old), Some(new)) if old.label == new.label => [Some((new.label, new.total() - old.total())), None],
            _ => [old.map(|old| (old.label, Usage::ZERO - old.total())), new.map(|new| (new.label, new.total()))],
        };
        for (label, amount) in changes.into_iter().flatten().filter(|(_, amount)| *amount != Usage::ZERO) {
            if self.count.has_passed(gfid) {
                add_to(&mut self.by_bucket, (gfid.bucket(), label), amount);
            }
            if is_open && let Some(config) = &cx.projects {
                self.totals.add(&config.projects, label, amount);
            }
        }
    }

    /// Charges a change when it starts, so that those behind it see its effect.
    pub fn charge_estimate(&mut self, cx: &mut Cx, flight: &Flight) {
        if let RepOp::DropOrphan(gfid) = flight.op.rep {
            return self.refresh_known(cx, [gfid]);
        }
        let Some(fop) = flight.op.fop() else { return };
        let Some((payer, most)) = growth(fop, flight.op.payload.len()) else { return };
        if let Fop::Write { offset, .. } | Fop::Fallocate { offset, .. } = *fop {
            let (Some(mut entry), len @ 1..) = (self.entries.get(&payer).copied(), most.bytes.unsigned_abs()) else { return };
            // An estimate that is too high by a whole reservation would fail other writers meanwhile.
            let is_measured = matches!(fop, Fop::Fallocate { .. }) && flight.local.is_none() && keeps_totals(cx);
            entry.charge = entry.charge + if is_measured { unpaid(cx, payer, &entry, offset, len) } else { entry.growth(offset, len) };
            if reservation(fop).is_none() {
                entry.size = entry.size.max(offset.saturating_add(len));
            }
            entry.is_dense &= entry.charge.bytes.unsigned_abs() == rounded(entry.size);
            self.update(cx, payer, Some(entry));
            if matches!(fop, Fop::Fallocate { .. }) {
                // The estimate may be saved before this disk has changed. A failure latches.
                let _ = cx.store.mark_dirty(payer.bucket());
            }
        } else if let Some(Ok(Reply::Attr(new))) = &flight.local {
            self.charge_creation(cx, new, &flight.op.payload);
        }
    }

    /// Charges the object that the store has just created.
    pub(super) fn charge_creation(&mut self, cx: &mut Cx, new: &Attr, label: &[u8]) {
        if !self.entries.contains_key(&new.gfid) && !cx.store.was_repeated() {
            self.update(cx, new.gfid, Some(Entry::dense(new, ProjectId::from_label(label))));
        }
    }

    /// Releases the charge of an object that `fop` has just deleted, which saves [`Self::charge_result`] the search for it.
    pub fn charge_removal(&mut self, cx: &mut Cx, fop: &Fop, behind: &[Attr], keep: &[Gfid]) {
        if let (Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. }, [object], []) = (fop, behind, keep)
            && (object.kind == FileKind::Dir || object.nlink == 1)
        {
            self.update(cx, object.gfid, None);
        }
    }

    /// Measures what a completed change has touched, unless the estimate was exact.
    pub fn charge_result(&mut self, cx: &mut Cx, pipeline: &Pipeline, flight: &Flight) {
        let fop = flight.op.fop();
        let is_exact = match fop {
            // With a second object, one is replaced.
            Some(Fop::Rename { parent, new_parent, .. }) => {
                flight.op.touches.iter().filter(|gfid| ![parent, new_parent].contains(gfid)).count() == 1
            }
            Some(Fop::SetAttr { set, .. }) => set.size.is_none(),
            _ => matches!(flight.local, Some(Ok(Reply::Written { len, .. })) if len as usize == flight.op.payload.len()),
        };
        for &gfid in &flight.op.touches {
            let Some(old) = self.entries.get(&gfid).copied() else { continue };
            if (is_exact && old.is_dense) || fop.is_some_and(|fop| fop.creates().is_some() || fop.names().any(|(dir, _)| dir == gfid)) {
                continue;
            }
            let measured = cx.attr(gfid).and_then(|attr| {
                let mut entry = self.measure(cx, &attr, (!changes_xattrs(fop)).then_some(old))?;
                // This drops the estimates of writes that are still in flight, so those are measured too.
                entry.is_dense &= attr.kind != FileKind::File || !pipeline.is_changing(gfid);
                Ok(entry)
            });
            match optional(measured) {
                Ok(new) => self.update(cx, gfid, new),
                Err(_) => self.recount([gfid.bucket()]),
            }
        }
    }

    /// Takes the totals from a finished count. A bucket that is moving counts at neither group, rather than at both.
    pub fn sum_open_buckets(&mut self, cx: &mut Cx) {
        let gate = (keeps_totals(cx) && self.count.due.is_empty()).then(|| cx.gate().clone());
        let (Some(gate), Some(config)) = (gate, &cx.projects) else { return };
        self.totals.by_label.clear();
        for ((_, label), amount) in self.by_bucket.iter().filter(|((bucket, _), _)| gate.passage(0, *bucket) == Passage::Open) {
            add_to(&mut self.totals.by_label, *label, *amount);
        }
        self.totals.roll_up(&config.projects);
        self.totals.is_counted = true;
        self.quotas.drop_grants();
    }

    /// Evicts old entries.
    pub fn evict(&mut self, cx: &mut Cx, is_changing: impl Fn(Gfid) -> bool) {
        for _ in brickraft_driver::Limit::CachedAccounts.or(CACHED_MAX)..self.cached.len() {
            let Some(gfid) = self.cached.pop_front() else { break };
            if is_changing(gfid) || self.unsettled.contains(&gfid) {
                self.cached.push_back(gfid);
            } else if let Some(entry) = self.entries.get(&gfid).copied().filter(|entry| self.is_cache_only(entry)) {
                if entry.is_sparse_snapshot() {
                    self.refresh(cx, gfid, Some(entry));
                }
                self.entries.remove(&gfid);
            }
        }
    }
}

fn keeps_totals(cx: &Cx) -> bool {
    cx.role == Role::Primary && cx.projects.is_some()
}

/// Whether a change of this extended attribute can change an entry. A layout cannot, and is stored with most writes of a striped file.
pub(super) fn affects_entry(xattr: &[u8]) -> bool {
    xattr != XATTR_LAYOUT
}

pub(super) fn changes_xattrs(fop: Option<&Fop>) -> bool {
    matches!(fop, Some(Fop::SetXattr { name, .. } | Fop::RemoveXattr { name, .. }) if affects_entry(name))
}

/// The file in which it may allocate blocks beyond the end, and up to where.
const fn reservation(fop: &Fop) -> Option<(Gfid, u64)> {
    match *fop {
        Fop::Fallocate { gfid, offset, len, mode } if mode & (FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE) == FALLOC_KEEP_SIZE => {
            Some((gfid, offset.saturating_add(len)))
        }
        _ => None,
    }
}
