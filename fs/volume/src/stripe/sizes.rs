//! Compares the chunks of a striped file with the sizes that its head requires ([`ChunkSizes`]).

use crate::distribute::Chunks;
use crate::distribute::DIRECT;
use crate::support::parallel::in_parallel;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid, Reply};
use brickraft_vocabulary::stripe::{ChunkSizes, Head, Measured, SizeOp, StripeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::sync::Arc;

/// A head with the sizes that it requires. A cached one lacks the growth from this mount's own writes.
pub(crate) struct SizedHead {
    head: Box<Head>,
    pub(crate) sizes: ChunkSizes,
    /// The file has a layout, and its primary takes a [`SizeOp`].
    pub(crate) has_sizes: bool,
}

impl std::ops::Deref for SizedHead {
    type Target = Head;

    fn deref(&self) -> &Head {
        &self.head
    }
}

impl SizedHead {
    /// See [`ChunkSizes::intact_size`].
    pub(crate) fn intact_size(&self, measured: &Measured) -> Option<u64> {
        self.sizes.intact_size(&self.layout, self.attr.size, measured)
    }

    /// The request that records these synced chunks, unless it would change nothing.
    pub(crate) fn checkpoint(&self, synced: Measured) -> Option<SizeOp> {
        let report = self.sizes.checkpoint(&self.attr, synced);
        let is_needed = self.has_sizes && self.sizes.clone().record_checkpoint(&self.layout, self.attr.size, &report);
        is_needed.then_some(SizeOp::Checkpoint(report))
    }
}

impl<V: Translator> Chunks<V> {
    /// From the cache if there is a lease.
    pub(crate) fn sized_head(&self, caller: &Caller, file: Gfid) -> Result<SizedHead, Errno> {
        self.get_head(caller, file, Through::default())
    }

    /// From the primary.
    pub(crate) fn fresh_head(&self, caller: &Caller, file: Gfid) -> Result<SizedHead, Errno> {
        self.get_head(caller, file, DIRECT)
    }

    fn get_head(&self, caller: &Caller, file: Gfid, through: Through) -> Result<SizedHead, Errno> {
        match self.call(caller, file, &StripeOp::Get.on(file), &[], through)? {
            (Reply::Head(head), sizes) => Ok(SizedHead { head, sizes: ChunkSizes::decode(&sizes)?, has_sizes: !sizes.is_empty() }),
            _ => Err(Errno::EIO),
        }
    }

    /// Fails with [`WRONG_LAYOUT`] if an extent has shrunk since `head` was read. Its chunks may then be short without any loss.
    pub(crate) fn check_unchanged(&self, caller: &Caller, head: &Head) -> Result<(), Errno> {
        let now = self.head(caller, head.attr.gfid)?;
        if head.layout.live().all(|extent| now.layout.reaches(extent.id, extent.end)) { Ok(()) } else { Err(WRONG_LAYOUT) }
    }

    pub(crate) fn send_size_op(&self, caller: &Caller, file: Gfid, op: &SizeOp, through: Through) -> Result<(), Errno> {
        let (fop, payload) = op.on(file);
        self.call(caller, file, &fop, &payload, through).map(drop)
    }

    /// Measures the chunks that are growing. See [`ChunkSizes::intact_size`] for the result.
    pub(crate) fn find_intact_size(self: &Arc<Self>, caller: &Caller, head: &SizedHead) -> Result<Option<u64>, Errno> {
        if !head.sizes.has_unsynced_tail() {
            return Ok(None);
        }
        caller.waits()?;
        let (this, growing) = (Arc::clone(self), head.layout.columns().filter(|column| head.sizes.is_growing(*column)));
        let chunks = growing.map(|column| (column.gfid(), head.sizes.required(column))).collect();
        let sizes = in_parallel(caller, chunks, move |caller, &(chunk, required)| Ok((chunk, this.chunk_size(caller, chunk, required)?)));
        let intact = head.intact_size(&sizes.into_iter().collect::<Result<_, Errno>>()?);
        intact.map(|size| self.check_unchanged(caller, head).map(|()| size)).transpose()
    }
}
