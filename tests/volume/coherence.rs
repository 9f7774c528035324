//! Several mounts at once, each with its caches and leases: what a call has returned on one, the next call on any other must see. Servers
//! are killed and cut off meanwhile.
//!
//! `BRICKRAFT_COHERENCE_SECONDS=600` makes it last for longer.

mod names;

use crate::lab::Lab;
use crate::support::short_or_soak;
use names::Names;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::fs;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const WORKERS: u64 = 4;

fn work(mounts: usize) {
    let seconds = std::env::var("BRICKRAFT_COHERENCE_SECONDS").ok().and_then(|s| s.parse().ok()).unwrap_or(short_or_soak(10, 20));
    let mut lab = Lab::with_volume();
    let paths: Vec<PathBuf> = (0..mounts)
        .map(|n| {
            let name = format!("mnt{}", n + 3);
            fs::create_dir(lab.hosts[2].dir.join(&name)).expect("make a place for the mount");
            lab.hosts[2].mount("h1,h2", "rep", &name)
        })
        .collect();
    let names = Names::create(&paths[0]);
    let (over, steps) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let work = |seed| {
            let (names, paths, over, steps) = (&names, &paths, &over, &steps);
            scope.spawn(move || {
                let mut rng = SmallRng::seed_from_u64(seed);
                while !over.load(Ordering::Relaxed) {
                    names.step(&mut rng, paths);
                    steps.fetch_add(1, Ordering::Relaxed);
                }
            })
        };
        let workers: Vec<_> = (0..WORKERS).map(work).collect();
        let until = Instant::now() + Duration::from_secs(seconds);
        let is_time = || Instant::now() < until && !workers.iter().any(std::thread::ScopedJoinHandle::is_finished);
        for turn in 0.. {
            for _ in 0..short_or_soak(7, 25) {
                std::thread::sleep(Duration::from_millis(if is_time() { 200 } else { 0 }));
            }
            if !is_time() {
                break;
            }
            let victim = if turn % 4 < 2 { lab.primary() } else { 1 - lab.primary() };
            if turn % 2 == 0 {
                lab.hosts[victim].kill();
                std::thread::sleep(Duration::from_secs(3));
                lab.hosts[victim].start();
            } else {
                lab.pull_cable(victim);
                std::thread::sleep(Duration::from_secs(4));
                lab.connect(victim);
            }
            lab.whole();
        }
        over.store(true, Ordering::Relaxed);
    });
    eprintln!("{mounts} mounts: {} steps in {seconds} s", steps.into_inner());
    lab.bricks_become_equal();
}

#[test]
fn two_mounts_see_each_others_changes_at_once() {
    work(2);
}

#[test]
fn eight_mounts_see_each_others_changes_at_once() {
    work(8);
}

/// The kernel takes a long listing in several requests, of which only the first reaches the volume.
#[test]
fn the_end_of_a_long_listing_is_cached_no_longer_than_its_start() {
    let lab = Lab::with_volume();
    let [writer, reader] = [1, 2].map(|host| lab.hosts[host].mount("h1,h2", "rep", "mnt"));
    (0..500).for_each(|n| fs::write(writer.join(n.to_string()), "").expect("create"));
    for len in 1..=3 {
        let last = fs::read_dir(&reader).expect("list").last().expect("a name").expect("an entry").file_name();
        fs::write(writer.join(&last), vec![0; len]).expect("write");
        assert_eq!(fs::metadata(reader.join(&last)).expect("stat").len(), len as u64);
    }
}
