//! Several mounts at once, each with its caches and leases: what a call has returned on one, the next call on any other must see. Servers
//! are killed and cut off meanwhile.
//!
//! `BRICKRAFT_COHERENCE_SECONDS=600` makes it last for longer.

use crate::lab::Lab;
use crate::support::short_or_soak;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use std::fs;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const DIRS: usize = 5;
const NAMES: usize = 5;
const WORKERS: u64 = 4;

/// What is there by each name, all in all. Who has one locked is the only one who works there.
struct Names(Vec<Mutex<Option<Vec<u8>>>>);

fn place(number: usize) -> String {
    format!("d{}/f{}", number / NAMES, number % NAMES)
}

fn content(rng: &mut SmallRng) -> Vec<u8> {
    let len = if rng.random_bool(0.1) { rng.random_range(0..200_000) } else { rng.random_range(0..5000) };
    let first = rng.random_range(0..=u8::MAX);
    (0..len).map(|n: u32| (n % 251) as u8 ^ first).collect()
}

impl Names {
    fn step(&self, rng: &mut SmallRng, mounts: &[PathBuf]) {
        let number = rng.random_range(0..self.0.len());
        let (at, other) = (rng.random_range(0..mounts.len()), rng.random_range(0..mounts.len()));
        let path = mounts[at].join(place(number));
        let told = format!("mount {at}, {}", place(number));
        if rng.random_bool(0.05) {
            return self.rename(rng, number, &mounts[at]);
        }
        let mut is = self.0[number].lock().expect("no stale answer before");
        match rng.random_range(0..16) {
            0..4 => {
                let new = content(rng);
                fs::write(&path, &new).unwrap_or_else(|e| panic!("{told}: write: {e}"));
                *is = Some(new);
            }
            4 => match (&mut *is, fs::OpenOptions::new().append(true).open(&path)) {
                (Some(is), Ok(mut file)) => {
                    let more = content(rng);
                    file.write_all(&more).unwrap_or_else(|e| panic!("{told}: append: {e}"));
                    is.extend(more);
                }
                (None, Err(e)) if e.kind() == ErrorKind::NotFound => {}
                (is, opened) => panic!("{told}: {:?} bytes are there, and it opens: {opened:?}", is.as_ref().map(Vec::len)),
            },
            5 => match (is.take(), fs::remove_file(&path)) {
                (Some(_), Ok(())) => {}
                (None, Err(e)) if e.kind() == ErrorKind::NotFound => {}
                (was, removed) => panic!("{told}: {:?} bytes were there: {removed:?}", was.map(|was| was.len())),
            },
            // Through a file that is open elsewhere.
            6 => {
                let Some(is) = &mut *is else { return };
                let mut open = fs::File::open(mounts[other].join(place(number))).unwrap_or_else(|e| panic!("{told}, open at {other}: {e}"));
                let mut now = Vec::new();
                open.read_to_end(&mut now).expect("read");
                assert!(now == *is, "{told}: {other} reads {} bytes, not {}", now.len(), is.len());
                let first = rng.random_range(0..=u8::MAX);
                if let Some(byte) = is.first_mut() {
                    *byte = first;
                    let mut file = fs::OpenOptions::new().write(true).open(&path).unwrap_or_else(|e| panic!("{told}: open: {e}"));
                    file.write_all(&[first]).expect("write the first byte");
                    drop(file);
                    now.clear();
                    open.seek(SeekFrom::Start(0)).expect("seek");
                    open.read_to_end(&mut now).expect("read again");
                    assert!(now == *is, "{told}: {other}, where it is open, does not see the first byte: {:?}, not {first}", now.first());
                }
            }
            7 => {
                let dir = path.parent().expect("in a directory");
                let listed = fs::read_dir(dir).expect("list").any(|entry| entry.expect("an entry").path() == path);
                assert_eq!(listed, is.is_some(), "{told}: listed");
            }
            8..12 => {
                let len = fs::metadata(&path).map(|attr| attr.len() as usize).ok();
                assert_eq!(len, is.as_ref().map(Vec::len), "{told}: length");
            }
            _ => {
                let read = fs::read(&path).ok();
                let lens = [&read, &*is].map(|bytes| bytes.as_ref().map(Vec::len));
                assert!(read == *is, "{told}: other content; {:?} bytes, not {:?}", lens[0], lens[1]);
            }
        }
    }

    fn rename(&self, rng: &mut SmallRng, number: usize, mount: &Path) {
        let to = rng.random_range(0..self.0.len());
        if to == number {
            return;
        }
        let (mut first, mut second) = (self.0[number.min(to)].lock().expect("right"), self.0[number.max(to)].lock().expect("right"));
        let (from, into) = if number < to { (&mut *first, &mut *second) } else { (&mut *second, &mut *first) };
        match (from.take(), fs::rename(mount.join(place(number)), mount.join(place(to)))) {
            (Some(was), Ok(())) => *into = Some(was),
            (None, Err(e)) if e.kind() == ErrorKind::NotFound => {}
            (was, renamed) => panic!("{} to {}: {:?} bytes were there: {renamed:?}", place(number), place(to), was.map(|w| w.len())),
        }
    }
}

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
    (0..DIRS).for_each(|n| fs::create_dir(paths[0].join(format!("d{n}"))).expect("make a directory"));
    let names = Names((0..DIRS * NAMES).map(|_| Mutex::default()).collect());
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
