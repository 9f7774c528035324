//! Three servers as processes: the leader is killed under load, and all of them at once.

use crate::servers::{Servers, cluster, host, peer};
use crate::support::{command, output, run, text, wait_for};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const ALL: [usize; 3] = [0, 1, 2];

/// With the flags of the first start.
fn restart(servers: &mut Servers, i: usize) {
    servers.start(i, &["--initial-cluster", &cluster(&ALL), "--initial-cluster-state", "new"]);
}

#[test]
fn a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost() {
    let mut servers = Servers::cluster(3);
    let old = servers.wait_leader(&ALL);
    let (acknowledged, stop) = (Mutex::new(Vec::new()), AtomicBool::new(false));
    let mut killed_at = Instant::now();
    let new_leader_after = std::thread::scope(|scope| {
        for i in ALL {
            let (servers, acknowledged, stop) = (&servers, &acknowledged, &stop);
            scope.spawn(move || {
                for n in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let key = format!("{}/{n}", host(i));
                    if output(&mut servers.etcdctl(i, &["put", &key, &key])).status.success() {
                        acknowledged.lock().expect("no panic holds it").push((key, Instant::now()));
                    } else {
                        std::thread::sleep(Duration::from_millis(50));
                    }
                }
            });
        }
        wait_for("some load", Duration::from_secs(30), || (acknowledged.lock().expect("lock").len() > 30).then_some(()));
        let pid = servers.daemons[&old].pid().to_string();
        run(&mut command(["kill", "-9", &pid]));
        killed_at = Instant::now();
        servers.wait_leader(&[(old + 1) % 3, (old + 2) % 3]);
        let after = killed_at.elapsed();
        std::thread::sleep(Duration::from_secs(1));
        stop.store(true, Ordering::Relaxed);
        after
    });
    let acknowledged = acknowledged.into_inner().expect("lock");
    let first = acknowledged.iter().map(|(_, at)| *at).filter(|at| *at > killed_at).min().expect("nothing was acknowledged after the kill");
    println!("new leader seen after {new_leader_after:?}, first success after {:?}", first - killed_at);
    // Election time-outs are 1 to 2 s and etcdctl's own start takes its time on a busy machine.
    assert!(new_leader_after < Duration::from_secs(4), "no new leader for {new_leader_after:?}");
    servers.kill(old);
    restart(&mut servers, old);
    check_all(&servers, &acknowledged.iter().map(|(k, _)| k.as_str()).collect::<Vec<_>>());
    // All at once, twice.
    for _ in 0..2 {
        ALL.into_iter().for_each(|i| servers.kill(i));
        ALL.into_iter().for_each(|i| restart(&mut servers, i));
        servers.wait_leader(&ALL);
        check_all(&servers, &acknowledged.iter().map(|(k, _)| k.as_str()).collect::<Vec<_>>());
    }
}

/// Every member has every key, by reads of its own.
#[track_caller]
fn check_all(servers: &Servers, keys: &[&str]) {
    for i in ALL {
        wait_for(&format!("all keys at m{i}"), Duration::from_secs(30), || {
            let said = output(&mut servers.etcdctl(i, &["get", "--prefix", "127.", "--keys-only", "--consistency=s"]));
            let have = text(&said.stdout);
            let have: std::collections::BTreeSet<&str> = have.lines().collect();
            keys.iter().all(|k| have.contains(k)).then_some(())
        });
    }
}

#[test]
fn a_stopped_leader_hands_over_and_wrong_flags_are_refused() {
    let mut servers = Servers::cluster(3);
    let old = servers.wait_leader(&ALL);
    let mut leader = servers.daemons.remove(&old).expect("it runs");
    assert!(leader.stop(Duration::from_secs(10)), "{}", leader.log());
    servers.ctl((old + 1) % 3, &["put", "after", "x"]);

    let refused = |args: &[&str], expect: &str| servers.brickraft_refused(&[&["server"], args].concat(), expect);
    let dir = servers.dir.path().join("x");
    let dir = dir.to_str().expect("plain path");
    let running = servers.data((old + 1) % 3);
    refused(&["--data-dir", running.to_str().expect("plain path")], "another server uses this data directory");
    refused(&["--data-dir", dir, "--election-timeout", "300"], "should be at least as 5 times");
    refused(&["--data-dir", dir, "--listen-client-urls", "127.0.0.9:1"], "URL scheme must be");
    refused(
        &["--data-dir", dir, "--listen-client-urls", "https://127.0.0.9:1"],
        "must be provided for https://127.0.0.9:1 with HTTPS scheme",
    );
    refused(&["--data-dir", dir, "--initial-cluster", "other=http://127.0.0.9:2380"], "couldn't find local name");
    refused(&["--data-dir", dir, "--listen-peer-urls", &peer((old + 1) % 3)], "Address already in use");
}
