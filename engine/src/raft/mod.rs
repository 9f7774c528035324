//! Raft without a clock, thread, socket, file or random source of its own.
//!
//! After Ongaro's paper (USENIX ATC 2014) and thesis. [`RaftCore`] takes inputs and gives an [`Output`].
//!
//! # The driver's duties
//! 1. After every input, call [`RaftCore::take_output`]. Inputs may be batched: many
//!    [`propose`](RaftCore::propose) before one output make one write and one append to each follower.
//! 2. Write [`Output::persist`], in order; when it is durable, call [`RaftCore::on_persisted`].
//! 3. Send [`Output::messages`] at once, without waiting for the write. They may be lost.
//! 4. Apply [`Output::committed`] in order, then call [`RaftCore::on_applied`]. On a restart, give the
//!    index that the state machine really holds.
//! 5. Call [`RaftCore::handle_timeout`] at or after [`RaftCore::next_timeout`], which may change with
//!    every input.
//! 6. For each of [`Output::send_snapshot`], stream a snapshot, then call
//!    [`RaftCore::report_snapshot`]. The receiver asks
//!    [`begin_snapshot_install`](RaftCore::begin_snapshot_install) first, restores its state machine durably,
//!    then calls [`finish_snapshot_install`](RaftCore::finish_snapshot_install) and records the compaction
//!    point in its log ahead of any later [`Output::persist`].
//! 7. Compact now and then, after the state machine's state is durable ([`RaftCore::compact`]).
//!
//! Nothing that a peer sends makes a core panic: what makes no sense is ignored, with a reason in the log.
//!
//! | file | what |
//! |---|---|
//! | `core.rs` | state, outer face, outputs, check-quorum |
//! | `step.rs` | terms, strangers, stickiness |
//! | `election.rs` | pre-vote, votes, roles, transfer |
//! | `replication.rs` | both sides of an append, the commit index |
//! | `read.rs` | ReadIndex |
//! | `reconfigure.rs`, `membership.rs` | who belongs |
//! | `snapshot.rs` | hand-off |
//! | `log.rs` | the log in memory |
//! | `progress.rs` | a follower as the leader sees it |
//! | `quorum.rs` | majorities as pure functions |
//! | `message.rs`, `output.rs`, `error.rs` | types |
//!
//! # Invariants
//!
//! - No clock, thread, socket, file or random source: `Time` and a seed are arguments. The same seed and inputs give the
//!   same outputs.
//! - No promise leaves before its write. Vote requests, grants, append acknowledgements and heartbeat replies pass through
//!   `promise`/`hold`, which know the number of the write they depend on. The driver sends what it is given, at once.
//!   Promises of an older term are dropped when the term changes.
//! - Nothing is applied that is not committed *and* durable on this node, on the leader too. So the state machine is never
//!   ahead of its log, and a crash leaves no gap between the two. The cost: a leader whose own disk is slower than both
//!   followers' answers later.
//! - One place makes entries (`append_own`), one place moves a leader's commit index (`advance_commit`). The leader counts
//!   itself by what its disk has, like any other voter. Only entries of the own term commit by counting.
//! - Nothing a peer sends can panic the core: messages are validated, and ignored with a reason. The `assert!`s, on in
//!   release builds, are on our own invariants and on the driver's duties.
//!
//! # Choices
//!
//! **A membership change takes effect when it is appended** (thesis 4.1), not when applied as in etcd. So there is no
//! window in which nodes with equal logs disagree about the majority, and nothing for the driver to call back.
//!
//! - `History` keeps the membership for each index from the compaction point, so that truncation undoes it.
//! - One change at a time, none before the leader has committed in its term (Ongaro's 2015 correction).
//! - A voter whose removal is not yet known committed still campaigns (4.2.2): a random run stalled without that.
//! - A removed member is sent the log until it knows. A removed leader asks the best follower to take over (TimeoutNow) and
//!   steps down after the commit.
//! - Refused is whatever leaves too few voters for the new majority. Counted are those that were heard of within an
//!   election time-out and whose connection stands: a process that was killed a moment ago is no help. So a single node
//!   grows by learner and promotion, and adding a second voter directly is refused.
//!
//! **All leader work happens in `take_output`.** Many `propose` calls before one output are one write and one append to
//! each follower, and one heartbeat round confirms all reads that were asked for. At most four rounds are out at once.
//!
//! **The `Commit` message** is a small unanswered note to a follower that the commit index moved, when there are no entries
//! to carry it. It is capped at what the follower is known to hold.
//!
//! - It comes at once to a follower whose clients wait for it, since a member answers when it applies the entry itself. The
//!   leader knows whose proposals and reads it has taken (`expect_commit`).
//! - The others hear of it with the next entries, or after a millisecond. Under a single stream of puts that spares each
//!   follower a third of its wake-ups.
//!
//! **A majority is asked first** (`choose_spares`; EPaxos calls it thrifty). Of three members the leader and one follower
//! make a majority. The other is *spare*: unless its own clients wait for them, entries come to it after a millisecond or
//! two, and so more of them at once.
//!
//! - Under a single stream of puts a spare follower is woken, writes and syncs less than half as often, which was a sixth
//!   of what a put costs all three.
//! - When the follower that is relied on falls silent or slows down, the spare one has the entry 2 ms later, acknowledges
//!   it first, and changes places with it.
//! - A spare follower can lack entries that are committed, and its election timer may be the first to run out. Whoever
//!   refuses it the pre-vote for having more of the log then stands at once, instead of waiting for its own timer. (Of more
//!   than three voters, after a random moment, lest several stand together.)
//! - Watchers and serializable readers at a spare member see changes up to 2 ms later.
//!
//! **Reads are ReadIndex by default**, one round for all that wait. `--lease-reads` (off; the same on all members) lets a
//! leader answer from its lease: 90 % of an election time-out after the last round that a majority confirmed was sent. That
//! is right while no two clocks run more than 10 % apart. A handed-over leadership has no lease, and a voter that was just
//! started gives nobody a vote for a time-out, since it has forgotten whom it heard. `read.rs` has the argument.
//!
//! **A node whose disk was replaced by an older copy** has lost entries and votes, which Raft assumes never happens.
//!
//! - It takes a heartbeat's commit index only for entries that it has compared with this leader's. Otherwise it refuses, and
//!   the leader forgets the match index and probes again.
//! - It neither campaigns nor votes with a log that lacks what it has heard to be committed (`floor`).
//! - After any restart it grants no vote for an election time-out, so that a living leader reaches it first, and it counts
//!   that leader as its vote in the term.
//! - If no leader reaches it, it cannot know. It then votes by its old log, and entries that only it and the missing nodes
//!   held can be lost.
//!
//! **The commit index in `HardState`** is a hint that rides along with other writes; it never causes one.
//!
//! **Back-off after divergence** jumps by term on both sides (binary search), so it takes a few round trips however long
//! the difference is.
//!
//! # How it is trusted
//!
//! `engine/tests/raft` runs cores on a fake clock, network (loss, duplication, reordering, one-way cuts) and disks (delay,
//! crash keeping any prefix of the writes under way). The paper's five properties and read linearizability, one checker a
//! file, are observed after every input over 1,000 seeds, each ending with a recovery check. Directed tests are for what
//! random runs rarely reach (figure 8 is one).
//!
//! `cargo run --profile dist -p brickraft-engine --example raft_throughput` gives entries/s of three cores in memory.

mod core;
mod election;
mod error;
mod log;
mod membership;
mod message;
mod output;
mod progress;
mod quorum;
mod read;
mod reconfigure;
mod replication;
mod snapshot;
mod step;

pub use self::core::RaftCore;
pub use error::{ConfError, InitialError, ProposeError};
pub use membership::{ConfChange, MemberInfo, Membership};
pub use message::{Body, Message};
pub use output::{Initial, Output, Persist, RaftConfig, Role, RoleChange, SnapshotMeta};
pub use progress::{Progress, ProgressState};
pub use read::CLOCK_DRIFT_PERCENT;
pub(crate) use snapshot::LogBlock;
