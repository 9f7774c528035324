//! Which part of a volume a brick holds, written down in the brick itself, so that who has only the disks can tell.
//!
//! `.brickraft/group` is there only on bricks of volumes with several replica groups. It is written when the brick starts.

use crate::records::{BrickRecord, ClusterView};
use anyhow::Result;
use brickraft_vocabulary::fop::Gfid;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// See the module's text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Share {
    /// The volume's name.
    pub volume: String,
    /// The brick's group, from 0.
    pub group: usize,
    /// The group that has the volume's root directory.
    pub root: usize,
    /// Of each group the bricks, `HOST:/DIR`, when this brick last started.
    pub groups: Vec<Vec<String>>,
}

fn file(brick: &Path) -> PathBuf {
    brick.join(".brickraft/group")
}

impl Share {
    /// What `brick` holds; `None`: all of the volume.
    pub(crate) fn of(brick: &BrickRecord, view: &ClusterView) -> Option<Self> {
        let volume = view.volumes.get(&brick.volume).filter(|v| !v.is_plain())?;
        let name = |id| view.bricks.get(id).map(ToString::to_string);
        Some(Self {
            volume: volume.name.clone(),
            group: brick.group,
            root: volume.buckets.group_of(Gfid::ROOT.bucket()),
            groups: volume.groups.iter().map(|group| group.iter().filter_map(name).collect()).collect(),
        })
    }

    /// `None`: the brick holds all of its volume.
    pub(crate) fn read(brick: &Path) -> Result<Option<Self>> {
        crate::files::read_json(&file(brick), "cannot be read")
    }

    /// Writes it down, unless it stands there already.
    pub(crate) fn write(&self, brick: &Path) -> Result<()> {
        if matches!(Self::read(brick), Ok(Some(known)) if known == *self) {
            return Ok(());
        }
        crate::files::replace_file(&file(brick), &serde_json::to_vec_pretty(self)?, 0o600)
    }
}
