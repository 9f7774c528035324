//! One member of the coordination store: Raft, log and key-value store as one state machine.
//!
//! [`MemberCore`] is sans-io: it takes events and the time, and yields outputs; [`driver`] runs it on a tokio
//! current-thread runtime, [`handle`] is what the rest of the node talks to.
//!
//! - `watches`: the updates of many watches in one queue; `feeder` fills these queues;
//! - `origin`: requests of this member's clients until they have their outcome;
//! - `leader`: what it does for all while it leads;
//! - `leases`: renewals, expiry and checkpoints of leases;
//! - `disk`: notices a stalled disk, and hands leadership over;
//! - `task`: long work beside the member's thread;
//! - `apply`: committed entries into the store, checkpoints, compaction of the log;
//! - `snapshot`: state to and from other members; `joiners` and `backlog`: the entries that follow it;
//! - `recovery`: the state out of log and store, a table of cases;
//! - `repair`: scrubs, comparisons between members, and the refill of a damaged one;
//! - `alone`: a cluster of one out of a survivor, and a new cluster out of a backup.
//!
//! # What holds
//!
//! **A command is applied once, and its client is told the truth.** A proposal travels in an envelope {origin, session,
//! number}.
//!
//! - It is offered to the leader of one term, and the leader takes it in that term only, remembering (by origin and
//!   session) what it has taken. So a proposal can stand in the log in one term only.
//! - So its origin knows its fate. Either it is applied here, or an entry of a later term is applied here first: then it is
//!   lost for certain, and is offered again.
//! - Nothing else proves loss. A message of refusal might be about the second copy of a message whose first copy was taken
//!   (the simulator found that).
//! - So clients see no error when leadership moves. What is left is `Timeout`, the one answer that leaves the outcome open.
//!   A member that installs a snapshot loses sight of its own commands in flight: those time out.
//!
//! **Questions to the leader** (ReadIndex, lease keep-alive and time to live, node lease) all wait for a ReadIndex round of
//! the leader; one round serves all that wait. Keep-alives too, so that a deposed leader renews nothing. The next leader,
//! once it has applied everything of earlier terms, gives each lease the time that its predecessor saved in the log, or else
//! its full time plus an election time-out. Leases that ran out are proposed as `LeaseRevoke` by the leader; followers read
//! no clock.
//!
//! **Nothing long runs on the member's thread.** A batch that may touch any number of keys, history for watchers that lag, and
//! the chunks of snapshots are tasks. Heartbeats, votes, log writes and lease renewals go on meanwhile. Short batches are applied
//! in place, which spares two thread switches, unless the disk is slow.
//!
//! **Order of durability.** Raft holds back what must wait for the disk. Applying changes memory. A checkpoint puts what
//! was applied into the store's file, and is durable before the log gets its mark. The log keeps a tail for slow followers.
//!
//! | what | bound |
//! |---|---|
//! | a checkpoint begins after | 64 MiB of applied log, 48 MiB of changes in memory, or 30 s |
//! | applying waits for a checkpoint at | 192 MiB of changes in memory |
//! | proposals are refused (`too many requests`) above | 128 MiB of unapplied entries |
//!
//! - Checkpoints and restores of snapshots are jobs beside the member's thread. Consensus goes on meanwhile (votes,
//!   heartbeats, log writes and acknowledgements), so a long checkpoint costs no leader its office. During a checkpoint applying
//!   goes on too; only a restore makes it wait.
//! - All members checkpoint at about the same place of the log, so at full speed everybody would feel it. So a checkpoint
//!   takes most of the time until the next (as PostgreSQL's do), resting in between, unless memory fills up, the member
//!   stops, or somebody waits for it (a backup, a compaction). This took a third off the 99th percentile of puts with 1,000
//!   clients, and half with 100.
//! - A member that is restoring does not stand for election.
//! - A lagging follower is sent the last checkpoint, which the log goes on from: nothing waits for a new one.
//!
//! **Recovery is a table** (`recovery.rs`): the store's index `S` against the log's mark `M` and end `L`. A founder starts
//! as though it had installed a snapshot at index 1, term 1, with the founding membership, so that a joiner (index 0) is
//! always told the members. The log is made first, without a mark, then the store, then the mark, so that a crash in
//! between starts over.
//!
//! **Snapshots** are numbered chunks in a bounded window, resent from what is not acknowledged. The receiver spools them in
//! an unnamed file and serves its old state until all are there. The store is restored durably first, then the log is
//! marked; a crash in between is a row of the table. The leader keeps the entries after the snapshot on disk until the follower has them.
//!
//! **A failed log or store** ends the member: pending requests fail with `server stopped`, nothing is sent any more, the
//! driver returns the cause. **A graceful stop** transfers leadership to the most advanced live voter, waits until another
//! leads, then takes a checkpoint.
//!
//! **Clusters out of what another left** (`alone.rs`). `--force-new-cluster` appends the removal of all others behind the
//! survivor's whole log in one write, in a term in which it has voted for itself, and counts all of it as committed. A
//! crash leaves all of that or none. A restored backup becomes the state one index and one term after the old cluster's
//! last. So whoever founds the "same" cluster without the backup is behind, loses elections, and is sent the state. The
//! cluster's id holds the backup's checksum, so different backups never meet.
//!
//! Invariants of absence: no clock, thread, socket or random source in the core; no proposal is offered to a second leader
//! before its loss is proven; no reply before the entry is applied here; at most one store job at a time.
//!
//! The simulator in `member/tests/cluster.rs` runs whole clusters in one thread on `SimDisk`, a volatile redb backend, and
//! a network that loses, doubles, delays and cuts. The same seed gives the same trace.

mod alone;
mod apply;
mod backlog;
mod core;
mod disk;
pub mod driver;
pub mod envelope;
mod feeder;
pub mod handle;
pub mod identity;
pub mod job;
mod joiners;
mod leader;
mod leases;
mod origin;
mod recovery;
pub mod repair;
mod snapshot;
pub mod stats;
pub mod task;
pub mod types;
pub mod watches;

pub use self::core::{GROUP, MemberCore};
pub use alone::refound;
pub use handle::{Clock, Inbox, MemberHandle};
pub use recovery::{OpenError, Start};
pub use types::*;
pub use watches::{WatchStream, Watches};

#[cfg(test)]
mod tests;
