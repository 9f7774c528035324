//! Rebuilds a volume's records from its bricks (`volume recover`, docs/recovery.md).
//!
//! Each brick carries what that takes: its identity, its [`History`] and the volume's [`Label`]. A server reads them into an
//! [`Examined`]; [`plan`] decides from these and from what the store still has, and does no I/O.

mod group;
mod label;
mod placement;
mod plan;
#[cfg(test)]
mod tests;

pub use brickraft_management_protocol::recovery::{Action, BrickReport, Report};
pub use label::Label;
pub(crate) use plan::{Found, Recovery, plan};

use crate::records::{BrickRecord, ClusterView};
use anyhow::{Context, Result};
use brickraft_brick::replica::{BrickId, History};
use brickraft_brick::store::{PlainBrick, locate};
use brickraft_vocabulary::gate::Gate;
use serde::{Deserialize, Serialize};
use std::path::Path;

/// What a brick's directory says about itself: the answer to [`Ask::BrickExamine`](crate::protocol::Ask::BrickExamine).
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Examined {
    /// The volume's id, in 32 hexadecimal digits.
    pub volume: String,
    /// The brick's id.
    pub brick: BrickId,
    /// The last epoch of its group that it learned of.
    pub epoch: u64,
    /// The incarnation that it last offered to its group.
    pub offered: u64,
    /// The incarnation under which it was last in sync; 0: never.
    pub held: u64,
    /// How far its data goes. Empty if only releases before 0.3.0 have changed it.
    pub history: History,
    /// Missing if only those releases have run it.
    pub label: Option<Label>,
    /// Which buckets its group has handed to others, as text; `None` if the volume was never rebalanced.
    pub gate: Option<String>,
    /// The volume has or had several replica groups.
    pub distributed: bool,
    /// It is running, and has stopped serving because another brick reported newer data.
    pub outdated: bool,
}

impl Examined {
    /// Reads the brick at `path` without locking or changing it, so it may be running.
    pub(crate) fn read(path: &Path) -> Result<Self> {
        // On a mount of ours this server would wait for itself.
        locate(path)?;
        let brick = PlainBrick::look(path)?;
        let history = brick.history().with_context(|| format!("read the history of {}", path.display()))?;
        let meta = brick.meta();
        Ok(Self {
            volume: format!("{:032x}", meta.volume),
            brick: meta.brick,
            epoch: meta.epoch,
            offered: meta.incarnation,
            held: meta.held,
            history: History::decode(&history).unwrap_or_default(),
            label: Label::read(path),
            gate: brick.gate().map(|gate| gate.to_string()),
            distributed: !matches!(crate::export::Share::read(path), Ok(None)),
            outdated: false,
        })
    }

    /// False for a directory that was made a brick and has never received anything.
    pub(crate) fn has_data(&self) -> bool {
        self.held != 0 || self.history != History::default()
    }

    fn gate(&self) -> Option<Gate> {
        self.gate.as_deref()?.parse().ok()
    }

    /// Whether this is the brick of `record`, and has seen later records than those of `view`. Acting on these could then
    /// overwrite or delete current data.
    pub(crate) fn is_ahead_of(&self, record: &BrickRecord, view: &ClusterView) -> bool {
        let (Some(volume), Some(config)) = (view.volumes.get(&record.volume), view.group(&record.volume, record.group)) else {
            return false;
        };
        if (self.brick, &self.volume) != (record.id, &volume.id) {
            return false;
        }
        let term = volume.rebalance.as_ref().map_or(0, |rebalance| rebalance.term);
        // Within one term only an in-sync brick's gate is evidence: others may have missed later moves.
        let moved_in = |gate: &Gate| config.in_sync.contains(&self.brick) && placement::opens_foreign(gate, record.group, &volume.buckets);
        self.epoch > config.epoch
            // It was replaced in that epoch. A recovery that returns to it begins a later one.
            || (self.epoch == config.epoch && self.label.as_ref().is_some_and(Label::has_successors))
            || self.label.as_ref().is_some_and(|label| label.volume.buckets.version > volume.buckets.version)
            || self.gate().is_some_and(|gate| gate.term > term || (gate.term == term && moved_in(&gate)))
    }
}
