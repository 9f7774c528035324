//! `brickraft jobs` while a server is away.

use crate::lab::{HEAL, Lab};
use crate::support::wait_for;
use serde_json::Value;

#[test]
fn jobs_are_listed_with_their_errors_until_they_recover() {
    let mut lab = Lab::with_volume();
    let [h1, h2, h3] = &mut lab.hosts[..] else { panic!("three hosts") };
    h3.ok(&["volume", "create", "solo", &h2.brick_name("solo"), "force"]);
    h3.ok(&["volume", "start", "solo"]);
    let mount = h3.mount("h1", "rep", "mnt");
    let find = |name: &str, volume: &str| {
        let jobs = h1.json(&["jobs"])["jobs"].take();
        jobs.as_array().expect("a list").iter().find(|job| job["name"] == name && job["volume"] == volume).cloned()
    };
    let scrubber = wait_for("the other servers' services are known", HEAL, || find("scrubber", "solo"));
    assert_eq!([&scrubber["server"], &scrubber["state"], &scrubber["last_error"]], [&"h2".into(), &"running".into(), &Value::Null]);

    h2.kill();
    std::fs::write(mount.join("file"), "text").expect("write");
    assert_eq!(wait_for("the heal is listed", HEAL, || find("heal", "rep"))["brick"], h2.brick_name("brick"));
    assert!(!h3.output(&["volume", "snapshot", "create", "s", "solo"]).status.success());
    let error = wait_for("the error is listed", HEAL, || find("snapshots", "solo").filter(|job| job["state"] != "running"));
    assert!(error["last_error"]["text"].as_str().is_some_and(|text| text.contains("is not ready")), "{error}");
    let text = h3.ok(&["jobs"]);
    assert!(text.contains("is not ready") && text.contains("No services are known of h2"), "{text}");

    h2.start();
    wait_for("the service recovers", HEAL, || find("snapshots", "solo").filter(|job| job["state"] == "running"));
    wait_for("the heal ends", HEAL, || find("heal", "rep").is_none().then_some(()));
}
