//! `volume snapshot restore`, `clone` and `diff`.

mod changes;
mod damage;
mod moved;
mod quotas;
mod refusals;
mod space;
mod unsynced;

use crate::lab::{HEAL, Host, Lab};
use crate::support::{command, run, short_or_soak, text, wait_for};
use changes::{Changer, State, paths};
use serde_json::Value;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

fn sh(dir: &Path, script: &str) {
    run(command(["sh", "-ec", script]).current_dir(dir));
}

fn words(line: &str) -> Vec<&str> {
    ["volume", "snapshot"].into_iter().chain(line.split(' ')).collect()
}

#[track_caller]
fn snapshot(host: &Host, line: &str) -> Value {
    host.json(&words(line))
}

#[track_caller]
fn assert_refused(host: &Host, line: &str, why: &str) {
    let output = host.output(&words(line));
    assert!(!output.status.success() && text(&output.stderr).contains(why), "{line}: {output:?}");
}

/// Creates and mounts a volume of single bricks.
fn volume(host: &Host, name: &str, groups: usize, on: &str) -> PathBuf {
    let bricks = Vec::from_iter((0..groups).map(|n| host.brick_name(&format!("{name}{n}"))));
    host.ok(&Vec::from_iter(["volume", "create", name].into_iter().chain(bricks.iter().map(String::as_str))));
    host.ok(&["volume", "set", name, "features.shard-block-size", "4MB"]);
    host.ok(&["volume", "start", name]);
    host.mount("h1", name, on)
}

fn one_server(groups: usize) -> (Lab, PathBuf) {
    let mut lab = Lab::of(1);
    lab.hosts[0].start();
    let mnt = volume(&lab.hosts[0], "v", groups, "mnt");
    (lab, mnt)
}

/// Alternates random changes with restores of random snapshots, safety snapshots included. Returns all of them.
fn restore_at_random(host: &Host, volume: &str, mnt: &Path) -> Vec<(String, State)> {
    let (mut changer, mut taken) = (Changer::new(), Vec::new());
    sh(mnt, "head -c 6M /dev/urandom > striped");
    for round in 0..short_or_soak(2, 20) {
        changer.change(mnt, 50);
        snapshot(host, &format!("create s{round} {volume} no-timestamp"));
        taken.push((format!("s{round}"), State::of(mnt)));
        changer.change(mnt, 50);
        let (before, (name, state)) = (State::of(mnt), &taken[changer.below(taken.len())]);
        let job = snapshot(host, &format!("restore {name}"));
        state.assert_at(mnt);
        taken.push((job["safety"].as_str().expect("a name").to_owned(), before));
    }
    let (name, state) = taken.last().expect("a snapshot");
    snapshot(host, &format!("restore {name}"));
    state.assert_at(mnt);
    host.ok(&["volume", "check", volume]);
    taken
}

#[test]
fn reserved_files_keep_their_space_and_sparse_ones_their_holes() {
    let (lab, mnt) = one_server(2);
    let host = &lab.hosts[0];
    // The bricks show the space of chunks exactly, unlike the mount.
    let used_mib = || -> u64 {
        let du = run(command(["du", "-smc"]).args(["v0", "v1"].map(|brick| host.path(host.brick(brick)))));
        du.lines().last().and_then(|total| total.split('\t').next()?.parse().ok()).expect("a total")
    };
    let empty = used_mib();
    sh(&mnt, "fallocate -l 3M small; fallocate -l 45M striped; truncate -s 64M sparse");
    sh(&mnt, "for file in *; do echo header | dd of=$file conv=notrunc,fsync status=none; done");
    let state = State::of(&mnt);
    snapshot(host, "create s v no-timestamp");
    sh(&mnt, "truncate -s 0 *; sync *");
    snapshot(host, "restore s");
    state.assert_at(&mnt);
    assert!((47..60).contains(&(used_mib() - empty)), "{} MiB", used_mib() - empty);
    snapshot(host, "clone v/copy s");
    assert!((95..110).contains(&(used_mib() - empty)), "{} MiB", used_mib() - empty);
}

#[test]
fn random_trees_on_three_groups_are_restored_and_cloned() {
    let lab = crate::stripes::start_volume();
    let host = &lab.hosts[1];
    let mnt = host.mount("h1,h2,h3", "rep", "mnt");
    let taken = restore_at_random(host, "rep", &mnt);
    let plain = volume(host, "plain", 1, "mnt2");
    for ((name, state), (volume, mnt)) in taken.iter().zip([("rep", mnt), ("plain", plain)]) {
        snapshot(host, &format!("clone {volume}/copy {name}"));
        state.assert_at(&mnt.join("copy"));
        host.ok(&["volume", "check", volume]);
    }
    snapshot(host, &format!("clone new {}", taken[3].0));
    host.ok(&["volume", "start", "new"]);
    taken[3].1.assert_at(&lab.hosts[0].mount("h1", "new", "mnt"));
    host.ok(&["volume", "check", "new"]);
}

