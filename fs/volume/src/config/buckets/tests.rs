//! Properties of tables, over many seeds.

use super::*;
use crate::config::record::{BucketRange, BucketTable};
use crate::support::soak::scaled;
use brickraft_vocabulary::fop::Bucket;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const SEEDS: u64 = 8;

/// What buckets may weigh: nothing known, much the same, very different, and one that outweighs many groups.
fn loads(rng: &mut SmallRng) -> Loads {
    let kind = rng.random_range(0..4);
    let each = |rng: &mut SmallRng| match kind {
        0 => 0,
        1 => rng.random_range(1 << 30..2 << 30),
        _ => 1 << rng.random_range(10..40),
    };
    let mut bytes: Vec<u64> = (0..BUCKETS).map(|_| each(rng)).collect();
    if kind == 3 {
        bytes[rng.random_range(0..BUCKETS)] = 1 << 50;
    }
    Loads::new(&bytes, rng.random_range(0..1 << 50))
}

/// Groups that are alike, or of up to four sizes.
fn weights(rng: &mut SmallRng, groups: usize) -> Vec<u64> {
    let sizes = if rng.random() { 1 } else { 4 };
    (0..groups).map(|_| rng.random_range(1..=sizes) * 1_000_000_007).collect()
}

fn held(table: &BucketTable, groups: usize, loads: &Loads) -> Vec<f64> {
    let mut held = vec![0.0; groups];
    for range in &table.ranges {
        held[range.group] += loads.of(range.first, range.last) as f64;
    }
    held
}

fn shares(weights: &[u64], loads: &Loads) -> Vec<f64> {
    let sum: u64 = weights.iter().sum();
    weights.iter().map(|w| loads.total() as f64 * *w as f64 / sum as f64).collect()
}

fn heaviest(loads: &Loads) -> f64 {
    (0..=u16::MAX).map(|b| loads.of(b, b)).max().expect("buckets") as f64
}

/// What lies elsewhere in `next`.
fn moved(table: &BucketTable, next: &BucketTable, loads: &Loads) -> f64 {
    let elsewhere = |b: &u16| table.group_of(Bucket(*b)) != next.group_of(Bucket(*b));
    (0..=u16::MAX).filter(elsewhere).map(|b| loads.of(b, b) as f64).sum()
}

/// Every bucket is somewhere, and each group is as near to its share as the module's text says.
fn assert_fair(table: &BucketTable, weights: &[u64], loads: &Loads, case: &str) {
    assert_eq!(table.check(weights.len()), Ok(()), "{case}");
    assert!(table.ranges.len() <= RANGES_MAX, "{case}: {} ranges", table.ranges.len());
    let loads = &loads.capped(weights.iter().filter(|w| **w > 0).count());
    let (bucket, heaviest) = (loads.total() as f64 / BUCKETS as f64, heaviest(loads));
    for (group, (held, share)) in held(table, weights.len(), loads).into_iter().zip(shares(weights, loads)).enumerate() {
        let slack = (share * SLACK_PERCENT / 100.0).max(bucket * SLACK_BUCKETS).max(heaviest);
        assert!((held - share).abs() <= slack + 2.0, "{case}: group {group} holds {held}, its share is {share}");
        assert!(weights[group] > 0 || held == 0.0, "{case}: group {group} was to be emptied");
    }
}

/// Nothing but what had to: a quarter more, and what it takes to find a place for a few heavy buckets.
fn assert_few_moves(old: &BucketTable, new: &BucketTable, needed: f64, loads: &Loads, case: &str) {
    let moved = moved(old, new, loads);
    assert!(moved <= needed * 1.25 + 4.0 * heaviest(loads), "{case}: moved {moved}, where {needed} had to");
}

/// A table that was in use for a while.
fn used(weights: &[u64], loads: &Loads) -> BucketTable {
    BucketTable::for_weights(weights).and_then(|table| table.rebalanced(weights, loads)).expect("a table")
}

#[test]
fn a_first_table_follows_the_weights() {
    let even = Loads::even();
    for seed in 0..scaled(SEEDS) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let groups = rng.random_range(1..5000);
        let weights = weights(rng, groups);
        let table = BucketTable::for_weights(&weights).expect("weights");
        assert_eq!(table.check(groups), Ok(()), "seed {seed}");
        assert!(table.ranges.len() <= groups);
        for (held, share) in held(&table, groups, &even).into_iter().zip(shares(&weights, &even)) {
            assert!((held - share).abs() <= even.of(0, 0) as f64, "seed {seed}: {held} of {share}");
        }
    }
    assert_eq!(BucketTable::for_weights(&[7]), Ok(BucketTable::single()));
    assert_eq!(BucketTable::for_weights(&[0, 0]), Err(TableError::NoRoom));
    assert_eq!(BucketTable::for_weights(&[]), Err(TableError::NoRoom));
    assert!(BucketTable::for_weights(&[u64::MAX; 3]).is_ok());
}

