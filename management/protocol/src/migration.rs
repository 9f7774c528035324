//! The record of a volume's migration, and the requests that change it.

use brickraft_migrate::{Attributes, Format, Plan};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The key of a volume's [`MigrationRecord`].
#[must_use]
pub fn migration_key(volume: &str) -> String {
    format!("migration/{volume}")
}

/// How far a migration is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Phase {
    /// The old bricks are whole. It can be continued or rolled back.
    Staging,
    /// The new bricks are whole. It can only be continued.
    Switching,
    /// The volume is ours, and can be given back to GlusterFS.
    Uncommitted,
}

/// A migration that was begun, and is neither committed nor undone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationRecord {
    /// The bricks, and the present direction.
    pub plan: Plan,
    /// How far it is in that direction.
    pub phase: Phase,
    /// The root directory, before the work directory changed its times.
    pub root: Attributes,
    /// The new volume's options.
    pub options: BTreeMap<String, String>,
    /// The IDs of the bricks on root file systems.
    pub on_root: Vec<u64>,
}

impl MigrationRecord {
    /// Says how to go on with the volume `name`.
    #[doc(hidden)]
    pub fn advice(&self, name: &str) -> String {
        let command = format!("brickraft migrate gluster {name}");
        match (self.plan.job.from, self.phase) {
            (_, Phase::Uncommitted) => format!("volume {name} can still be given back to GlusterFS; first run `{command} --commit`"),
            (Format::Plain, _) => format!("the adoption of volume {name} is unfinished; repeat `brickraft volume create {name} ... adopt`"),
            (Format::Gluster, _) => format!("the migration of volume {name} is unfinished; run `{command}` again, or add --undo"),
            (Format::Brickraft, _) => format!("volume {name} is being given back to GlusterFS; run `{command} --undo` again"),
        }
    }
}

/// A step of a migration.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Reads this volume's record, if it has one.
    Read(String),
    /// Checks that a new volume may have this name and these bricks. The flag allows several copies on one server.
    Check(String, Box<Plan>, bool),
    /// Replaces this volume's record by the second one, if it still is the first. The same transaction creates, stops or deletes the volume.
    Replace(String, Box<[Option<MigrationRecord>; 2]>),
    /// Asks whether this is the server's ticket.
    Verify([u8; 16]),
}
