//! Which [holds](super::locks) are on stable storage. The brick's server reads and writes the records.
//!
//! A hold is recorded before its first lock, and its record is deleted before anybody else gets its locks. So a primary can tell which
//! mounts may reclaim locks even after all bricks have restarted (compare RFC 7530, section 9.6.3.4).

use std::collections::{BTreeMap, BTreeSet};

/// See the module's text.
#[derive(Debug, Default)]
pub struct HoldRecords {
    /// False below format level 5.
    are_kept: bool,
    /// `None` until they have been read.
    stored: Option<BTreeSet<u64>>,
    is_new: bool,
    /// Records to write (true) or delete.
    pending: BTreeMap<u64, bool>,
}

impl HoldRecords {
    /// Starts over. If records `are_kept`, requests for locks wait for [`Self::load`].
    pub fn reset(&mut self, are_kept: bool) {
        *self = Self { are_kept, ..Self::default() };
    }

    /// Takes the records that earlier primaries have left.
    pub fn load(&mut self, stored: BTreeSet<u64>) {
        (self.stored, self.is_new) = (Some(stored), true);
    }

    /// The holds whose records have to be written (true) or deleted.
    pub fn pending(&self) -> impl Iterator<Item = (u64, bool)> {
        self.pending.iter().map(|(hold, exists)| (*hold, *exists))
    }

    /// One of those changes is durable.
    pub fn confirm(&mut self, hold: u64, exists: bool) {
        let Some(stored) = &mut self.stored else { return };
        _ = if exists { stored.insert(hold) } else { stored.remove(&hold) };
        if self.pending.get(&hold) == Some(&exists) {
            self.pending.remove(&hold);
        }
    }

    pub(super) const fn are_kept(&self) -> bool {
        self.are_kept
    }

    pub(super) const fn are_loading(&self) -> bool {
        self.are_kept && self.stored.is_none()
    }

    /// True once after [`Self::load`].
    pub(super) fn take_is_new(&mut self) -> bool {
        std::mem::take(&mut self.is_new)
    }

    pub(super) fn stored(&self) -> impl Iterator<Item = u64> {
        self.stored.iter().flatten().copied()
    }

    /// Asks for a record to exist or not. Returns whether that is durable.
    pub(super) fn ensure(&mut self, hold: u64, exists: bool) -> bool {
        let Some(stored) = &self.stored else { return !self.are_kept };
        let is_durable = stored.contains(&hold) == exists && !self.pending.contains_key(&hold);
        self.pending.extend((!is_durable).then_some((hold, exists)));
        is_durable
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_that_ends_while_its_record_is_written_waits_for_the_deletion() {
        let mut records = HoldRecords::default();
        records.reset(true);
        records.load(BTreeSet::new());
        assert!(!records.ensure(7, true) && !records.ensure(7, false));
        records.confirm(7, true);
        assert_eq!(records.pending().collect::<Vec<_>>(), [(7, false)]);
        records.confirm(7, false);
        assert!(records.ensure(7, false));
    }
}
