//! Servers and bricks that are replaced, added and removed while their volume is written to.

use crate::hung_disk::Frozen;
use crate::lab::{HEAL, Host, Lab};
use crate::support::{BRICKRAFT, command, run, text, wait_for};
use crate::writer::{Writer, write_durably};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

/// Waits until `wanted` are the bricks of `rep`, all in sync.
#[track_caller]
pub fn whole(host: &Host, wanted: &[&str]) {
    let wanted: BTreeSet<&str> = wanted.iter().copied().collect();
    host.wait_for_bricks("rep", |found| wanted == found.iter().filter_map(|brick| brick["name"].as_str()).collect());
}

/// The members of the store, by id; all of them vote and answer.
fn members(host: &Host) -> BTreeSet<String> {
    let pool = host.json(&["pool", "list"]);
    let all = pool.as_array().expect("a list");
    assert!(all.iter().all(|m| m["voter"] == true && m["connected"] == true), "{pool}");
    all.iter().map(|m| m["node"]["id"].as_str().expect("an id").to_owned()).collect()
}

#[track_caller]
pub fn refused(host: &Host, words: &[&str], why: &str) {
    let answer = host.output(words);
    assert!(!answer.status.success() && text(&answer.stderr).contains(why), "{words:?}: {}{}", text(&answer.stdout), text(&answer.stderr));
}

/// Gives `heir` a disk where `lost` had its own.
fn same_disk(heir: &Host, lost: &Host) {
    run(heir.command(["mount", "--bind"]).args([heir.dir.join("disk"), lost.dir.join("disk")]));
}

/// Each machine is lost with its disk, and another one takes its place. One mount is written through all the time, one stands still.
#[test]
fn a_volume_outlives_all_servers_that_it_was_made_on() {
    let mut lab = Lab::of(7);
    lab.start_cluster();
    lab.start_volume();
    let first = members(&lab.hosts[0]);
    let mnt = lab.hosts[6].mount("h1,h2,h3", "rep", "mnt");
    let still = lab.hosts[6].mount("h1", "rep", "mnt2");
    let writer = Writer::start(mnt.join("written"));
    let mut names = [lab.hosts[0].brick_name("brick"), lab.hosts[1].brick_name("brick")];
    for lost in 0..3 {
        writer.goes_on(20);
        let heir = lost + 3;
        whole(&lab.hosts[lost + 1], &[&names[0], &names[1]]);
        lab.hosts[lost].lose();
        same_disk(&lab.hosts[heir], &lab.hosts[lost]);
        lab.hosts[heir].start();
        let asked = &lab.hosts[lost + 1];
        asked.ok(&["peer", "replace", &format!("h{}", lost + 1), &format!("h{}", heir + 1)]);
        if let Some(name) = names.get_mut(lost) {
            *name = format!("h{}:{}", heir + 1, lab.hosts[lost].brick("brick"));
        }
        whole(asked, &[&names[0], &names[1]]);
        if lost == 0 {
            // An unused mount asks for the list of servers every 5 s. A fast machine replaces all three in less time.
            std::thread::sleep(std::time::Duration::from_secs(6));
        }
    }
    writer.goes_on(20);
    let written = writer.finish();
    written.assert_no_error();
    written.assert_kept(&still);
    let last = members(&lab.hosts[3]);
    assert!(last.len() == 3 && last.is_disjoint(&first), "members were {first:?} and are {last:?}");
    for (lost, heir) in [(0, 3), (1, 4)] {
        written.assert_kept(&lab.hosts[heir].path(lab.hosts[lost].brick("brick")));
    }
}

/// The first server, which founded the cluster, is lost; an empty machine gets its address.
#[test]
fn an_empty_server_at_a_lost_ones_address_takes_its_place() {
    let mut lab = Lab::with_volume();
    let first = members(&lab.hosts[0]);
    let mnt = lab.hosts[2].mount("h1,h2", "rep", "mnt");
    let writer = Writer::start(mnt.join("written"));
    writer.goes_on(20);
    lab.whole();
    lab.hosts[0].lose();
    writer.goes_on(20);
    lab.hosts[0].new_disk();
    lab.hosts[0].start();
    lab.hosts[1].ok(&["peer", "probe", "h1"]);
    whole(&lab.hosts[2], &[&lab.hosts[0].brick_name("brick"), &lab.hosts[1].brick_name("brick")]);
    let last = members(&lab.hosts[2]);
    assert!(last.len() == 3 && last.intersection(&first).count() == 2, "members were {first:?} and are {last:?}");
    assert_eq!(lab.hosts[2].ok(&["peer", "status"]).matches("Hostname: ").count(), 2, "each server once");
    let written = writer.finish();
    written.assert_no_error();
    written.assert_kept(&lab.brick_dir(0));
}

