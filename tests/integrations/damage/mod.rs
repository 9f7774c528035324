//! The damage tester. It is in the Python files beside this one, and `main.py` describes it.

use crate::ROOT;
use crate::support::{BRICKRAFT, command, run};

fn run_tester(mode: &str) {
    let script = format!("{ROOT}/tests/integrations/damage/main.py");
    let program = std::env::var("BRICKRAFT_TESTER_BINARY").unwrap_or_else(|_| BRICKRAFT.to_owned());
    let seed = std::env::var("BRICKRAFT_TESTER_SEED").unwrap_or_else(|_| "1".to_owned());
    print!("{}", run(&mut command(["python3", "-Bu", &script, &program, mode, "--seed", &seed])));
}

#[test]
fn a_sample_of_each_kind_of_damage_loses_nothing() {
    run_tester("sample");
}

#[test]
#[ignore = "needs soak"]
fn no_damage_to_one_copy_loses_anything() {
    run_tester("pairs");
}

#[test]
#[ignore = "needs soak, mkfs.xfs"]
fn no_damaged_metadata_block_loses_anything() {
    run_tester("blocks");
}

#[test]
#[ignore = "needs soak, mkfs.xfs"]
fn a_hundred_power_cuts_raise_no_alarm_and_undo_no_synced_deletion() {
    run_tester("power-cuts");
}
