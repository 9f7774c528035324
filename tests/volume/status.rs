//! What `brickraft status` and `brickraft doctor` say while servers fail and come back, and how soon.

use crate::lab::{HEAL, Lab};
use crate::support::{command, output, text, wait_for};
use serde_json::Value;
use std::time::{Duration, Instant};

/// An answer takes less than a second; the machine may be busy with other tests.
const SOON: Duration = Duration::from_secs(2);

/// The exit code and the text of `status` on a host; panics when they take long.
#[track_caller]
fn status(lab: &Lab, host: usize) -> (i32, String) {
    let asked = Instant::now();
    let said = lab.hosts[host].output(&["status"]);
    let (took, said) = (asked.elapsed(), (said.status.code().expect("it ended by itself"), text(&said.stdout)));
    assert!(took < SOON, "it took {took:?}: {}", said.1);
    said
}

/// The same in JSON: its state, and the kinds of what was found.
fn verdict(lab: &Lab, host: usize) -> (String, Vec<String>) {
    let said = lab.hosts[host].output(&["--json", "status"]);
    let report: Value = serde_json::from_slice(&said.stdout).unwrap_or_else(|e| panic!("{e}: {}", text(&said.stdout)));
    let kinds = report["verdict"]["findings"].as_array().expect("findings").iter().map(|f| f["kind"].as_str().expect("a kind").to_owned());
    (report["verdict"]["state"].as_str().expect("a state").to_owned(), kinds.collect())
}

#[track_caller]
fn becomes_well(lab: &Lab) {
    wait_for("all is well", HEAL, || {
        let (code, said) = status(lab, 2);
        (code == 0 && said.starts_with("WELL\n")).then_some(())
    });
}

#[test]
fn a_cluster_that_loses_servers_says_so_at_once() {
    let mut lab = Lab::with_volume();
    lab.hosts[2].mount("h1,h2", "rep", "mnt");
    becomes_well(&lab);
    let (_, said) = status(&lab, 0);
    for part in ["rep     2 of 2 in sync", "h3", "The cluster is open"] {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert!(status(&lab, 2).1.contains("h1,h2:rep"), "it is mounted there");

    // A process that is killed, whichever copy is primary.
    let away = lab.primary();
    lab.hosts[away].kill();
    let (code, said) = status(&lab, 2);
    let name = lab.hosts[away].name.clone();
    assert!(code == 1 && said.starts_with("DEGRADED\n"), "{code}: {said}");
    assert!(said.contains(&format!("{name} does not answer")) && said.contains(&format!("on {name}: brickraft server")), "{said}");
    let (state, kinds) = verdict(&lab, 2);
    assert_eq!(state, "degraded");
    assert!(["server-away", "no-spare", "fewer-copies"].iter().all(|k| kinds.iter().any(|kind| kind == k)), "{kinds:?}");
    lab.hosts[away].start();
    becomes_well(&lab);

    // A server that vanishes refuses nothing: it is waited for, but not long.
    lab.pull_cable(0);
    let (code, said) = status(&lab, 2);
    assert!(code == 1 && said.contains("h1 does not answer"), "{code}: {said}");
    lab.connect(0);
    becomes_well(&lab);

    lab.hosts[0].kill();
    lab.hosts[1].kill();
    let (code, said) = status(&lab, 2);
    assert!(code == 2 && said.starts_with("IN DANGER\n"), "{code}: {said}");
    assert!(said.contains("1 of 3 members of the coordination store answer") && said.contains("rep cannot be used"), "{said}");
    assert_eq!(verdict(&lab, 2).0, "in danger");

    // Its own server is down as well. The mount names others, of which one is back.
    lab.hosts[2].kill();
    lab.hosts[0].start();
    let (code, said) = status(&lab, 2);
    assert!(code == 2 && said.contains("Reported by h1:24007") && said.contains("h3 does not answer"), "{code}: {said}");
    lab.hosts[0].kill();
    let (code, said) = status(&lab, 2);
    assert!(code == 2 && said.contains("h1:24007 does not answer") && said.contains("h2:24007 does not answer"), "{code}: {said}");
    assert_eq!(verdict(&lab, 2), ("in danger".into(), vec!["no-answer".into()]));
    lab.hosts[0].start();
    lab.hosts[1].start();
    lab.hosts[2].start();
    becomes_well(&lab);
}

#[test]
fn it_looks_again_until_it_is_stopped() {
    let mut lab = Lab::new();
    lab.hosts[0].start();
    let watched = output(lab.hosts[0].command(["timeout", "5", &*lab.hosts[0].program, "status", "--watch"]).args([] as [&str; 0]));
    assert!(text(&watched.stdout).matches("WELL\n").count() >= 2, "{}", text(&watched.stdout));
    // Nobody reads any more after the first line.
    let line = format!("timeout 20 {} status --watch | head -1", lab.hosts[0].program);
    let began = Instant::now();
    let first = output(&mut lab.hosts[0].command(["sh", "-c", &line]));
    assert_eq!(text(&first.stdout), "WELL\n");
    assert!(began.elapsed() < Duration::from_secs(15), "it goes on without a reader");
}

#[test]
fn the_doctor_looks_at_the_machine_its_disks_and_the_others() {
    let lab = Lab::with_volume();
    let asked = |words: &[&str]| {
        let said = lab.hosts[0].output(words);
        let report: Value = serde_json::from_slice(&said.stdout).unwrap_or_else(|e| panic!("{e}: {}", text(&said.stdout)));
        (said.status.code(), report)
    };
    let (code, report) = asked(&["--json", "doctor"]);
    let check = |what: &str| {
        let checks = report["checks"].as_array().expect("checks");
        checks.iter().find(|c| c["what"] == what).unwrap_or_else(|| panic!("{what}: {report:#}")).clone()
    };
    let brick = lab.hosts[0].brick_name("brick");
    for good in ["io_uring", "Server", "Releases", "Ports of h2", "Ports of h3", "Clock of h2", &format!("Disk of {brick}")] {
        assert_eq!(check(good)["severity"], "note", "{good}: {report:#}");
    }
    assert!(check(&format!("fsync of {brick}"))["found"].as_str().is_some_and(|f| f.contains(" ms")), "{report:#}");
    let worst = match report["severity"].as_str() {
        Some("note") => 0,
        Some("degraded") => 1,
        _ => 2,
    };
    assert_eq!(code, Some(worst));
    // What was measured left nothing behind, neither in the brick nor for those who mount it.
    let left = output(&mut command(["find", lab.brick_dir(0).to_str().expect("plain path"), "-name", ".fsync-*"]));
    assert_eq!(text(&left.stdout), "");
}
