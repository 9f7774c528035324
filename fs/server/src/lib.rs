//! The brick server: who may do what to a brick now.
//!
//! A [`BrickServer`] stands between the connections of one brick and its replication core. It lives on one event loop, normally on a
//! thread of its own. It has no sockets: connections come as [`Connection`]s. Time and tasks come from `brickraft_driver`.
//!
//! | module | does |
//! |---|---|
//! | `brick` | feeds events to the replication core and routes its outputs |
//! | `requests`, `notices`, `direct`, `peers` | serve the four kinds of connection |
//! | `admission`, `session_keys` | enforce what a connection may do; cluster management decides it |
//! | `sessions` | tracks the mounts, exclusive leases, and the grace period of a new primary |
//! | `leases` | grants and recalls leases |
//! | `flow_control` | bounds the requests and bytes in flight |
//! | `compound`, `squash`, `root_group` | execute compound requests, and check the permissions of squashed users |
//! | `prefetch` | loads cold objects before the server reads them, so that its thread does not block |
//! | `projects` | confines connections to their directories, and holds writers back until the quota allows them |
//! | `snapshots` | saves the old state before a change, and serves it |
//! | `node_lease` | tells the brick until when it may serve |
//! | `roster` | grants sessions, waits for absent mounts, and fences revoked ones |
//! | `replica`, `directory` | hide the type of the disk; adapt a brick in a directory |
//!
//! [`Rights`], [`FlowControl`] and [`NodeLease`] are shared with other threads. None of their locks is held during a disk access, so a
//! hung disk cannot block those threads.

mod admission;
mod applying;
mod brick;
mod compat;
mod compound;
mod direct;
mod directory;
mod flow_control;
mod leases;
mod node_lease;
mod notices;
mod outbox;
mod peers;
mod pipeline;
mod prefetch;
mod projects;
mod replica;
mod requests;
mod root_group;
mod roster;
mod session_keys;
mod sessions;
mod snapshots;
mod squash;
#[cfg(test)]
mod tests;
mod transport;

pub use admission::{Access, Admission, Rights, Squash};
pub use applying::Applying;
pub use brick::{BrickServer, Closed, Host, Status};
pub use flow_control::{Account, FlowControl};
pub use node_lease::NodeLease;
pub use replica::{Completions, Core, Files, Replica};
#[doc(hidden)]
pub use roster::{HeartbeatTable, REVOCATION_PREFIX, RecordChange, SessionStore};
pub use session_keys::{KeyCheck, SessionKeys};
#[doc(hidden)]
pub use snapshots::{SnapshotCall, SnapshotReport, Stage};
pub use transport::{Connection, FileRange, HEADER_BYTES, Incoming, LoadedPages, Message, Outgoing, PageLoader};
