//! Released mounts beside new ones on one volume.

use crate::lab::{Host, Lab};
use crate::names::Names;
use crate::support::released::unpack;
use crate::support::{BRICKRAFT, run, short_or_soak};
use crate::writer::Writer;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// Starts a server and the volume `v`, and mounts that with each of the `programs`, on `m0`, `m1` and so on.
fn start<const N: usize>(host: &mut Host, options: &[&str], programs: [&str; N]) -> [PathBuf; N] {
    host.start();
    host.ok(&[&["volume", "create", "v", &host.brick_name("v")], options].concat());
    host.ok(&["volume", "start", "v"]);
    std::array::from_fn(|number| {
        let on = format!("m{number}");
        std::fs::create_dir(host.dir.join(&on)).expect("make a place for the mount");
        programs[number].clone_into(&mut host.program);
        host.mount("h1", "v", &on)
    })
}

fn assert_coherent(mounts: &[PathBuf]) {
    let names = &Names::create(&mounts[0]);
    // Longer than a new volume refuses leases.
    let until = Instant::now() + Duration::from_secs(short_or_soak(6, 60));
    let work = |seed| {
        let mut rng = SmallRng::seed_from_u64(seed);
        // A released mount asks for leases only where it works alone for a while.
        for favourite in mounts.chunks(1).cycle().take_while(|_| Instant::now() < until) {
            (0..60).for_each(|step| names.step(&mut rng, if step < 30 { favourite } else { mounts }));
        }
    };
    std::thread::scope(|scope| (0..2).for_each(|seed| drop(scope.spawn(move || work(seed)))));
}

#[test]
#[ignore = "needs the released programs"]
fn released_and_new_mounts_see_each_others_changes() {
    let (dir, mut lab) = (tempfile::tempdir().expect("make a directory"), Lab::of(1));
    let [second, third, fourth] = ["70ebca2", "a127980", "a20f4cc"].map(|commit| unpack(commit, dir.path()));
    assert_coherent(&start(&mut lab.hosts[0], &["--format-level", "2"], [BRICKRAFT, &second, BRICKRAFT, &third, &fourth]));
}

#[test]
#[ignore = "needs the released programs"]
fn on_a_released_server_mounts_see_each_others_changes() {
    ["a127980", "a20f4cc"].into_iter().for_each(share_a_released_server);
}

fn share_a_released_server(commit: &str) {
    let (dir, mut lab) = (tempfile::tempdir().expect("make a directory"), Lab::of(1));
    let old = unpack(commit, dir.path());
    old.clone_into(&mut lab.hosts[0].program);
    assert_coherent(&start(&mut lab.hosts[0], &[], [BRICKRAFT, &old, BRICKRAFT]));
}

/// The script holds open files, locks, a mapping and a listing across the first remount.
#[test]
#[ignore = "needs the released programs"]
fn a_remount_takes_over_a_released_mount() {
    take_over("a127980", "3");
    take_over("a20f4cc", "4");
}

fn take_over(commit: &str, level: &str) {
    let (dir, mut lab) = (tempfile::tempdir().expect("make a directory"), Lab::of(1));
    let host = &mut lab.hosts[0];
    let mounts = start(host, &["--format-level", level], [&unpack(commit, dir.path()), BRICKRAFT]);
    let writer = Writer::start(mounts[0].join("written"));
    writer.goes_on(20);
    let mut script = host.command(["python3", concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fuse/remount.py"), BRICKRAFT]);
    run(script.args(["m0", "m1"].map(|on| host.dir.join(on))).args(["0", "remount"]));
    writer.goes_on(20);
    let written = writer.finish();
    written.assert_no_error();
    mounts.iter().for_each(|mount| written.assert_kept(mount));
}

#[test]
#[ignore = "needs the released programs"]
fn a_release_that_is_too_old_for_the_volume_does_not_take_over() {
    let (dir, mut lab) = (tempfile::tempdir().expect("make a directory"), Lab::of(1));
    let host = &mut lab.hosts[0];
    let [mount] = start(host, &[], [BRICKRAFT]);
    let refused = host.command([&unpack("a20f4cc", dir.path()), "remount"]).arg(&mount).output().expect("run it");
    assert!(String::from_utf8_lossy(&refused.stderr).contains("too old for format level"), "{refused:?}");
    std::fs::write(mount.join("file"), "text").expect("the mount goes on");
}
