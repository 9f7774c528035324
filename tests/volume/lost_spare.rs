//! A spare whose disk is gone is reported before it is needed.

use crate::figures::{figure, page};
use crate::lab::{HEAL, Lab};
use crate::racks::status_says;
use crate::support::{text, wait_for};
use std::fs;

#[test]
fn a_spare_is_reported_for_as_long_as_it_is_missing() {
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let host = &lab.hosts[0];
    let (name, [dir, away]) = (host.brick_name("spare"), ["spare", "away"].map(|dir| host.path(host.brick(dir))));
    let state_at = |ready: f64| {
        let metric = || figure(&page(host), "brickraft_spare_ready", &[("spare", &name)]);
        wait_for(&format!("the metric is {ready}"), HEAL, || (metric() == Some(ready)).then_some(()));
        host.json(&["pool", "spare", "list"])["spares"][0]["state"].as_str().expect("a state").to_owned()
    };
    host.ok(&["pool", "spare", "add", &name]);
    assert_eq!(state_at(1.0), "free");

    fs::rename(&dir, &away).expect("take the spare away");
    let state = state_at(0.0);
    assert!(state.starts_with("failed: "), "{state}");
    status_says(host, &format!("The spare {name} is not ready"));

    fs::rename(&away, &dir).expect("put it back");
    assert_eq!(state_at(1.0), "free");
    wait_for("status has forgotten it", HEAL, || (!text(&host.output(&["status"]).stdout).contains("not ready")).then_some(()));
}
