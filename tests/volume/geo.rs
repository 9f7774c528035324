//! Geo-replication between two clusters, with the commands of docs/geo-replication.md as they are printed.

mod bandwidth;
mod failover;
mod old_store;
mod readers;
mod repair;
mod rot;
mod spread;

use crate::access::{credential, refused};
use crate::lab::{HEAL, Host, Lab};
use crate::support::{run, text, wait_for};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt;

const PAGE: &str = include_str!("../../docs/geo-replication.md");
/// Bytes of a round that sends no large file.
const SMALL: u64 = 512 << 10;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[track_caller]
fn sh(host: &Host, dir: &str, script: &str) -> String {
    let prelude = format!("cd '{}'; brickraft() {{ '{}' \"$@\" < /dev/null; }}", host.dir.join(dir).display(), host.program);
    run(&mut host.command(["sh", "-exc", &format!("{prelude}\n{script}")]))
}

/// Runs the commands of a section, in a directory that the hosts share.
#[track_caller]
fn follow(lab: &Lab, heading: &str) -> String {
    let section = PAGE.split("\n## ").find(|section| section.starts_with(heading)).expect("the section");
    let commands = section.lines().filter_map(|line| line.strip_prefix("    ")?.split_once("# "));
    commands.map(|(name, command)| sh(lab.hosts.iter().find(|host| host.name == name).expect("a host"), "..", command)).collect()
}

#[track_caller]
fn geo(host: &Host, line: &str) -> Value {
    host.json(&words(&format!("volume geo-replication {line}")))
}

fn bytes(status: &Value, field: &str) -> u64 {
    status[field].as_u64().expect("a number")
}

#[track_caller]
fn until(host: &Host, what: &str, condition: impl Fn(&Value) -> bool) {
    wait_for(what, HEAL, || condition(&geo(host, "status")[0]).then_some(()));
}

fn create_volume(host: &Host, name: &str, groups: usize) {
    let bricks: Vec<_> = (0..groups).map(|group| host.brick_name(&format!("{name}{group}"))).collect();
    sh(host, ".", &format!("brickraft volume create {name} {}; brickraft volume start {name}", bricks.join(" ")));
}

/// Names, attributes and contents, as a new mount sees them.
fn tree(host: &Host, volume: &str) -> String {
    host.mount(&host.name, volume, "mnt2");
    let listing = sh(host, "mnt2", "find . -printf '%p %y %m %U %T@ %l\\n' | sort; find . -type f -printf '%n ' -exec cksum {} \\; | sort");
    host.unmount("mnt2");
    listing
}

/// `rep` on h1 with three groups, mounted, and its target `copy` on h2 with two. Only `sync` starts rounds.
fn two_sites() -> Lab {
    two_sites_in(Lab::of(2))
}

fn two_sites_in(mut lab: Lab) -> Lab {
    lab.hosts.iter_mut().for_each(Host::start);
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    create_volume(h1, "rep", 3);
    create_volume(h2, "copy", 2);
    h1.ok(&words("volume set rep features.shard on features.shard-block-size 4MB"));
    h1.mount("h1", "rep", "mnt");
    sh(
        h1,
        "mnt",
        "mkdir -p a/b c team; echo 1 > a/b/f; ln a/b/f c/link; ln -s a s; chown 7 c; dd if=/dev/urandom of=a/big bs=1M count=6; : > team/f",
    );
    sh(h1, ".", "brickraft volume quota rep enable; brickraft volume quota rep limit-usage /team 1MB");
    follow(&lab, "Setting it up");
    geo(h1, "rep config interval 1h");
    assert_eq!(tree(h2, "copy"), tree(h1, "rep"));
    lab
}

