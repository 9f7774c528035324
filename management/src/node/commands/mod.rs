//! The answers to management requests. A command keeps no state, unless it has a type of its own; its parameters name the parts it uses.

pub mod dispatch;
mod geo;
mod groups;
mod health;
mod levels;
mod migration;
mod options;
mod peers;
mod placement;
mod pool;
mod quorum;
mod quota;
mod recover;
mod replace;
pub mod replacer;
mod secure;
mod snapshot_diff;
mod snapshot_jobs;
mod snapshot_policy;
mod snapshots;
pub mod spare_check;
mod split_brain;
mod successor;
pub mod survey;
mod usage;
mod volumes;
mod writers;
