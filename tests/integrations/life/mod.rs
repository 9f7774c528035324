//! The tester that lives a cluster's life. It is in the Python files beside this one, and `main.py` describes it.

use crate::ROOT;
use crate::support::{BRICKRAFT, command, run};

fn setting(name: &str) -> Option<String> {
    std::env::var(format!("BRICKRAFT_TESTER_{name}")).ok()
}

fn run_script(name: &str, flags: &[String]) {
    let script = format!("{ROOT}/tests/integrations/life/{name}.py");
    let program = setting("BINARY").unwrap_or_else(|| BRICKRAFT.to_owned());
    print!("{}", run(command(["python3", "-Bu", &script, &program]).args(flags)));
}

#[test]
fn two_sites_equal_the_model_through_a_life() {
    let flag = |name: &str| Some(format!("--{name}={}", setting(&name.to_uppercase())?));
    run_script("main", &Vec::from_iter(["seed", "seconds"].into_iter().filter_map(flag)));
}

#[test]
fn each_command_is_run_or_exempt() {
    run_script("test_commands", &[]);
}

#[test]
fn the_checks_reject_wrong_models_and_tampered_bricks() {
    run_script("main", &["--seconds=0".to_owned(), "--steps=test_checks".to_owned()]);
}
