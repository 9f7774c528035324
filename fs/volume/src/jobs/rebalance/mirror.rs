//! Copies some buckets to another group in batches, and follows their change log while clients go on.
//!
//! **Invariant**: each name at the target is what it was at the source when the log was last read, so the target always holds a tree. A
//! scanned name is used only if the log, read afterwards, does not mention it. Each directory is scanned after its creation at the target,
//! so no name is missing when the scan ends. The copy engine fills the objects, and again the ranges that the log names.

use super::audit::Audit;
use super::content::{Content, Copied, Round, SMALL_BYTES, Target};
use super::each::find_all;
use super::listing::{Key, root_of};
use super::scan::{Scan, lookup};
use super::tail::Tail;
use super::tree::{Created, Names, Tree, stand_in};
use brickraft_copy::ranges::RangeSet;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::changes::{Change, InUse};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::translator::Translator;
use std::collections::{BTreeMap, BTreeSet};

/// A batch ends with the page that brings it to this many names.
pub(super) const BATCH_NAMES: usize = if cfg!(test) { 8 } else { 4096 };
/// Or after this many pages, if the log has brought most of their names already.
const BATCH_PAGES_MAX: usize = 128;

/// The target had nothing of the buckets before.
pub(super) struct Mirror<'a, V> {
    from: &'a V,
    to: &'a V,
    span: Span,
    tail: Tail<'a, V>,
    /// Of no buckets: it only tells whether the target has users.
    target_tail: Tail<'a, V>,
    /// Whether mounts have used either group lately.
    pub(super) has_users: bool,
    /// The target's primary as a process. Another one may lack what was copied and not synced.
    life: Order,
    pub(super) tree: Tree<'a, V>,
    scan: Scan,
    /// The scan may find names that the target has already.
    may_repeat: bool,
    pub(super) audit: Audit,
    /// New objects without content or extended attributes. Their round comes first.
    blank: Round,
    /// Other objects that have to be copied. The target may not have them yet.
    dirty: Round,
    /// Objects that were created, other than directories and pointers.
    files: u64,
    content: Content<'a, V>,
    /// What was in use when the log was last read.
    pub(super) in_use: InUse,
    /// Whether the target was changed since this was last reset.
    pub(super) is_unsynced: bool,
}

impl<'a, V: Translator> Mirror<'a, V> {
    /// Starts the source's log. [`Mirror::add_tops`] must follow.
    pub(super) fn start(from: &'a V, to: &'a V, span: Span) -> Result<Self, Errno> {
        Ok(Self {
            from,
            to,
            span,
            tail: Tail::start(from, span)?,
            target_tail: Tail::start(to, Span::EMPTY)?,
            has_users: true,
            life: to.order_of(Gfid::ROOT),
            tree: Tree::new(from, to, span)?,
            scan: Scan::of(root_of(span)),
            may_repeat: false,
            audit: Audit::default(),
            blank: Round::new(),
            dirty: root_of(span).map(|root| (root, RangeSet::default())).into_iter().collect(),
            files: 0,
            content: Content::new(from, to, BTreeMap::new()),
            in_use: InUse::default(),
            is_unsynced: false,
        })
    }

    /// Adds names in `FAR` or `INTENTS` to the scan, and restarts the audit.
    pub(super) fn add_tops(&mut self, tops: BTreeSet<Key>) {
        self.scan.add_names(tops.into_iter().filter(|key| !self.tree.tops.contains(key)));
        self.audit = Audit::default();
    }

    pub(super) fn copied(&self) -> Copied {
        Copied { files: self.files, bytes: self.content.bytes_sent() }
    }

    /// Whether all that the target has acknowledged is still there.
    pub(super) fn is_intact(&self) -> bool {
        self.to.order_of(Gfid::ROOT) == self.life
    }

    /// Whether the target has an object that the source did not find when it was to be copied.
    pub(super) fn has_unfilled(&self) -> Result<bool, Errno> {
        Ok(find_all(self.to, self.content.skipped.iter().map(|&gfid| Fop::GetAttr { gfid }))?.iter().any(Option::is_some))
    }

    /// Creates the next batch of names. False: the scan has reached its end.
    pub(super) fn scan_batch(&mut self) -> Result<bool, Errno> {
        if self.scan.is_done() {
            return Ok(false);
        }
        let (mut new, mut pages) = (BTreeMap::new(), 0);
        while new.len() < BATCH_NAMES
            && pages < BATCH_PAGES_MAX
            && let Some(mut page) = self.scan.page(self.from)?
        {
            if self.may_repeat {
                let mut copies = find_all(self.to, page.iter().map(|found| lookup(&found.key)))?.into_iter();
                page.retain(|_| copies.next().flatten().is_none());
            }
            new.extend(page.into_iter().map(|found| (found.key, found.entry)));
            pages += 1;
        }
        let mut has_more = !self.scan.is_done();
        self.catch_up()?.keys().for_each(|changed| _ = new.remove(changed));
        self.prepare_change(new.keys());
        for Created { entry, is_blank } in self.tree.attach(new.into_iter().collect())? {
            if is_blank && !entry.is_dir() { &mut self.blank } else { &mut self.dirty }.insert(entry.gfid, RangeSet::whole());
            self.files += u64::from(!entry.is_dir());
            if entry.is_dir() {
                self.scan.descend(entry.gfid);
                has_more = true;
            }
        }
        Ok(has_more)
    }

