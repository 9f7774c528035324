//! What the rest of the crate uses of the parts, which document these methods.

use super::Distribute;
use crate::stripe::SizedHead;
use brickraft_driver::thread::Parker;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid, StatFs};
use brickraft_vocabulary::journal::{Journal, Saved};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::{Head, SizeOp};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::io;
use std::sync::Arc;
use std::time::Duration;

impl<V: Translator> Distribute<V> {
    pub(crate) fn group(&self, number: usize) -> Result<&V, Errno> {
        self.router.group(number)
    }

    pub(crate) fn clients(&self) -> impl Iterator<Item = &V> {
        self.router.clients()
    }

    pub(crate) fn numbered(&self) -> impl Iterator<Item = (usize, &V)> {
        self.router.numbered()
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.router.is_plain()
    }

    pub(crate) fn inherit_open(&self, gfid: Gfid, group: usize) {
        self.router.inherit_open(gfid, group)
    }

    pub(crate) fn opens_of(&self, gfid: Gfid) -> (u32, usize) {
        self.router.opens_of(gfid)
    }

    pub(crate) fn in_one_request(&self, caller: &Caller, of: Gfid, steps: &[Step], payload: &[u8]) -> Outcome {
        self.router.in_one_request(caller, of, steps, payload)
    }

    pub(crate) fn stripes_from(&self) -> Option<u64> {
        self.router.stripes_from()
    }

    pub(crate) fn is_out_of_space(&self, e: Errno) -> bool {
        self.router.is_out_of_space(e)
    }

    pub(crate) fn greeted(&self) -> Vec<usize> {
        self.router.greeted()
    }

    pub(crate) fn greet(self: &Arc<Self>) {
        self.router.greet()
    }

    pub(crate) fn within_quota(&self, caller: &Caller, gfid: Gfid, figures: StatFs) -> Result<StatFs, Errno> {
        self.router.within_quota(caller, gfid, figures)
    }

    pub(crate) fn tend(&self) {
        self.placement.tend()
    }

    pub(crate) fn save_intents(&self, journal: &Journal) {
        self.transactions.save_intents(journal)
    }

    pub(crate) fn restore_intents(&self, saved: &Saved) -> std::io::Result<()> {
        self.transactions.restore_intents(saved)
    }

    pub(crate) fn save_locks(&self, journal: &Journal) {
        self.locks.save_locks(journal)
    }

    pub(crate) fn restore_locks(&self, saved: &Saved, inherit: impl Fn(&V, Gfid, u64, &[Lock]) -> Result<(), Errno>) -> io::Result<()> {
        self.locks.restore_locks(saved, inherit)
    }

    pub(crate) fn settle_all(&self, limit: Duration) -> bool {
        self.transactions.settle_all(limit)
    }

    pub(crate) fn pending_parker(&self) -> Arc<Parker> {
        self.transactions.pending_parker()
    }

    pub(crate) fn resolve_abandoned(&self, caller: &Caller, abandoned: &[Gfid]) -> usize {
        self.transactions.resolve_abandoned(caller, abandoned)
    }

    pub(crate) fn head(&self, caller: &Caller, gfid: Gfid) -> Result<Box<Head>, Errno> {
        self.chunks.head(caller, gfid)
    }

    pub(crate) fn durable_head(&self, caller: &Caller, gfid: Gfid) -> Result<Box<Head>, Errno> {
        self.chunks.durable_head(caller, gfid)
    }

    pub(crate) fn repaired_size(&self, caller: &Caller, gfid: Gfid) -> Result<u64, Errno> {
        self.chunks.repaired_size(caller, gfid)
    }

    pub(crate) fn chunk_size(&self, caller: &Caller, gfid: Gfid, required: u64) -> Result<u64, Errno> {
        self.chunks.chunk_size(caller, gfid, required)
    }

    pub(crate) fn sync_chunk(&self, caller: &Caller, gfid: Gfid, required: u64) -> Result<u64, Errno> {
        self.chunks.sync_chunk(caller, gfid, required)
    }

    pub(crate) fn sync_chunk_data(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        self.chunks.sync_chunk_data(caller, gfid)
    }

    pub(crate) fn avoid_group_of(&self, chunk: Gfid) {
        self.chunks.avoid_group_of(chunk)
    }

    pub(crate) fn extent_capacity(&self, buckets: &[Bucket]) -> (u64, u64) {
        self.chunks.extent_capacity(buckets)
    }

    pub(crate) fn remove_chunk(&self, caller: &Caller, file: Gfid, chunk: Gfid) -> Result<(), Errno> {
        self.chunks.remove_chunk(caller, file, chunk)
    }

    pub(crate) fn reclaim(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        self.chunks.reclaim(caller, file)
    }

    pub(crate) fn sized_head(&self, caller: &Caller, file: Gfid) -> Result<SizedHead, Errno> {
        self.chunks.sized_head(caller, file)
    }

    pub(crate) fn fresh_head(&self, caller: &Caller, file: Gfid) -> Result<SizedHead, Errno> {
        self.chunks.fresh_head(caller, file)
    }

    pub(crate) fn check_unchanged(&self, caller: &Caller, head: &Head) -> Result<(), Errno> {
        self.chunks.check_unchanged(caller, head)
    }

    pub(crate) fn send_size_op(&self, caller: &Caller, file: Gfid, op: &SizeOp, through: Through) -> Result<(), Errno> {
        self.chunks.send_size_op(caller, file, op, through)
    }

    pub(crate) fn find_intact_size(&self, caller: &Caller, head: &SizedHead) -> Result<Option<u64>, Errno> {
        self.chunks.find_intact_size(caller, head)
    }
}
