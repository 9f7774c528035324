//! Group commit: fsyncs of small files start together once the data of all of them is written, and so share the journal's commit and
//! the disk's flush.
//!
//! Each file's data goes to the disk when its fsync arrives, so the disk's queue can merge and reorder the writes.
//! While commits wait for a slow disk, new files are also *clustered*: created in one directory, so that their data is adjacent.

use std::fs::File;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A larger file could hold up the others.
const FILE_BYTES_MAX: u64 = 1 << 20;
/// Files of one commit.
const FILES_MAX: usize = 64;
/// Data that takes this long to write has probably waited for a seek. In debug builds every disk is slow, so that tests cluster.
const SEEK: Duration = Duration::from_millis(if cfg!(debug_assertions) { 0 } else { 3 });

/// The number of the request that it belongs to, a file or directory, and `data_only`.
pub(super) type Fsync = (u64, Arc<File>, bool);

/// What the caller has to start.
#[derive(Debug)]
pub(super) enum Action {
    /// Write the file's data to the disk, then call [`Commit::written`].
    Write(Arc<File>),
    Sync(Vec<Fsync>),
    /// The same for files whose data is all written.
    SyncWritten(Vec<Fsync>),
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Commit {
    fsyncs: Vec<Fsync>,
    files: usize,
    /// Files whose data is being written, and when the first one began.
    writing: usize,
    began: Option<Instant>,
    /// How many more new files are to be clustered.
    to_cluster: usize,
    /// The last commit had several files.
    was_shared: bool,
}

impl Commit {
    /// Takes the fsyncs of a request, whose object comes first. `is_alone`: no other request is being synced.
    pub(super) fn add(&mut self, fsyncs: Vec<Fsync>, is_alone: bool) -> Action {
        let is_small = |file: &File| file.metadata().is_ok_and(|meta| meta.is_file() && meta.len() <= FILE_BYTES_MAX);
        let joins = (!is_alone || self.was_shared) && self.files < FILES_MAX;
        let Some((_, file, _)) = fsyncs.first().filter(|(_, file, _)| joins && is_small(file)) else { return Action::Sync(fsyncs) };
        let write = Action::Write(Arc::clone(file));
        self.fsyncs.extend(fsyncs);
        self.files += 1;
        self.writing += 1;
        self.began.get_or_insert_with(Instant::now);
        write
    }

    /// Whether the file that is created now is to be clustered.
    pub(super) fn clusters_next(&mut self) -> bool {
        self.to_cluster.checked_sub(1).inspect(|left| self.to_cluster = *left).is_some()
    }

    /// One file's data is on the disk.
    pub(super) fn written(&mut self) -> Option<Action> {
        self.writing -= 1;
        let began = self.began.take_if(|_| self.writing == 0)?;
        self.was_shared = std::mem::take(&mut self.files) > 1;
        if self.was_shared && began.elapsed() >= SEEK {
            self.to_cluster = FILES_MAX;
        }
        Some(Action::SyncWritten(std::mem::take(&mut self.fsyncs)))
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
            Action::Sync(fsyncs) | Action::SyncWritten(fsyncs) => {
                format!("sync {:?}", fsyncs.into_iter().map(|(_, file, _)| number(file)).collect::<Vec<_>>())
            }
        };
        let mut commit = Commit::default();
        let mut add = |n: usize, is_alone| text(commit.add(vec![(0, Arc::clone(&files[n]), false)], is_alone));
        assert_eq!(add(0, true), "sync [0]");
        assert_eq!([2, 3, 4, 0, 1].map(|n| add(n, false)), ["write 2", "write 3", "sync [4]", "write 0", "write 1"]);
        assert!(!commit.clusters_next());
        std::thread::sleep(SEEK);
        let steps = [(); 4].map(|()| commit.written().map(text).unwrap_or_default());
        assert_eq!(steps, ["", "", "", "sync [2, 3, 0, 1]"]);
        assert_eq!((0..2 * FILES_MAX).filter(|_| commit.clusters_next()).count(), FILES_MAX);
    }
}
