//! What each object is charged, and the sums for each project. None of it is stored: a new primary counts again, so no crash leaves an error.
//!
//! A change is charged the difference between the object's [`Entry`] before and after it. Block counts change by themselves (delayed
//! allocation, extent trees, XFS's preallocation), so differences between them would drift. Therefore a *dense* file is charged by its
//! size, and its entry is only a cache. Entries of sparse, preallocated and unlinked files stay in memory.

use super::count::Count;
use super::quotas::Quotas;
use crate::replica::flight::Flight;
use crate::replica::types::RepOp;
use crate::replica::{Disk, ReplicaCore};
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Passage;
use brickraft_vocabulary::pointer::POINTER_ID;
use brickraft_vocabulary::project::{ProjectId, Projects, XATTR_LABEL};
use brickraft_vocabulary::quota::{Usage, growth};
use brickraft_vocabulary::stripe::is_chunk;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The end of the space that a user has reserved beyond the end of a file. Without it that could not be told from XFS's own preallocation.
pub(in crate::replica) const XATTR_RESERVED: &[u8] = b"trusted.brickraft-reserved";
/// Sizes are rounded up to this.
const BLOCK_BYTES: u64 = 4096;
/// Entries that are cached.
const CACHED_MAX: usize = 16_384;

pub(super) fn optional<T>(result: Result<T, Errno>) -> Result<Option<T>, Errno> {
    result.map(Some).or_else(|e| if e == Errno::ENOENT { Ok(None) } else { Err(e) })
}

const fn rounded(size: u64) -> u64 {
    size.div_ceil(BLOCK_BYTES).saturating_mul(BLOCK_BYTES)
}

/// What an object is charged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    pub label: ProjectId,
    pub charge: Usage,
    /// Of a file; 0 for others.
    pub size: u64,
    /// The charge follows from the size.
    pub is_dense: bool,
    /// It is a pointer or an intent.
    pub is_internal: bool,
    is_unlinked: bool,
}

impl Entry {
    fn dense(attr: &Attr, label: ProjectId) -> Self {
        let is_internal = attr.kind == FileKind::Symlink && attr.uid == POINTER_ID && label == ProjectId::ROOT;
        let size = if attr.kind == FileKind::File { attr.size } else { 0 };
        let objects = i64::from(!is_internal && !is_chunk(attr.gfid) && !attr.gfid.is_per_group());
        Self {
            label,
            charge: Usage { objects, ..Usage::bytes(rounded(size)) },
            size,
            is_dense: true,
            is_internal,
            is_unlinked: attr.nlink == 0,
        }
    }

    /// The bytes that a write or an fallocate of this range is expected to add.
    pub fn growth(&self, offset: u64, len: u64) -> Usage {
        let (end, backed) = (rounded(offset.saturating_add(len)), self.charge.bytes.unsigned_abs());
        let start = offset - offset % BLOCK_BYTES;
        Usage::bytes(end.saturating_sub(if backed >= self.size { start.max(backed) } else { start }))
    }

    pub const fn is_cache_only(&self) -> bool {
        self.is_dense && !self.is_unlinked
    }
}

pub(super) fn add_to<K: Ord + Copy>(sums: &mut BTreeMap<K, Usage>, key: K, amount: Usage) {
    let sum = sums.entry(key).or_default();
    *sum = *sum + amount;
    if *sum == Usage::ZERO {
        sums.remove(&key);
    }
}

/// The usage in the buckets that the group serves.
#[derive(Default)]
pub(super) struct Totals {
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
pub(in crate::replica) struct Accounts {
    pub(super) entries: BTreeMap<Gfid, Entry>,
    /// Entries that may be evicted, oldest first.
    cached: VecDeque<Gfid>,
    /// The objects that the count has passed, in all buckets.
    pub(super) by_bucket: BTreeMap<(Bucket, ProjectId), Usage>,
    pub(super) count: Count,
    pub(super) totals: Totals,
    pub(super) quotas: Quotas,
}

impl Accounts {
    /// Begins a new count. The totals stay in use until it ends.
    pub fn recount(&mut self) {
        (self.entries, self.cached, self.by_bucket, self.count) = Default::default();
    }

