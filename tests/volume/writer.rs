//! A program that writes, syncs, and remembers what it was told is safe.

use crate::support::{repeated, short_or_soak, wait_for};
use rustix::io::Errno;
use std::collections::HashMap;
use std::fs;
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// A writer runs at full speed while a test waits for it, and for this many steps more, which the test's next fault interrupts.
/// Otherwise it pauses between steps, except at the start of a soak run.
const BURST_STEPS: usize = 60;
/// The length of that start. Each scrub takes longer for what was written during the last, so an unpaced writer would fill the disks.
const UNPACED_STEPS_MAX: usize = 20_000;

/// What became of one step.
#[derive(Debug)]
pub struct Step {
    pub number: usize,
    pub began: Instant,
    pub ended: Instant,
    /// Acknowledged, or the error.
    pub result: io::Result<()>,
}

/// Numbered files, each written and synced; every third is renamed after, and every one leaves a line in a log that is synced too.
pub struct Writer {
    dir: PathBuf,
    stop: Arc<AtomicBool>,
    acknowledged: Arc<AtomicUsize>,
    /// It does not pause before so many steps are acknowledged.
    hurry_until: Arc<AtomicUsize>,
    thread: Option<JoinHandle<Vec<Step>>>,
}

pub fn content(number: usize) -> Vec<u8> {
    let line = format!("{number} what is acknowledged stays\n");
    repeated(line.as_bytes(), 100 + number % 7 * 9001)
}

/// Writes a file that the servers have when this returns.
pub fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = fs::File::create(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn name(number: usize) -> String {
    if number.is_multiple_of(3) { format!("renamed-{number}") } else { format!("file-{number}") }
}

fn step(dir: &Path, number: usize) -> io::Result<()> {
    let new = dir.join(format!("file-{number}"));
    let mut file = fs::File::create(&new)?;
    file.write_all(&content(number))?;
    file.sync_all()?;
    drop(file);
    if number.is_multiple_of(3) {
        fs::rename(new, dir.join(name(number)))?;
    }
    let mut log = fs::OpenOptions::new().create(true).append(true).open(dir.join("log"))?;
    log.write_all(format!("{number}\n").as_bytes())?;
    log.sync_all()
}

impl Writer {
    /// Starts writing to a new directory `dir`.
    pub fn start(dir: PathBuf) -> Self {
        Self::start_as(dir, 0)
    }

    /// The same as another user, for whose writes the servers do more: they take set-id bits away first.
    pub fn start_as(dir: PathBuf, uid: u32) -> Self {
        fs::create_dir(&dir).expect("make the writer's directory");
        std::os::unix::fs::chown(&dir, Some(uid), None).expect("give it to the writer");
        let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let hurry_until = Arc::new(AtomicUsize::new(BURST_STEPS));
        let (until, count, goal) = (stop.clone(), acknowledged.clone(), hurry_until.clone());
        // Another user may not go through `/proc/PID/root`.
        let held = fs::File::open(&dir).expect("open the writer's directory");
        let thread = std::thread::spawn(move || {
            let to = PathBuf::from(format!("/proc/self/fd/{}", held.as_raw_fd()));
            rustix::thread::set_thread_uid(rustix::process::Uid::from_raw(uid)).expect("become the writer's user");
            let mut steps = Vec::new();
            while !until.load(Ordering::Relaxed) {
                let (number, began) = (steps.len(), Instant::now());
                let result = step(&to, number);
                if result.is_ok() {
                    count.fetch_add(1, Ordering::Relaxed);
                }
                steps.push(Step { number, began, ended: Instant::now(), result });
                if count.load(Ordering::Relaxed) >= goal.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(if number < short_or_soak(0, UNPACED_STEPS_MAX) { 0 } else { 100 }));
                }
            }
            steps
        });
        Self { dir, stop, acknowledged, hurry_until, thread: Some(thread) }
    }

    /// Waits until `more` further steps are acknowledged.
    #[track_caller]
    pub fn goes_on(&self, more: usize) {
        let from = self.acknowledged.load(Ordering::Relaxed);
        self.hurry_until.store(from + more + BURST_STEPS, Ordering::Relaxed);
        wait_for("writes go on", Duration::from_secs(60), || (self.acknowledged.load(Ordering::Relaxed) >= from + more).then_some(()));
    }

    pub fn finish(mut self) -> Written {
        self.stop.store(true, Ordering::Relaxed);
        let steps = self.thread.take().expect("once").join().expect("the writer");
        Written { dir: self.dir.file_name().expect("a name").into(), steps }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// What a writer left.
pub struct Written {
    dir: PathBuf,
    pub steps: Vec<Step>,
}

impl Written {
    /// The longest time that passed without an acknowledgement.
    pub fn stall(&self) -> Duration {
        self.steps.iter().map(|s| s.ended - s.began).max().unwrap_or_default()
    }

    #[track_caller]
    pub fn assert_no_error(&self) {
        let failed: Vec<_> = self.steps.iter().filter(|s| s.result.is_err()).take(5).collect();
        assert!(failed.is_empty(), "of {} steps some failed: {failed:?}", self.steps.len());
    }

    /// The same after all in-sync bricks have died together once. An append that was applied but not answered then fails with `EIO`.
    #[track_caller]
    pub fn assert_no_error_but_one_append(&self, root: &Path) {
        let log = fs::read_to_string(root.join(&self.dir).join("log")).expect("the log");
        let is_applied_once = |s: &Step| log.lines().filter(|line| *line == s.number.to_string()).count() == 1;
        let is_eio = |s: &Step| s.result.as_ref().err().and_then(Errno::from_io_error) == Some(Errno::IO);
        let failed: Vec<_> = self.steps.iter().filter(|s| s.result.is_err()).take(5).collect();
        assert!(failed.len() <= 1 && failed.iter().all(|s| is_eio(s) && is_applied_once(s)), "these steps failed: {failed:?}");
    }

    /// All that was acknowledged is there, below the mount (or brick) `root`, as it was written.
    #[track_caller]
    pub fn assert_kept(&self, root: &Path) {
        let dir = root.join(&self.dir);
        let log = fs::read_to_string(dir.join("log")).expect("the log");
        let mut logged = HashMap::<&str, usize>::new();
        log.lines().for_each(|line| *logged.entry(line).or_default() += 1);
        for s in self.steps.iter().filter(|s| s.result.is_ok()) {
            let path = dir.join(name(s.number));
            let got = fs::read(&path).unwrap_or_else(|e| panic!("{} was acknowledged: {e}", path.display()));
            assert!(got == content(s.number), "{} has {} bytes that are not what was acknowledged", path.display(), got.len());
            let times = logged.get(&*s.number.to_string()).copied().unwrap_or(0);
            assert!(times == 1, "line {} of the log is there {times} times", s.number);
        }
    }
}
