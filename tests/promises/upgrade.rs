//! Rolling upgrades: the servers of a released cluster are replaced one at a time, while old and new mounts write.

use crate::lab::{HEAL, Host, Lab};
use crate::support::released::unpack;
use crate::support::{BRICKRAFT, command, output, run, text, wait_for};
use crate::writer::{Writer, Written};
use brickraft_fs::level::FormatLevel;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The releases in their order. Each has added one format level.
const RELEASES: [&str; 4] = ["fa8ef5c", "70ebca2", "a127980", "a20f4cc"];
const NEWEST: usize = FormatLevel::NEWEST.number() as usize;

/// A cluster of the `old` program, with the volume `rep`.
fn released_cluster(old: &str) -> Lab {
    let mut lab = Lab::new();
    for host in &mut lab.hosts {
        old.clone_into(&mut host.program);
    }
    lab.start_cluster();
    lab.start_volume();
    lab
}

/// An old and a new mount of one volume on one host, each with a writer.
struct Mounts {
    old: PathBuf,
    new: PathBuf,
    writers: [Writer; 2],
}

impl Mounts {
    /// `host` must still have the old program, and has it afterwards.
    fn start(lab: &mut Lab, host: usize, volume: &str) -> Self {
        let host = &mut lab.hosts[host];
        let old = host.mount("h1,h2", volume, "mnt");
        let old_writer = Writer::start(old.join("old"));
        old_writer.goes_on(20);
        let released = std::mem::replace(&mut host.program, BRICKRAFT.to_owned());
        let new = host.mount("h2,h1", volume, "mnt2");
        host.program = released;
        Self { writers: [old_writer, Writer::start(new.join("new"))], old, new }
    }

    fn go_on(&self) {
        self.writers.iter().for_each(|writer| writer.goes_on(20));
    }

    /// No write failed, and both mounts see all of them.
    fn finish(self) -> [Written; 2] {
        self.writers.map(Writer::finish).map(|written| {
            written.assert_no_error();
            written.assert_kept(&self.old);
            written.assert_kept(&self.new);
            written
        })
    }
}

fn restart(host: &mut Host, program: &str) {
    assert!(host.server().stop(Duration::from_secs(30)), "{} did not stop cleanly", host.name);
    program.clone_into(&mut host.program);
    host.start();
}

/// The error of a command of `program` that must fail.
#[track_caller]
fn refusal(host: &Host, program: &str, words: &[&str]) -> String {
    let answer = output(host.command([program]).args(words));
    assert!(!answer.status.success(), "{words:?}: {answer:?}");
    text(&answer.stderr)
}

#[track_caller]
fn refused_mount(host: &Host, program: &str, volume: &str) -> String {
    let (dir, log) = (host.dir.join("mnt"), host.log_option(volume));
    let printed = refusal(host, program, &["mount", &format!("h1:{volume}"), dir.to_str().expect("plain path"), "-o", &log]);
    // 0.1.0 writes the reason only to its log.
    printed + &fs::read_to_string(host.dir.join(format!("{volume}.log"))).unwrap_or_default()
}

/// Waits until a command succeeds, and prints `wanted`.
#[track_caller]
fn wait_for_output(host: &Host, words: &[&str], wanted: &str) {
    wait_for(wanted, HEAL, || Some(host.output(words)).filter(|answer| answer.status.success() && text(&answer.stdout).contains(wanted)));
}

/// Restarts one server after the other with this build, and calls `recover` after each.
fn upgrade(lab: &mut Lab, recover: impl Fn(&Lab)) {
    for host in [2, 0, 1] {
        restart(&mut lab.hosts[host], BRICKRAFT);
        recover(lab);
    }
}

