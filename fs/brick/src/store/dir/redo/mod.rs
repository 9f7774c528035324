//! Replay of the redo log that release 0.3.0 kept on slow XFS disks. No later release writes one.
//!
//! After a power cut, synced names and small files may exist only in that log. XFS keeps a prefix of the metadata changes, and an
//! attribute holds the sequence number of the last one, so [`replay`] can repeat the rest.
//!
//! A damaged log leaves its brick [incomplete](crate::store::BrickStore::is_incomplete).

mod format;
pub(super) mod replay;

/// The log, below `.brickraft`.
pub(super) const PATH: &[u8] = b"tmp/redo";
/// A damaged log after its replay. The brick is incomplete while this exists.
pub(super) const DAMAGED_PATH: &[u8] = b"redo.damaged";
