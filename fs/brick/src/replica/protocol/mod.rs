//! Primary-backup replication of operations, and the group's membership.

pub mod flight;
pub mod limits;
pub mod membership;
pub mod order;
mod overwrites;
pub mod periodic_sync;
pub mod pipeline;
pub mod primary;
pub mod secondary;
pub mod sessions;
pub mod tasks;
mod transport;
