//! `volume snapshot`.

pub(crate) mod manage;

pub(crate) use manage::find;

use crate::Context_;
use anyhow::{Context as _, Result};
use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub(crate) enum Snapshot {
    /// Take a snapshot of a volume or of a directory
    Create(manage::Create),
    /// List the names of snapshots
    List(manage::List),
    /// Show the details of snapshots
    Info(manage::Info),
    /// Delete snapshots; their space is freed in the background
    Delete(manage::Delete),
}

pub(crate) fn run(c: &Context_, command: &Snapshot) -> Result<()> {
    match command {
        Snapshot::Create(create) => create.run(c).context("snapshot create: failed"),
        Snapshot::List(list) => list.run(c).context("snapshot list: failed"),
        Snapshot::Info(info) => info.run(c).context("snapshot info: failed"),
        Snapshot::Delete(delete) => delete.run(c).context("snapshot delete: failed"),
    }
}
