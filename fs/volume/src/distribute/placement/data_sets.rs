//! Finds the directories that hold a *data set*: many files that are large enough for a second request not to matter. Such a directory is
//! made [wide](super::wide) long before it fills its group, so that its readers and writers use all groups.

use super::Placement;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::translator::Translator;

/// The least mean size of its files.
const FILE_BYTES_MIN: u64 = 256 << 10;
/// So many objects of its bucket are weighed, however many it has. They must take up [`BYTES_MIN`].
const OBJECTS_MAX: usize = if cfg!(test) { 64 } else { 4096 };
const BYTES_MIN: u64 = OBJECTS_MAX as u64 * FILE_BYTES_MIN;
/// A mount weighs it whenever it has written so much after creating files in this one directory.
const RUN_BYTES: u64 = BYTES_MIN / 16;

/// The latest new files of a bucket, as far as they are in one directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run {
    dir: Gfid,
    files: u64,
    bytes: u64,
}

impl Run {
    /// The run after another file was created in `dir`.
    pub(super) fn with_file(run: Option<Self>, dir: Gfid) -> Self {
        run.filter(|run| run.dir == dir).map_or(Self { dir, files: 1, bytes: 0 }, |run| Self { files: run.files + 1, ..run })
    }

    /// Counts a write. A run that is long enough ends, and returns its directory if that may be a data set.
    pub(super) fn note_write(run: &mut Option<Self>, bytes: u64) -> Option<Gfid> {
        run.as_mut()?.bytes += bytes;
        let ended = run.take_if(|run| run.bytes >= RUN_BYTES)?;
        // One file with much data may be a database's.
        (ended.files > 1 && ended.bytes / ended.files >= FILE_BYTES_MIN).then_some(ended.dir)
    }
}

impl<V: Translator> Placement<V> {
    /// Weighs the directories that may have become data sets.
    pub(super) fn spread_data_sets(&self, caller: &Caller) {
        for dir in self.history.wide.take_data_sets().into_iter().filter(|dir| self.is_wide(caller, *dir) == Ok(None)) {
            let objects = self.router.object_pages(caller, dir.bucket()).map_while(Result::ok).flatten().take(OBJECTS_MAX);
            if self.disk_usage(caller, &objects.collect::<Vec<_>>()) >= BYTES_MIN {
                self.widen(caller, dir);
            }
        }
    }
}
