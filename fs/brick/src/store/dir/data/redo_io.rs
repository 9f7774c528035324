//! Runs the commits of the [redo log](super::super::redo) on the ring, and its checkpoints on the workers.

use super::{DataPath, DirStore, Finished, Job, SyncGroup};
use crate::store::dir::redo::RedoLog;
use crate::store::dir::sys::Res;
use brickraft_engine::io::ring::FileOp;
use brickraft_vocabulary::fop::{Errno, Gfid};
use std::fs::File;
use std::sync::Arc;

impl DataPath {
    /// See [`RedoLog::interrupt`].
    pub(in crate::store::dir) fn interrupt_redo(&mut self) {
        self.redo.iter_mut().for_each(RedoLog::interrupt);
    }

    /// See [`RedoLog::has_content`].
    pub(super) fn is_in_redo(&self, gfid: Gfid) -> bool {
        self.redo.as_ref().is_some_and(|redo| redo.has_content(gfid))
    }

    /// See [`RedoLog::supersede`]. After a failed sync the log may have the only copy.
    pub(super) fn supersede(&mut self, gfid: Gfid, file: &File) -> Res<()> {
        if self.latched && self.is_in_redo(gfid) {
            return Err(Errno::EIO);
        }
        self.redo.iter_mut().try_for_each(|redo| redo.supersede(gfid, file))
    }

    /// False: the file system has to sync this file or directory (`None`).
    pub(super) fn fsync_by_redo(&mut self, token: u64, gfid: Gfid, file: Option<&File>) -> bool {
        let Some(redo) = &mut self.redo else { return false };
        if self.writing.contains_key(&gfid) || !redo.prepare_fsync(gfid, file) {
            return false;
        }
        let group = self.overlaps.begin(gfid);
        self.groups.insert(group, SyncGroup { token, gfid, left: 1, result: Ok(()) });
        redo.wait(group);
        // The checkpoint would otherwise seek for each file.
        self.commit.cluster();
        self.commit_redo();
        true
    }

    fn commit_redo(&mut self) {
        match self.redo.as_mut().and_then(RedoLog::commit) {
            Some((groups, Ok(file))) => self.start(Job::Redo(groups), FileOp::Fsync { file, data_only: true }),
            Some((groups, Err(e))) => self.redo_committed(groups, Err(e)),
            None => {}
        }
        if self.redo.as_ref().is_some_and(RedoLog::is_full) {
            self.checkpoint_redo();
        }
    }

    pub(super) fn redo_committed(&mut self, groups: Vec<u64>, result: Res<()>) {
        self.redo.iter_mut().for_each(RedoLog::committed);
        groups.into_iter().for_each(|group| self.sync_ended(group, result));
        self.commit_redo();
    }

    pub(super) fn checkpoint_redo(&mut self) {
        if let Some(reset) = self.redo.as_mut().filter(|_| !self.latched).and_then(RedoLog::checkpoint) {
            self.reset_redo(move || Finished::RedoCheckpoint(reset()));
        }
    }

    fn reset_redo(&mut self, job: impl FnOnce() -> Finished + Send + 'static) {
        if let Err(e) = self.start_on_worker(true, job) {
            self.redo_was_reset(Err(e.into()));
        }
    }

    pub(super) fn redo_was_reset(&mut self, result: Res<()>) {
        match result {
            Ok(()) => self.redo.iter_mut().for_each(RedoLog::was_reset),
            Err(e) => tracing::warn!(error = %e, "cannot prepare the redo log: it is not used until the brick restarts"),
        }
    }
}

impl DirStore {
    /// A barrier is durable. `start` is what [`RedoLog::start`] returned before it.
    pub(super) fn barrier_synced(&mut self, start: Option<u64>) {
        if let Some(redo) = &mut self.data.redo {
            start.into_iter().for_each(|sequence| redo.started(sequence));
        } else if self.data.commit.is_slow()
            && let Ok((redo, allocate)) = RedoLog::create(&self.handles.private)
        {
            self.data.redo = Some(redo);
            self.data.reset_redo(move || Finished::RedoAllocated(allocate()));
        }
    }

    /// Opens a file for a change of its data that does not go through the ring.
    pub(in crate::store::dir) fn file_to_change(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        let file = self.file(gfid)?;
        if self.data.is_in_redo(gfid) {
            file.sync_all().inspect_err(|_| self.data.latch())?;
            self.data.supersede(gfid, &file)?;
        }
        Ok(file)
    }
}