/// Starts a round that takes half a minute, and waits until the target has applied a part of it. Returns the source's tree.
fn begin_slow_round(lab: &Lab, file: &str) -> String {
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    sh(h1, "mnt", &format!("dd if=/dev/urandom of={file} bs=1M count=4; tc qdisc add dev eth0 root tbf rate 1mbit burst 256k latency 1s"));
    let source = tree(h1, "rep");
    geo(h1, "rep config interval 1s");
    wait_for("a part of the round", HEAL, || {
        (0..2).find(|group| h2.path(h2.brick(&format!("copy{group}"))).join(file).symlink_metadata().is_ok())
    });
    geo(h1, "rep config interval 1h");
    source
}

/// Runs a command that must fail, and returns its message.
#[track_caller]
fn failure(host: &Host, line: &str) -> String {
    let output = host.output(&words(&format!("volume geo-replication {line}")));
    assert!(!output.status.success(), "{line}: {output:?}");
    text(&output.stderr)
}

fn unthrottle(host: &Host) {
    sh(host, ".", "tc qdisc del dev eth0 root");
}

#[test]
fn a_second_site_takes_over_and_hands_back_without_a_full_copy() {
    let mut lab = two_sites();
    sh(&lab.hosts[0], "mnt", "mv a/big c/big; mv a/b b; echo 2 >> b/f; rm s");
    assert!(bytes(&geo(&lab.hosts[0], "rep sync"), "last_round_bytes") < SMALL);
    let sent = tree(&lab.hosts[0], "rep");

    sh(&lab.hosts[0], "mnt", "rm -r b; mv c a/c");
    let unsent = begin_slow_round(&lab, "unsent");
    lab.hosts[0].unmount("mnt");
    lab.hosts[0].kill();
    unthrottle(&lab.hosts[0]);
    let h2 = &lab.hosts[1];
    assert_eq!(tree(h2, "copy"), sent, "half a round is not visible");
    refused(h2, &words("volume geo-replication copy promote"), "promote force");
    assert!(follow(&lab, "A disaster").contains("It has the data of 2"));
    assert_eq!(tree(h2, "copy"), sent);
    h2.ok(&words("volume check copy"));
    h2.mount("h2", "copy", "mnt");
    sh(h2, "mnt", "echo 3 > at-the-second-site; dd if=/dev/zero of=team/f bs=1M count=8 conv=fsync 2>&1 | grep -q quota; : > team/f");

    lab.hosts[0].start();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    until(h1, "the old source has heard of the promotion", |status| status["role"] == "superseded");
    let (old, before) = (h1.mount("h1", "rep", "mnt"), bytes(&geo(h1, "status")[0], "total_bytes"));
    assert_eq!(fs::write(old.join("late"), "").expect_err("superseded").kind(), std::io::ErrorKind::ReadOnlyFilesystem);
    h1.unmount("mnt");
    let (said, kept) = (follow(&lab, "Taking the old source back"), geo(h1, "status")[0]["unsent_snapshot"].take());
    let kept = kept.as_str().filter(|name| said.contains(name)).expect("the snapshot's name");
    assert_eq!(tree(h1, &format!("/snaps/{kept}/rep")), unsent);
    assert_eq!(tree(h1, "rep"), tree(h2, "copy"));

    sh(h2, "mnt", "echo 4 > last");
    follow(&lab, "A planned switch");
    h1.mount("h1", "rep", "mnt");
    assert_eq!(sh(h1, "mnt", "cat at-the-second-site last; echo 5 > home"), "3\n4\n");
    assert!(bytes(&geo(h1, "rep sync"), "total_bytes") - before < SMALL);
    assert_eq!(tree(h2, "copy"), tree(h1, "rep"));
    assert_eq!(geo(h2, "status")[0]["unsent_snapshot"], Value::Null);
}