#[test]
fn groups_that_come_get_their_share_and_little_else_moves() {
    for seed in 0..scaled(SEEDS) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let (loads, groups) = (loads(rng), rng.random_range(1..400));
        let mut weights = weights(rng, groups);
        let old = used(&weights, &loads);
        assert_fair(&old, &weights, &loads, &format!("seed {seed}, before"));
        assert_eq!(old.rebalanced(&weights, &loads).as_ref(), Ok(&old), "seed {seed}: needless moves");

        let new = rng.random_range(1..=groups);
        weights.resize(groups + new, weights[0]);
        let next = old.rebalanced(&weights, &loads).expect("a table");
        let case = format!("seed {seed}, {new} more than {groups}");
        assert_eq!(next.version, old.version + 1, "{case}");
        assert_fair(&next, &weights, &loads, &case);
        assert_few_moves(&old, &next, held(&next, weights.len(), &loads)[groups..].iter().sum(), &loads, &case);
    }
}

#[test]
fn a_group_that_leaves_gives_all_and_little_else_moves() {
    for seed in 0..scaled(SEEDS) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let (loads, groups) = (loads(rng), rng.random_range(2..400));
        let mut weights = weights(rng, groups);
        let old = used(&weights, &loads);
        let gone = rng.random_range(0..groups);
        weights[gone] = 0;
        let next = old.rebalanced(&weights, &loads).expect("a table");
        let case = format!("seed {seed}, without {gone} of {groups}");
        assert_fair(&next, &weights, &loads, &case);
        assert_few_moves(&old, &next, held(&old, groups, &loads)[gone], &loads, &case);

        assert_eq!(old.without(gone), Err(TableError::InUse(gone)), "{case}");
        let next = next.without(gone).expect("an empty group");
        weights.remove(gone);
        assert_fair(&next, &weights, &loads, &format!("{case}, struck off the list"));
    }
}

fn extremes(table: &BucketTable, groups: usize, loads: &Loads) -> (f64, f64) {
    let (held, mean) = (held(table, groups, loads), loads.total() as f64 / groups as f64);
    (held.iter().copied().fold(f64::MAX, f64::min) / mean, held.iter().copied().fold(0.0, f64::max) / mean)
}

#[test]
fn a_table_stays_small_however_a_volume_grew() {
    let rng = &mut SmallRng::seed_from_u64(1);
    let bytes: Vec<u64> = (0..BUCKETS).map(|_| rng.random_range(1 << 40..3 << 40)).collect();
    let loads = Loads::new(&bytes, 0);
    let (mut table, mut groups) = (BucketTable::single(), 1);
    while groups < 5000 {
        groups = (groups + 1 + groups / 3).min(5000);
        table = table.rebalanced(&vec![1; groups], &loads).expect("a table");
        assert_eq!(table.check(groups), Ok(()));
        assert!(table.ranges.len() <= 2 * groups + 1000, "{} ranges with {groups} groups", table.ranges.len());
    }
    let (_, fullest) = extremes(&table, groups, &loads);
    assert!(fullest < 1.2, "the fullest group has {fullest} of its share");

    // As many ranges as there may be, and groups for which more would be needed.
    let owners: Vec<usize> = (0..BUCKETS).map(|b| b / (BUCKETS / RANGES_MAX) % 4000).collect();
    let table = BucketTable { version: 1, ranges: table::ranges(&owners) };
    assert_eq!(table.ranges.len(), RANGES_MAX);
    let next = table.rebalanced(&[1; 4100], &loads).expect("a table");
    assert!(next.ranges.len() <= RANGES_MAX, "{} ranges", next.ranges.len());
    let (emptiest, fullest) = extremes(&next, 4100, &loads);
    assert!(emptiest > 0.6 && fullest < 1.4, "groups have {emptiest} to {fullest} of their share");

    let widest = BucketTable { version: u64::MAX, ranges: vec![BucketRange { first: u16::MAX, last: u16::MAX, group: 65535 }; RANGES_MAX] };
    assert!(serde_json::to_vec(&widest).expect("JSON").len() < 750_000);
}

