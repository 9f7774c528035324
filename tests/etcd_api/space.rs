//! A store that is filled and emptied in large requests.

use crate::servers::{PATIENCE, Servers, client, cluster};
use crate::support::dev::enter;
use crate::support::{Daemon, output, run, text, wait_for};

/// Puts 2,000 keys below `job` in one transaction; false when the store is full.
fn fill(s: &Servers, round: usize) -> bool {
    // Digits are valid base64, and `am9i` is `job`.
    let put = |i: usize| serde_json::json!({ "requestPut": { "key": format!("am9i{round:040}{i:040}"), "value": "0".repeat(128) } });
    let body = s.dir.path().join("request");
    std::fs::write(&body, serde_json::json!({ "success": (0..2000).map(put).collect::<Vec<_>>() }).to_string()).expect("write");
    let (body, url) = (format!("@{}", body.display()), format!("{}/v3/kv/txn", client(0)));
    let said = run(&mut enter(&s.netns, ["curl", "-sS", "--max-time", "60", "-d", &body, &url]));
    assert!(said.contains("response_put") || said.contains("space exceeded"), "{said}");
    said.contains("response_put")
}

/// The revision after a command.
fn revision(s: &Servers, words: &[&str]) -> String {
    let said = run(s.etcdctl(0, words).arg("--write-out=json"));
    serde_json::from_str::<serde_json::Value>(&said).expect("json")["header"]["revision"].to_string()
}

#[test]
fn a_full_store_is_emptied_without_pauses_and_gives_its_space_back() {
    let mut s = Servers::new();
    for i in 0..3 {
        s.start_etcd(i, &["--initial-cluster", &cluster(&[0, 1, 2]), "--quota-backend-bytes=8000000", "--max-txn-ops=2000"]);
    }
    s.ctl_in_time(0, &["put", "a", "b"]);
    let rounds = (0..100).take_while(|round| fill(&s, *round)).count();
    assert!((2..100).contains(&rounds), "{rounds}");
    let keys = s.ctl(0, &["get", "--prefix", "job", "--limit=1", "--write-out=fields"]);
    let keys: usize = keys.lines().find_map(|l| l.strip_prefix("\"Count\" : ")?.parse().ok()).expect("a count");
    let next = (revision(&s, &["get", "a"]).parse::<u64>().expect("a number") + 1).to_string();
    let watcher = Daemon::spawn(s.etcdctl(1, &["watch", "--prefix", "job", "--rev", &next]), &s.dir.path().join("events"));

    s.ctl(0, &["compact", &revision(&s, &["del", "--prefix", "job"])]);
    s.ctl(0, &["defrag", "--cluster"]);
    s.ctl(0, &["alarm", "disarm"]);
    for i in 0..3 {
        s.ctl(i, &["put", "a", "c"]);
    }
    wait_for("every deletion", PATIENCE, || (watcher.log().matches("DELETE\n").count() == keys).then_some(()));

    // The deletions stay as events until a later revision is compacted.
    s.ctl(0, &["compact", &revision(&s, &["put", "a", "d"])]);
    s.ctl(0, &["defrag", "--cluster"]);
    for i in 0..3 {
        let size = wait_for("a status", PATIENCE, || s.status(i)["dbSize"].as_u64());
        assert!(size < 1 << 20, "m{i}: {size}");
        s.kill(i);
        s.start_etcd(i, &[]);
        assert_eq!(s.ctl_in_time(i, &["get", "a", "--print-value-only"]).trim(), "d");
    }
}

#[test]
fn a_healthy_member_is_in_the_member_list_with_its_client_urls() {
    let mut s = Servers::new();
    s.start_etcd(0, &[]);
    let health = || output(enter(&s.netns, ["curl", "-sf", "--max-time", "10"]).arg(format!("{}/health", client(0))));
    wait_for("health", PATIENCE, || text(&health().stdout).contains("true").then_some(()));
    // From the peer port, which waits for nothing.
    let members = run(enter(&s.netns, ["curl", "-sS", "--max-time", "10"]).arg(format!("{}/members", crate::servers::peer(0))));
    assert!(members.contains(&client(0)), "{members}");
}
