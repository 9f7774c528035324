//! The concurrent tester. It is in the Python files beside this one, and `main.py` describes it.

mod agent;

use crate::ROOT;
use crate::support::{BRICKRAFT, command, run};

fn setting(name: &str) -> Option<String> {
    std::env::var(format!("BRICKRAFT_TESTER_{name}")).ok()
}

/// Runs the tester under `wrapper`. `flags` take precedence over the variables.
fn run_tester(wrapper: &[&str], flags: &[&str]) {
    let script = format!("{ROOT}/tests/integrations/concurrent/main.py");
    let mut tester = command([wrapper, &["python3", "-B", &script]].concat());
    tester.arg(setting("BINARY").unwrap_or_else(|| BRICKRAFT.to_owned()));
    tester.arg("--library").arg(std::env::current_exe().expect("the path of this program"));
    tester.args(["seed", "seconds"].iter().filter_map(|name| Some(format!("--{name}={}", setting(&name.to_uppercase())?))));
    print!("{}", run(tester.args(flags)));
}

#[test]
fn hosts_that_share_files_lose_no_update() {
    // The tester starts this test again as the library's host, which needs a process of its own to be cut off and frozen.
    match setting("AGENT").as_deref().and_then(|words| words.split_once(' ')) {
        Some((source, socket)) => agent::serve(source, socket),
        None => run_tester(&[], &[]),
    }
}

#[test]
#[ignore = "needs soak, qemu-system-x86_64"]
fn no_update_is_lost_on_linux_6_1() {
    let guest = format!("{ROOT}/tests/integrations/guest.py");
    let on_6_1 = r#"uname -r | grep '^6\.1\.' && exec "$@""#;
    // The time limit is outside the guest, whose kernel may hang.
    let wrapper = ["timeout", "--signal=KILL", "3600", "python3", &guest, "linux-image-amd64", "sh", "-xc", on_6_1, "sh"];
    run_tester(&wrapper, &["--seconds=0", "--slowdown=5", "--per-phase=1"]);
}

#[test]
fn the_checks_reject_wrong_histories() {
    run(&mut command(["python3", "-B", &format!("{ROOT}/tests/integrations/concurrent/test_history.py")]));
}