    /// Audits the suspects and the next objects. False: the audit has ended.
    pub(super) fn audit_batch(&mut self) -> Result<bool, Errno> {
        let objects = self.audit.read(self.from, self.span)?;
        let changed = if objects.is_empty() { Names::new() } else { self.catch_up()? };
        self.audit.compare(self.to, &objects, &changed.into_values().flatten().map(|entry| entry.gfid).collect())?;
        Ok(self.audit.has_more())
    }

    /// Reads the log to its end, and gives the target the names of that moment. Returns the names that have changed.
    ///
    /// # Errors
    /// `ESTALE`: the copy has to start again. `EXDEV`: a name must become a pointer first.
    pub(super) fn catch_up(&mut self) -> Result<Names, Errno> {
        let mut names = Names::new();
        let last = self.tail.read(|change| match change {
            Change::Name(parent, name, entry) => _ = names.insert((parent, name), entry),
            Change::Object(gfid, range) => {
                let ranges = self.dirty.entry(gfid).or_default();
                range.into_iter().filter(|_| !Mutation::LoseRange.is_on()).for_each(|range| ranges.add(range));
            }
        })?;
        let mut closed: BTreeSet<Gfid> = self.in_use.unlinked.iter().map(|entry| entry.gfid).collect();
        let unlinked = last.in_use.unlinked.iter().filter(|entry| !closed.remove(&entry.gfid));
        names.extend(unlinked.map(|entry| (stand_in(entry.gfid), Some(*entry))));
        names.extend(closed.into_iter().map(|gfid| (stand_in(gfid), None)));
        (self.in_use, self.has_users) = (last.in_use, last.has_users || self.target_tail.read(drop)?.has_users);
        if !names.is_empty() {
            self.apply(&names)?;
        }
        Ok(names)
    }

    fn apply(&mut self, names: &Names) -> Result<(), Errno> {
        self.may_repeat = true;
        self.prepare_change(names.keys());
        let new = self.tree.detach(names)?;
        for Created { entry, .. } in self.tree.attach(new)? {
            self.dirty.insert(entry.gfid, RangeSet::whole());
            self.files += u64::from(!entry.is_dir());
            if entry.is_dir() {
                // It may have come with its names from a directory that the scan has not reached.
                self.scan.append(entry.gfid);
            }
        }
        for gfid in self.tree.remove_parked()? {
            self.blank.remove(&gfid);
            self.dirty.remove(&gfid);
            self.content.skipped.remove(&gfid);
            self.content.transport.forget(gfid);
        }
        Ok(())
    }

    /// These names are about to change at the target, and with them the times of their directories.
    fn prepare_change<'k>(&mut self, names: impl ExactSizeIterator<Item = &'k Key>) {
        self.is_unsynced |= names.len() > 0;
        self.drain();
        names.filter(|(dir, _)| !dir.is_per_group()).for_each(|(dir, _)| _ = self.dirty.entry(*dir).or_default());
    }

    /// The objects that wait for the next round, and the bytes that are known to have changed in them.
    pub(super) fn backlog(&self) -> (usize, u64) {
        (self.dirty.len(), self.dirty.values().map(|ranges| ranges.bytes(SMALL_BYTES)).fold(0, u64::saturating_add))
    }

    /// Begins a round with the blank objects, unless the last one is unfinished.
    pub(super) fn begin_blank_round(&mut self) {
        if self.content.is_idle() {
            self.content.begin(std::mem::take(&mut self.blank), Target::Blank);
        }
    }

    /// The same, or else with the objects that have changed. False: there is nothing to do.
    pub(super) fn begin_round(&mut self) -> Result<bool, Errno> {
        self.begin_blank_round();
        if self.content.is_idle() {
            let mut round = std::mem::take(&mut self.dirty);
            // An object that the target lacks is copied whole when it is created.
            let mut copies = find_all(self.to, round.keys().map(|&gfid| Fop::GetAttr { gfid }))?.into_iter();
            round.retain(|_, _| copies.next().flatten().is_some());
            self.content.begin(round, Target::Unknown);
        }
        Ok(!self.content.is_idle())
    }

    /// Waits for the requests in flight.
    pub(super) fn drain(&mut self) {
        self.content.transport.drain();
    }

    /// Copies a small part of the round. False: it is over.
    pub(super) fn step(&mut self) -> Result<bool, Errno> {
        self.is_unsynced |= !self.content.is_idle();
        self.content.step()
    }
}
