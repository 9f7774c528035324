//! The replication core of one brick, and the [`controller`] that runs beside the Raft leader. Sans-io.
//!
//! # The protocol
//!
//! A replica group's [`GroupConfig`] lives in the coordination store: epoch, primary, in-sync set, and the
//! incarnation under which each brick was taken in. Every change of it is one compare-and-swap on the epoch.
//! A brick makes a new epoch durable before it acts in it, and refuses requests and messages of any other.
//! **Invariant 1**: an operation is acknowledged only when every brick of the in-sync set of the epoch in
//! which it completes has applied it. So any brick of any later in-sync set has it, whoever is primary:
//! a set only shrinks, or grows by a brick that was healed while changes stood still.
//!
//! - *Primary*. Names and attributes are changed on its own disk first (a refusal ends there), then the op
//!   goes to the others in parallel with the next `seq`; data goes to the own disk and to the others at once. An append
//!   gets its place when its turn has come here, and is an ordinary write from then on. What exceeds the limits of a
//!   member's file system is refused (`guards/limits.rs`). An extended attribute or an fallocate goes to the others first: what one of
//!   them has no space for is refused.
//!   Conflicting ops run in one order on each disk (`protocol/order.rs`); secondaries take ops in strict seq order, each
//!   once, and acknowledge each. Unacknowledged ops are sent again; a `seq` is known to a secondary for as long
//!   as the same brick (under the same incarnation) is primary, over epochs too.
//! - *Nothing is shown that could be undone*. A query is answered from the primary's disk at once, but its
//!   answer (a refusal is one too) is held back until all ops in flight on what it touches are complete.
//! - *A brick that does not answer* is proposed to be removed. Its acknowledgement is no longer waited for
//!   when, and only when, the new epoch is committed. One that answers otherwise than the primary is damaged or
//!   full, and is removed likewise. A primary whose own disk fails, while others applied, gives itself up. One whose disk
//!   ran full in the midst of a write answers with what all have of it.
//! - *Primary lost*. The controller waits out the node lease (or has proof that the process died), then
//!   moves the primary to another in-sync brick. That one stops what it does, collects from the others the
//!   objects and byte ranges of all ops that are not known to be complete everywhere (the `recent` list, trimmed by the
//!   watermark that travels with each op), makes these objects equal to its own by heal, hands over its reply
//!   table, and then serves. An op that only some bricks had was never acknowledged nor shown, so either
//!   outcome is right, and now all have the same one.
//! - *Transfer*. A primary can pass its role to a secondary and stay in sync; see `protocol/primary/transfer.rs`.
//! - *Retries*. Outcomes are remembered for each session until the client has acknowledged them, on
//!   every in-sync brick, because each one applied the op itself. A new primary recognises a retry. A brick
//!   that joins gets the table.
//! - *Restart*. A process runs under a new incarnation, and is in sync only when the configuration says so
//!   under that very incarnation. The last in-sync brick takes the group under its new incarnation. If all
//!   in-sync bricks restarted, they compare notes and the most recent one takes it; see `protocol/membership.rs`.
//!   Where another in-sync brick lives, the restarted one takes itself out, for its old process is dead.
//! - *Return*. Out of sync, a brick asks the primary to be healed; see `recovery/join.rs`. What differs lies in the
//!   objects, names and byte ranges that either has changed since the checkpoint that both remember (`recovery/journal.rs`), or else
//!   anywhere. After a power cut, a brick knows only the buckets of its latest changes.
//! - *Restored copies*. The records may be wrong after a brick or the store was restored from a backup. So each brick keeps its own
//!   [`History`], and asks only a primary for a heal whose history covers it; see `recovery/lineage.rs`.
//! - *Checkpoint*. While all members are in sync, all sync their disks, note a mark, and clear their
//!   bitmaps but for what was touched meanwhile; see `recovery/checkpoint.rs`. Bricks with different marks cannot
//!   be compared by bitmap: full heal.
//!
//! **Invariant 2**: two bricks with the same mark differ at most in the union of their saved journals and dirty buckets: at the
//! mark they were equal, and who changes a bucket (by an op or by a heal) has marked it before.
//!
//! **Why there is no split brain**: to acknowledge anything, a brick needs every brick of its epoch's in-sync
//! set. A second set can only be made by a commit in the store, which makes at least one brick of the old
//! set refuse the old epoch (the new primary, which is in both sets), unless the old set was one brick: that
//! one is never removed but by its own hand. Reads need no other brick, hence the lease.
//!
//! *Open files* are known to the primary alone. An op that takes away an open file's last name tells all
//! bricks to keep the content. A new primary knows nobody's open files until the clients have said them again,
//! so for a grace time it keeps whatever is unlinked, and then drops what nobody holds.
//!
//! # Duties of the caller
//! Hand in every committed configuration, in any order; carry out the outputs in their order; call
//! [`ReplicaCore::handle`] with `Timer` when [`ReplicaCore::next_timeout`] has passed; one process for a
//! brick directory (the store's lock), stopped before another starts.
//!
//! # The parts
//!
//! Each part owns its state. They share the `context`; `dispatch` holds the role and routes events to it.
//!
//! | module | job |
//! |---|---|
//! | `protocol` | the primary and secondary roles, the order of operations, their replication, and membership |
//! | `guards` | the rules for requests behind one trait: the gate, intents, locks, fences, quotas, stripes and file system limits |
//! | `recovery` | takeover, the heal of a returning brick, bitmap checkpoints, and histories |
//! | `verify` | answers that are checked with a second brick, damaged files, repairs and scrubs |
//!
//! Further invariants:
//!
//! - Two successive in-sync sets have a brick in common, and the last in-sync brick is never removed.
//! - A process is in sync only under the incarnation that the configuration names; incarnations never come twice.
//! - Nothing in `fs/brick/src/replica` iterates a hash map: the same seed gives the same trace (a test).
//!
//! | why | because |
//! |---|---|
//! | a checkpoint has a mark of its own rather than the epoch | several fall into one epoch, and a copy of the brick made between two of them must not pass for one made after |
//! | an incarnation has random bits | an old copy that is put back counts on from an old number, and could otherwise meet the recorded one |
//! | there is `BrickMeta.held` | to tell the disk that was in sync from an old copy or an empty one when all processes were restarted |

