//! Group commit: fsyncs of small files start together once the data of all of them is written, and so share the journal's commit and
//! the disk's flush.
//!
//! Data is written in waves, each in the order of the inode numbers. File systems keep data near its inode, so that saves seeks.
//! While commits wait for a slow disk, new files are also *clustered*: created in one directory, so that their data is adjacent.

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::MetadataExt;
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
    /// Hand the file's data to the disk, then call [`Commit::step_ended`].
    Write(Arc<File>),
    /// Wait until it is written, then call [`Commit::step_ended`].
    Wait(Arc<File>),
    Sync(Vec<Fsync>),
    /// The same for files whose data is all written.
    SyncWritten(Vec<Fsync>),
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Commit {
    fsyncs: Vec<Fsync>,
    files: usize,
    /// Files of the next wave, with their inode numbers.
    arrived: Vec<(u64, Arc<File>)>,
    /// The rest of this wave. One step runs at a time.
    wave: VecDeque<Action>,
    /// When the first wave began, while one is running.
    began: Option<Instant>,
    /// How many more new files are to be clustered.
    to_cluster: usize,
    /// The last commit had several files.
    was_shared: bool,
}

impl Commit {
    /// Takes the fsyncs of a request, whose object comes first. `is_alone`: no other request is being synced.
    pub(super) fn add(&mut self, fsyncs: Vec<Fsync>, is_alone: bool) -> Option<Action> {
        let object = fsyncs.first().filter(|_| (!is_alone || self.was_shared) && self.files < FILES_MAX).and_then(|(_, file, _)| {
            let meta = file.metadata().ok().filter(|meta| meta.is_file() && meta.len() <= FILE_BYTES_MAX)?;
            Some((meta.ino(), Arc::clone(file)))
        });
        let Some(object) = object else { return Some(Action::Sync(fsyncs)) };
        self.arrived.push(object);
        self.fsyncs.extend(fsyncs);
        self.files += 1;
        self.began.is_none().then(|| self.step_ended())
    }

    /// Whether the file that is created now is to be clustered.
    pub(super) fn clusters_next(&mut self) -> bool {
        self.to_cluster.checked_sub(1).inspect(|left| self.to_cluster = *left).is_some()
    }

    pub(super) fn step_ended(&mut self) -> Action {
        if self.wave.is_empty() {
            self.arrived.sort_by_key(|(inode, _)| *inode);
            // A wait also writes. The last file is waited for first, and the others are usually done by then.
            let last = self.arrived.pop().map(|(_, file)| Action::Wait(file));
            self.wave.extend(self.arrived.iter().map(|(_, file)| Action::Write(Arc::clone(file))).chain(last));
            self.wave.extend(self.arrived.drain(..).map(|(_, file)| Action::Wait(file)));
        }
        let began = *self.began.get_or_insert_with(Instant::now);
        self.wave.pop_front().unwrap_or_else(|| {
            self.was_shared = std::mem::take(&mut self.files) > 1;
            if self.was_shared && began.elapsed() >= SEEK {
                self.to_cluster = FILES_MAX;
            }
            self.began = None;
            Action::SyncWritten(std::mem::take(&mut self.fsyncs))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_are_written_in_the_order_of_their_inodes_and_synced_together() {
        let mut files = [(); 5].map(|()| Arc::new(tempfile::tempfile().unwrap()));
        files.sort_by_key(|file| file.metadata().unwrap().ino());
        files[4].set_len(FILE_BYTES_MAX + 1).unwrap();
        let number = |file| files.iter().position(|other| Arc::ptr_eq(other, &file)).unwrap();
        let text = |action| match action {
            Action::Write(file) => format!("write {}", number(file)),
            Action::Wait(file) => format!("wait {}", number(file)),
            Action::Sync(fsyncs) | Action::SyncWritten(fsyncs) => {
                format!("sync {:?}", fsyncs.into_iter().map(|(_, file, _)| number(file)).collect::<Vec<_>>())
            }
        };
        let mut commit = Commit::default();
        let mut add = |n: usize, is_alone| commit.add(vec![(0, Arc::clone(&files[n]), false)], is_alone).map(text).unwrap_or_default();
        assert_eq!(add(0, true), "sync [0]");
        assert_eq!([2, 3, 4, 0, 1].map(|n| add(n, false)), ["wait 2", "", "sync [4]", "", ""]);
        assert!(!commit.clusters_next());
        std::thread::sleep(SEEK);
        let steps = [(); 6].map(|()| text(commit.step_ended()));
        assert_eq!(steps, ["write 0", "write 1", "wait 3", "wait 0", "wait 1", "sync [2, 3, 0, 1]"]);
        assert_eq!((0..2 * FILES_MAX).filter(|_| commit.clusters_next()).count(), FILES_MAX);
    }
}
