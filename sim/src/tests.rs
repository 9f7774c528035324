//! The tests, and the environment variables that steer them (tests/README.md).

use crate::runner::{Bug, Outcome, Run, in_parallel};
use crate::scenario::Scenario;
#[cfg(debug_assertions)]
use brickraft_driver::mutation::{LeaseMutation, Mutation, SnapshotMutation};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::time::{Duration, Instant};

/// The seeds of each scenario in a soak run. Other runs take a fiftieth, and at least one.
const SEEDS: &[(Scenario, u64)] = &[
    (Scenario::OneGroup, 500),
    (Scenario::SeveralGroups, 120),
    (Scenario::Renames, 20),
    (Scenario::SplitBrain, 30),
    (Scenario::SharedNames, 30),
    (Scenario::StaleCopy, 20),
    (Scenario::BitRot, 100),
    (Scenario::Failover, 30),
    (Scenario::Streaming, 20),
    (Scenario::TreeScan, 12),
    (Scenario::IdleMount, 12),
    (Scenario::AbsentMount, 12),
    (Scenario::Revocation, 200),
    (Scenario::BusyDirectory, 20),
    (Scenario::RenameRace, 10),
    (Scenario::Resume, 24),
    (Scenario::Failback, 10),
    (Scenario::Tenant, 40),
    (Scenario::Quotas, 12),
    (Scenario::LargePool, 2),
    (Scenario::Striping, 100),
    (Scenario::SharedDirectory, 100),
    (Scenario::SharedFile, 100),
    (Scenario::RoundTrips, 4),
    (Scenario::Racks, 10),
    (Scenario::Snapshots, 150),
    (Scenario::UnsyncedSnapshot, 30),
    (Scenario::StalledReclaim, 10),
    (Scenario::Restore, 100),
    (Scenario::GeoReplication, 50),
    (Scenario::DamagedStore, 150),
];

fn is_soak() -> bool {
    std::env::var_os("BRICKRAFT_SOAK").is_some()
}

/// The value of a numeric environment variable.
pub fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().map(|text| text.parse().unwrap_or_else(|_| panic!("{variable} must be a number")))
}

fn choice<T: Copy + Debug>(variable: &str, all: &[T]) -> Option<T> {
    let name = std::env::var(variable).ok()?;
    Some(*all.iter().find(|item| format!("{item:?}") == name).unwrap_or_else(|| panic!("{variable} must be one of {all:?}")))
}

/// The runs that the environment asks for.
fn requested() -> Box<dyn Iterator<Item = Run> + Send> {
    let (scenario, mutation) = (choice("SIM_SCENARIO", Scenario::ALL), choice("SIM_MUTATION", &Bug::all()));
    assert!(mutation.is_none() || cfg!(debug_assertions), "only builds with debug assertions have mutations");
    let (first, count, seconds) = (number("SIM_SEED"), number("SIM_SEEDS"), number("SIM_SECONDS"));
    if (scenario, first, count, seconds) == (None, None, None, None) {
        let seeds = |count: u64| 1..=if is_soak() { count } else { count.div_ceil(50) };
        return Box::new(SEEDS.iter().flat_map(move |&(scenario, count)| seeds(count).map(move |seed| Run { scenario, seed, mutation })));
    }
    let count = count.or(seconds.map(|_| u64::MAX)).or(first.map(|_| 1)).unwrap_or(SEEDS[0].1);
    let (scenario, first) = (scenario.unwrap_or(Scenario::OneGroup), first.unwrap_or(1));
    let end = seconds.map(|seconds| Instant::now() + Duration::from_secs(seconds));
    let seeds = (first..first.saturating_add(count)).take_while(move |_| end.is_none_or(|end| Instant::now() < end));
    Box::new(seeds.map(move |seed| Run { scenario, seed, mutation }))
}

#[test]
fn all_checks_hold() {
    let began = Instant::now();
    let outcomes = in_parallel(requested(), |run| {
        let mut outcome = run.execute();
        match outcome.violation {
            Some(_) => eprintln!("{outcome}"),
            None => outcome.events = Vec::new(),
        }
        outcome
    });
    let (steps, simulated) = outcomes.iter().fold((0, Duration::ZERO), |(steps, time), run| (steps + run.steps, time + run.simulated));
    let failed: Vec<&Outcome> = outcomes.iter().filter(|outcome| outcome.violation.is_some()).collect();
    eprintln!("{} runs, {} failed, {steps} steps, {simulated:.0?} simulated in {:.0?}", outcomes.len(), failed.len(), began.elapsed());
    if let Some(first) = failed.first() {
        panic!("{} runs failed; the first:\n{}\n{first}", failed.len(), first.events.join("\n"));
    }
}

/// The hash covers every step of the scheduler, every message and every result that an application saw.
#[test]
fn a_seed_replays_a_run_exactly() {
    let (scenarios, seeds) = if is_soak() { (Scenario::ALL, 2) } else { (&[Scenario::OneGroup, Scenario::Striping][..], 1) };
    let seeds = 1..=number("SIM_REPLAYS").unwrap_or(seeds);
    let runs = seeds.flat_map(|seed| scenarios.iter().map(move |&scenario| Run { scenario, seed, mutation: None }));
    let hashes = in_parallel(runs, |run| {
        let [first, second] = [run.execute(), run.execute()];
        assert_eq!(first.events, second.events, "{first}");
        assert_eq!((first.hash, first.steps, &first.violation), (second.hash, second.steps, &second.violation), "{first}");
        first.hash
    });
    assert_eq!(hashes.iter().collect::<BTreeSet<_>>().len(), hashes.len(), "different seeds make different runs");
}