#[test]
fn moves_lead_from_one_table_to_the_other_and_overfill_nobody() {
    for seed in 0..scaled(SEEDS) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let (loads, groups) = (loads(rng), rng.random_range(2..60));
        // Two tables that have nothing to do with each other, so that groups both give and take.
        let [old, new] = [(); 2].map(|()| used(&weights(rng, groups), &loads));
        let moves = old.moves_to(&new, groups, &loads).expect("moves");
        let [before, after] = [&old, &new].map(|table| held(table, groups, &loads));
        let mut now = before.clone();
        let mut owners = old.owners(groups).expect("a sound table");
        let heaviest = heaviest(&loads);
        for (n, Move { bucket, from, to }) in moves.into_iter().enumerate() {
            let load = loads.of(bucket.0, bucket.0) as f64;
            assert_eq!(std::mem::replace(&mut owners[usize::from(bucket.0)], to), from, "seed {seed}");
            now[from] -= load;
            now[to] += load;
            assert!(now[to] <= before[to].max(after[to]) + heaviest + 1.0, "seed {seed}: group {to} is too full on the way");
            if n % 1000 == 0 {
                let ranges = table::ranges(&owners).len();
                assert!(ranges <= old.ranges.len() + new.ranges.len() + groups, "seed {seed}: {ranges} ranges on the way");
            }
        }
        assert_eq!(table::ranges(&owners), new.ranges, "seed {seed}");
    }
}

#[test]
fn a_bucket_that_moves_changes_nothing_else() {
    for seed in 0..scaled(SEEDS) {
        let rng = &mut SmallRng::seed_from_u64(seed);
        let mut table = BucketTable::for_weights(&[1, 2, 3]).expect("weights");
        let mut owners = table.owners(3).expect("a sound table");
        for _ in 0..200 {
            // Near each other, at both ends too, so that ranges are cut and joined.
            let near = rng.random_range(0..8_u16);
            let (bucket, group) = (if rng.random() { near } else { u16::MAX - near }, rng.random_range(0..3));
            table = table.with(Bucket(bucket), group);
            owners[usize::from(bucket)] = group;
        }
        assert_eq!(table.ranges, table::ranges(&owners), "seed {seed}");
        assert_eq!(table.version, 201);
        for (bucket, group) in (0..=u16::MAX).zip(&owners) {
            assert_eq!(table.group_of(Bucket(bucket)), *group, "seed {seed}: bucket {bucket}");
        }
    }
}

#[test]
fn damaged_tables_are_told_and_harm_nobody() {
    let range = |first, last, group| BucketRange { first, last, group };
    let table = |ranges: &[BucketRange]| BucketTable { version: 1, ranges: ranges.to_vec() };
    let cases = [
        (table(&[]), TableError::Torn(0)),
        (table(&[range(0, 9, 0)]), TableError::Torn(10)),
        (table(&[range(1, u16::MAX, 0)]), TableError::Torn(0)),
        (table(&[range(0, 9, 0), range(11, u16::MAX, 1)]), TableError::Torn(10)),
        (table(&[range(0, 9, 0), range(9, u16::MAX, 1)]), TableError::Torn(9)),
        (table(&[range(0, 9, 0), range(10, 5, 1)]), TableError::Torn(10)),
        (table(&[range(0, u16::MAX, 0), range(0, u16::MAX, 1)]), TableError::Torn(0)),
        (table(&[range(0, 9, 0), range(10, u16::MAX, 2)]), TableError::NoGroup { bucket: 10, group: 2, groups: 2 }),
    ];
    for (table, error) in cases {
        assert_eq!(table.check(2), Err(error));
        assert_eq!(table.rebalanced(&[1, 1], &Loads::even()), Err(error));
        assert_eq!(table.moves_to(&BucketTable::single(), 2, &Loads::even()), Err(error));
        let _ = (table.group_of(Bucket(10)), table.with(Bucket(10), 1), table.without(0));
    }
    assert_eq!(BucketTable::single().rebalanced(&[0], &Loads::even()), Err(TableError::NoRoom));
}

#[test]
fn a_table_is_shown_with_buckets_as_on_the_bricks() {
    let table = BucketTable::for_weights(&[1, 1]).expect("weights");
    assert_eq!(table, BucketTable::equal(2));
    assert_eq!(table.to_string(), "0000-7fff in group 0, 8000-ffff in group 1");
}