pub mod controller;

mod context;
mod dispatch;
mod guards;
pub(crate) mod message;
mod paths;
mod protocol;
mod recovery;
mod touched;
mod types;
mod verify;

#[cfg(test)]
mod format_page;
#[cfg(test)]
mod sim;

#[doc(hidden)]
pub use crate::checksums::PayloadSums;
pub use crate::touches::{is_change, named_objects};
#[doc(hidden)]
pub use guards::hold_records::HoldRecords;
pub use guards::locks::{HOLDS_MAX, WAITERS_MAX};
pub use guards::projects::{Growth, ProjectControl, count::CountStep};
#[doc(hidden)]
pub use guards::snapshots::{FOR_MOVER, FOR_TRIM, markers::Markers, names_hidden, view::SnapshotView, view::Tenure};
pub use guards::{fence::APPLIER_TIME, migration::buckets, stripes::is_hidden_xattr};
pub use protocol::sessions::{REPLIES_MAX, SESSIONS_MAX};
pub use recovery::history::{History, PRIMARIES_MAX, Position};
pub use recovery::lineage::Conflict;
pub use touched::{changes, touched};
pub use types::*;
#[doc(hidden)]
pub use verify::scrub_outcome::{SCRUB_ABANDONED, SCRUB_INTERRUPTED, SCRUB_REFUSED};

use crate::heal::HealStore;
use crate::heal::scrub::{Job, Next, Pace};
use crate::store::{Access, BrickStore, StoreError};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{Bucket, Errno, Fop, FopResult, Gfid, TimeSpec};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::{ProjectConfig, ProjectId};
use brickraft_vocabulary::quota::{Grant, Report};
use brickraft_vocabulary::wire::DirectRead;
use context::{Context, Cx};
use dispatch::{Dispatcher, LocalCopy, RoleState};
use guards::projects::boundary::{Boundary, covers};
use guards::{projects::accounts::Accounts, projects::read_label};
use protocol::tasks::Waiter;
use std::time::Duration;

/// A replica's time-outs.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaTiming {
    /// An unanswered message is sent again after this time, then after twice it, and so on.
    pub retransmit: Duration,
    /// A brick that owes an answer and says nothing for this long is proposed to be removed.
    pub peer_timeout: Duration,
    /// A brick that lives but does not finish an operation for this long is proposed to be removed.
    pub stuck_timeout: Duration,
    /// Between two hellos, joins and the like.
    pub hello: Duration,
    /// A proposal is made again after this time.
    pub propose_retry: Duration,
    /// Between two bitmap checkpoints.
    pub checkpoint: Duration,
    /// After a change of primary, how long clients have to say which files they have open.
    pub grace: Duration,
    /// The interval between checks that the brick's directory still exists.
    pub intact: Duration,
}