#[cfg(debug_assertions)]
const fn revealing_scenario(bug: Bug) -> Scenario {
    let mutation = match bug {
        Bug::General(mutation) => mutation,
        Bug::Lease(LeaseMutation::KeepRecalledRange | LeaseMutation::GrantOverlappingRange) => return Scenario::SharedFile,
        Bug::Snapshot(SnapshotMutation::SkipChangedBlocks) => return Scenario::Restore,
        Bug::Snapshot(SnapshotMutation::SkipLeaseRecall | SnapshotMutation::SkipSavedBlockSync | SnapshotMutation::SkipSnapshotSync) => {
            return Scenario::UnsyncedSnapshot;
        }
        Bug::Snapshot(SnapshotMutation::ReclaimAfterRestore) => return Scenario::StalledReclaim,
        Bug::Snapshot(_) => return Scenario::Snapshots,
        Bug::Checksum(_) => return Scenario::BitRot,
        Bug::Lease(LeaseMutation::IgnoreRoster | LeaseMutation::IgnoreRevocation | LeaseMutation::IgnoreLostLock) => {
            return Scenario::Revocation;
        }
        Bug::Lease(_) => return Scenario::SharedDirectory,
    };
    match mutation {
        Mutation::ServeAfterLease | Mutation::CacheAfterLease => Scenario::SplitBrain,
        Mutation::AnswerRecallEarly | Mutation::TrustOvertakenReply => Scenario::SharedNames,
        Mutation::ReadInOldEpoch => Scenario::StaleCopy,
        Mutation::IgnoreQuotaGrant | Mutation::IgnoreBoundary => Scenario::Quotas,
        Mutation::HideCrashLoss | Mutation::DropResumedLocks => Scenario::Resume,
        Mutation::TwoCommitPoints => Scenario::RenameRace,
        Mutation::RemoveBeforeDurable | Mutation::DropIntent => Scenario::Renames,
        Mutation::LoseRange | Mutation::DropMovedLocks | Mutation::SkipChunkSync => Scenario::SeveralGroups,
        Mutation::RenumberPipelinedRetry => Scenario::Streaming,
        Mutation::TrustBackgroundPrefetch => Scenario::TreeScan,
        Mutation::KeepObjectLease | Mutation::TrustLookupContent | Mutation::IgnoreKernelCache => Scenario::SharedDirectory,
        Mutation::KeepTruncatedStripes => Scenario::Striping,
        _ => Scenario::OneGroup,
    }
}

/// Most seeds catch these. The others are tried only in a soak run.
#[cfg(debug_assertions)]
const QUICK_MUTATIONS: &[Bug] = &[
    Bug::General(Mutation::SkipReadIndex),
    Bug::General(Mutation::ServeAfterLease),
    Bug::General(Mutation::TwoCommitPoints),
    Bug::General(Mutation::IgnoreBoundary),
    Bug::Snapshot(SnapshotMutation::DestroyDeletedFile),
    Bug::Snapshot(SnapshotMutation::SkipLeaseRecall),
];

/// Any change to the product changes what a seed does, so this searches, up to many times the seeds that a catch usually takes.
/// A seed that catches a mutation must be clean without it.
/// With `SIM_CATCHES=n` it goes on until each mutation was caught n times, and prints the median number of seeds per catch.
#[cfg(debug_assertions)]
#[test]
fn each_mutation_is_caught() {
    let catches = number("SIM_CATCHES").unwrap_or(1);
    let mutations = if is_soak() { Bug::all() } else { QUICK_MUTATIONS.to_vec() };
    let mutations = choice("SIM_MUTATION", &Bug::all()).map_or(mutations, |chosen| vec![chosen]);
    let missed = in_parallel(mutations.into_iter(), |mutation| {
        let scenario = choice("SIM_SCENARIO", Scenario::ALL).unwrap_or(revealing_scenario(mutation));
        let limit = if scenario == Scenario::OneGroup { 2_000 } else { 300 };
        let runs = (1..=number("SIM_SEEDS").unwrap_or(limit * catches)).map(|seed| Run { scenario, seed, mutation: Some(mutation) });
        let caught = runs.filter_map(|run| Some((run.seed, run.execute().violation?.check))).inspect(|&(seed, _)| {
            let unmutated = Run { scenario, seed, mutation: None }.execute();
            assert!(unmutated.violation.is_none(), "{unmutated}");
        });
        let (seeds, checks): (Vec<u64>, BTreeSet<&str>) = caught.take(catches as usize).unzip();
        let mut needed: Vec<u64> = seeds.iter().zip([&0].into_iter().chain(&seeds)).map(|(seed, before)| seed - before).collect();
        needed.sort_unstable();
        eprintln!("{mutation:?}: median {:?} seeds, caught by {checks:?} at {seeds:?}", needed.get(needed.len() / 2));
        seeds.is_empty().then_some(mutation)
    });
    assert_eq!(missed.into_iter().flatten().collect::<Vec<_>>(), [], "these mutations were not caught");
}
