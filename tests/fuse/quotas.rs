//! Directory quotas: docs/tenants.md.

use crate::cluster::{Cluster, PATIENCE};
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use rustix::fs::{FallocateFlags, XattrFlags, fallocate, fremovexattr, fsetxattr};
use rustix::io::Errno;
use serde_json::Value;
use std::fs::{self, File};
use std::io::{ErrorKind, Seek, Write};
use std::os::unix::fs::MetadataExt;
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
        std::thread::sleep(std::time::Duration::from_millis(250));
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
    sh(&whole.dir, "mv outside t");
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

#[test]
fn reserved_and_freed_space_can_be_used_and_a_failed_fallocate_takes_none() {
    let cluster = Cluster::start_on(["xfs", "ext4", "xfs"]);
    cluster.create("v", 1, ALL);
    let [mount, other] = ["a", "b"].map(|on| cluster.mount("v", on, "rw"));
    let dir = &mount.dir.join("t");
    fs::create_dir(dir).expect("mkdir");
    quota(&cluster, "enable");
    quota(&cluster, "limit-usage /t 40MB");
    sh(
        dir,
        "echo data >db; fallocate -l 10M db; fallocate -n -o 10M -l 2M db; touch log; truncate -s 8M log; fallocate -n -o 8M -l 3M log",
    );
    let db = File::options().write(true).open(dir.join("db")).expect("open");
    for flags in [FallocateFlags::empty(), FallocateFlags::KEEP_SIZE] {
        assert_eq!(fallocate(&db, flags, 0, 50 * MIB), Err(Errno::DQUOT));
        assert_eq!(db.metadata().map(|stat| (stat.len(), stat.blocks() * 512 / MIB)).expect("stat"), (10 * MIB, 12));
    }
    assert_eq!(
        sh(dir, "truncate -s 2M cached; cat cached >/dev/null; fallocate -l 50M cached || echo $(($(stat -c %b cached) / 2048))"),
        "0\n"
    );
    assert_eq!(sh(dir, "head -n1 db"), "data\n");
    let room = fill(File::create(dir.join("filler")).expect("create"));
    assert!(room >= 24 * MIB, "{room} bytes were left");
    quota(&cluster, &format!("limit-usage /t {}", 15 * MIB + room));
    sh(dir, "dd if=/dev/zero bs=128K count=20 >>log; sync log");
    quota(&cluster, "limit-usage /t 30MB");
    sh(dir, "fallocate -l 12M db; dd if=/dev/zero of=db bs=1M count=12 conv=notrunc,fsync");
    sh(&other.dir, "rm t/filler t/log");
    sh(dir, "for round in 1 2; do fallocate -l 15M next; rm next; done; dd if=/dev/zero of=next bs=1M count=15 conv=fsync");

    let large = File::create(mount.dir.join("large")).expect("create");
    assert_eq!(fallocate(&large, FallocateFlags::empty(), 0, 4096 * MIB), Err(Errno::NOSPC));
    assert_eq!(large.metadata().map(|stat| (stat.len(), stat.blocks() * 512 / MIB)).expect("stat"), (0, 0));
    sh(&mount.dir, "fallocate -l 2G fits");
}

#[test]
fn space_that_is_reserved_elsewhere_in_a_file_pays_for_no_write() {
    let cluster = Cluster::start();
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "a", "rw");
    quota(&cluster, "enable");
    quota(&cluster, "limit-usage / 20MB");
    for size in ["0", "16M"] {
        sh(&mount.dir, &format!("truncate -s {size} f; fallocate -n -o 1G -l 16M f"));
        let mut file = File::options().write(true).open(mount.dir.join("f")).expect("open");
        fill(file.try_clone().expect("dup"));
        let written = file.stream_position().expect("lseek");
        assert!((3 * MIB..=5 * MIB).contains(&written), "{written} bytes were written into a file of size {size}");
        sh(&mount.dir, "truncate -s 0 f; rm f");
    }
}

