//! A replication core behind a trait object, so that the server is compiled once for real and for simulated disks.

use brickraft_brick::heal::scrub::{Job, Next, Pace};
use brickraft_brick::replica::{
    Conflict, Disk, GroupConfig, GroupInfo, HoldRecords, PayloadSums, ProjectControl, ReplicaCore, ReplicaEvent, ReplicaOutput,
    SnapshotView,
};
use brickraft_brick::store::SimStore;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, FopResult, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::wire::{DirectRead, NoAtime};
use std::fs::File;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// What only a disk with real files can do.
pub trait Files {
    /// The descriptor of a file, for a zero-copy read.
    fn shared_file(&mut self, _gfid: Gfid) -> Option<Arc<File>> {
        None
    }

    /// A new descriptor of a file, for the scrubber; `None` if this disk has none.
    fn file_to_scrub(&mut self, _gfid: Gfid) -> Option<Result<File, Errno>> {
        None
    }

    /// Decides whether `fop`, which is executed next, updates the access time.
    fn prepare_atime(&mut self, _fop: &Fop, _no_atime: NoAtime) {}

    /// Holds small data operations back until [`Files::unplug`].
    #[doc(hidden)]
    fn plug(&mut self) {}

    /// Submits them together, and returns whether there were any.
    #[doc(hidden)]
    fn unplug(&mut self) -> bool {
        false
    }

    /// Applies the volume option `storage.xfs-batch-fsync`.
    fn set_xfs_batch_fsync(&mut self, _is_on: bool) {}
}

impl Files for SimStore {}

/// Tells when a disk has completed operations.
pub trait Completions {
    /// Ready once for all that has completed since it was last ready.
    fn poll_completed(&mut self, cx: &mut Context<'_>) -> Poll<()>;
}

/// An open brick.
pub struct Replica {
    pub(crate) core: Box<dyn Core>,
    pub(crate) completions: Box<dyn Completions>,
}

impl Replica {
    /// `completions` belongs to the disk of `core`.
    pub fn new<S: Disk + Files + 'static>(core: ReplicaCore<S>, completions: impl Completions + 'static) -> Self {
        Self { core: Box::new(core), completions: Box::new(completions) }
    }
}

/// The methods of [`ReplicaCore`] that a server uses.
#[allow(missing_docs, reason = "documented on ReplicaCore")]
pub trait Core: ProjectControl {
    fn handle(&mut self, now: Time, wall: TimeSpec, event: ReplicaEvent);
    fn poll_output(&mut self) -> Option<ReplicaOutput>;
    fn next_timeout(&self) -> Time;
    fn group(&self) -> &GroupConfig;
    fn incarnation(&self) -> u64;
    fn peer_incarnation(&self, brick: BrickId) -> Option<u64>;
    fn info(&self) -> GroupInfo;
    fn conflict(&self) -> Option<Conflict>;
    fn discard_history(&mut self) -> bool;
    fn transfer_primary(&mut self, to: BrickId) -> bool;
    fn opens(&self) -> u64;
    fn writers(&self, within: Duration) -> Vec<u64>;
    fn look(&mut self, fop: &Fop) -> Option<FopResult>;
    fn may_lease(&mut self, session: u64, bucket: Option<Bucket>) -> bool;
    fn is_reclaim_step(&self, fop: &Fop) -> bool;
    fn abandoned_intents(&mut self) -> Vec<Gfid>;
    fn prefetch(&mut self, fop: &Fop) -> Option<u64>;
    fn poll_prefetched(&mut self) -> Option<u64>;
    fn may_read(&mut self, read: &DirectRead) -> bool;
    fn set_region_expiry(&mut self, _expiry: Duration) {}
    fn direct_reply(&mut self, _read: &DirectRead) -> FopResult {
        Ok(Reply::Payload)
    }
    fn blocks_read(&mut self, _gfid: Gfid, _first: u64, _sums: &[u32]) -> Option<u64> {
        None
    }
    fn checksum_errors(&self) -> u64 {
        0
    }
    fn paths(&mut self, objects: &[Gfid]) -> Vec<String>;
    fn next_to_read(&mut self, now: Time, wall: TimeSpec, pace: Pace) -> Next;
    fn was_read(&mut self, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool;
    fn take_unverified(&mut self) -> Vec<Gfid> {
        Vec::new()
    }
    fn format_level(&self) -> FormatLevel {
        FormatLevel::V3
    }
    fn set_format_level(&mut self, _level: FormatLevel) {}
    /// See [`ReplicaCore::set_read_only`].
    fn set_read_only(&mut self, _is_read_only: bool) {}
    fn set_quorum(&mut self, _bricks: usize) {}
    fn has_quorum(&self) -> bool {
        true
    }
    /// See [`ReplicaCore::prepare_close`]. Returns whether there is anything to wait for.
    fn prepare_close(&mut self) -> bool {
        false
    }
    fn poll_shutdown(&mut self) -> bool {
        true
    }
    fn set_sync_interval(&mut self, _interval: Option<Duration>) {}
    fn set_lock_expiry(&mut self, _expiry: Duration, _awaits_mounts: bool) {}
    #[doc(hidden)]
    fn hold_records(&mut self) -> Option<&mut HoldRecords> {
        None
    }
    #[doc(hidden)]
    fn snapshots(&mut self) -> Option<SnapshotView<'_>> {
        None
    }
    #[doc(hidden)]
    fn choose_source(&mut self, _source: BrickId, _path: Option<&str>) -> Option<usize> {
        None
    }
    #[doc(hidden)]
    fn payloads(&mut self) -> Option<&mut PayloadSums> {
        None
    }
    /// The disk's files.
    fn files(&mut self) -> &mut dyn Files;
}

