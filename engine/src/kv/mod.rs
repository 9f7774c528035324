//! The multi-version key-value store.
//!
//! [`Store`] is the replicated state machine: it applies [`types::Command`]s from the Raft log and answers
//! reads at any revision since the last compaction. [`WatchHub`] hands changes to watchers, [`Lessor`] keeps
//! the leader's clock on leases. None of them owns a thread, knows a socket, or reads a clock but to time the disk.
//!
//! | files | what |
//! |---|---|
//! | `types.rs` | etcd's requests and answers without gRPC |
//! | `check.rs` | what is malformed whatever the state; used before proposing and again in applying |
//! | `apply.rs`, `auth/`, `alarm.rs` | commands on the state in memory; `txn.rs` comparisons, and transactions that only read |
//! | `overlay.rs` | what was applied since the last checkpoint; `keys.rs` its keys by their hashes, `order.rs` in order, `pieces.rs` what grows without moving |
//! | `base.rs` | the file as the last checkpoint left it; `known.rs` the numbers of what the last ones wrote |
//! | `read.rs` | key spaces over both, at any revision, for readers and in the midst of a transaction alike; `table.rs` the same for tables without revisions (leases and their like); `pages.rs` ranges in portions, `remainders.rs` the counts of lists that clients read in pages |
//! | `fold.rs` | the checkpoint |
//! | `current.rs` | the file's living keys; `block.rs` + `runs.rs` its index of superseded versions; `history.rs` + `segments.rs` history beside it |
//! | `store.rs` | the face: open, apply, checkpoint, reads; `tally.rs` counts them |
//! | `codec.rs`, `backend.rs` | tables and records; opening redb, and `page_sums.rs` verifies its pages |
//! | `snapshot.rs`, `backup.rs` | the stream both ways; backup files |
//! | `etcd/` | etcd's database format, both ways; `bulk.rs` + `sort.rs` build the tables from it |
//! | `watch.rs`, `watcher.rs`, `lookup.rs` | the watch hub; for watchers that lag, `cursors.rs` their places and `events.rs` the history |
//! | `lessor.rs` | the leader's clock on leases, and `lease_checkpoint.rs` what its successor learns of it |
//! | `defragment.rs`, `hash.rs` | a smaller file; hashes of the state, and `outcomes.rs` of what was applied |
//! | `damage.rs`, `scrub.rs` | why a store is no longer trusted; verifying all of it, with the reads of `direct.rs` |
//!
//! # Invariants
//!
//! - Nothing in kv reads a clock (but to time the disk), draws a random number or iterates a hash map: the same entries give the same state,
//!   events and answers on every member.
//! - A command is wholly checked before its first write.
//! - The applied index changes in the same checkpoint as what it tells of. A crash falls back to the last checkpoint, and
//!   the Raft log replays.
//! - A revision is never split between two watch outputs. A watcher's queue is bounded; beyond it the watcher reads the
//!   store.
//! - A batch or checkpoint that fails half-way latches.
//! - Every page and block that is read from the disk is verified.
//!
//! # Layers
//!
//! Recent changes lie over those that a checkpoint is folding into the file, and these over the file. A change is kept
//! once, under its revision; its key has a list of places.
//!
//! - Which version counts is a question of the reader's revision. So a reader holds references to three layers, takes a
//!   lock for a chunk of at most 256 keys at a time, and sees one moment however long it reads: the layers that it holds
//!   stay, whatever is folded or compacted meanwhile.
//! - A batch is seen whole, because its revisions are above the readers' until it is done.
//! - A checkpoint swaps layers at two points, each between two batches. Between them it has the disk to itself, and nobody
//!   waits.
//!
//! # What makes a put cheap
//!
//! - **It looks at its key, not into the file.** What it must know of the version that it supersedes is in the recent
//!   changes, or in what the last three checkpoints wrote, whose table of keys stays in memory when the changes themselves
//!   go (`known.rs`). Only a key that has rested for longer is looked up in redb. Events are made for keys that a watcher
//!   in step may want.
//! - **What it waits for is memory.** So a key's first 16 bytes, its length and the numbers of its last change stand
//!   together in one line of the processor's cache, and a shorter key needs no look elsewhere. A change is two lines,
//!   numbers and where the bytes are.
//! - **Waits overlap.** A batch of puts first reads, for all of them, what looking for their keys will read
//!   (`Recent::warm`): newer layers first, older ones for what those lack. The checkpoint reads what it writes in the same
//!   way, some hundred keys at a time.
//! - **No copies.** An entry's key and value are slices of the entry, and on a follower the entry is a slice of what was
//!   read from the socket (`shared.rs`): recent changes, the log in memory and the network's buffer are the same bytes.
//! - A key's changes are a chain, and of keys with more than 32 a list besides. New keys are sorted some hundred at a time.
//!
//! # The checkpoint
//!
//! It goes in steps of some 16 MiB of pages, all but the last with `Durability::None`. redb buffers 32 MiB of changed
//! pages; what one transaction changes beyond that it writes out, reads back for its checksums and writes again. Three
//! things follow:
//!
//! - Nobody opens the file in the midst of a checkpoint. Whoever wants the last one uses the transaction that `Base` holds.
//! - redb makes durable what it holds when it is closed. So a store whose checkpoint failed is never closed: the process
//!   ends.
//! - What is written out is synced every 8 MiB, so that the log's own writes need not wait behind a hundred of them. (This
//!   took the 99th percentile of transactions from some 150 to 90 ms.)
//!
//! # The file: redb
//!
//! The store must exceed memory and 8 GiB, give point-in-time reads while writes go on (snapshots, watchers that catch up),
//! never stop the world to defragment, and commit a batch atomically without a sync, because the Raft log is the
//! write-ahead log. redb does all of it in safe Rust:
//!
//! - copy-on-write B-trees with MVCC readers; freed pages are used again
//! - `Durability::None` commits that become durable together at the next immediate one
//! - a `StorageBackend` seam that a simulated disk plugs into
//! - quick repair: the allocator state is saved at each checkpoint, so that opening after a crash does not walk the file
//!
//! LSM engines were passed over for compaction stalls and a second write-ahead log. bbolt's model (etcd) is the same tree,
//! but with a sync for each batch and all keys in memory besides; here no index is held in memory.
//!
//! A power cut while redb makes its file leaves one that it refuses (the power-cut test found that). So the file is made
//! under another name and renamed.
//!
//! # History beside redb
//!
//! History and the index of what was superseded are nine tenths of what a checkpoint writes. They are written in order and
//! once, and are read seldom. A tree of pages would give them two copies, a place in a cache, a second checksum and a write
//! of its own for each block. So their blocks go one behind the other into files of 1 GiB, in writes of 1 MiB, and redb's
//! tables say where each lies, with its checksum.
//!
//! - The tables are the only truth. Blocks are durable before the commit that tells of them, so a crash leaves at most
//!   bytes behind the end, which opening cuts off.
//! - Addresses are never used again. Blocks begin at page borders, so what compaction frees becomes holes, without a
//!   cleaner that copies. A hole waits until nobody holds a checkpoint that had the block (a weak reference to each one's
//!   transaction, the oldest first).
//! - Blocks are read with `pread`, a few KiB for a value, out of the page cache where they are since they were written.
//!   O_DIRECT would spare the kernel's copy, but the member's own thread would wait for the disk with the first read of
//!   each.
//!
//! # Tricks worth knowing
//!
//! - Values up to 128 bytes stand beside their key in `current`, so a range is one scan; longer ones only in the history.
//!   (At 512, tried once, a put of 256 bytes rewrote seven times as many pages at a checkpoint: transactions of ten puts
//!   cost a third more, single puts a tenth.)
//! - A record of its own costs redb 1.5 us and more, whatever its size. So history is written in blocks of some 24 records,
//!   and what a checkpoint superseded as one sorted run of such blocks. A put costs one insertion into `current`, and that
//!   once for all overwrites between two checkpoints.
//! - `index` knows superseded versions only, and a read at revision R needs only the runs that reach beyond R. So
//!   compaction drops whole runs, and reads of the near past look at the last few.
//! - Each logged change names the one it supersedes, so garbage collection looks at each change once in its life, some with
//!   each checkpoint. (etcd rescans all keys at each compaction.)
//! - The pair before a change is read for its event only if a watcher in step wants it.
//! - Sorting works on light records and loads values for what is returned. Exact counts walk the range (etcd does too, in
//!   memory), once for a list that is read in pages.
//!
//! # Measured
//!
//! `cargo run --profile dist -p brickraft-engine --example kv_apply`, on a noisy machine. CPU time of the whole process for each
//! put of 256 bytes, in batches of 1 to 1,000, checkpoints with all that they do in the kernel included:
//!
//! | | |
//! |---|---|
//! | a put, over 100,000 keys | 4.7 to 6.5 us |
//! | a put, over 1,000,000 keys | 12.5 to 17.5 us, most of it a look into the file for each key |
//! | a random read of one value out of 700 MB | 6 us |
//! | a random read of 500 keys | 2.5 ms |
//! | opening, whatever the size | 3 to 4 ms |
//!
//! With history inside redb instead of beside it, puts cost 6.6 to 9.4 and 16 to 21 us, reads 16 us and 5.8 ms, and the
//! store took a third more disk.

