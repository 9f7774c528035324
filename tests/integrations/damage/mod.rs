//! The damage tester. It is in the Python files beside this one, and `main.py` describes it.

use crate::ROOT;
use crate::support::{BRICKRAFT, command, released::unpack, run};

fn run_tester(arguments: &[&str]) {
    let script = format!("{ROOT}/tests/integrations/damage/main.py");
    let program = std::env::var("BRICKRAFT_TESTER_BINARY").unwrap_or_else(|_| BRICKRAFT.to_owned());
    let seed = std::env::var("BRICKRAFT_TESTER_SEED").unwrap_or_else(|_| "1".to_owned());
    print!("{}", run(command(["python3", "-Bu", &script, &program, "--seed", &seed]).args(arguments)));
}

/// Runs a mode that takes hours, or a random part of it if `BRICKRAFT_DAMAGE_SECONDS` is set.
fn enumerate(mode: &str) {
    let limit = std::env::var("BRICKRAFT_DAMAGE_SECONDS").map(|seconds| format!("--seconds={seconds}"));
    run_tester(&Vec::from_iter([mode, "--jobs=8"].into_iter().chain(limit.as_deref())));
}

#[test]
fn a_sample_of_each_kind_of_damage_loses_nothing() {
    run_tester(&["sample", "--jobs=2"]);
}

#[test]
fn damage_to_objects_without_seals_is_not_served() {
    run_tester(&["replays", "--level=4", "--moment=dirty", "--jobs=2"]);
}

#[test]
#[ignore = "needs soak"]
fn no_fault_that_the_enumeration_has_found_returns() {
    run_tester(&["replays", "--jobs=4"]);
}

#[test]
#[ignore = "needs soak"]
fn no_damage_to_one_copy_loses_anything() {
    enumerate("pairs");
}

#[test]
#[ignore = "needs soak"]
fn no_crash_during_a_repair_loses_anything() {
    run_tester(&["interruptions", "--jobs=3"]);
}

#[test]
#[ignore = "needs soak, mkfs.xfs"]
fn no_damaged_metadata_block_loses_anything() {
    enumerate("blocks");
}

#[test]
#[ignore = "needs soak, mkfs.xfs"]
fn a_hundred_power_cuts_raise_no_alarm_and_undo_no_synced_deletion() {
    run_tester(&["power-cuts", "--jobs=2"]);
}

#[test]
#[ignore = "needs soak, mkfs.xfs, the released programs"]
fn a_volume_of_the_last_release_is_upgraded_in_use_with_power_cuts() {
    let dir = tempfile::tempdir().unwrap();
    run_tester(&["upgrade", "--jobs=2", "--released", &unpack("a20f4cc", dir.path())]);
}
