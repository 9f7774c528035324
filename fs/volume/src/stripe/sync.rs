//! fsync and close of a striped file. An error of a chunk's deferred or unsynced writes becomes an error of the file.
//!
//! An fsync begins with a *checkpoint*: it syncs the chunks, and then has the head record their sizes.

use super::sizes::SizedHead;
use super::{Stripe, lock, retry};
use crate::distribute::DIRECT;
use crate::support::parallel::in_parallel;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::stripe::{Column, Measured, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::collections::BTreeMap;
use std::sync::Arc;

/// What this mount has done to a chunk since it was last synced.
#[derive(Clone, Copy, Default)]
struct Changes {
    /// The number of the last one.
    last: u64,
    /// The chunk has at least this size, unless one was lost.
    size: u64,
}

/// Which chunks of a file the next checkpoint has to reach.
#[derive(Clone, Default)]
pub(super) struct Unsynced {
    chunks: BTreeMap<Gfid, Changes>,
    changes: u64,
    /// The head's cache generation at the last checkpoint. With another one, other mounts may have changed any chunk.
    generation: Option<u64>,
    /// The file's count of rollbacks before the first unsynced change; `None`: there is none.
    rollbacks: Option<u64>,
}

impl Unsynced {
    /// This mount changes the file.
    pub(super) fn begin(&mut self, head: &SizedHead) {
        self.changes += 1;
        self.rollbacks.get_or_insert(head.sizes.rollbacks());
    }

    /// A chunk was changed, and now has at least this `size`.
    pub(super) fn add(&mut self, chunk: Gfid, size: u64) {
        self.changes += 1;
        let changes = self.chunks.entry(chunk).or_default();
        *changes = Changes { last: self.changes, size: changes.size.max(size) };
    }

    /// Whether no other mount has changed a chunk since the last checkpoint.
    fn knows_all(&self, head: &SizedHead) -> bool {
        head.generation.is_some() && head.generation == self.generation
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.chunks.is_empty()
    }

    /// The size that a chunk must have, also by the changes that a cached head lacks.
    pub(super) fn expected(&self, head: &SizedHead, column: Column<'_>) -> u64 {
        let own = self.chunks.get(&column.gfid()).map_or(0, |changes| changes.size);
        head.sizes.required(column).max(own.min(column.share_of(head.attr.size)))
    }

    /// A checkpoint has covered the changes of `before`. Returns whether a rollback may have dropped some.
    fn finish(&mut self, before: &Self, head: &SizedHead) -> bool {
        // A chunk that is not in the layout was truncated away, or was added after the head was read.
        self.chunks.retain(|chunk, changes| changes.last > before.changes || head.layout.chunks().all(|other| other != *chunk));
        self.generation = head.generation;
        let seen = self.rollbacks.take();
        self.rollbacks = seen.filter(|_| self.changes > before.changes).map(|seen| seen.max(head.sizes.rollbacks()));
        seen.is_some_and(|seen| seen < head.sizes.rollbacks())
    }
}

impl<V: Translator> Stripe<V> {
    pub(super) fn fsync(&self, caller: &Caller, gfid: Gfid, data_only: bool) -> Result<Reply, Errno> {
        if self.sync_overwrites(caller, gfid, data_only)? {
            return Ok(Reply::Done);
        }
        let is_striped = self.checkpoint(caller, gfid)?;
        // fdatasync would not cover the layout.
        self.groups.call_as(caller, &Fop::Fsync { gfid, data_only: data_only && !is_striped }, &[]).map(|(reply, _)| reply)
    }

    /// Syncs a striped file in one round trip if it was only overwritten, by this mount alone: the head then has no sizes to record, so
    /// each fsync can travel with its writes. False: it needs a checkpoint.
    fn sync_overwrites(&self, caller: &Caller, file: Gfid, data_only: bool) -> Result<bool, Errno> {
        caller.waits()?;
        let cached = &caller.clone().non_blocking(true);
        let Some((state, Ok(head))) = self.known_state(file).map(|state| (state, self.groups.chunks.sized_head(cached, file))) else {
            return Ok(false);
        };
        let before = lock(&state).unsynced.clone();
        let has_grown = |column| head.sizes.is_growing(column) || before.expected(&head, column) > head.sizes.required(column);
        if !before.knows_all(&head) || self.checkpoints.is_scheduled(file) || head.layout.columns().any(has_grown) {
            return Ok(false);
        }
        let is_due = |chunk: &Gfid| before.chunks.contains_key(chunk) && !Mutation::SkipChunkSync.is_on();
        let (chunks, groups): (Vec<Gfid>, _) = (head.layout.chunks().filter(is_due).collect(), Arc::clone(&self.groups));
        let head_is_synced = match self.groups.call_as(cached, &Fop::Fsync { gfid: file, data_only }, &[]) {
            Err(ELSEWHERE) => false,
            outcome => outcome.map(|_| true)?,
        };
        let objects: Vec<Gfid> = chunks.iter().copied().chain((!head_is_synced).then_some(file)).collect();
        let results = in_parallel(caller, objects, move |caller, &gfid| match gfid == file {
            true => groups.call_as(caller, &Fop::Fsync { gfid, data_only: false }, &[]).map(drop),
            false => groups.chunks.sync_chunk_data(caller, gfid),
        });
        self.forward_errors(file, &chunks);
        // The checkpoint finds out why an object is missing.
        results.iter().try_for_each(|result| if_any(*result).map(drop))?;
        if results.iter().any(Result::is_err) {
            return Ok(false);
        }
        if lock(&state).unsynced.finish(&before, &head) {
            self.errors.record(file, Errno::EIO);
        }
        self.errors.take(file).map(|()| true)
    }

    /// Returns whether the file has ever been striped.
    pub(super) fn checkpoint(&self, caller: &Caller, file: Gfid) -> Result<bool, Errno> {
        caller.waits()?;
        // If the creation of the file was lost, the fsync of the head tells.
        let attempt = || match if_any(self.groups.chunks.sized_head(caller, file))? {
            Some(head) if head.layout.version > 0 => self.try_checkpoint(caller, &head).map(|()| true),
            _ => Ok(false),
        };
        self.checkpoints.run(file, || retry(attempt))
    }

    fn try_checkpoint(&self, caller: &Caller, head: &SizedHead) -> Result<(), Errno> {
        let (file, state) = (head.attr.gfid, self.state(head.attr.gfid));
        let before = lock(&state).unsynced.clone();
        let (synced, is_writer) = (self.sync_chunks(caller, head, &before)?, before.rollbacks.is_some());
        if head.layout.columns().any(|column| synced.get(&column.gfid()).is_some_and(|size| *size < before.expected(head, column))) {
            self.doubt_chunks(file);
            if self.groups.chunks.find_intact_size(caller, &self.groups.chunks.fresh_head(caller, file)?)?.is_some() {
                return if is_writer { self.roll_back(caller, file).and(Err(WRONG_LAYOUT)) } else { Ok(()) };
            }
            self.groups.chunks.check_unchanged(caller, head)?;
        }
        if let Some(op) = head.checkpoint(synced) {
            // The failure of a deferred request would count as a lost write. A reader may lack the right, and a deleted file may be gone.
            let through = if is_writer && head.attr.nlink > 0 { Through::default() } else { DIRECT };
            match self.groups.chunks.send_size_op(caller, file, &op, through) {
                Ok(()) | Err(Errno::EROFS | Errno::EACCES | Errno::EPERM | Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        if lock(&state).unsynced.finish(&before, head) {
            self.errors.record(file, Errno::EIO);
        }
        Ok(())
    }

    fn sync_chunks(&self, caller: &Caller, head: &SizedHead, unsynced: &Unsynced) -> Result<Measured, Errno> {
        let (file, groups) = (head.attr.gfid, Arc::clone(&self.groups));
        let knows_all = unsynced.knows_all(head);
        let is_due = |column: &Column<'_>| !knows_all || unsynced.chunks.contains_key(&column.gfid()) || head.sizes.is_growing(*column);
        let due = head.layout.columns().filter(|column| is_due(column) && !Mutation::SkipChunkSync.is_on());
        let due: Vec<(Gfid, u64)> = due.map(|column| (column.gfid(), unsynced.expected(head, column))).collect();
        let chunks: Vec<Gfid> = due.iter().map(|(chunk, _)| *chunk).collect();
        let results = in_parallel(caller, due, move |caller, &(chunk, expected)| groups.chunks.sync_chunk(caller, chunk, expected));
        self.forward_errors(file, &chunks);
        let mut synced = Measured::new();
        for (chunk, result) in chunks.into_iter().zip(results) {
            match result.map_err(|e| self.chunk_error(caller, (file, chunk), e)) {
                Err(WRONG_LAYOUT) => {}
                size => _ = synced.insert(chunk, size?),
            }
        }
        Ok(synced)
    }

    fn forward_errors(&self, file: Gfid, chunks: &[Gfid]) {
        // A concurrent fsync must find each error either at the chunk or at the file.
        let _atomic = self.files.of_object(file);
        chunks.iter().filter_map(|chunk| self.errors.take(*chunk).err()).for_each(|e| self.errors.record(file, e));
    }

    /// Takes over the `open` files of the previous process. Its errors name chunks, and only a layout tells which file they belong to.
    pub(crate) fn inherit(&self, open: &[Gfid]) {
        if self.is_active() && self.errors.at_unmount().is_err() {
            lock(&self.inherited).extend(open);
        }
    }

    fn forward_inherited_errors(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        if lock(&self.inherited).contains(&file) {
            if let Some(head) = if_any(self.groups.chunks.head(caller, file))? {
                self.forward_errors(file, &head.layout.chunks().collect::<Vec<_>>());
            }
            lock(&self.inherited).remove(&file);
        }
        Ok(())
    }

    /// See [`Translator::prepare_close_as`].
    pub(crate) fn flush(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        self.forward_inherited_errors(caller, file)?;
        if let Some(state) = self.known_state(file) {
            self.doubt_chunks(file);
            let before = lock(&state).unsynced.clone();
            // A close must not wait for the servers, so it uses the layout only if that is cached.
            let cached = self.groups.chunks.head(&caller.clone().non_blocking(true), file).ok();
            let may_be_live = |chunk: &Gfid| cached.as_ref().is_none_or(|head| head.layout.chunks().any(|other| other == *chunk));
            let chunks: Vec<Gfid> = before.chunks.keys().copied().filter(may_be_live).collect();
            // The others were truncated away.
            lock(&state).unsynced.chunks.retain(|chunk, changes| changes.last > before.changes || chunks.contains(chunk));
            chunks.iter().try_for_each(|chunk| self.groups.flush_as(caller, *chunk))?;
            self.forward_errors(file, &chunks);
            if lock(&state).has_new_holes {
                caller.waits()?;
                self.count_holes(caller, file);
            }
        }
        self.groups.flush_as(caller, file)
    }
}
