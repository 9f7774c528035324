//! What a mount does about a chunk that is shorter than its head requires.
//!
//! - If another copy is whole, the bricks repair the chunk.
//! - If only unsynced writes at the end of the file are missing, the file is *torn*. Readers see it end before the first lost byte. They
//!   change nothing, because a stalled writer may still deliver the rest. The next writer truncates the file there.
//! - Anything else is damage. The lost range gives EIO, and so does a change that would turn it into a hole.

use super::sizes::SizedHead;
use super::{Stripe, checkpoints, lock};
use crate::distribute::DIRECT;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::stripe::{Column, SizeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;
use std::time::Instant;

/// What this mount has found out about the chunks of one file.
#[derive(Default)]
pub(super) struct Health {
    /// Chunks that were whole and have been in use ever since, each with the time of its last use.
    whole: BTreeMap<Gfid, Instant>,
    pub(super) is_torn: bool,
}

/// Logs that a chunk has only `size` bytes.
pub(super) fn damaged(head: &SizedHead, column: Column<'_>, size: u64) -> Errno {
    let (file, chunk, required, offset) = (head.attr.gfid, column.gfid(), head.sizes.required(column), column.file_offset(size));
    tracing::error!(%file, %chunk, size, required, "a striped file has lost data from offset {offset} on; restore it, or truncate it there");
    Errno::EIO
}

impl<V: Translator> Stripe<V> {
    /// The size of a chunk that is too short in all copies. A chunk in constant use is checked only once.
    pub(super) fn size_if_short(&self, caller: &Caller, head: &SizedHead, column: Column<'_>) -> Result<Option<u64>, Errno> {
        let (file, chunk, required) = (head.attr.gfid, column.gfid(), head.sizes.required(column));
        let (state, is_new) = (self.state(file), required == 0 && head.sizes.knows(column));
        let is_known = lock(&state).health.whole.get(&chunk).is_some_and(|used| driver::since(*used) < checkpoints::INTERVAL);
        if !is_known && !is_new && column.file_offset(0) < head.attr.size {
            let size = self.groups.chunks.repaired_size(caller, chunk).map_err(|e| self.chunk_error(caller, (file, chunk), e))?;
            if size < required {
                return self.groups.chunks.check_unchanged(caller, head).map(|()| Some(size));
            }
        }
        lock(&state).health.whole.insert(chunk, driver::now());
        Ok(None)
    }

    /// Has each chunk of a file checked again before its next change.
    pub(super) fn doubt_chunks(&self, file: Gfid) {
        lock(&self.state(file)).health.whole.clear();
    }

    /// The size that a torn file shows. If the groups of its chunks do not answer, it is taken to be whole.
    pub(super) fn torn_size(&self, caller: &Caller, head: &SizedHead) -> Result<Option<u64>, Errno> {
        let file = head.attr.gfid;
        // A writer finds the loss at its next checkpoint. Measuring now would wait for its deferred writes.
        if !head.sizes.has_unsynced_tail() || self.checkpoints.is_scheduled(file) {
            return Ok(None);
        }
        // The size may be cached for as long as the head. Otherwise each read(2) would measure the chunks again.
        let caller = &caller.clone();
        match caller.within(OPTIONAL, || self.groups.chunks.find_intact_size(caller, head)) {
            Ok(Some(size)) => {
                lock(&self.state(file)).health.is_torn = true;
                Ok(Some(size))
            }
            Err(ELSEWHERE) => Err(ELSEWHERE),
            _ => Ok(None),
        }
    }

    /// The head of a file that is about to be changed. A torn file is truncated, and the result is [`WRONG_LAYOUT`].
    pub(super) fn head_for_change(&self, caller: &Caller, file: Gfid) -> Result<SizedHead, Errno> {
        self.prepare_change(caller, self.groups.chunks.sized_head(caller, file)?)
    }

    /// The same with a head that the caller has.
    pub(super) fn prepare_change(&self, caller: &Caller, head: SizedHead) -> Result<SizedHead, Errno> {
        if self.torn_size(caller, &head)?.is_some() {
            return self.roll_back(caller, head.attr.gfid).and(Err(WRONG_LAYOUT));
        }
        if head.sizes.has_unsynced_tail() {
            self.schedule_checkpoint(caller, &head);
        }
        Ok(head)
    }

    /// Truncates a file to its intact size if it is torn.
    pub(super) fn roll_back(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        let head = self.groups.chunks.fresh_head(caller, file)?;
        if let Some(size) = self.groups.chunks.find_intact_size(caller, &head)? {
            self.groups.chunks.send_size_op(caller, file, &SizeOp::RollBack { size, mtime: head.attr.mtime }, DIRECT)?;
            tracing::warn!(%file, "a crash has lost unsynced writes of a striped file; truncated it from {} to {size} bytes", head.attr.size);
            self.free_truncated(caller, file)?;
        }
        lock(&self.state(file)).health = Health::default();
        Ok(())
    }
}