    pub(super) fn insert(&mut self, gfid: Gfid, entry: Entry) -> Option<Entry> {
        let old = self.entries.insert(gfid, entry);
        if entry.is_cache_only() && !old.is_some_and(|old| old.is_cache_only()) {
            self.cached.push_back(gfid);
        }
        old
    }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn entry(&mut self, gfid: Gfid) -> Result<Entry, Errno> {
        match self.p.accounts.entries.get(&gfid) {
            Some(entry) => Ok(*entry),
            None => self.attr(gfid).and_then(|attr| self.entry_with(&attr)),
        }
    }

    pub(super) fn entry_with(&mut self, attr: &Attr) -> Result<Entry, Errno> {
        if let Some(entry) = self.p.accounts.entries.get(&attr.gfid) {
            return Ok(*entry);
        }
        let label = self.read_label(attr.gfid)?;
        // An object that was counted and has no entry was charged as dense.
        let entry = if self.p.accounts.count.has_passed(attr.gfid) { Entry::dense(attr, label) } else { self.measure(attr, label) };
        if self.projects.is_some() {
            self.p.accounts.insert(attr.gfid, entry);
        }
        Ok(entry)
    }

    fn measure(&mut self, attr: &Attr, label: ProjectId) -> Entry {
        let entry = Entry::dense(attr, label);
        let (size, allocated) = (rounded(entry.size), if attr.kind == FileKind::File { attr.blocks.saturating_mul(512) } else { 0 });
        let charged = if allocated > size { rounded(self.reserved_end(attr.gfid)).clamp(size, allocated) } else { allocated };
        Entry { is_dense: charged == size, charge: Usage { bytes: Usage::bytes(charged).bytes, ..entry.charge }, ..entry }
    }

    fn reserved_end(&mut self, gfid: Gfid) -> u64 {
        match self.store.query(&Fop::GetXattr { gfid, name: XATTR_RESERVED.into() }) {
            Ok(Reply::Data(end)) => end[..].try_into().map_or(0, u64::from_be_bytes),
            _ => 0,
        }
    }

    /// Raises [`XATTR_RESERVED`] if `fop` needs that.
    pub(super) fn record_reservation(&mut self, fop: &Fop) -> Result<(), Errno> {
        match reservation(fop) {
            Some((gfid, end)) if end > self.entry(gfid)?.size.max(self.reserved_end(gfid)) => self
                .replicate(gfid, Fop::SetXattr { gfid, name: XATTR_RESERVED.into(), value: end.to_be_bytes().to_vec().into(), flags: 0 }),
            _ => Ok(()),
        }
    }

    /// Replaces or removes an entry, and charges the difference.
    fn update(&mut self, gfid: Gfid, new: Option<Entry>) {
        let is_open = self.gate().passage(0, gfid.bucket()) == Passage::Open;
        let (Some(config), accounts) = (&self.projects, &mut self.p.accounts) else { return };
        let old = if let Some(new) = new { accounts.insert(gfid, new) } else { accounts.entries.remove(&gfid) };
        let changes = match (old, new) {
            (Some(old), Some(new)) if old.label == new.label => [Some((new.label, new.charge - old.charge)), None],
            _ => [old.map(|old| (old.label, Usage::ZERO - old.charge)), new.map(|new| (new.label, new.charge))],
        };
        for (label, amount) in changes.into_iter().flatten().filter(|(_, amount)| *amount != Usage::ZERO) {
            if accounts.count.has_passed(gfid) {
                add_to(&mut accounts.by_bucket, (gfid.bucket(), label), amount);
            }
            if is_open {
                accounts.totals.add(&config.projects, label, amount);
            }
        }
    }

    /// Charges a change when it starts, so that those behind it see its effect.
    pub(in crate::replica) fn charge_estimate(&mut self, flight: &Flight) {
        let (Some(_), RepOp::Fop { fop, .. }) = (&self.projects, &flight.rep) else { return };
        let Some((payer, most)) = growth(fop, flight.payload.len()) else { return };
        if let Fop::Write { offset, .. } | Fop::Fallocate { offset, .. } = *fop {
            let (Some(mut entry), len @ 1..) = (self.p.accounts.entries.get(&payer).copied(), most.bytes.unsigned_abs()) else { return };
            entry.charge = entry.charge + entry.growth(offset, len);
            if reservation(fop).is_none() {
                entry.size = entry.size.max(offset.saturating_add(len));
            }
            entry.is_dense &= entry.charge.bytes.unsigned_abs() == rounded(entry.size);
            self.update(payer, Some(entry));
        } else if let Some(Ok(Reply::Attr(new))) = &flight.local
            && !self.p.accounts.entries.contains_key(&new.gfid)
            && !self.store.was_repeated()
        {
            self.update(new.gfid, Some(Entry::dense(new, ProjectId::from_label(&flight.payload))));
        }
    }