#[test]
fn a_volume_of_one_group_is_restored_while_stopped_and_cloned_to_three() {
    let (lab, mnt) = one_server(1);
    let host = &lab.hosts[0];
    let (taken, wide) = (restore_at_random(host, "v", &mnt), volume(host, "wide", 3, "mnt2"));
    host.unmount("mnt");
    host.ok(&["volume", "set", "v", "server.root-squash", "on"]);
    host.ok(&["volume", "set", "v", "features.read-only", "on"]);
    snapshot(host, "clone wide/copy s1");
    taken[2].1.assert_at(&wide.join("copy"));
    host.ok(&["volume", "check", "wide"]);
    assert_ne!(host.ok(&words("diff s0 s1")), "");
    host.ok(&["volume", "stop", "v"]);
    snapshot(host, "restore s0");
    host.ok(&["volume", "reset", "v", "server.root-squash"]);
    host.ok(&["volume", "start", "v"]);
    taken[0].1.assert_at(&host.mount("h1", "v", "mnt"));
}

#[test]
fn diff_and_restore_follow_what_has_changed() {
    let (lab, mnt) = one_server(3);
    let (host, top) = (&lab.hosts[0], &mnt.join("t"));
    sh(&mnt, "mkdir -p t/a/b t/old t/same");
    sh(top, "head -c 6M /dev/urandom > a/b/moved; cp a/b/moved old/gone; echo 1 > same/file");
    snapshot(host, "create s v/t no-timestamp");
    let state = State::of(top);
    sh(top, r#"mv a/b b; mv a b/a; rm -r old; echo 2 > same/file; touch "$(printf 'x\t\377')" ../outside"#);
    let expected = "M /t/,R /t/a/ /t/b/a/,R /t/a/b/ /t/b/,M /t/b/,M /t/b/a/,- /t/old/,- /t/old/gone,M /t/same/file,+ /t/x\\x09\\xff";
    snapshot(host, "create later v/t no-timestamp");
    for line in ["diff s", "diff s later volume v"] {
        assert_eq!(host.ok(&words(line)).trim_end().replace('\t', " ").replace('\n', ","), expected);
    }
    assert_refused(host, "diff later s", "older snapshot first");
    assert_eq!(snapshot(host, "restore s")["progress"]["bytes"], 2);
    state.assert_at(top);
    assert!(mnt.join("outside").exists());

    sh(top, "rm -r *; for at in 0 3 500 70000; do echo x | dd of=sparse bs=1M seek=$at conv=notrunc status=none; done");
    snapshot(host, "create sparse v/t no-timestamp");
    assert!(snapshot(host, "clone v/copy sparse")["progress"]["bytes"].as_u64().expect("a count") < 1 << 20);
    assert_eq!(mnt.join("copy/sparse").metadata().expect("stat").size(), (70_000 << 20) + 2);

    assert_refused(host, "clone v/t s", "already exists");
    sh(&mnt, "rm -r t");
    assert_refused(host, "restore s", "snapshot clone v/t s");
    snapshot(host, "clone v/t s");
    state.assert_at(top);
    host.ok(&["volume", "check", "v"]);
    snapshot(host, "delete all");
}

#[test]
fn diff_lists_a_striped_file_whose_writer_has_kept_its_mtime() {
    let (lab, mnt) = one_server(2);
    sh(&mnt, "yes | head -c 12M > written; cp written touched; truncate -s 12M filled; touch -d 2020-01-01 *");
    snapshot(&lab.hosts[0], "create s v no-timestamp");
    sh(&mnt, "for f in written filled; do echo x | dd of=$f bs=1M seek=11 conv=notrunc,fsync status=none; done; touch -d 2020-01-01 *");
    assert_eq!(lab.hosts[0].ok(&words("diff s")), "M\t/filled\nM\t/written\n");
}

fn await_job(host: &Host, target: &str, is_reached: impl Fn(&Value) -> bool) {
    wait_for("the job's next state", HEAL, || is_reached(&snapshot(host, &format!("jobs {target}"))[0]).then_some(()));
}

/// The directory on the bricks that contains this name. While it is immutable, an applier stops in the middle of a batch.
fn directory_with(host: &Host, name: &str) -> PathBuf {
    let found = paths(&host.path(host.brick(""))).into_iter().find(|(path, kind)| kind.is_file() && path.ends_with(name));
    found.expect("the file").0.parent().expect("a directory").to_owned()
}

#[test]
fn an_interrupted_restore_freezes_only_its_tenant_and_is_cancelled_or_resumed() {
    let ((mut lab, mnt), mut changer) = (one_server(3), Changer::new());
    let (top, tree) = (&mnt.join("t"), &mnt.join("t/tree"));
    sh(&mnt, "mkdir -p other/dir t/tree t/stuck; touch t/stuck/landmark; head -c 6M /dev/urandom > t/tree/striped");
    for round in 0..short_or_soak(2, 16) {
        let host = &mut lab.hosts[0];
        changer.change(tree, 40);
        sh(top, &format!("touch stuck/old{round}"));
        snapshot(host, &format!("create s{round} v/t no-timestamp"));
        let old = State::of(top);
        changer.change(tree, 40);
        // Each of these stops another pass.
        sh(top, &[format!("rm stuck/old{round}"), format!("touch stuck/new{round}"), "touch stuck".into()][(round + round / 3) % 3]);
        let (new, stuck) = (State::of(top), directory_with(host, "landmark"));
        sh(top, "sync stuck stuck/*");
        run(command(["chattr", "+i"]).arg(&stuck));
        snapshot(host, &format!("restore s{round} --no-wait"));
        await_job(host, "v/t", |job| job["error"].as_str().is_some_and(|error| error.contains("not permitted")));
        assert_eq!(
            fs::File::create(top.join("stuck/landmark")).and_then(|file| file.sync_all()).map_err(|e| e.kind()),
            Err(ErrorKind::ResourceBusy)
        );
        sh(&mnt, &format!("ls -l; mkdir other/{round}; echo > other/file; sync other/file"));
        assert_refused(host, "create whole v", "the restore of v/t is running");
        assert_refused(host, &format!("delete s{round}"), "in use by the restore of v/t");
        if round % 3 == 1 {
            host.kill();
            run(command(["chattr", "-i"]).arg(&stuck));
            host.start();
            await_job(host, "v/t", |job| job["state"] == "done");
            old.assert_at(top);
        } else {
            std::thread::scope(|scope| {
                scope.spawn(|| snapshot(host, "cancel v/t"));
                await_job(host, "v/t", |job| job["state"] != "running");
                run(command(["chattr", "-i"]).arg(&stuck));
            });
            new.assert_at(top);
        }
    }
    let host = &lab.hosts[0];
    sh(&mnt, "touch other/dir/parent; sync other/dir/parent other/dir");
    let (parent, copy) = (directory_with(host, "parent"), mnt.join("other/dir/copy"));
    run(command(["chattr", "+i"]).arg(&parent));
    for is_cancelled in [true, false] {
        snapshot(host, "clone v/other/dir/copy s0 --no-wait");
        await_job(host, "v/other/dir/copy", |job| job["error"].as_str().is_some_and(|error| error.contains("\"copy\"")));
        snapshot(host, if is_cancelled { "cancel v/other/dir/copy" } else { "create midway v no-timestamp" });
        assert!(!copy.exists());
    }
    run(command(["chattr", "-i"]).arg(&parent));
    await_job(host, "v/other/dir/copy", |job| job["state"] == "done");
    let (cloned, restore) = (State::of(&copy), snapshot(host, "restore midway"));
    wait_for("the name has expired", HEAL, || (!copy.exists()).then_some(()));
    host.ok(&["volume", "check", "v"]);
    snapshot(host, &format!("restore {}", restore["safety"].as_str().expect("a name")));
    cloned.assert_at(&copy);
}

#[test]
fn what_a_disconnected_mount_has_deferred_does_not_change_a_restored_tree() {
    let lab = Lab::with_volume();
    let (host, mnt) = (&lab.hosts[0], &lab.hosts[2].mount_with("h1,h2", "rep", "mnt", "op-timeout=4"));
    sh(mnt, "echo 1 > removed; echo 2 > renamed; sync removed renamed .");
    snapshot(host, "create s rep no-timestamp");
    let state = State::of(mnt);
    // Changes are deferred only if the lease is still valid after the disconnection.
    wait_for("changes are deferred", HEAL, || {
        // After a failed attempt the mount must reconnect first.
        fs::File::open(mnt).and_then(|dir| dir.sync_all()).ok()?;
        // The mount must know all names. Unless the directory has changed, the kernel answers the listing from its own cache.
        sh(mnt, "touch removed renamed; sleep 1; for f in removed renamed; do mv $f tmp; mv tmp $f; done; sync .; ls -l");
        lab.pull_cable(2);
        let changed = fs::remove_file(mnt.join("removed")).and_then(|()| fs::rename(mnt.join("renamed"), mnt.join("new")));
        changed.inspect_err(|_| lab.connect(2)).ok()
    });
    fs::File::open(mnt).and_then(|dir| dir.sync_all()).expect_err("the mount is cut off");
    snapshot(host, "restore s");
    lab.connect(2);
    wait_for("the mount has caught up", HEAL, || fs::File::open(mnt).and_then(|dir| dir.sync_all()).ok());
    wait_for("the mount reports its loss", HEAL, || {
        fs::read_to_string(lab.hosts[2].dir.join("mnt.log")).ok().filter(|log| log.contains("Stale file"))
    });
    state.assert_at(&host.mount("h1", "rep", "mnt"));
}