impl<S: Disk + Files> Core for ReplicaCore<S> {
    fn handle(&mut self, now: Time, wall: TimeSpec, event: ReplicaEvent) {
        Self::handle(self, now, wall, event);
    }
    fn poll_output(&mut self) -> Option<ReplicaOutput> {
        Self::poll_output(self)
    }
    fn next_timeout(&self) -> Time {
        Self::next_timeout(self)
    }
    fn group(&self) -> &GroupConfig {
        Self::group(self)
    }
    fn incarnation(&self) -> u64 {
        Self::incarnation(self)
    }
    fn peer_incarnation(&self, brick: BrickId) -> Option<u64> {
        Self::peer_incarnation(self, brick)
    }
    fn info(&self) -> GroupInfo {
        Self::info(self)
    }
    fn conflict(&self) -> Option<Conflict> {
        Self::conflict(self)
    }
    fn discard_history(&mut self) -> bool {
        Self::discard_history(self)
    }
    fn transfer_primary(&mut self, to: BrickId) -> bool {
        Self::transfer_primary(self, to)
    }
    fn choose_source(&mut self, source: BrickId, path: Option<&str>) -> Option<usize> {
        Self::choose_source(self, source, path)
    }
    fn opens(&self) -> u64 {
        Self::opens(self)
    }
    fn writers(&self, within: Duration) -> Vec<u64> {
        Self::writers(self, within).collect()
    }
    fn look(&mut self, fop: &Fop) -> Option<FopResult> {
        Self::look(self, fop)
    }
    fn may_lease(&mut self, session: u64, bucket: Option<Bucket>) -> bool {
        Self::may_lease(self, session, bucket)
    }
    fn is_reclaim_step(&self, fop: &Fop) -> bool {
        Self::is_reclaim_step(self, fop)
    }
    fn abandoned_intents(&mut self) -> Vec<Gfid> {
        Self::abandoned_intents(self)
    }
    fn prefetch(&mut self, fop: &Fop) -> Option<u64> {
        Self::prefetch(self, fop)
    }
    fn poll_prefetched(&mut self) -> Option<u64> {
        Self::poll_prefetched(self)
    }
    fn may_read(&mut self, read: &DirectRead) -> bool {
        Self::may_read(self, read)
    }
    fn set_region_expiry(&mut self, expiry: Duration) {
        Self::set_region_expiry(self, expiry);
    }
    fn direct_reply(&mut self, read: &DirectRead) -> FopResult {
        Self::direct_reply(self, read)
    }
    fn blocks_read(&mut self, gfid: Gfid, first: u64, sums: &[u32]) -> Option<u64> {
        Self::blocks_read(self, gfid, first, sums)
    }
    fn checksum_errors(&self) -> u64 {
        Self::checksum_errors(self)
    }
    fn paths(&mut self, objects: &[Gfid]) -> Vec<String> {
        Self::paths(self, objects)
    }
    fn next_to_read(&mut self, now: Time, wall: TimeSpec, pace: Pace) -> Next {
        Self::next_to_read(self, now, wall, pace)
    }
    fn was_read(&mut self, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool {
        Self::was_read(self, now, job, read)
    }
    fn take_unverified(&mut self) -> Vec<Gfid> {
        Self::take_unverified(self)
    }
    fn format_level(&self) -> FormatLevel {
        Self::format_level(self)
    }
    fn prepare_close(&mut self) -> bool {
        Self::prepare_close(self);
        true
    }

    fn poll_shutdown(&mut self) -> bool {
        Self::poll_shutdown(self)
    }

    fn set_format_level(&mut self, level: FormatLevel) {
        Self::set_format_level(self, level);
    }
    fn set_read_only(&mut self, is_read_only: bool) {
        Self::set_read_only(self, is_read_only);
    }
    fn set_quorum(&mut self, bricks: usize) {
        Self::set_quorum(self, bricks);
    }
    fn has_quorum(&self) -> bool {
        Self::has_quorum(self)
    }
    fn set_sync_interval(&mut self, interval: Option<Duration>) {
        Self::set_sync_interval(self, interval);
    }
    fn hold_records(&mut self) -> Option<&mut HoldRecords> {
        Some(Self::hold_records(self))
    }
    fn set_lock_expiry(&mut self, expiry: Duration, awaits_mounts: bool) {
        Self::set_lock_expiry(self, expiry, awaits_mounts);
    }
    fn snapshots(&mut self) -> Option<SnapshotView<'_>> {
        Self::snapshots(self)
    }
    fn payloads(&mut self) -> Option<&mut PayloadSums> {
        Some(Self::payloads(self))
    }
    fn files(&mut self) -> &mut dyn Files {
        self.store()
    }
}