impl Default for ReplicaTiming {
    fn default() -> Self {
        Self {
            retransmit: Duration::from_millis(250),
            peer_timeout: Duration::from_millis(1000),
            stuck_timeout: Duration::from_secs(30),
            hello: Duration::from_millis(500),
            propose_retry: Duration::from_millis(500),
            checkpoint: Duration::from_secs(60),
            grace: Duration::from_secs(30),
            intact: Duration::from_secs(1),
        }
    }
}

/// A disk that replicates: a brick's store that can be healed.
pub trait Disk: BrickStore + HealStore {}
impl<T: BrickStore + HealStore> Disk for T {}

/// What the brick is in its group just now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Not in sync.
    Outsider,
    /// In sync, follows the primary.
    Secondary,
    /// In sync, orders the operations.
    Primary,
}

/// One brick of one replica group.
pub struct ReplicaCore<S> {
    cx: Context<S>,
    parts: Dispatcher,
}

impl<S: Disk> ReplicaCore<S> {
    /// A brick that starts: under a new incarnation, and out of sync until a configuration
    /// says otherwise. `seed` must not be the same for two starts of a brick.
    ///
    /// # Errors
    /// None at present.
    pub fn new(brick: BrickId, store: S, now: Time, seed: u64) -> Result<Self, StoreError> {
        Self::with_timing(brick, store, now, seed, ReplicaTiming::default())
    }

    /// As [`ReplicaCore::new`], with time-outs of the caller's choice.
    ///
    /// # Errors
    /// None at present.
    pub fn with_timing(brick: BrickId, store: S, now: Time, seed: u64, timing: ReplicaTiming) -> Result<Self, StoreError> {
        let mut cx = Context::new(brick, store, now, seed, timing);
        Ok(Self { parts: Dispatcher::new(&mut cx, seed), cx })
    }

    /// The brick's disk: for the driver (readiness) and for tests.
    pub fn store(&mut self) -> &mut S {
        &mut self.cx.store
    }

    /// Gives the disk back.
    pub fn into_store(self) -> S {
        self.cx.store
    }