/// From 0.3.0, up to `volume upgrade` while the volume is in use.
#[test]
#[ignore = "needs the released programs"]
fn a_cluster_is_upgraded_and_then_its_volume() {
    let dir = tempfile::tempdir().expect("make a directory");
    let old = unpack("a127980", dir.path());
    let mut lab = released_cluster(&old);
    let rep = Mounts::start(&mut lab, 2, "rep");
    upgrade(&mut lab, |lab| {
        lab.whole();
        rep.go_on();
        let [h1, h2, h3] = &lab.hosts[..] else { panic!("three hosts") };
        let why = refusal(h3, BRICKRAFT, &["volume", "upgrade", "rep", "force"]);
        assert!(why.contains(if h2.program == old { "server h2 runs an older release" } else { "10.77.0.3" }), "{why}");
        if h1.program == old {
            assert!(h3.ok(&["volume", "create", "mixed", &h1.brick_name("mixed")]).contains("format level 3"));
            h1.ok(&["volume", "start", "mixed"]);
        }
    });
    let (new_mount, written) = (rep.new.clone(), rep.finish());
    let (h3, writer) = (&lab.hosts[2], Writer::start(new_mount.join("during")));
    assert!(h3.ok(&["volume", "info", "mixed"]).contains("Format Level: 3"));
    h3.unmount("mnt");
    wait_for_output(h3, &["volume", "upgrade", "rep"], &format!("raised from 1 to {NEWEST}"));
    assert!(refused_mount(h3, &old, "rep").contains(&format!("format level {NEWEST}")));

    // The volume goes on without the brick of a server that is rolled back.
    restart(&mut lab.hosts[1], &old);
    writer.goes_on(20);
    assert!(!["primary", "in sync"].contains(&&*lab.states()[1]));
    restart(&mut lab.hosts[1], BRICKRAFT);
    for written in written.into_iter().chain([writer.finish()]) {
        written.assert_no_error();
        written.assert_kept(&new_mount);
    }
    lab.bricks_become_equal();
}

/// From 0.4.0, with a snapshot at each step, and back for one server.
#[test]
#[ignore = "needs the released programs"]
fn a_cluster_with_snapshots_is_upgraded() {
    let dir = tempfile::tempdir().expect("make a directory");
    let old = unpack("a20f4cc", dir.path());
    let mut lab = released_cluster(&old);
    let (rep, taken) = (Mounts::start(&mut lab, 2, "rep"), std::cell::Cell::new(0));
    let step = |lab: &Lab| {
        lab.whole();
        rep.go_on();
        let name = format!("s{}", taken.replace(taken.get() + 1));
        fs::write(rep.old.join("step"), &name).and_then(|()| File::open(rep.old.join("step"))?.sync_all()).expect("write");
        wait_for_output(&lab.hosts[1], &["volume", "snapshot", "create", &name, "rep", "no-timestamp"], "success");
    };
    step(&lab);
    upgrade(&mut lab, step);
    for program in [&old, BRICKRAFT] {
        restart(&mut lab.hosts[0], program);
        step(&lab);
        // 0.4.0 could become the leader, and would skip it.
        let added = lab.hosts[1].output(&["volume", "snapshot", "schedule", "add", "year", "rep", "@yearly", "--keep", "1"]);
        assert_eq!(added.status.success(), program == BRICKRAFT, "{added:?}");
    }
    let (new_mount, written, h3) = (rep.new.clone(), rep.finish(), &lab.hosts[2]);
    assert!(h3.ok(&["volume", "info", "rep"]).contains("Format Level: 4"));
    h3.unmount("mnt");
    wait_for_output(h3, &["volume", "upgrade", "rep"], &NEWEST.to_string());
    written.iter().for_each(|written| written.assert_kept(&new_mount));
    for name in (0..taken.get()).map(|number| format!("s{number}")) {
        assert_eq!(wait_for(&name, HEAL, || fs::read_to_string(new_mount.join(".snaps").join(&name).join("step")).ok()), name);
    }
    lab.bricks_become_equal();
}

