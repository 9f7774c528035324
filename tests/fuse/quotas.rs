//! Directory quotas: docs/tenants.md.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Write};
use std::path::Path;
use std::time::Instant;

const ALL: &[usize] = &[0, 1, 2];
const MIB: u64 = 1 << 20;

fn quota_command(cluster: &Cluster, line: &str) -> std::process::Command {
    let mut command = cluster.in_network(&[BRICKRAFT, "--mode", "script", "volume", "quota", "v"]);
    command.args(line.split(' '));
    command
}

#[track_caller]
fn quota(cluster: &Cluster, line: &str) -> String {
    run(&mut quota_command(cluster, line))
}

#[track_caller]
fn usage_becomes(cluster: &Cluster, path: &str, bytes: u64, objects: Option<u64>) {
    let began = Instant::now();
    loop {
        let listed: Value =
            serde_json::from_slice(&output(&mut quota_command(cluster, &format!("list {path} --json"))).stdout).unwrap_or_default();
        if listed[0]["bytes"]["used"] == bytes && listed[0]["objects"]["used"].as_u64() == objects && listed[0]["is_counting"] == false {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "expected {bytes} bytes and {objects:?} objects: {listed}");
    }
}

#[track_caller]
fn sh(dir: &Path, script: &str) -> String {
    run(command(["sh", "-ec", script]).current_dir(dir))
}

/// Writes until the quota refuses it, and returns the size. Nothing that was accepted may fail afterwards.
fn fill(mut file: File) -> u64 {
    let error = (0..1000).find_map(|_| file.write_all(&[7; MIB as usize / 2]).err()).expect("the quota ends it");
    assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
    file.sync_all().expect("fsync");
    file.metadata().expect("stat").len()
}

#[test]
fn two_mounts_fill_a_quota_over_three_groups_and_the_count_survives_a_rebalance() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let whole = cluster.mount("v", "whole", "rw");
    sh(&whole.dir, "mkdir -p t/sub; head -c 12M /dev/zero >t/sub/old; ln t/sub/old t/link; truncate -s 1T t/sparse; ln -s x t/symlink");
    for line in ["enable", "limit-usage /t 200MB", "limit-objects /t 100000", "limit-usage /t/sub 1GB"] {
        quota(&cluster, line);
    }
    usage_becomes(&cluster, "/t", 12 * MIB, Some(5));
    let tenant = cluster.mount("v/t/sub", "tenant", "rw");
    assert_eq!(
        sh(&tenant.dir, "df -m --output=size,used . ../whole/t | xargs").trim(),
        "1M-blocks Used 200 12 200 12",
        "the ancestor is stricter"
    );
    let too_large = output(command(["fallocate", "-l", "400M"]).arg(tenant.dir.join("reserved")));
    assert!(text(&too_large.stderr).contains("quota"), "{too_large:?}");
    sh(&tenant.dir, "truncate -s 0 reserved");
    usage_becomes(&cluster, "/t", 12 * MIB, Some(6));

    let files = [whole.dir.join("t/a"), tenant.dir.join("b")].map(|path| File::create(path).expect("create"));
    let [a, b] = files.map(|file| std::thread::spawn(|| fill(file))).map(|writer| writer.join().expect("a writer"));
    assert!((187 * MIB..(188 + 64) * MIB).contains(&(a + b)), "{a} + {b} bytes were accepted");
    usage_becomes(&cluster, "/t", 12 * MIB + a + b, Some(8));
    assert!(text(&output(&mut cluster.in_network(&[BRICKRAFT, "status"])).stdout).contains("near its quota: /t ("));
    let metrics = || run(&mut cluster.in_network(&["curl", "-s", "--noproxy", "*", "http://127.0.0.[1-3]:2379/metrics"]));
    wait_for("the metric", PATIENCE, || {
        metrics().lines().any(|l| l.starts_with("brickraft_quota_limit_bytes{") && l.contains("\"/t\"")).then_some(())
    });
    sh(&whole.dir, "head -c 2M /dev/zero >outside; echo overwritten | dd of=t/link conv=notrunc,fsync; truncate -s 0 t/a t/sub/b");
    wait_for("mv copies the file", PATIENCE, || {
        output(command(["mv", "outside", "t"]).current_dir(&whole.dir)).status.success().then_some(())
    });
    for refused in [fs::rename(whole.dir.join("t/a"), whole.dir.join("a")), fs::hard_link(whole.dir.join("t/a"), whole.dir.join("t/sub/a"))]
    {
        assert_eq!(refused.map_err(|e| e.kind()), Err(ErrorKind::CrossesDevices));
    }

    for n in [0, 1] {
        let brick = format!("127.0.0.{}:{}", n + 1, cluster.disk(n).join("v").display());
        cluster.brickraft(&["volume", "remove-brick", "v", &brick, "start", "--wait"]);
        cluster.brickraft(&["volume", "remove-brick", "v", &brick, "commit"]);
    }
    usage_becomes(&cluster, "/t", 14 * MIB, Some(9));
    sh(&whole.dir, "mv t renamed");
    cluster.brickraft(&["volume", "check", "v"]);
    assert!(quota(&cluster, "list").contains("/renamed/sub "));
    usage_becomes(&cluster, "/renamed", 14 * MIB, Some(9));
    quota(&cluster, "disable");
    wait_for("the boundary is gone", PATIENCE, || fs::rename(whole.dir.join("renamed/sub/b"), whole.dir.join("b")).ok());
}

#[test]
fn limits_on_three_copies_hold_after_a_power_cut_and_for_squashed_users() {
    let mut cluster = Cluster::start();
    cluster.create("v", 3, ALL);
    let mount = cluster.mount("v", "a", "rw");
    sh(&mount.dir, "mkdir -m 777 t; touch file; ln -s t link");
    let refused = |line: &str, reason: &str| {
        let answer = output(&mut quota_command(&cluster, line));
        assert!(!answer.status.success() && text(&answer.stderr).contains(reason), "{line}: {answer:?}");
    };
    refused("limit-usage /t 1GB", "volume quota v enable");
    quota(&cluster, "enable");
    refused("limit-usage /missing 1GB", "does not exist");
    refused("limit-usage /link 1GB", "not a directory");
    refused("limit-usage /t/.. 1GB", "absolute path");
    refused("limit-usage /t lots", "not a size");
    refused("limit-objects /t 5 120%", "not a percentage");
    refused("remove /t", "no such limit");
    cluster.brickraft(&["volume", "set", "v", "server.root-squash", "on"]);
    quota(&cluster, "limit-usage /t 8MB");
    quota(&cluster, "limit-objects /t 10");
    let create = |n: u32| File::create(mount.dir.join(format!("t/{n}"))).and_then(|file| file.sync_all().map(|()| file));
    assert_eq!((0..20).find_map(|n| Some((n, create(n).err()?.kind()))), Some((9, ErrorKind::QuotaExceeded)));
    sh(&mount.dir, "fallocate -n -l 2M t/1; sync t/1");
    assert_eq!(fill(create(0).expect("it exists")), 6 * MIB);

    cluster.cut_power(ALL);
    cluster.boot(ALL);
    cluster.in_sync("v");
    usage_becomes(&cluster, "/t", 8 * MIB, Some(10));
    cluster.kill(&[1]);
    assert_eq!(fill(create(2).expect("it exists")), 0);
    cluster.brickraft(&["volume", "reset", "v"]);
    assert_eq!(sh(&mount.dir, "getfattr -m - -R t; truncate -s 1M t/0"), "", "the labels are hidden");
    assert_eq!(fill(create(2).expect("it exists")), 5 * MIB);
}
