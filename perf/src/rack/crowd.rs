//! The `crowd` scene: each mount is one rank of a parallel job, with the access patterns of the IO500.
//!
//! All ranks start a phase together. A phase that changes something ends with an fsync. What one rank has written, others read,
//! verify and delete, so that no mount is served from its own cache.

use super::apps::Selection;
use super::hosts::Rack;
use super::usage;
use super::work::record;
use crate::fs::volume::pattern;
use anyhow::{Context, Result, ensure};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::time::{Duration, Instant};

const MIB: usize = 1 << 20;
/// The unaligned sizes of ior-hard and mdtest-hard.
const RECORD_BYTES: usize = 47_008;
const SMALL_FILE_BYTES: usize = 3901;
/// What all ranks together write in a phase.
const PHASE_BYTES_MAX: usize = 768 * MIB;
/// Of each rank.
const FILES_MAX: usize = 1_000_000;
/// Items have this many different contents. It is a prime, so data at a wrong offset is unlikely to match.
const VARIANTS: usize = 65_521;

/// Where a rank's items are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Layout {
    /// Blocks of 1 MiB in a file of its own, as in ior-easy.
    OwnFile,
    /// Records of all ranks, interleaved in one file, as in ior-hard.
    OneFile,
    /// Empty files in a directory of its own, as in mdtest-easy.
    OwnDirectory,
    /// Small files of all ranks in one directory, as in mdtest-hard.
    OneDirectory,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Write,
    Stat,
    Read,
    Delete,
}

/// The rows of each layout. In the n-th of them, counted from 0, rank r works on the items of rank r + n.
const PHASES: [(Layout, &[(&str, Action)]); 4] = [
    (Layout::OwnFile, &[("own-file-write-MiB", Action::Write), ("own-file-read-MiB", Action::Read)]),
    (Layout::OneFile, &[("one-file-write-MiB", Action::Write), ("one-file-read-MiB", Action::Read)]),
    (
        Layout::OwnDirectory,
        &[("own-directory-create", Action::Write), ("own-directory-stat", Action::Stat), ("own-directory-delete", Action::Delete)],
    ),
    (
        Layout::OneDirectory,
        &[
            ("one-directory-create", Action::Write),
            ("one-directory-stat", Action::Stat),
            ("one-directory-read", Action::Read),
            ("one-directory-delete", Action::Delete),
        ],
    ),
];

impl Layout {
    const fn is_file(self) -> bool {
        matches!(self, Self::OwnFile | Self::OneFile)
    }

    const fn item_bytes(self) -> usize {
        match self {
            Self::OwnFile => MIB,
            Self::OneFile => RECORD_BYTES,
            Self::OwnDirectory => 0,
            Self::OneDirectory => SMALL_FILE_BYTES,
        }
    }

    /// The file or directory that holds the items of `owner`.
    fn path(self, root: &Path, owner: usize) -> PathBuf {
        root.join(match self {
            Self::OwnFile => format!("file{owner}"),
            Self::OneFile => "file".into(),
            Self::OwnDirectory => format!("directory{owner}"),
            Self::OneDirectory => "directory".into(),
        })
    }
}

struct Job {
    /// The job's directory, on the mount of each rank.
    roots: Vec<PathBuf>,
    /// After this, a rank starts no further item of a phase.
    time: Duration,
    data: Vec<u8>,
}

impl Job {
    fn prepare(mounts: &[String], time: Duration) -> Result<Self> {
        let roots: Vec<_> = mounts.iter().map(|mount| Path::new(mount).join("job")).collect();
        fs::create_dir_all(Layout::OneDirectory.path(&roots[0], 0))?;
        File::create(Layout::OneFile.path(&roots[0], 0))?;
        roots.iter().enumerate().try_for_each(|(rank, root)| fs::create_dir(Layout::OwnDirectory.path(root, rank)))?;
        Ok(Self { roots, time, data: pattern(MIB + VARIANTS) })
    }

    /// Does `action` to one item. `file` is `path`, opened.
    fn step(&self, layout: Layout, action: Action, (path, file): (&Path, &File), (owner, item): (usize, usize)) -> Result<()> {
        let (number, len) = (item * self.roots.len() + owner, layout.item_bytes());
        let content = &self.data[number % VARIANTS..][..len];
        let offset = (len * if layout == Layout::OneFile { number } else { item }) as u64;
        let entry = || path.join(format!("{owner}.{item}"));
        let verify = |file: &File, offset| {
            let mut found = vec![0; len];
            file.read_exact_at(&mut found, offset)?;
            ensure!(found == content, "it differs from what was written");
            Ok(())
        };
        match action {
            Action::Write if layout.is_file() => file.write_all_at(content, offset)?,
            Action::Read if layout.is_file() => verify(file, offset)?,
            Action::Write => fs::write(entry(), content)?,
            Action::Read => verify(&File::open(entry())?, 0)?,
            Action::Stat => ensure!(fs::metadata(entry())?.len() == len as u64, "its size is not {len}"),
            Action::Delete => fs::remove_file(entry())?,
        }
        Ok(())
    }