/// Each release serves the volumes up to its level, and leaves the others alone.
#[test]
#[ignore = "needs the released programs"]
fn a_rollback_is_safe_or_refused() {
    let (dir, mut lab) = (tempfile::tempdir().expect("make a directory"), Lab::of(2));
    lab.hosts.iter_mut().for_each(Host::start);
    let [host, _] = &mut lab.hosts[..] else { panic!("two hosts") };
    // Before 0.3.0, a server needs a probe to learn its address.
    host.ok(&["peer", "probe", "h2"]);
    host.ok(&["peer", "detach", "h2"]);
    let volumes = Vec::from_iter((1..=NEWEST).map(|level| format!("v{level}")));
    let newest = &*volumes[NEWEST - 1];
    for (volume, level) in volumes.iter().zip((1..NEWEST).chain([3])) {
        host.ok(&["volume", "create", volume, &host.brick_name(volume), "--format-level", &level.to_string()]);
        host.ok(&["volume", "start", volume]);
        fs::write(host.mount("h1", volume, "mnt").join("file"), volume).expect("write");
        host.unmount("mnt");
    }
    host.ok(&["volume", "quota", newest, "enable"]);
    host.ok(&["volume", "quota", newest, "limit-objects", "/", "777"]);
    host.ok(&["volume", "upgrade", newest]);
    let released = RELEASES.map(|commit| unpack(commit, dir.path()));
    assert!(refusal(host, &released[2], &["brick", "export", "--to", &host.brick("out"), &host.brick("v4")]).contains("version 4"));
    for (program, level) in (1..=released.len()).rev().map(|level| (&*released[level - 1], level)).chain([(BRICKRAFT, NEWEST)]) {
        restart(host, program);
        let volume = &*volumes[level - 1];
        wait_for_output(host, &["volume", "status", volume], "primary");
        assert_eq!(host.json(&["volume", "list"]), serde_json::json!(volumes[..level]));
        assert_eq!(fs::read_to_string(host.mount("h1", volume, "mnt").join("file")).expect("read"), volume);
        host.unmount("mnt");
    }
    wait_for_output(host, &["volume", "quota", newest, "list-objects"], "777");
    for (program, volume) in released.iter().zip(&volumes[1..]) {
        assert!(refused_mount(host, program, volume).contains("format level"));
    }
}

/// Once striping is turned off, only the bricks show that a volume of 0.3.0 has striped files.
#[test]
#[ignore = "needs the released programs"]
fn striped_files_are_kept_from_the_release_before_striping() {
    let (dir, mut lab) = (tempfile::tempdir().expect("make a directory"), Lab::of(2));
    let [server, client] = &mut lab.hosts[..] else { panic!("two hosts") };
    [server.program, client.program] = ["a127980", "70ebca2"].map(|commit| unpack(commit, dir.path()));
    server.start();
    client.start();
    server.ok(&["peer", "probe", "h2"]);
    server.ok(&["peer", "detach", "h2"]);
    for volume in ["striped", "whole"] {
        let [a, b] = ["a", "b"].map(|brick| server.brick_name(&format!("{volume}-{brick}")));
        server.ok(&["volume", "create", volume, &a, &b]);
        server.ok(&["volume", "start", volume]);
    }
    let data = vec![7; 12 << 20];
    fs::write(server.mount("h1", "striped", "mnt").join("file"), &data).expect("write");
    server.unmount("mnt");
    let [striped, whole] = [("striped", "mnt"), ("whole", "mnt2")].map(|(volume, on)| {
        server.ok(&["volume", "reset", volume]);
        client.mount("h1", volume, on)
    });
    restart(server, BRICKRAFT);
    wait_for_output(server, &["volume", "info", "striped"], "Format Level: 3");
    wait_for("the running mount is refused", HEAL, || File::open(striped.join("file")).err());
    assert!(fs::read(server.mount("h1", "striped", "mnt").join("file")).expect("read") == data);

    File::create(whole.join("file")).and_then(|file| file.sync_all()).expect("a volume without striped files stays usable");
    let enable = ["volume", "set", "whole", "features.shard", "on"];
    assert!(refusal(server, BRICKRAFT, &enable).contains("mounts on 10.77.0.2"));
    client.unmount("mnt2");
    wait_for_output(server, &enable, "success");
    restart(server, &client.program);
    wait_for_output(server, &["volume", "list"], "No volumes");
}

