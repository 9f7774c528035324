//! Finds the directories that hold a *data set*: many files that are large enough for a second request not to matter. Such a directory is
//! made [wide](super::wide) long before it fills its group, so that its readers and writers use all groups.

use super::Placement;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeSet;

/// The least mean size of its files.
const FILE_BYTES_MIN: u64 = 256 << 10;
/// So many objects of its bucket are weighed, however many it has. They must take up [`BYTES_MIN`].
const OBJECTS_MAX: usize = if cfg!(test) { 64 } else { 4096 };
const BYTES_MIN: u64 = OBJECTS_MAX as u64 * FILE_BYTES_MIN;
/// A mount weighs it whenever it has written so much after creating files in this one directory.
const RUN_BYTES: u64 = BYTES_MIN / 16;
/// Buckets that are tracked, and directories that wait to be weighed.
const TRACKED_MAX: usize = 1024;

/// The latest new files of a bucket, as far as they are in one directory.
#[derive(Clone, Copy)]
struct Run {
    dir: Gfid,
    files: u64,
    bytes: u64,
}

struct State {
    runs: Lru<Bucket, Run>,
    candidates: BTreeSet<Gfid>,
}

/// See the module's text.
pub(super) struct DataSets(Mutex<State>);

impl Default for DataSets {
    fn default() -> Self {
        Self(Mutex::new(State { runs: Lru::new(TRACKED_MAX), candidates: BTreeSet::new() }))
    }
}

impl DataSets {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    /// An operation was carried out, with so many bytes.
    pub(super) fn note(&self, fop: &Fop, bytes: usize) {
        match *fop {
            Fop::Create { parent, gfid, .. } if parent != Gfid::FAR => {
                let runs = &mut self.state().runs;
                let run = runs.get(gfid.bucket()).filter(|run| run.dir == parent).unwrap_or(Run { dir: parent, files: 0, bytes: 0 });
                runs.put(gfid.bucket(), Run { files: run.files + 1, ..run });
            }
            Fop::Write { gfid, .. } | Fop::Append { gfid } => {
                let State { runs, candidates } = &mut *self.state();
                let Some(run) = runs.get(gfid.bucket()).map(|run| Run { bytes: run.bytes + bytes as u64, ..run }) else { return };
                if run.bytes < RUN_BYTES {
                    return runs.put(gfid.bucket(), run);
                }
                runs.remove(gfid.bucket());
                // One file with much data may be a database's.
                if run.files > 1 && run.bytes / run.files >= FILE_BYTES_MIN && candidates.len() < TRACKED_MAX {
                    candidates.insert(run.dir);
                }
            }
            _ => {}
        }
    }
}

impl<V: Translator> Placement<V> {
    /// Weighs the directories that may have become data sets.
    pub(super) fn spread_data_sets(&self, caller: &Caller) {
        let candidates = std::mem::take(&mut self.history.data_sets.state().candidates);
        for dir in candidates.into_iter().filter(|dir| self.is_wide(caller, *dir) == Ok(None)) {
            let objects = self.router.object_pages(caller, dir.bucket()).map_while(Result::ok).flatten().take(OBJECTS_MAX);
            if self.disk_usage(caller, &objects.collect::<Vec<_>>()) >= BYTES_MIN {
                self.widen(caller, dir);
            }
        }
    }
}
