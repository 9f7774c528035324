//! `volume snapshot`.

pub(crate) mod aliases;
pub(crate) mod jobs;
pub(crate) mod manage;
mod policy;
pub(crate) mod status;

pub(crate) use manage::find;

use crate::Context_;
use anyhow::{Context as _, Result, bail};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Take a snapshot of a volume or of a directory
    Create(manage::Create),
    /// List the names of snapshots
    List(manage::List),
    /// Show the details of snapshots
    Info(manage::Info),
    /// Show the number, age and space of snapshots by directory, and the work in progress
    #[command(override_usage = status::USAGE)]
    Status {
        #[arg(hide = true)]
        words: Vec<String>,
    },
    /// Show or set the limits on the number of snapshots
    #[command(override_usage = policy::CONFIG_USAGE)]
    Config {
        #[arg(hide = true, allow_negative_numbers = true)]
        words: Vec<String>,
    },
    /// Take snapshots at regular times
    #[command(subcommand)]
    Schedule(policy::ScheduleCommand),
    /// Accepted for compatibility with GlusterFS; snapshots are always active
    #[command(hide = true)]
    Activate { name: String, words: Vec<String> },
    /// Not supported yet
    #[command(hide = true)]
    Deactivate { name: String },
    /// Delete snapshots; their space is freed in the background
    Delete(manage::Delete),
    /// List the paths that have changed since a snapshot
    Diff(jobs::Diff),
    /// Return a volume or directory to a snapshot; that can be undone
    Restore(jobs::Restore),
    /// Copy a snapshot to a new volume or directory
    Clone(jobs::CloneTo),
    /// Show running and recent restores and clones
    Jobs(jobs::Jobs),
    /// Stop a restore or clone, and undo its work
    Cancel(jobs::Cancel),
}

pub(crate) fn run(c: &Context_, command: &Snapshot) -> Result<()> {
    match command {
        Snapshot::Create(create) => create.run(c).context("snapshot create: failed"),
        Snapshot::List(list) => list.run(c).context("snapshot list: failed"),
        Snapshot::Info(info) => info.run(c).context("snapshot info: failed"),
        Snapshot::Status { words } => status::run(c, words).context("snapshot status: failed"),
        Snapshot::Config { words } => policy::config(c, words).context("snapshot config: failed"),
        Snapshot::Schedule(command) => policy::schedule(c, command).context("snapshot schedule: failed"),
        Snapshot::Activate { name, words } => aliases::activate(c, name, words).context("snapshot activate: failed"),
        Snapshot::Deactivate { name } => bail!("snapshot deactivate: {name}: {}", aliases::ALWAYS_ACTIVE),
        Snapshot::Delete(delete) => delete.run(c).context("snapshot delete: failed"),
        Snapshot::Diff(diff) => diff.run(c).context("snapshot diff: failed"),
        Snapshot::Restore(restore) => restore.run(c).context("snapshot restore: failed"),
        Snapshot::Clone(clone) => clone.run(c).context("snapshot clone: failed"),
        Snapshot::Jobs(jobs) => jobs.run(c).context("snapshot jobs: failed"),
        Snapshot::Cancel(cancel) => cancel.run(c).context("snapshot cancel: failed"),
    }
}
