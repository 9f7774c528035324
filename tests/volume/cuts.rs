//! Taking and deleting snapshots: each is one moment of all groups, and its record follows the bricks.

use crate::access::{credential, refused, two_servers};
use crate::lab::{HEAL, Host, Lab};
use crate::support::wait_for;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

const DIRECTORIES: usize = 8;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn snapshot(host: &Host, line: &str) -> String {
    host.ok(&words(&format!("volume snapshot {line}")))
}

fn names(dir: &Path) -> Vec<String> {
    fs::read_dir(dir).into_iter().flatten().map(|entry| entry.expect("readdir").file_name().into_string().expect("text")).collect()
}

/// How many files the writer had created when a snapshot was taken. It must have all earlier ones, and the token once.
fn progress(root: &Path) -> usize {
    let all: Vec<String> = (0..DIRECTORIES).flat_map(|dir| names(&root.join(dir.to_string()))).collect();
    let numbers: BTreeSet<usize> = all.iter().filter_map(|name| name.parse().ok()).collect();
    assert!(all.len() == numbers.len() + 1 && numbers.iter().copied().eq(0..numbers.len()), "{all:?}");
    numbers.len()
}

#[test]
fn a_snapshot_is_one_moment_while_files_are_renamed_and_buckets_move() {
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let host = &lab.hosts[0];
    host.ok(&["volume", "create", "v", &host.brick_name("a"), &host.brick_name("b")]);
    refused(host, &words("volume snapshot create s v"), "is not started");
    host.ok(&words("volume start v"));
    let (root, created) = (host.mount("h1", "v", "mnt"), AtomicUsize::new(0));
    let dir = |n: usize| root.join((n % DIRECTORIES).to_string());
    (0..DIRECTORIES).for_each(|n| fs::create_dir(dir(n)).expect("mkdir"));
    fs::write(dir(0).join("token"), "").expect("write");
    let mut taken = Vec::new();
    let mut take = || {
        let (name, before) = (format!("s{}", taken.len()), created.load(Ordering::SeqCst));
        snapshot(host, &format!("create {name} v no-timestamp"));
        let (after, path) = (created.load(Ordering::SeqCst), root.join(".snaps").join(name));
        let found = progress(&path);
        assert!((before..=after + 1).contains(&found), "{found} files, not {before} to {after}");
        taken.push((path, found));
    };
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            take();
            host.ok(&["volume", "add-brick", "v", &host.brick_name("c")]);
            host.ok(&words("volume rebalance v start"));
            wait_for("buckets move", HEAL, || {
                take();
                (host.json(&words("volume rebalance v status"))["rebalance"]["buckets"].as_u64() > Some(0)).then_some(())
            });
            take();
        });
        for n in (0..).take_while(|_| !operator.is_finished()) {
            fs::write(dir(n).join(n.to_string()), "").expect("write");
            created.store(n + 1, Ordering::SeqCst);
            fs::rename(dir(n).join("token"), dir(n + 1).join("token")).expect("rename");
            std::thread::sleep(Duration::from_millis(20));
        }
    });
    snapshot(host, "delete s1");
    taken.remove(1);
    taken.iter().for_each(|(path, found)| assert_eq!(progress(path), *found, "{path:?}"));
    snapshot(host, "delete all");
    let markers = |brick| names(&host.path(host.brick(brick)).join(".brickraft/far/snapshots")).len();
    wait_for("only the highest marker is left", HEAL, || (["a", "b", "c"].map(markers) == [1; 3]).then_some(()));
    host.unmount("mnt");
}

#[test]
fn a_recovered_volume_has_its_snapshots_and_reuses_no_number() {
    let mut lab = Lab::of(1);
    let host = &mut lab.hosts[0];
    host.start();
    host.ok(&["volume", "create", "v", &host.brick_name("a")]);
    host.ok(&words("volume start v"));
    let root = host.mount("h1", "v", "mnt");
    fs::create_dir(root.join("d")).and_then(|()| fs::write(root.join("d/f"), "old")).expect("write");
    for line in ["create kept v/d no-timestamp description text", "create gone v no-timestamp", "delete gone"] {
        snapshot(host, line);
    }
    let before = host.json(&words("volume snapshot list"));
    host.unmount("mnt");
    host.kill();
    fs::remove_dir_all(&host.data).expect("lose the store");
    host.start();
    host.ok(&["volume", "recover", "v", &host.brick_name("a"), "force"]);
    wait_for("the record is back", HEAL, || (host.json(&words("volume snapshot list")) == before).then_some(()));
    assert!(host.json(&words("volume snapshot create next v"))["cut"].as_u64() > before[0]["cut"].as_u64().map(|kept| kept + 1));
    let root = host.mount("h1", "v", "mnt");
    fs::write(root.join("d/f"), "new").expect("write");
    assert_eq!(fs::read_to_string(root.join("d/.snaps/kept/f")).expect("read"), "old");
    assert_eq!(fs::rename(root.join("d/f"), root.join("f")).map_err(|e| e.kind()), Err(std::io::ErrorKind::CrossesDevices));
    host.unmount("mnt");
}

#[test]
fn only_administrators_take_and_delete_snapshots() {
    let lab = two_servers();
    let (server, client) = (&lab.hosts[0], &lab.hosts[2]);
    server.ok(&words("cluster secure"));
    let [admin, reader, tenant] = [("admin", &[][..]), ("reader", &["--read-only"]), ("tenant", &["--directory", "rep/a"])]
        .map(|(name, flags)| format!("--credential {} --server h2 volume snapshot", credential(server, name, flags)));
    client.ok(&words(&format!("{admin} create s rep no-timestamp")));
    assert_eq!(client.ok(&words(&format!("{reader} list rep"))).trim(), "s");
    for (who, line, reason) in [
        (&*reader, "delete s volume rep", "is read-only"),
        (&reader, "create t rep", "is read-only"),
        (&tenant, "list rep", "is read-only"),
        ("--server h1 volume snapshot", "list", "the cluster is secured"),
        (&admin, "create s rep no-timestamp", "already exists"),
        (&admin, "create ../t rep", "not a valid snapshot name"),
        (&admin, "create t rep/missing", "does not exist"),
        (&admin, "delete t", "does not exist"),
    ] {
        refused(client, &words(&format!("{who} {line}")), reason);
    }
    server.ok(&words("volume stop rep"));
    refused(server, &words("volume delete rep"), "has 1 snapshot");
    client.ok(&words(&format!("{admin} delete volume rep")));
    server.ok(&words("volume delete rep"));
}