    /// What the brick is in its group.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.cx.role
    }

    /// The configuration that it acts in; epoch 0 before the first.
    #[must_use]
    pub const fn group(&self) -> &GroupConfig {
        &self.cx.group
    }

    /// The incarnation that it runs under.
    #[must_use]
    pub const fn incarnation(&self) -> u64 {
        self.cx.incarnation
    }

    /// The incarnation that another brick was last heard under: what a death report to the controller names.
    #[must_use]
    pub fn peer_incarnation(&self, brick: BrickId) -> Option<u64> {
        let heard = self.cx.peers.get(&brick).and_then(|p| p.hello).map(|(i, _)| i.incarnation);
        heard.or_else(|| self.cx.group.incarnations.get(&brick).copied())
    }

    /// Handles an event. `wall` is the time of day, with which changes are stamped.
    pub fn handle(&mut self, now: Time, wall: TimeSpec, event: ReplicaEvent) {
        if !self.cx.dead {
            (self.cx.now, self.cx.wall) = (self.cx.now.max(now), wall);
            self.parts.handle(&mut self.cx, event);
        }
    }

    /// The next thing to be done, in order.
    #[must_use]
    pub fn poll_output(&mut self) -> Option<ReplicaOutput> {
        self.cx.poll_output()
    }

    /// When to call with `Timer`.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        self.parts.next_timeout()
    }

    /// Limits what this brick may produce. Peers and mounts can learn of an upgrade first, so it must not limit what is accepted.
    #[must_use]
    pub const fn format_level(&self) -> FormatLevel {
        self.cx.format_level
    }

    /// Sets how many bricks must be in sync for changes and fsync to succeed.
    pub const fn set_quorum(&mut self, bricks: usize) {
        self.cx.quorum = bricks;
    }

    /// Whether that many are in sync. Otherwise no mount may keep a lease, since it would go on acknowledging changes.
    pub const fn has_quorum(&self) -> bool {
        self.cx.has_quorum()
    }

    /// Notes whether mounts may change the volume. If not, they cannot finish their intents, which then count as abandoned.
    pub const fn set_read_only(&mut self, is_read_only: bool) {
        self.cx.is_read_only = is_read_only;
    }

    /// Takes the level from the volume's record.
    pub fn set_format_level(&mut self, level: FormatLevel) {
        self.cx.format_level = level;
        if level >= FormatLevel::V4 {
            self.cx.checksums.enable(&mut self.cx.store);
        }
        if let Some(seals) = self.cx.store.seals().filter(|_| level >= FormatLevel::V5) {
            seals.enable();
        }
    }

    /// Announces that the brick is about to be closed. It no longer asks to be healed, and answers the next [`ReplicaEvent::Leave`]
    /// once it has synced its disk and saved its list of changes, which shortens its next start and heal.
    pub const fn prepare_close(&mut self) {
        self.cx.closing = true;
    }

    /// Stops a brick that stays in its group's in-sync set, as when the whole volume stops: waits for its writes, makes a checkpoint and
    /// closes its regions. Call this until it returns true. After the first call, hand in no event and carry out no output.
    pub fn poll_shutdown(&mut self) -> bool {
        self.cx.dead || self.parts.poll_shutdown(&mut self.cx)
    }

    /// Sets the time within which changes become durable. `None`, the initial value, leaves that to the kernel's writeback.
    pub fn set_sync_interval(&mut self, interval: Option<Duration>) {
        self.parts.local.sync.interval = interval;
    }

    /// Sets how long a silent mount keeps its locks, and whether mounts of an earlier primary may still return in time.
    pub const fn set_lock_expiry(&mut self, expiry: Duration, awaits_mounts: bool) {
        (self.cx.lock_expiry, self.cx.awaits_mounts) = (expiry, awaits_mounts);
    }

    /// For the server, which stores them.
    #[doc(hidden)]
    pub const fn hold_records(&mut self) -> &mut HoldRecords {
        &mut self.cx.hold_records
    }

    /// For the server, which verifies and forwards payloads.
    #[doc(hidden)]
    pub const fn payloads(&mut self) -> &mut PayloadSums {
        &mut self.cx.checksums.payloads
    }

    /// The brick's role, configuration, heals and damage reports.
    #[must_use]
    pub fn info(&self) -> GroupInfo {
        self.parts.info(&self.cx)
    }

    /// At the primary: the number of objects to heal on each brick that is out of sync.
    #[must_use]
    pub fn entries_left(&self) -> Vec<(BrickId, u64)> {
        let heals = self.parts.primary().into_iter().flat_map(|p| p.heal_infos(&self.cx, &self.parts.local.lineage));
        heals.filter(|h| h.entries > 0).map(|h| (h.brick, h.entries)).collect()
    }

    /// At the primary: the number of open file handles.
    #[must_use]
    pub fn opens(&self) -> u64 {
        self.cx.sessions.opens()
    }

    /// The sessions of which another primary has sent changes within that time.
    pub fn writers(&self, within: std::time::Duration) -> impl Iterator<Item = u64> {
        self.cx.sessions.changes().filter(move |(_, at)| self.cx.now.since(*at) < within).map(|(session, _)| session)
    }

    /// The paths of these objects as users see them, where they are cheap to find out; else `<gfid:...>`.
    pub fn paths(&mut self, objects: &[Gfid]) -> Vec<String> {
        paths::paths(&mut self.cx, objects)
    }

    /// How far this brick's data goes.
    #[must_use]
    pub const fn history(&self) -> &History {
        self.parts.local.lineage.history()
    }

    /// Why this brick needs an administrator, if it does.
    #[must_use]
    pub fn conflict(&self) -> Option<Conflict> {
        let is_healed = matches!(&self.parts.role, RoleState::Outsider(outsider) if outsider.is_healed(&self.cx));
        self.parts.local.lineage.conflict(&self.cx, is_healed)
    }

    /// Gives up what only this brick has, on an administrator's word, so that the primary heals it. False: the brick is in sync,
    /// or the decision could not be saved.
    pub fn discard_history(&mut self) -> bool {
        self.parts.local.lineage.discard(&mut self.cx)
    }

    /// Starts to make `to` the primary. False if this brick is not the primary of a healthy group, `to` is of an earlier release, or
    /// the transfer would interrupt a scrub, a repair or a rebalance.
    pub fn transfer_primary(&mut self, to: BrickId) -> bool {
        self.parts.as_primary(|p| p.begin_transfer(&self.cx, to))
    }

    /// Settles the attributes and names that are in doubt with the copies of `source`, or only those of the object that is reported as
    /// `path`. Returns how many objects are left. `None` unless this is the serving primary and `source` is in sync.
    #[doc(hidden)]
    pub fn choose_source(&mut self, source: BrickId, path: Option<&str>) -> Option<usize> {
        let cx = &mut self.cx;
        self.parts.as_primary(|p| (p.is_serving() && cx.group.in_sync.contains(&source)).then(|| p.repairs.choose_source(cx, source, path)))
    }

    /// What this brick's disk says at once, if it is the primary and serves: enough to judge rights by, and perhaps a moment ahead of
    /// the other bricks. Damaged objects get no answer until they are repaired.
    pub fn look(&mut self, fop: &Fop) -> Option<FopResult> {
        let RoleState::Primary(primary) = &mut self.parts.role else { return None };

        (primary.is_serving() && !is_change(fop)).then(|| primary.query_verified(&mut self.cx, fop, false))?
    }

    /// `None` unless this brick is the primary.
    #[doc(hidden)]
    pub fn snapshots(&mut self) -> Option<SnapshotView<'_>> {
        if let RoleState::Primary(primary) = &mut self.parts.role { Some(SnapshotView { cx: &mut self.cx, primary }) } else { None }
    }

    /// Whether this brick has the file as the reader knows it.
    pub fn may_read(&mut self, read: &DirectRead) -> bool {
        self.parts.may_read(&mut self.cx, read)
    }

    /// Sets the time within which a region of a file that is no longer written is closed. It is at most the interval of checkpoints.
    pub fn set_region_expiry(&mut self, expiry: Duration) {
        self.parts.regions.generation = Some(expiry / 2);
    }

    /// The reply to a direct read that the caller serves itself. It has the checksums that the mount verifies.
    ///
    /// # Errors
    /// The file is damaged, or its checksums cannot be read.
    pub fn direct_reply(&mut self, read: &DirectRead) -> FopResult {
        verify::direct_reads::direct_reply(&mut self.cx, read)
    }

    /// The scrub has computed these checksums of a file's blocks from `first` on; none at its start. Returns the next block to read.
    pub fn blocks_read(&mut self, gfid: Gfid, first: u64, sums: &[u32]) -> Option<u64> {
        self.cx.checksums.scrubbed(&mut self.cx.store, gfid, first, sums).ok()?
    }

    /// The bad blocks that were found since the brick was created.
    #[must_use]
    pub const fn checksum_errors(&self) -> u64 {
        self.parts.local.integrity.total_errors(self.cx.checksums.suspects.errors())
    }

    /// Starts to read what `fop` needs, if [`ReplicaCore::look`] or another direct use of the store would wait for the disk.
    /// `None`: go ahead. Otherwise go ahead, without asking again, once [`ReplicaCore::poll_prefetched`] has returned the ticket.
    /// Requests that are passed to [`ReplicaCore::handle`] need no such call.
    #[must_use]
    pub fn prefetch(&mut self, fop: &Fop) -> Option<u64> {
        if self.cx.dead { None } else { self.cx.start_prefetch(Access::Fop(fop), || Waiter::Caller) }
    }

    /// The next ticket of [`ReplicaCore::prefetch`] that has finished. Poll after each [`ReplicaCore::handle`]. None finishes
    /// after the outputs `Fatal` and `Recreate`.
    #[must_use]
    pub fn poll_prefetched(&mut self) -> Option<u64> {
        self.cx.tasks.poll_prefetched()
    }

    /// Whether the quorum and the intents of other sessions allow a lease on this bucket; `None`: the exclusive lease.
    pub fn may_lease(&mut self, session: u64, bucket: Option<Bucket>) -> bool {
        self.has_quorum()
            && (self.cx.role != Role::Primary || self.parts.as_primary(|p| p.guards.intents.may_lease(&mut self.cx, session, bucket)))
    }

    /// The intents that a server is to resolve, and the deleted files whose chunks it is to remove. Only a primary that serves has any.
    pub fn abandoned_intents(&mut self) -> Vec<Gfid> {
        let cx = &mut self.cx;
        self.parts.as_primary(|p| if p.is_serving() { p.guards.intents.abandoned(cx, p.guards.stripes.deleted()) } else { Vec::new() })
    }

    /// Whether `fop` is a step of freeing the chunks of a deleted file. No mount can reach that file, so no lease covers it.
    #[must_use]
    pub fn is_reclaim_step(&self, fop: &Fop) -> bool {
        let (Fop::ReadLink { gfid } | Fop::Fsync { gfid, .. } | Fop::Stripe { gfid, .. }) = *fop else { return false };
        self.parts.primary().is_some_and(|p| p.guards.stripes.is_deleted(gfid))
    }

    /// The next file to be read and summed.
    pub fn next_to_read(&mut self, now: Time, wall: TimeSpec, pace: Pace) -> Next {
        self.parts.local.integrity.next_to_read(&mut self.cx, now, wall, pace)
    }

    /// The objects that [`Self::next_to_read`] could not verify by their seals. The primary must hear of each ([`AdminRequest::Mend`]).
    #[doc(hidden)]
    pub fn take_unverified(&mut self) -> Vec<Gfid> {
        std::mem::take(&mut self.parts.local.integrity.suspects)
    }

    /// A file was read: the sum of its content, and its length. True: this copy is not what was signed, and the primary, which
    /// is another brick, must hear of it ([`AdminRequest::Mend`]).
    pub fn was_read(&mut self, now: Time, job: &Job, read: Result<(u128, u64), Errno>) -> bool {
        let is_damaged = self.parts.local.integrity.was_read(&mut self.cx, now, job, read);
        if is_damaged {
            self.parts.as_primary(|p| p.on_admin(&mut self.cx, AdminRequest::Mend(job.gfid)));
        }
        is_damaged && self.cx.role != Role::Primary
    }

    /// Only a primary that serves a volume with projects enforces quotas.
    fn with_accounts<T>(&mut self, call: impl FnOnce(&mut Accounts, &mut Cx) -> T) -> Option<T> {
        self.parts.as_primary(|p| (self.cx.projects.is_some() && p.is_serving()).then(|| call(&mut p.guards.accounts, &mut self.cx)))
    }
}

