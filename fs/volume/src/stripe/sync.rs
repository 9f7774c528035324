//! fsync and close of a striped file. An error of a chunk's deferred or unsynced writes becomes an error of the file.

use super::{Stripe, lock};
use crate::parallel::in_parallel;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::stripe::{Head, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Which chunks of a file the next fsync has to reach.
#[derive(Clone, Default)]
pub(super) struct Unsynced {
    /// Those that this mount has changed, each with the number of its last change.
    chunks: BTreeMap<Gfid, u64>,
    changes: u64,
    /// The head's cache generation at the last fsync. With another one, other mounts may have changed any chunk.
    generation: Option<u64>,
}

impl Unsynced {
    pub(super) fn add(&mut self, chunk: Gfid) {
        self.changes += 1;
        self.chunks.insert(chunk, self.changes);
    }
}

impl<V: Translator> Stripe<V> {
    pub(super) fn fsync(&self, caller: &Caller, gfid: Gfid, data_only: bool) -> Result<Reply, Errno> {
        caller.waits()?;
        let is_striped = match self.groups.head(caller, gfid) {
            Ok(head) if !head.layout.extents.is_empty() => self.sync_chunks(caller, &head).map(|()| true)?,
            // If the creation of the file was lost, the fsync tells.
            Ok(_) | Err(Errno::ENOENT) => false,
            Err(e) => return Err(e),
        };
        // fdatasync would not cover the layout.
        self.groups.call_as(caller, &Fop::Fsync { gfid, data_only: data_only && !is_striped }, &[]).map(|(reply, _)| reply)
    }

    fn sync_chunks(&self, caller: &Caller, head: &Head) -> Result<(), Errno> {
        let (file, groups, state) = (head.attr.gfid, Arc::clone(&self.groups), self.state(head.attr.gfid));
        let before = lock(&state).unsynced.clone();
        let knows_all = head.generation.is_some() && head.generation == before.generation;
        let is_due = |chunk: &Gfid| (!knows_all || before.chunks.contains_key(chunk)) && !Mutation::SkipChunkSync.is_on();
        let chunks: Vec<Gfid> = head.layout.chunks().filter(is_due).collect();
        let results = in_parallel(caller, chunks.clone(), move |caller, chunk| groups.sync_chunk(caller, *chunk));
        self.forward_errors(file, &chunks);
        for (chunk, result) in chunks.iter().zip(results) {
            match result.map_err(|e| self.chunk_error(caller, (file, *chunk), e)) {
                Ok(()) | Err(WRONG_LAYOUT) => {}
                Err(e) => return Err(e),
            }
        }
        let unsynced = &mut lock(&state).unsynced;
        unsynced.chunks.retain(|chunk, change| *change > before.changes || !chunks.contains(chunk));
        unsynced.generation = head.generation;
        Ok(())
    }

    fn forward_errors(&self, file: Gfid, chunks: &[Gfid]) {
        // A concurrent fsync must find each error either at the chunk or at the file.
        let _atomic = lock(&self.files);
        chunks.iter().filter_map(|chunk| self.errors.take(*chunk).err()).for_each(|e| self.errors.record(file, e));
    }

    /// See [`Translator::prepare_close_as`].
    pub(crate) fn flush(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        let state = self.is_active().then(|| lock(&self.files).get(file)).flatten();
        if let Some(state) = state {
            let before = lock(&state).unsynced.clone();
            // A close must not wait for the servers, so it uses the layout only if that is cached.
            let cached = self.groups.head(&caller.clone().non_blocking(true), file).ok();
            let may_be_live = |chunk: &Gfid| cached.as_ref().is_none_or(|head| head.layout.chunks().any(|other| other == *chunk));
            let chunks: Vec<Gfid> = before.chunks.keys().copied().filter(may_be_live).collect();
            // The others were truncated away.
            lock(&state).unsynced.chunks.retain(|chunk, change| *change > before.changes || chunks.contains(chunk));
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