/// The server that carries a replacement out dies in the midst of it, and comes back. The same command, given to another one, ends it.
#[test]
fn a_replacement_that_was_cut_off_is_taken_up_by_another_server() {
    let mut lab = Lab::of(4);
    lab.start_cluster();
    lab.start_volume();
    let mnt = lab.hosts[2].mount("h2,h3", "rep", "mnt");
    let writer = Writer::start(mnt.join("written"));
    writer.goes_on(20);
    lab.whole();
    lab.hosts[0].lose();
    same_disk(&lab.hosts[3], &lab.hosts[0]);
    lab.hosts[3].start();
    // The command cannot finish before it is cut off.
    let frozen = Frozen::new(&lab.hosts[3]);
    let words = ["peer", "replace", "h1", "h4"];
    let mut cut_off = lab.hosts[1].command([&*lab.hosts[1].program]).args(words).stderr(Stdio::null()).spawn().expect("ask h2");
    wait_for("h4 is on its way in", HEAL, || {
        let pool: Value = serde_json::from_slice(&lab.hosts[2].output(&["pool", "list", "--json"]).stdout).ok()?;
        pool.as_array()?.iter().any(|m| m["node"]["host"] == "h4").then_some(())
    });
    lab.hosts[1].kill();
    drop(frozen);
    assert!(!cut_off.wait().expect("the command ends").success(), "it was done before it could be cut off");
    lab.hosts[1].start();
    wait_for("the replacement ends", HEAL, || lab.hosts[2].output(&words).status.success().then_some(()));
    let moved = format!("h4:{}", lab.hosts[0].brick("brick"));
    whole(&lab.hosts[2], &[&moved, &lab.hosts[1].brick_name("brick")]);
    assert_eq!(members(&lab.hosts[2]).len(), 3);
    assert_eq!(lab.hosts[2].ok(&["peer", "status"]).matches("Hostname: ").count(), 2, "each server once");
    let written = writer.finish();
    // h2 had the only brick in sync.
    written.assert_no_error_but_one_append(&mnt);
    written.assert_kept(&mnt);
}

/// Bricks come and go by name; what a former one left is taken back, and not copied again.
#[test]
fn bricks_are_replaced_added_and_removed_under_load() {
    let lab = Lab::with_volume();
    let h3 = &lab.hosts[2];
    let [a, b, c] = [0, 1, 2].map(|n: usize| lab.hosts[n].brick_name("brick"));
    let mnt = h3.mount("h3", "rep", "mnt");
    write_durably(&mnt.join("kept"), &vec![7; 1 << 20]).expect("write");
    let writer = Writer::start(mnt.join("written"));
    let replace = |old: &str, new: &str| h3.ok(&["volume", "replace-brick", "rep", old, new, "commit", "force"]);

    refused(h3, &["volume", "replace-brick", "rep", &a, &c], "commit force");
    refused(h3, &["volume", "replace-brick", "rep", &a, &b, "commit", "force"], "already part of a volume");
    refused(h3, &["volume", "replace-brick", "rep", &a, "h9:/disk/b", "commit", "force"], "h9");
    refused(h3, &["volume", "replace-brick", "rep", "h1:/nosuch", &c, "commit", "force"], &a);
    let others = h3.path(h3.brick("others"));
    fs::create_dir(&others).and_then(|()| fs::write(others.join("letter"), "dear")).expect("somebody's files");
    refused(h3, &["volume", "replace-brick", "rep", &a, &h3.brick_name("others"), "commit", "force"], "not empty");
    assert_eq!(fs::read(others.join("letter")).expect("it is theirs"), b"dear");

    let inode = || fs::metadata(lab.brick_dir(0).join("kept")).expect("the file on h1").ino();
    let before = inode();
    replace(&a, &c);
    whole(h3, &[&c, &b]);
    writer.goes_on(20);
    replace(&b, &a);
    whole(h3, &[&c, &a]);
    assert_eq!(inode(), before, "the file was there, and was copied all the same");

    h3.ok(&["volume", "add-brick", "rep", "replica", "3", &b]);
    whole(h3, &[&a, &b, &c]);
    refused(h3, &["volume", "remove-brick", "rep", "replica", "1", &a, "force"], "replica 2");
    h3.ok(&["volume", "remove-brick", "rep", "replica", "1", &a, &c, "force"]);
    whole(h3, &[&b]);
    refused(h3, &["volume", "replace-brick", "rep", &b, &a, "commit", "force"], "the last good copy");
    h3.ok(&["volume", "add-brick", "rep", "replica", "2", &a]);
    whole(h3, &[&a, &b]);

    h3.ok(&["volume", "reset-brick", "rep", &a, "start"]);
    writer.goes_on(20);
    let disk = lab.hosts[0].dir.join("disk");
    wait_for("the disk is free", HEAL, || lab.hosts[0].command(["umount"]).arg(&disk).status().expect("umount").success().then_some(()));
    refused(h3, &["volume", "reset-brick", "rep", &a, "commit", "force"], "disk is missing");
    lab.hosts[0].new_disk();
    h3.ok(&["volume", "reset-brick", "rep", &a, "commit", "force"]);
    whole(h3, &[&a, &b]);
    let written = writer.finish();
    written.assert_no_error();
    written.assert_kept(&mnt);
    written.assert_kept(&lab.brick_dir(0));
    written.assert_kept(&lab.brick_dir(1));
}

#[test]
fn a_server_joins_after_its_program_was_replaced() {
    let mut lab = Lab::of(2);
    let program = lab.hosts[1].dir.join("brickraft").display().to_string();
    let install = || run(&mut command(["install", BRICKRAFT, &program]));
    install();
    lab.hosts[1].program.clone_from(&program);
    lab.hosts.iter_mut().for_each(Host::start);
    install();
    lab.hosts[0].ok(&["peer", "probe", "h2"]);
    assert_eq!(members(&lab.hosts[0]).len(), 2);
}