    /// Releases the charge of an object that `fop` has just deleted, which saves [`Self::charge_result`] the search for it.
    pub(in crate::replica) fn charge_removal(&mut self, fop: &Fop, behind: &[Attr], keep: &[Gfid]) {
        if let (Some(_), Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. }, [object], []) = (&self.projects, fop, behind, keep)
            && (object.kind == FileKind::Dir || object.nlink == 1)
        {
            self.update(object.gfid, None);
        }
    }

    /// Measures what a completed change has touched, unless the estimate was exact.
    pub(in crate::replica) fn charge_result(&mut self, flight: &Flight) {
        if self.projects.is_none() || flight.is_sync() {
            return;
        }
        let fop = if let RepOp::Fop { fop, .. } = &flight.rep { Some(fop) } else { None };
        let is_exact = match fop {
            // With a second object, one is replaced.
            Some(Fop::Rename { parent, new_parent, .. }) => {
                flight.touches.iter().filter(|gfid| ![parent, new_parent].contains(gfid)).count() == 1
            }
            Some(Fop::SetAttr { set, .. }) => set.size.is_none(),
            _ => matches!(flight.local, Some(Ok(Reply::Written { len, .. })) if len as usize == flight.payload.len()),
        };
        for &gfid in &flight.touches {
            let Some(old) = self.p.accounts.entries.get(&gfid).copied() else { continue };
            if (is_exact && old.is_dense) || fop.is_some_and(|fop| fop.creates().is_some() || fop.names().any(|(dir, _)| dir == gfid)) {
                continue;
            }
            let relabels = matches!(fop, Some(Fop::SetXattr { name, .. } | Fop::RemoveXattr { name, .. }) if name == XATTR_LABEL);
            let measured = self.attr(gfid).and_then(|attr| {
                let label = if relabels { self.read_label(gfid)? } else { old.label };
                let mut entry = self.measure(&attr, label);
                // This drops the estimates of writes that are still in flight, so those are measured too.
                entry.is_dense &= attr.kind != FileKind::File || !self.p.touch.contains_key(&gfid);
                Ok(entry)
            });
            match optional(measured) {
                Ok(new) => self.update(gfid, new),
                Err(_) => self.p.accounts.recount(),
            }
        }
    }

    /// Takes the totals from a finished count. A bucket that is moving counts at neither group, rather than at both.
    pub(in crate::replica) fn sum_open_buckets(&mut self) {
        let gate = self.gate().clone();
        let (Some(config), accounts @ Accounts { count: Count::Done, .. }) = (&self.projects, &mut self.p.accounts) else { return };
        accounts.totals.by_label.clear();
        for ((_, label), amount) in accounts.by_bucket.iter().filter(|((bucket, _), _)| gate.passage(0, *bucket) == Passage::Open) {
            add_to(&mut accounts.totals.by_label, *label, *amount);
        }
        accounts.totals.roll_up(&config.projects);
        accounts.totals.is_counted = true;
        accounts.quotas.drop_grants();
    }

    /// Evicts old entries.
    pub(in crate::replica) fn tick_accounts(&mut self) {
        let accounts = &mut self.p.accounts;
        for _ in brickraft_driver::Limit::CachedAccounts.or(CACHED_MAX)..accounts.cached.len() {
            let Some(gfid) = accounts.cached.pop_front() else { break };
            if self.p.touch.contains_key(&gfid) || accounts.count.may_overlook(gfid) {
                accounts.cached.push_back(gfid);
            } else if accounts.entries.get(&gfid).is_some_and(Entry::is_cache_only) {
                accounts.entries.remove(&gfid);
            }
        }
    }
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
