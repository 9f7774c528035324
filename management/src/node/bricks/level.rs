//! Keeps a brick and its volume's record at the higher of their two format levels.
//!
//! The record is ahead after an upgrade. The brick is ahead after a restore of the store, and if it has striped files of 0.3.0,
//! which recorded no level.

use super::environment::{Environment, Raise};
use super::handle::Shared;
use crate::records::{BrickRecord, VolumeRecord};
use anyhow::Result;
use brickraft_brick::store::BrickMeta;
use brickraft_driver::task;
use brickraft_vocabulary::level::FormatLevel;
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs on the brick's thread.
pub(super) struct LevelKeeper {
    env: Environment,
    shared: Arc<Shared>,
    has_searched: Cell<bool>,
}

impl LevelKeeper {
    pub fn new(env: Environment, shared: Arc<Shared>) -> Self {
        Self { env, shared, has_searched: Cell::new(false) }
    }

    /// Whether the record has a level that the brick is not known to have.
    pub fn is_behind(&self, volume: &VolumeRecord) -> bool {
        volume.recorded_level() > Some(self.shared.format_level())
    }

    /// Copies the record's level to the brick, and reads the brick's. The caller holds the directory's lock.
    pub fn store(&self, brick: &BrickRecord, volume: &VolumeRecord) -> Result<()> {
        let meta = BrickMeta { volume: u128::from_str_radix(&volume.id, 16)?, brick: brick.id, ..BrickMeta::default() };
        let level = volume.recorded_level().unwrap_or(FormatLevel::V1);
        let stored = self.env.disks.disks.raise_format_level(Path::new(&brick.path), meta, level)?;
        self.shared.format_level.fetch_max(stored.number(), Ordering::Relaxed);
        Ok(())
    }

    /// Has the record raised if the brick is ahead of it. Returns true if the record admits mounts that are too old for the brick.
    pub fn report_if_ahead(&self, volume: &VolumeRecord) -> bool {
        let level = self.shared.format_level();
        if level > volume.recorded_level().unwrap_or(FormatLevel::V1) {
            // If the queue is full or the commit fails, the runner's next round asks again.
            let _ = self.env.raises.try_send(Raise { volume_id: volume.id.clone(), level });
        }
        level > volume.mount_level()
    }

    /// Looks for striped files, once and in the background, while the recorded level is below 3.
    pub fn search_chunks(&self, brick: &BrickRecord, volume: &VolumeRecord) {
        if volume.is_plain() || volume.recorded_level() >= Some(FormatLevel::V3) || self.has_searched.replace(true) {
            return;
        }
        let (env, shared, path, volume_id) = (self.env.clone(), self.shared.clone(), PathBuf::from(&brick.path), volume.id.clone());
        drop(task::blocking(move || {
            if env.disks.disks.has_chunks(&path) {
                shared.format_level.fetch_max(FormatLevel::V3.number(), Ordering::Relaxed);
                let _ = env.raises.try_send(Raise { volume_id, level: FormatLevel::V3 });
            }
        }));
    }
}
