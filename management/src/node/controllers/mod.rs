//! Background jobs that move the cluster towards its records. Each is a [`Worker`](super::context::Worker) that owns its state.

pub mod geo;
pub mod history;
pub mod keeper;
pub mod maintenance;
pub mod mover;
pub mod policy_copies;
pub mod primaries;
pub mod projects;
pub mod schedules;
pub mod sessions;
pub mod snapshot_jobs;
pub mod snapshots;
pub mod threads;
pub mod voters;
pub mod walks;