mod alarm;
mod apply;
pub mod auth;
mod backend;
mod backup;
mod base;
mod block;
mod bulk;
mod check;
mod codec;
mod compat;
mod current;
mod cursors;
pub(crate) mod damage;
mod defragment;
mod direct;
mod error;
mod etcd;
mod events;
mod fold;
mod hash;
mod history;
mod keys;
mod known;
mod lease_checkpoint;
mod lessor;
mod lookup;
mod order;
mod outcomes;
mod overlay;
mod page_sums;
mod pages;
mod pieces;
mod read;
mod remainders;
mod runs;
pub(crate) mod scrub;
mod segments;
mod snapshot;
mod sort;
mod store;
mod table;
mod tally;
mod txn;
pub mod types;
mod watch;
mod watcher;

pub use alarm::adds;
pub use backup::{Backup, BackupError, BackupOrigin, BackupReader, BackupSummary, Refound};
pub use check::check_command;
pub use damage::Damage;
pub use error::{ReadError, StoreError};
pub use etcd::EtcdInventory;
pub(crate) use events::{HistoryPage, HistoryRead};
pub(crate) use lease_checkpoint::{LeaseCheckpoint, SavedLeases};
pub use lessor::Lessor;
pub(crate) use lessor::Saved;
pub use pages::{RangeEnd, RangePage, RangePages};
pub use snapshot::{RestoreWriter, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotHeader, SnapshotReader};
pub use store::{ApplyEntry, ApplyOutcome, EventPage, LeaseInfo, MemberAttributes, Store, StoreSizes, Wanted};
pub use tally::Tally;
pub use types::{Alarm, AlarmType, WatchId, WatchRequest};
pub use watch::{WatchConfig, WatchCounts, WatchHub, WatchOutput};

#[cfg(test)]
mod tests;
