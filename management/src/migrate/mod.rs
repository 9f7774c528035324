//! Takes over other systems' data (docs/migration.md). All of it runs in the command's process, except `node/commands/migration.rs`.

pub mod etcd;
pub(crate) mod gluster;
pub mod volume;

pub use brickraft_management_protocol::{agent_call, migration as record};
use std::time::Duration;

/// Hears of a phase, of how much of it is done, and of the total if that is known. An empty phase says only that the last one goes on.
pub type Progress<'a> = &'a (dyn Fn(&'static str, u64, Option<u64>) + Sync);

/// An estimate from the time of the dry run: the real one takes `factor` times as long, and writes `bytes` at 100 MB/s.
fn estimated_seconds(dry_run: Duration, factor: u32, bytes: u64) -> u64 {
    (dry_run * factor).as_secs() + bytes / 100_000_000 + 1
}