#[test]
fn unlinked_files_and_large_extended_attributes_count() {
    let cluster = Cluster::start();
    cluster.create("v", 1, ALL);
    let mount = cluster.mount("v", "a", "rw");
    sh(&mount.dir, "mkdir -p t/sub/tmp t/wide; setfattr -n user.brickraft.spread -v 1 t/wide");
    sh(&mount.dir, "head -c 1M /dev/zero | tee t/wide/0 t/wide/1 t/wide/2 >outside");
    sh(&mount.dir, "head -c 10M /dev/zero >t/sub/tmp/striped");
    let open = |path| File::options().append(true).open(mount.dir.join(path)).expect("open");
    let files = ["t/sub/tmp/striped", "t/wide/0", "t/wide/1", "t/wide/2", "outside"].map(open);
    sh(&mount.dir, "rm -r t/sub/tmp t/wide/* outside");
    for line in ["enable", "limit-usage /t/sub 1GB", "limit-usage /t 14MB"] {
        quota(&cluster, line);
    }
    usage_becomes(&cluster, "/t/sub", 10 * MIB, None);
    quota(&cluster, "remove /t/sub");
    let file = File::create(mount.dir.join("t/file")).expect("create");
    wait_for("the inner project is gone", PATIENCE, || fs::rename(mount.dir.join("t/file"), mount.dir.join("t/sub/file")).ok());
    usage_becomes(&cluster, "/t", 13 * MIB, None);

    let set = |n: u32| fsetxattr(&file, format!("user.{n:03}"), &[1; 65_536 - 8], XattrFlags::empty());
    assert_eq!((0..20).find_map(|n| Some((n, set(n).err()?))), Some((16, Errno::DQUOT)));
    assert_eq!((set(0), fremovexattr(&file, "user.000"), set(16)), (Ok(()), Ok(()), Ok(())));
    cluster.brickraft(&["volume", "check", "v"]);
    usage_becomes(&cluster, "/t", 14 * MIB - 4096, None);
    drop(files);
    let room = fill(file);
    assert!(room >= 13 * MIB, "{room} bytes were freed");
    usage_becomes(&cluster, "/t", room + MIB - 4096, None);
}

#[test]
fn the_list_follows_replaced_directories_and_names_the_files_that_a_quota_does_not_cover() {
    let cluster = Cluster::start_on(["ext4"; 3]);
    cluster.create("v", 1, &[0]);
    let mount = cluster.mount("v", "a", "rw");
    sh(&mount.dir, "mkdir -p gone site next t/sub; touch site/shared; ln site/shared t");
    let crowded = File::create(mount.dir.join("t/crowded")).expect("create");
    for size in [1000, 100, 1] {
        assert!((0..50).any(|n| fsetxattr(&crowded, format!("user.{size}.{n}"), &vec![1; size], XattrFlags::empty()).is_err()));
    }
    for line in ["enable", "limit-usage /gone 5MB", "limit-usage /site 6MB", "limit-usage /next 7MB"] {
        quota(&cluster, line);
    }
    for answer in ["limit-usage /t 1MB", "list"].map(|line| quota(&cluster, line)) {
        assert!(answer.contains("/t/crowded: it has no room") && answer.contains("/t/shared: it has a hard link"), "{answer}");
    }
    assert_eq!(fill(File::create(mount.dir.join("t/sub/file")).expect("create")), MIB);

    let listed = || {
        let all: Vec<Value> = serde_json::from_str(&quota(&cluster, "list --json")).expect("JSON");
        all.iter().map(|quota| quota["path"].as_str().expect("a path").to_owned()).collect::<Vec<_>>()
    };
    sh(&mount.dir, "rmdir gone; mkdir gone; mv site archive; mv next site; setfattr -x user.1000.0 t/crowded; rm archive/shared");
    assert_eq!(listed(), ["/next (renamed)", "/site (renamed)", "/t"]);
    for line in ["list /gone", "remove /next"] {
        assert!(text(&output(&mut quota_command(&cluster, line)).stderr).contains("no such limit"), "{line}");
    }
    quota(&cluster, "remove /site");
    cluster.brickraft(&["volume", "check", "v"]);
    assert_eq!(listed(), ["/archive", "/t"]);
    assert!(!quota(&cluster, "list").contains("does not cover"));
}