/// From 0.2.0: a secured cluster, with a volume of one group and a volume of two.
#[test]
#[ignore = "needs the released programs"]
fn a_cluster_is_upgraded_one_server_at_a_time() {
    let dir = tempfile::tempdir().expect("make a directory");
    let mut lab = released_cluster(&unpack("70ebca2", dir.path()));
    let [a, b, c, d] = [(0, "wide-a"), (1, "wide-a"), (1, "wide-b"), (2, "wide-b")].map(|(host, name)| lab.hosts[host].brick_name(name));
    lab.hosts[0].ok(&["cluster", "secure"]);
    lab.hosts[0].ok(&["volume", "create", "wide", "replica", "2", &a, &b, &c, &d]);
    lab.hosts[0].ok(&["volume", "start", "wide"]);
    // As the manual does it. h2 is upgraded last, so the old program reads the reports of new servers too.
    let all_is_well = |lab: &Lab| {
        for host in &lab.hosts {
            wait_for(&format!("status on {}", host.name), HEAL, || host.output(&["status"]).status.success().then_some(()));
        }
    };
    all_is_well(&lab);
    let (rep, wide) = (Mounts::start(&mut lab, 2, "rep"), Mounts::start(&mut lab, 0, "wide"));
    // Puts the writers' files into both groups.
    run(command(["setfattr", "-n", "user.brickraft.spread", "-v", "1"]).arg(wide.old.join("old")).arg(wide.old.join("new")));
    upgrade(&mut lab, |lab| {
        all_is_well(lab);
        rep.go_on();
        wide.go_on();
    });
    wide.finish();
    let (old_mount, written) = (rep.old.clone(), rep.finish());
    lab.bricks_become_equal();
    // The released command verifies what it saves, and knows only its own format.
    let (backup, old) = (dir.path().join("store.db"), dir.path().join("brickraft-70ebca2"));
    lab.hosts[0].program = old.to_str().expect("plain path").into();
    lab.hosts[0].ok(&["snapshot", "save", backup.to_str().expect("plain path")]);
    BRICKRAFT.clone_into(&mut lab.hosts[0].program);
    add_group(&lab);
    written.iter().for_each(|written| written.assert_kept(&old_mount));
}

/// From 0.1.0, whose mounts know neither users, nor groups, nor credentials.
#[test]
#[ignore = "needs the released programs"]
fn a_cluster_is_upgraded_from_the_first_release() {
    let dir = tempfile::tempdir().expect("make a directory");
    let old = unpack("fa8ef5c", dir.path());
    let mut lab = released_cluster(&old);
    let rep = Mounts::start(&mut lab, 2, "rep");
    rep.go_on();
    upgrade(&mut lab, |lab| {
        lab.whole();
        rep.go_on();
    });
    let (old_mount, new_mount, written) = (rep.old.clone(), rep.new.clone(), rep.finish());
    lab.bricks_become_equal();
    shut_out(&lab, &old_mount, &new_mount);
    let [h1, _, h3] = &lab.hosts[..] else { panic!("three hosts") };
    h1.ok(&["volume", "reset", "rep", "server.root-squash"]);
    assert!(!try_to_add_group(&lab), "the old mount would not see the new group");
    h3.unmount("mnt");

    h1.ok(&["cluster", "secure"]);
    h1.ok(&["volume", "set", "rep", "client.ssl", "on"]);
    let refused = output(h1.command([&old, "mount", "h1:rep"]).arg(h1.dir.join("mnt")).args(["-o", &h1.log_option("mnt")]));
    assert!(!refused.status.success() && !h1.is_mounted("mnt"), "a mount without a credential was admitted");
    h1.ok(&["volume", "reset", "rep", "client.ssl"]);

    add_group(&lab);
    written.iter().for_each(|written| written.assert_kept(&new_mount));
}

fn try_to_add_group(lab: &Lab) -> bool {
    let more = [lab.hosts[1].brick_name("more"), lab.hosts[2].brick_name("more")];
    lab.hosts[0].output(&["volume", "add-brick", "rep", &more[0], &more[1]]).status.success()
}

/// Gives `rep` another group, and moves its share of the files there.
fn add_group(lab: &Lab) {
    let host = &lab.hosts[0];
    wait_for("add-brick", Duration::from_secs(30), || try_to_add_group(lab).then_some(()));
    host.ok(&["volume", "rebalance", "rep", "start"]);
    let status = || text(&host.output(&["volume", "rebalance", "rep", "status"]).stdout);
    wait_for("all has moved", Duration::from_secs(180), || status().contains("completed").then_some(()));
}

/// Where it matters who asks, a mount that does not say it may do nothing.
fn shut_out(lab: &Lab, old_mount: &Path, new_mount: &Path) {
    lab.hosts[0].ok(&["volume", "set", "rep", "server.root-squash", "on"]);
    wait_for("the old mount is refused", Duration::from_secs(10), || File::create(old_mount.join("old/log")).err());
    assert_eq!(std::fs::read_dir(new_mount).expect("the other one goes on").count(), 2);
}
