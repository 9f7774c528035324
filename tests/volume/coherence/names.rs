//! A model of a few files that several threads change and read through several mounts.

use rand::RngExt;
use rand::rngs::SmallRng;
use std::fs;
use std::io::{ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

const DIRS: usize = 5;
const NAMES: usize = 5;

/// What is there by each name, all in all. Who has one locked is the only one who works there.
pub struct Names(Vec<Mutex<Option<Vec<u8>>>>);

fn place(number: usize) -> String {
    format!("d{}/f{}", number / NAMES, number % NAMES)
}

fn content(rng: &mut SmallRng) -> Vec<u8> {
    let len = if rng.random_bool(0.1) { rng.random_range(0..200_000) } else { rng.random_range(0..5000) };
    let first = rng.random_range(0..=u8::MAX);
    (0..len).map(|n: u32| (n % 251) as u8 ^ first).collect()
}

impl Names {
    /// Makes the directories.
    pub fn create(mount: &Path) -> Self {
        (0..DIRS).for_each(|n| fs::create_dir(mount.join(format!("d{n}"))).expect("make a directory"));
        Self((0..DIRS * NAMES).map(|_| Mutex::default()).collect())
    }

    /// Changes or checks one name through one of the mounts.
    pub fn step(&self, rng: &mut SmallRng, mounts: &[PathBuf]) {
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
