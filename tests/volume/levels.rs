//! Format levels with this build alone. `tests/promises/upgrade.rs` tries the released programs.

use crate::lab::{HEAL, Host, Lab};
use crate::support::{run, text, wait_for};
use brickraft_fs::level::FormatLevel;
use brickraft_fs::store::{DirStore, PlainBrick};
use std::fs;

const NEWEST: u32 = FormatLevel::NEWEST.number();

/// One server with the started volume `v` of `level`, in the brick `a`.
fn lab_at(level: u32) -> Lab {
    let mut lab = Lab::of(1);
    let host = &mut lab.hosts[0];
    host.start();
    ok(host, &format!("volume create v {} --format-level {level}", host.brick_name("a")));
    ok(host, "volume start v");
    lab
}

#[track_caller]
fn ok(host: &Host, line: &str) -> String {
    host.ok(&line.split(' ').collect::<Vec<_>>())
}

#[track_caller]
fn refused(host: &Host, line: &str, reason: &str) {
    let answer = host.output(&line.split(' ').collect::<Vec<_>>());
    assert!(!answer.status.success() && text(&answer.stderr).contains(reason), "{line}: {answer:?}");
}

fn has_level(host: &Host, volume: &str, level: u32) -> bool {
    text(&host.output(&["volume", "info", volume]).stdout).contains(&format!("\nFormat Level: {level}\n"))
}

fn identity_version(host: &Host, brick: &str) -> u32 {
    fs::read(host.path(host.brick(brick)).join(".brickraft/brick")).expect("the identity")[8].into()
}

#[track_caller]
fn wait_for_newest(host: &Host, brick: &str) {
    wait_for("the level", HEAL, || (has_level(host, "v", NEWEST) && identity_version(host, brick) == NEWEST).then_some(()));
}

#[test]
fn features_need_their_level() {
    let lab = lab_at(1);
    let host = &lab.hosts[0];
    let [b, c, d] = ["b", "c", "d"].map(|name| host.brick_name(name));
    refused(host, &format!("volume create w {b} {c} --format-level 1"), "need format level 2");
    refused(host, &format!("volume create w {b} --format-level 99"), "needs a newer release");
    refused(host, &format!("volume add-brick v {b}"), "needs format level 2");
    ok(host, "volume upgrade v --format-level 2");
    ok(host, &format!("volume add-brick v {b}"));
    let features = ["volume quota v enable", "volume set v features.shard on", "volume set v auth.allow /a(10.77.0.1)"];
    ok(host, "volume upgrade v --dry-run");
    features.iter().for_each(|line| refused(host, line, "needs format level 3"));
    ok(host, "volume upgrade v --format-level 3");
    features.iter().for_each(|line| drop(ok(host, line)));
    refused(host, "volume upgrade v --format-level 2", "cannot be lowered");
    refused(host, "volume set v format-level 2", "does not exist");
    assert_eq!(identity_version(host, "a"), 1, "0.3.0 accepts no other");

    for (volume, brick, flag, level) in [("c", c, "", NEWEST), ("d", d, " --format-level 2", 2)] {
        fs::create_dir_all(host.path(host.brick(volume)).join("existing")).expect("make a tree");
        ok(host, &format!("volume create {volume} {brick} adopt{flag}"));
        assert!(has_level(host, volume, level));
    }
}

#[test]
fn the_level_survives_changes_of_bricks_and_of_the_store() {
    let mut lab = lab_at(3);
    let host = &mut lab.hosts[0];
    let (data, backup) = (host.data.clone(), host.data.with_extension("backup"));
    ok(host, "volume stop v");
    host.kill();
    run(host.command(["cp", "-a"]).arg(&data).arg(&backup));
    host.start();
    let identity = host.path(host.brick("a/.brickraft/brick"));
    let before = fs::read(&identity).expect("the identity");
    ok(host, "volume upgrade v");
    assert_eq!(identity_version(host, "a"), NEWEST);

    // A crash between the commit of the record and the brick's write.
    host.kill();
    fs::write(&identity, before).expect("undo the write");
    host.start();
    wait_for_newest(host, "a");

    host.kill();
    fs::remove_dir_all(&data).expect("lose the store");
    fs::rename(&backup, &data).expect("restore the store");
    host.start();
    wait_for_newest(host, "a");

    // The stopped brick's label still has level 3.
    host.kill();
    fs::remove_dir_all(&data).expect("lose the store");
    host.start();
    let [a, b, c] = ["a", "b", "c"].map(|name| host.brick_name(name));
    ok(host, &format!("volume recover v {a}"));
    wait_for_newest(host, "a");

    ok(host, "volume reset v");
    assert!(has_level(host, "v", NEWEST) && !ok(host, "volume info v").contains("Options"));
    ok(host, &format!("volume add-brick v replica 2 {b} force"));
    wait_for_newest(host, "b");
    ok(host, &format!("volume replace-brick v {b} {c} commit force"));
    wait_for_newest(host, "c");
    assert_eq!(identity_version(host, "a"), NEWEST, "new epochs rewrite the identity");
}

#[test]
fn a_brick_of_a_later_release_is_refused_and_left_alone() {
    let mut lab = lab_at(NEWEST);
    let host = &mut lab.hosts[0];
    host.kill();
    let brick = host.path(host.brick("a"));
    let meta = *PlainBrick::look(&brick).expect("a brick").meta();
    DirStore::raise_format_level(&brick, meta, FormatLevel::new(NEWEST + 1)).expect("write the identity");
    host.start();
    let reason = "needs a newer release";
    wait_for("status", HEAL, || text(&host.output(&["status"]).stdout).contains(reason).then_some(()));
    refused(host, "volume recover v force", reason);
    refused(host, &format!("brick export --to {} {}", host.brick("out"), host.brick("a")), reason);
    assert_eq!(identity_version(host, "a"), NEWEST + 1);
}
