//! A running hash of what applying each entry has done, by which members compare themselves without reading their data.

use super::store::ApplyOutcome;
use super::types::{CommandResponse, OpResponse};
use crate::types::Index;
use std::collections::VecDeque;
use std::ops::RangeInclusive;
use xxhash_rust::xxh3::xxh3_64;

/// Entries that are remembered: 8 MiB, and ten seconds at 100,000 entries a second.
const ENTRIES_MAX: usize = if cfg!(test) { 1 << 10 } else { 1 << 20 };

/// The last entries that this process has applied.
#[derive(Debug, Default)]
pub(super) struct Outcomes {
    /// The entry that `sums` begins with.
    first: u64,
    /// For each entry, the sum of the hashes before it.
    sums: VecDeque<u64>,
    total: u64,
}

/// Members of different releases compare this, so it covers only what cannot change between them: FORMAT.md, "Repair".
fn hash(outcome: &ApplyOutcome) -> u64 {
    let result = match &outcome.applied.result {
        Err(_) => 0,
        Ok(CommandResponse::Op(OpResponse::Txn { succeeded: false, .. })) => 1,
        Ok(_) => 2,
    };
    xxh3_64([outcome.index.0, outcome.applied.revision.0, result].map(u64::to_le_bytes).as_flattened())
}

impl Outcomes {
    pub(super) fn record(&mut self, outcomes: &[ApplyOutcome]) {
        for outcome in outcomes.iter().filter(|outcome| !outcome.skipped) {
            // At the start, and after a snapshot.
            if outcome.index.0 != self.first + self.sums.len() as u64 {
                *self = Self { first: outcome.index.0, ..Self::default() };
            }
            if self.sums.len() == ENTRIES_MAX {
                self.sums.pop_front();
                self.first += 1;
            }
            self.sums.push_back(self.total);
            self.total = self.total.wrapping_add(hash(outcome));
        }
    }

    /// The entries that are remembered; empty if there are none.
    pub(super) fn range(&self) -> RangeInclusive<Index> {
        Index(self.first.max(1))..=Index((self.first + self.sums.len() as u64).saturating_sub(1))
    }

    /// `None`: some of these entries are not remembered.
    pub(super) fn digest(&self, entries: &RangeInclusive<Index>) -> Option<u64> {
        let sum_before = |index: u64| {
            let place = usize::try_from(index.checked_sub(self.first)?).ok()?;
            self.sums.get(place).copied().or((place == self.sums.len()).then_some(self.total))
        };
        Some(sum_before(entries.end().0.checked_add(1)?)?.wrapping_sub(sum_before(entries.start().0)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kv::types::{Applied, Keyspace};
    use crate::types::Revision;

    fn applied(indexes: RangeInclusive<u64>, revision: impl Fn(u64) -> u64) -> Outcomes {
        let outcome = |index| {
            let applied = Applied { revision: Revision(revision(index)), result: Ok(CommandResponse::Done) };
            ApplyOutcome { index: Index(index), applied, keyspace: Keyspace::User, events: Vec::new(), skipped: false }
        };
        let mut outcomes = Outcomes::default();
        outcomes.record(&Vec::from_iter(indexes.map(outcome)));
        outcomes
    }

    #[test]
    fn a_digest_depends_only_on_the_entries_in_its_range() {
        let (early, late) = (applied(1..=2000, |index| index), applied(1500..=2100, |index| index));
        let odd = applied(1500..=2100, |index| index + u64::from(index == 1700));
        let digests = |from, to| [&early, &late, &odd].map(|outcomes| outcomes.digest(&(Index(from)..=Index(to))));
        assert!(matches!(digests(1500, 1699), [Some(a), Some(b), Some(c)] if a == b && b == c));
        assert!(matches!(digests(1700, 2000), [Some(a), Some(b), Some(c)] if a == b && b != c));
        assert!(matches!((digests(1499, 1600), digests(1600, 2001)), ([Some(_), None, None], [None, Some(_), Some(_)])));
        assert_eq!((early.range(), digests(976, 980)[0]), (Index(977)..=Index(2000), None));
        assert!(Outcomes::default().range().is_empty());
    }
}