    /// One rank's part of a phase: at least one and at most `count` items of `owner`. Returns their number.
    fn work(&self, layout: Layout, action: Action, rank: usize, (owner, count): (usize, usize)) -> Result<usize> {
        let (path, began, mut done) = (layout.path(&self.roots[rank], owner), Instant::now(), 0);
        let writes = layout.is_file() && action == Action::Write;
        let file = File::options().read(!writes).write(writes).create(writes && layout == Layout::OwnFile).truncate(false).open(&path);
        let file = file.with_context(|| format!("open {}", path.display()))?;
        while done < count && (done == 0 || began.elapsed() < self.time) {
            self.step(layout, action, (&path, &file), (owner, done))
                .with_context(|| format!("item {done} of rank {owner} in {}", path.display()))?;
            done += 1;
        }
        if matches!(action, Action::Write | Action::Delete) {
            file.sync_all().with_context(|| format!("sync {}", path.display()))?;
        }
        Ok(done)
    }

    /// Each rank works on the items of the rank `shift` places on, which has `counts` of them. Returns what each has done, and the rate.
    fn phase(&self, layout: Layout, action: Action, shift: usize, counts: &[usize]) -> Result<(Vec<usize>, f64)> {
        let start = &Barrier::new(counts.len() + 1);
        std::thread::scope(|scope| {
            let spawn = |rank: usize| {
                let owner = (rank + shift) % counts.len();
                scope.spawn(move || {
                    start.wait();
                    self.work(layout, action, rank, (owner, counts[owner]))
                })
            };
            let (ranks, began) = (Vec::from_iter((0..counts.len()).map(spawn)), Instant::now());
            start.wait();
            let done: Vec<usize> = ranks.into_iter().map(|rank| rank.join().ok().context("a rank has panicked")?).collect::<Result<_>>()?;
            let unit = if layout.is_file() { layout.item_bytes() as f64 / MIB as f64 } else { 1.0 };
            let rate = done.iter().sum::<usize>() as f64 * unit / began.elapsed().as_secs_f64();
            Ok((done, rate))
        })
    }
}

/// Prints a figure for each phase, also for one that fails, and then what the idle system consumes.
pub(super) fn run(rack: &Rack, mounts: &[String], selection: &Selection) -> Result<()> {
    let job = Job::prepare(mounts, selection.scale_time(Duration::from_secs(4)))?;
    for (layout, rows) in PHASES {
        let items_max = if layout.is_file() { PHASE_BYTES_MAX / layout.item_bytes() / mounts.len() } else { FILES_MAX };
        let mut counts = Some(vec![selection.scale(items_max); mounts.len()]);
        for (shift, &(name, action)) in rows.iter().enumerate() {
            let result = counts.as_ref().context("the items were not written").and_then(|counts| job.phase(layout, action, shift, counts));
            if action == Action::Write {
                counts = result.as_ref().ok().map(|(written, _)| written.clone());
            }
            record(name, result.map(|(_, rate)| rate))?;
        }
    }
    usage::measure_idle(rack, selection.scale_time(Duration::from_secs(5)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_accept_what_was_written_and_notice_exchanged_records() {
        let dir = tempfile::tempdir().unwrap();
        let (job, counts) = (Job::prepare(&vec![dir.path().display().to_string(); 3], Duration::MAX).unwrap(), [2, 3, 4]);
        for (layout, rows) in PHASES {
            for (shift, &(name, action)) in rows.iter().enumerate() {
                let done = job.phase(layout, action, shift, &counts).expect(name).0;
                assert_eq!(done, [0, 1, 2].map(|rank| counts[(rank + shift) % 3]), "{name}");
            }
        }
        let path = Layout::OneFile.path(&job.roots[0], 0);
        let mut records = fs::read(&path).unwrap();
        records[..2 * RECORD_BYTES].rotate_left(RECORD_BYTES);
        fs::write(&path, records).unwrap();
        let error = job.phase(Layout::OneFile, Action::Read, 1, &counts).unwrap_err();
        assert!(format!("{error:#}").ends_with("it differs from what was written"), "{error:#}");
    }
}
