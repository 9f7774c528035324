//! Checks a placement table against the gates, which each group stores with its data.

use crate::records::BucketTable;
use brickraft_vocabulary::fop::Bucket;
use brickraft_vocabulary::gate::{Gate, Passage, Span};
use std::collections::BTreeMap;

fn passage(gate: &Gate, bucket: u16) -> Passage {
    gate.passage(0, Bucket(bucket))
}

/// Whether the gate of `group` admits clients to a bucket that the table gives to another group.
pub(super) fn opens_foreign(gate: &Gate, group: usize, table: &BucketTable) -> bool {
    let foreign = table.ranges.iter().filter(|range| range.group != group);
    foreign.flat_map(|range| range.first..=range.last).any(|bucket| passage(gate, bucket) == Passage::Open)
}

/// A table that agrees with the gates.
pub(super) struct Placement {
    /// With a higher version if it had to be corrected.
    pub table: BucketTable,
    /// Buckets that no group holds.
    pub unclaimed: Vec<Span>,
    /// Some gate must be rewritten before clients can use all buckets, and only at their owners.
    pub needs_gates: bool,
}

/// Gives each bucket that its owner has closed or handed on to the group that has opened it.
pub(super) fn reconcile(table: &BucketTable, gates: &BTreeMap<usize, Gate>) -> Placement {
    let mut moves: Vec<(Span, Option<usize>)> = Vec::new();
    let mut blocked = false;
    for bucket in 0..=u16::MAX {
        if gates.get(&table.group_of(Bucket(bucket))).is_none_or(|gate| passage(gate, bucket) == Passage::Open) {
            continue;
        }
        let with = |wanted| gates.iter().find(|(_, gate)| passage(gate, bucket) == wanted).map(|(group, _)| *group);
        let owner = with(Passage::Open);
        blocked |= owner.is_none();
        if owner.is_none() && with(Passage::Closed).is_some() {
            // A move was interrupted. The table says on which side of its commit.
            continue;
        }
        match moves.last_mut() {
            Some((span, same)) if *same == owner && span.last + 1 == bucket => span.last = bucket,
            _ => moves.push((Span { first: bucket, last: bucket }, owner)),
        }
    }
    let (mut table, mut unclaimed) = (table.clone(), Vec::new());
    for (span, owner) in moves {
        match owner {
            Some(group) => table = table.with_all(span.first..=span.last, group),
            None => unclaimed.push(span),
        }
    }
    let needs_gates = blocked || gates.iter().any(|(group, gate)| opens_foreign(gate, *group, &table));
    Placement { table, unclaimed, needs_gates }
}
