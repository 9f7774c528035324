//! Finds the regions that a crash has left in doubt, without a pass over the brick.
//!
//! All bricks apply the same writes. So one that kept running knows which regions were open on the other, and tells it when it returns.

use brickraft_vocabulary::fop::Gfid;
use std::collections::BTreeMap;

/// Further regions stay in doubt until a heal or the scrub reads them.
const REGIONS_MAX: usize = 32_768;

/// Regions, each as its file and its number.
#[derive(Debug, Default)]
pub struct RecentRegions {
    /// Changed on this brick, with the generation of the last change.
    changed: BTreeMap<(Gfid, u64), u32>,
    /// Named by another brick, and not examined yet.
    told: Vec<(Gfid, u64)>,
}

impl RecentRegions {
    pub(super) fn note(&mut self, region: (Gfid, u64), generation: u32) {
        if self.changed.len() < REGIONS_MAX || self.changed.contains_key(&region) {
            self.changed.insert(region, generation);
        }
    }

    /// Keeps one generation more than is open here, because those of other bricks end at other times.
    pub(super) fn expire(&mut self, current: u32) {
        self.changed.retain(|_, generation| *generation + 2 >= current);
    }

    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(&self.changed.keys().collect::<Vec<_>>()).expect("plain data")
    }

    /// Takes another brick's [`Self::encode`].
    pub fn receive(&mut self, list: &[u8]) {
        self.told = postcard::from_bytes(list).unwrap_or_default();
        self.told.truncate(REGIONS_MAX);
    }

    pub(super) fn take_told(&mut self, max: usize) -> Vec<(Gfid, u64)> {
        self.told.split_off(self.told.len().saturating_sub(max))
    }
}
