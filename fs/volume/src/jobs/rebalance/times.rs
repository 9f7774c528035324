//! A directory keeps its mtime when pointers take the place of its names, also if the mover dies in between: the record has the times
//! for as long as the gate is closed for that.

use super::each::each;
use super::{Ledger, Mover, Trouble};
use crate::config::rebalance::Mtimes;
use crate::config::record::BucketTable;
use brickraft_vocabulary::fop::{Attr, Errno, Fop, Gfid, SetAttr, TimeSpec};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::translator::Translator;

impl<V: Translator, L: Ledger> Mover<'_, V, L> {
    /// Has names changed in directories of a group, whose buckets are closed.
    pub(super) fn keeping_times(&self, group: usize, dirs: &[&Attr], change: impl FnOnce() -> Result<(), Trouble>) -> Result<(), Trouble> {
        let mtimes: Mtimes = dirs.iter().map(|dir| (dir.gfid.to_string(), dir.mtime)).collect();
        self.note(|_, rebalance| rebalance.mtimes.clone_from(&mtimes))?;
        let changed = change();
        self.set_times(group, &mtimes)?;
        changed
    }

    /// Opens the gate after that; but not while the record may have times, which the next mover would put over what clients did.
    pub(super) fn reopen<T>(&self, group: usize, table: &BucketTable, done: Result<T, Trouble>) -> Result<T, Trouble> {
        if !matches!(done, Err(Trouble::Record(_))) {
            self.set_gate(group, table, None)?;
        }
        done
    }

    /// Ends what an earlier mover has begun.
    pub(super) fn restore_times(&self, table: &BucketTable, mtimes: &Mtimes) -> Result<(), Trouble> {
        let buckets = mtimes.keys().filter_map(|dir| Gfid::parse(dir)).map(Gfid::bucket);
        let (Some(first), Some(last)) = (buckets.clone().min(), buckets.max()) else { return Ok(()) };
        let group = table.group_of(first);
        match self.set_gate(group, table, Some(Span { first: first.0, last: last.0 })) {
            // A lock has come there, so it was open.
            Err(Trouble::Refused(Errno::EBUSY)) => self.set_times(group, &Mtimes::new()),
            closed => closed.and_then(|()| self.set_times(group, mtimes)),
        }
    }

    /// Then the record needs them no more.
    fn set_times(&self, group: usize, mtimes: &Mtimes) -> Result<(), Trouble> {
        let set = |(dir, mtime): (&String, &TimeSpec)| {
            Some(Fop::SetAttr { gfid: Gfid::parse(dir)?, set: SetAttr { mtime: Some(*mtime), ..SetAttr::default() } })
        };
        for outcome in each(self.group(group)?, &mtimes.iter().filter_map(set).collect::<Vec<_>>()) {
            match outcome {
                Ok(_) => {}
                Err(Errno::ENOTCONN) => return Err(Trouble::Record(format!("group {group} cannot be reached"))),
                Err(e) => tracing::warn!(%e, group, "cannot restore the mtime of a directory"),
            }
        }
        self.note(|_, rebalance| rebalance.mtimes.clear()).map(drop)
    }
}
