//! A store that has gone back in time may show a restore or clone as unfinished that has ended since. Continuing it would destroy later work.

use super::cluster::{Change, transaction};
use super::session_records::with_prefix;
use crate::snapshot_job::Job;
use brickraft_engine::kv::types::{Command, KeyValue, RangeRequest};

/// Asks for the records of all jobs.
pub fn records() -> RangeRequest {
    with_prefix("snapshot-job/")
}

/// The commands that put the unfinished ones [in doubt](Job::is_in_doubt). Each member of a restored cluster derives the same.
pub fn doubts(records: &[KeyValue]) -> impl Iterator<Item = Command> {
    let jobs = records.iter().filter_map(|record| serde_json::from_slice::<Job>(&record.value).ok());
    jobs.filter(|job| !job.is_finished()).map(|job| transaction(&[], vec![Change::put(job.key(), &job.in_doubt())]))
}
