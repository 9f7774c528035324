//! Group commit: fsyncs of small files start together once the data of all of them is written, and so share the journal's commit and
//! the disk's flush.
//!
//! Each file's data goes to the disk when its fsync arrives, so the disk's queue can merge and reorder the writes.
//! After a commit of several files on a slow disk, their writers are expected back:
//!
//! - New files are *clustered*: created in one directory, so that their data is adjacent.
//! - The next commit waits briefly for as many files. One that came just too late would cost a whole commit more.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A larger file could hold up the others.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Files of one commit.
const FILES_MAX: usize = 64;
/// A sync that takes this long has probably waited for a seek.
const SLOW_SYNC: Duration = Duration::from_millis(6);
/// The longest wait for more files. It is never more than a third of the last sync's time.
const DELAY_MAX: Duration = Duration::from_millis(5);

/// The number of the request that it belongs to, a file or directory, and `data_only`.
pub type Fsync = (u64, Arc<File>, bool);

/// What the caller has to start.
#[derive(Debug)]
pub(super) enum Action {
    /// Write the file's data to the disk, then call [`Commit::written`].
    Write(Arc<File>),
    /// Call [`Commit::expire`] with this number after this time.
    Delay(u64, Duration),
    Sync(Vec<Fsync>),
    /// The same for files whose data is all written.
    SyncWritten(Vec<Fsync>),
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Commit {
    /// Counts the commits.
    number: u64,
    fsyncs: Vec<Fsync>,
    files: usize,
    /// Files whose data is being written.
    writing: usize,
    /// How many files this commit waits for.
    expected: usize,
    /// How long it waits for them; `None` once that time is running.
    delay: Option<Duration>,
    /// The last commit while it is synced: one of its requests, the number of its files, and the start of the sync.
    syncing: Option<(u64, usize, Instant)>,
    /// How many more new files are to be clustered.
    to_cluster: usize,
    /// The last commit had several files.
    was_shared: bool,
}

impl Commit {
    /// Takes the fsyncs of a request, whose object comes first. `is_alone`: there is nothing to share a flush with.
    pub(super) fn add(&mut self, fsyncs: Vec<Fsync>, is_alone: bool) -> Action {
        let is_small = |file: &File| file.metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= FILE_BYTES_MAX);
        let joins = (!is_alone || self.was_shared) && self.files < FILES_MAX;
        let Some((_, file, _)) = fsyncs.first().filter(|(_, file, _)| joins && is_small(file)) else { return Action::Sync(fsyncs) };
        let write = Action::Write(Arc::clone(file));
        self.fsyncs.extend(fsyncs);
        self.files += 1;
        self.writing += 1;
        write
    }

    /// Whether the file that is created now is to be clustered.
    pub(super) fn clusters_next(&mut self) -> bool {
        self.to_cluster.checked_sub(1).inspect(|left| self.to_cluster = *left).is_some()
    }

    /// One file's data is on the disk.
    pub(super) fn written(&mut self) -> Option<Action> {
        self.writing -= 1;
        self.advance()
    }

    /// The time of an [`Action::Delay`] is over.
    pub(super) fn expire(&mut self, number: u64) -> Option<Action> {
        if number != self.number {
            return None;
        }
        self.expected = 0;
        self.advance()
    }

    fn advance(&mut self) -> Option<Action> {
        let &(request, ..) = self.fsyncs.first().filter(|_| self.writing == 0)?;
        if self.files < self.expected {
            return self.delay.take().map(|delay| Action::Delay(self.number, delay));
        }
        let files = std::mem::take(&mut self.files);
        (self.number, self.expected, self.was_shared) = (self.number + 1, 0, files > 1);
        self.syncing = Some((request, files, Instant::now()));
        Some(Action::SyncWritten(std::mem::take(&mut self.fsyncs)))
    }

    /// All syncs of a request have ended.
    pub(super) fn synced(&mut self, request: u64) {
        let Some((_, files, began)) = self.syncing.take_if(|(first, ..)| *first == request) else { return };
        let time = began.elapsed();
        if files > 1 && time >= SLOW_SYNC {
            self.to_cluster = FILES_MAX;
            (self.expected, self.delay) = (files, Some((time / 3).min(DELAY_MAX)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_are_written_at_once_and_synced_after_the_last_write() {
        let files = [(); 5].map(|()| Arc::new(tempfile::tempfile().unwrap()));
        files[4].set_len(FILE_BYTES_MAX + 1).unwrap();
        let number = |file| files.iter().position(|other| Arc::ptr_eq(other, &file)).unwrap();
        let text = |action| match action {
            Action::Write(file) => format!("write {}", number(file)),
            Action::Delay(..) => "delay".to_owned(),
            Action::Sync(fsyncs) | Action::SyncWritten(fsyncs) => {
                format!("sync {:?}", fsyncs.into_iter().map(|(_, file, _)| number(file)).collect::<Vec<_>>())
            }
        };
        let mut commit = Commit::default();
        let mut add = |n: usize, is_alone| text(commit.add(vec![(0, Arc::clone(&files[n]), false)], is_alone));
        assert_eq!(add(0, true), "sync [0]");
        assert_eq!([2, 3, 4, 0, 1].map(|n| add(n, false)), ["write 2", "write 3", "sync [4]", "write 0", "write 1"]);
        assert!(!commit.clusters_next());
        let steps = [(); 4].map(|()| commit.written().map(text).unwrap_or_default());
        assert_eq!(steps, ["", "", "", "sync [2, 3, 0, 1]"]);
        std::thread::sleep(SLOW_SYNC);
        commit.synced(0);
        assert_eq!((0..2 * FILES_MAX).filter(|_| commit.clusters_next()).count(), FILES_MAX);
    }

    #[test]
    fn a_commit_waits_for_as_many_files_as_the_last_one_had_until_its_own_delay_expires() {
        let (mut commit, file) = (Commit::default(), Arc::new(tempfile::tempfile().unwrap()));
        let write = |commit: &mut Commit, files: usize| {
            (0..files).for_each(|_| drop(commit.add(vec![(0, Arc::clone(&file), false)], false)));
            (0..files).find_map(|_| commit.written())
        };
        let sync = |action: Option<Action>, commit: &mut Commit| {
            let Some(Action::SyncWritten(fsyncs)) = action else { panic!("{action:?}") };
            std::thread::sleep(SLOW_SYNC);
            commit.synced(0);
            fsyncs.len()
        };
        assert_eq!(sync(write(&mut commit, 3), &mut commit), 3);
        let Some(Action::Delay(earlier, _)) = write(&mut commit, 1) else { panic!("no delay") };
        assert!(write(&mut commit, 1).is_none());
        assert_eq!(sync(write(&mut commit, 1), &mut commit), 3);
        let Some(Action::Delay(own, _)) = write(&mut commit, 1) else { panic!("no delay") };
        assert!(commit.expire(earlier).is_none());
        assert_eq!(sync(commit.expire(own), &mut commit), 1);
        assert_eq!(sync(write(&mut commit, 1), &mut commit), 1, "a lone writer does not wait again");
    }
}