#[test]
fn both_sides_show_how_far_a_long_round_is() {
    const MIB: u64 = 1 << 20;
    let lab = two_sites();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    // A new striped file with two names, and new data in an old one. The hole does not count.
    sh(
        h1,
        "mnt",
        "mkdir d; yes | head -c 200M > d/new; ln d/new link; yes | head -c 100M >> a/big; truncate -s 9G hole; rm -r c; sync -f .",
    );
    sh(h1, ".", "tc qdisc add dev eth0 root tbf rate 64mbit burst 256k latency 1s");
    geo(h1, "rep config interval 1s");
    let estimated = |host: &Host| {
        wait_for("an estimate", HEAL, || {
            let jobs = host.json(&["jobs"]);
            jobs["jobs"].as_array()?.iter().find(|job| job["name"] == "geo-replication" && job["left_s"].is_u64()).cloned()
        })
    };
    let at_target = estimated(h2);
    assert!(bytes(&at_target, "percent").abs_diff(100 * bytes(&at_target, "bytes") / (300 * MIB)) <= 5, "{at_target}");
    assert!((1..100).contains(&bytes(&estimated(h1), "percent")));
    unthrottle(h1);
    geo(h1, "rep sync");
}

#[test]
fn rounds_resume_and_the_credential_can_only_receive() {
    let mut lab = two_sites();
    lab.hosts[1].ok(&words("volume snapshot create own copy no-timestamp"));
    let first = tree(&lab.hosts[1], "copy");
    for (victim, command) in [(1, "rep sync"), (0, "rep sync force")] {
        let source = begin_slow_round(&lab, &format!("file{victim}"));
        lab.hosts[1].ok(&words(&format!("volume snapshot schedule add during{victim} copy daily --keep 2")));
        lab.hosts[victim].kill();
        lab.hosts[victim].start();
        geo(&lab.hosts[0], "rep pause");
        unthrottle(&lab.hosts[0]);
        geo(&lab.hosts[0], command);
        geo(&lab.hosts[0], "rep resume");
        let h2 = &lab.hosts[1];
        let scheduled = wait_for("the snapshot that was due during the round", HEAL, || {
            h2.ok(&words("volume snapshot list")).lines().find(|name| name.starts_with(&format!("during{victim}"))).map(str::to_owned)
        });
        assert_eq!(tree(h2, &format!("/snaps/{scheduled}/copy")), source);
    }
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    assert_eq!(tree(h2, "/snaps/own/copy"), first);

    create_volume(h1, "other", 1);
    create_volume(h2, "other", 1);
    let (file, admin) = (credential(h2, "second", &["--receive", "copy"]), credential(h2, "admin", &[]));
    for line in ["volume stop copy", "volume snapshot delete own", "volume geo-replication copy promote force", "credential list"] {
        refused(h1, &words(&format!("--server h2 --credential {file} {line}")), "can only send");
    }
    refused(h1, &words(&format!("mount h2:copy {} -o credential={file}", h1.dir.join("mnt2").display())), "can only send");
    for (line, reason) in [
        (format!("other h2::other create credential {file}"), "for another volume"),
        (format!("other h2::copy create credential {file}"), "already has a session"),
        (format!("other h2::other create credential {admin}"), "can only receive"),
        ("other h2::other create".into(), "another cluster"),
    ] {
        refused(h1, &words(&format!("volume geo-replication {line}")), reason);
    }
    h2.ok(&words("credential revoke site1"));
    geo(h1, "rep config interval 1s");
    until(h1, "the refusal", |status| status["error"].as_str().is_some_and(|error| error.contains("revoked")));
    geo(h1, &format!("rep h2::copy create credential {file} force"));
    geo(h1, "rep sync");
    sh(
        h1,
        ".",
        &format!(
            "grep -A2 'BEGIN PRIVATE' {file} | tail -1 | grep . > key; grep -rqFf key {:?} server.log || status=$?; test $status = 1",
            h1.data
        ),
    );
}