impl<S: Disk> ProjectControl for ReplicaCore<S> {
    fn configure(&mut self, config: Option<ProjectConfig>) {
        self.parts.accounts().reconfigure(self.cx.projects.as_ref(), config.as_ref());
        self.cx.projects = config;
    }

    fn count_step(&mut self, is_loaded: bool) -> CountStep {
        let is_usable = !self.cx.dead && !self.cx.wiped;
        let is_due = is_usable && (self.cx.projects.is_some() || self.parts.accounts().has_snapshots(&mut self.cx) == Ok(true));
        let step = if is_due { self.parts.accounts().count_next(&mut self.cx, is_loaded) } else { Ok(CountStep::Idle) };
        step.inspect_err(|e| tracing::debug!(%e, "cannot count the usage for quotas; retrying")).unwrap_or(CountStep::Idle)
    }

    fn lacks_grant(&mut self, session: u64, operation: &Growth<'_>) -> bool {
        self.with_accounts(|accounts, cx| accounts.request_grants(cx, session, operation)).unwrap_or(false)
    }

    fn report(&mut self, is_full: bool) -> Option<Report> {
        self.with_accounts(|accounts, cx| accounts.next_report(cx, is_full))?
    }

    fn grant(&mut self, grants: &[Grant]) {
        self.with_accounts(|accounts, _| accounts.take_grants(grants));
    }

    fn check_boundary(&mut self, scope: &[ProjectId], fop: &Fop, payload: &[u8]) -> Result<(), ReplicaError> {
        match &mut self.parts.role {
            // The takeover may still change labels, and the request would wait for its end.
            RoleState::Primary(primary) if !primary.is_serving() => Err(ReplicaError::Busy),
            RoleState::Primary(primary) => Boundary { cx: &mut self.cx, accounts: &mut primary.guards.accounts, scope }.fop(fop, payload),
            // The core refuses it, and names the primary.
            RoleState::Secondary(_) | RoleState::Outsider(_) => Ok(()),
        }
    }

    fn is_within(&mut self, scope: &[ProjectId], gfid: Gfid) -> bool {
        read_label(&mut self.cx, gfid).is_ok_and(|label| covers(&self.cx, scope, label))
    }
}
