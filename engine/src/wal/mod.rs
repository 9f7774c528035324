//! The durable log that all Raft groups of a process share.
//!
//! What is asked of the caller:
//! 1. Only [`Wal::recover`] makes a [`Wal`]; it answers with everything that was acknowledged.
//! 2. [`Wal::append`] queues and answers an [`Lsn`]; nothing is durable yet.
//! 3. [`Wal::poll`] after every round of appends and whenever the I/O is ready; an append is durable once
//!    its LSN is at or below the answer. Acknowledgements are strictly in order.
//! 4. After an error that is not about the arguments of one append the log is latched: every later call
//!    gives the same error, nothing is tried again. Step down, exit, recover.
//!
//! Appends that arrive while a write is in flight form the next batch; one batch is one aligned write.
//! The format, and why recovery can tell a torn tail from damage, stands in FORMAT.md, "The log".
//!
//! # Examples
//!
//! Append an entry, wait until it is durable, and read it back after a restart:
//!
//! ```
//! use brickraft_engine::io::disk::DiskIo;
//! use brickraft_engine::types::{Entry, EntryKind, GroupId, Index, Term};
//! use brickraft_engine::wal::{LogBatch, Wal, WalConfig};
//!
//! let dir = tempfile::tempdir()?;
//! let config = WalConfig { segment_bytes: 1 << 20, ..WalConfig::default() };
//! let (mut wal, _) = Wal::recover(DiskIo::open(dir.path())?, config.clone())?;
//!
//! let entries = [Entry { term: Term(1), index: Index(1), kind: EntryKind::Normal, data: "hello".into() }];
//! let lsn = wal.append(GroupId(1), LogBatch { entries: &entries, ..LogBatch::default() })?;
//! assert!(wal.durable() < lsn);
//! assert_eq!(wal.flush()?, lsn);
//!
//! drop(wal);
//! let (_, recovered) = Wal::recover(DiskIo::open(dir.path())?, config)?;
//! assert_eq!(recovered.groups[&GroupId(1)].entries, entries);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! The log grows until it is compacted. Once the application has stored the effect of some entries durably, a [`SnapshotMark`] drops them:
//!
//! ```
//! # use brickraft_engine::io::disk::DiskIo;
//! # use brickraft_engine::types::{Entry, EntryKind, GroupId, Index, Term};
//! # use brickraft_engine::wal::{LogBatch, SnapshotMark, Wal, WalConfig};
//! # let dir = tempfile::tempdir()?;
//! # let config = WalConfig { segment_bytes: 1 << 20, ..WalConfig::default() };
//! # let (mut wal, _) = Wal::recover(DiskIo::open(dir.path())?, config.clone())?;
//! let entries = [1, 2, 3].map(|n| Entry { term: Term(1), index: Index(n), kind: EntryKind::Normal, data: "x".into() });
//! wal.append(GroupId(1), LogBatch { entries: &entries, ..LogBatch::default() })?;
//! let snapshot = Some(SnapshotMark { index: Index(2), term: Term(1) });
//! wal.append(GroupId(1), LogBatch { snapshot, ..LogBatch::default() })?;
//! wal.flush()?;
//!
//! drop(wal);
//! let (_, recovered) = Wal::recover(DiskIo::open(dir.path())?, config)?;
//! assert_eq!(recovered.groups[&GroupId(1)].entries, entries[2..]);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! [`Wal::flush`] blocks. `examples/journal.rs` waits for the disk on a tokio runtime instead.

pub mod cases;
pub mod format;
mod groups;
mod log;
mod recovery;
mod segments;
#[cfg(test)]
mod tests;
mod types;

pub use log::Wal;
pub use types::{LogBatch, Lsn, Recovered, RecoveredGroup, SnapshotMark, TornTail, WalConfig, WalError};