#[test]
fn a_target_that_has_lost_a_group_does_not_pass_for_a_whole_copy() {
    let mut lab = two_sites();
    sh(&lab.hosts[0], "mnt", "for n in $(seq 24); do mkdir d$n; setfattr -n user.brickraft.spread -v 1 d$n; echo $n > d$n/f; done");
    sh(&lab.hosts[0], "mnt", "for n in 1 2 3 4; do for at in 0 4 8; do echo old | dd of=d$n/striped bs=1M seek=$at; done; done");
    geo(&lab.hosts[0], "rep sync");
    lab.hosts[1].kill();
    sh(&lab.hosts[1], "disk", "find copy1 -name f -type f | grep .; rm -r copy1");
    lab.hosts[1].start();
    let [h1, h2] = &lab.hosts[..] else { panic!("two hosts") };
    let drop_group = || h2.output(&["volume", "remove-brick", "copy", &h2.brick_name("copy1"), "force"]).status.success().then_some(());
    wait_for("the removal of the group", HEAL, drop_group);
    let reports_loss = |status: &Value| status["error"].as_str().is_some_and(|error| error.contains("has lost files"));
    until(h2, "the target's report", reports_loss);
    refused(h2, &words("volume geo-replication copy promote"), "has lost files");

    // Only a comparison finds the unchanged files. Chunks that have outlived their heads are out of date.
    sh(h1, "mnt", "for f in d*/striped a/big; do for at in 4 8; do echo new | dd of=$f bs=1M seek=$at conv=notrunc,fsync; done; done");
    let written = tree(h1, "rep");
    geo(h1, "rep sync");
    assert_eq!(tree(h2, "copy"), written);
    geo(h1, "rep demote");
    assert_eq!(geo(h2, "copy promote")["role"], "source");
    h2.ok(&words("volume check copy"));
}

#[test]
fn a_volume_of_the_same_cluster_is_a_target_until_its_session_is_deleted() {
    let mut lab = Lab::of(1);
    let host = &mut lab.hosts[0];
    host.start();
    create_volume(host, "rep", 1);
    create_volume(host, "copy", 1);
    host.mount("h1", "rep", "mnt");
    sh(host, "mnt", "echo content > f; echo x > g; chmod 600 f; sync f g; brickraft volume set rep server.root-squash on");
    let refuses = |cases: &[(&str, &str)]| cases.iter().for_each(|(line, why)| refused(host, &words(&format!("volume {line}")), why));
    refuses(&[
        ("geo-replication copy h1::rep create", "not empty; to replace its files, run there: brickraft volume geo-replication rep accept"),
        ("geo-replication copy h1::copy create", "its own target"),
        ("geo-replication rep h1:copy create", "not HOST::VOLUME"),
        ("geo-replication rep start", "no geo-replication session"),
    ]);
    geo(host, "rep h1::copy create push-pem");
    refuses(&[("geo-replication copy promote force", "no round is complete")]);
    let base = geo(host, "rep sync")["snapshot"].as_str().expect("a name").to_owned();
    host.ok(&words("volume snapshot create own copy no-timestamp"));
    refuses(&[
        (&format!("snapshot delete {base}"), "geo-replication"),
        ("snapshot restore own", "geo-replication"),
        ("check copy --repair", "geo-replication"),
        ("quota copy enable", "geo-replication"),
        ("geo-replication copy promote", "not demoted"),
        ("geo-replication copy sync", "at the source"),
        ("geo-replication rep resync", "not promoted"),
        ("geo-replication rep config interval 0", "between"),
    ]);

    assert_eq!(geo(host, "rep verify")["verified"]["objects"], 3);
    let file = fs::File::options().write(true).open(host.path(host.brick("copy0")).join("f")).expect("open the brick's file");
    file.write_all_at(b"C", 0).expect("damage it");
    sh(host, "disk/copy0", "chmod 400 g");
    let verify = || text(&host.output(&words("volume geo-replication rep verify")).stderr);
    assert!(verify().contains("differs from the source"));
    host.ok(&["volume", "heal", "copy", "split-brain", "source-brick", &host.brick_name("copy0")]);
    let said = verify();
    assert!(said.contains("/f: the contents") && said.contains("/g: the attributes differ"), "{said}");

    geo(host, "rep delete");
    geo(host, "copy delete");
    assert_eq!(host.ok(&words("volume snapshot list")), "own\n");
    host.mount("h1", "copy", "mnt2");
    assert_eq!(sh(host, "mnt2", "echo y >> g; cat g"), "x\ny\n");
}
