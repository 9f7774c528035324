//! The blocks of this brick that need a comparison with the other copies: bad ones, those in doubt, and those without a checksum.

use super::layout::by_region;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Gfid;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

/// Regions that are remembered. Half is reserved for damage. Others are found again by a read or by the scrub.
const REGIONS_MAX: usize = 16_384;
/// A comparison that has not cleared a region is repeated after this time, then after twice it, and so on up to about an hour.
const RETRY: Duration = Duration::from_secs(1);

/// Blocks of one file.
pub type FileBlocks = (Gfid, Range<u64>);

#[derive(Debug, Default)]
struct Region {
    blocks: Range<u64>,
    /// Encloses the blocks that were found bad.
    bad: Range<u64>,
    /// No copy in sync has one of those.
    is_lost: bool,
    due: Time,
    tries: u32,
}

fn enclose(range: &mut Range<u64>, other: &Range<u64>) {
    *range = if Range::is_empty(range) { other.clone() } else { range.start.min(other.start)..range.end.max(other.end) };
}

const fn all_of(gfid: Gfid) -> RangeInclusive<(Gfid, u64)> {
    (gfid, 0)..=(gfid, u64::MAX)
}

/// See the module's text.
#[derive(Debug, Default)]
pub struct Suspects {
    regions: BTreeMap<(Gfid, u64), Region>,
    /// Bad blocks that were found since the brick was opened.
    errors: u64,
    /// Files that were found damaged (false) or repaired (true), and are not reported yet.
    news: Vec<(Gfid, bool)>,
}

impl Suspects {
    pub fn add(&mut self, gfid: Gfid, blocks: Range<u64>) {
        for (region, blocks) in by_region(blocks).take(REGIONS_MAX) {
            self.enter((gfid, region), &blocks, REGIONS_MAX / 2);
        }
    }

    fn enter(&mut self, key: (Gfid, u64), blocks: &Range<u64>, regions_max: usize) -> Option<&mut Region> {
        let entry = if self.regions.len() < regions_max { self.regions.entry(key).or_default() } else { self.regions.get_mut(&key)? };
        if blocks.start < entry.blocks.start || blocks.end > entry.blocks.end {
            enclose(&mut entry.blocks, blocks);
            (entry.due, entry.tries) = (Time(0), 0);
        }
        Some(entry)
    }

    pub(super) fn add_bad(&mut self, gfid: Gfid, block: u64) {
        let was_damaged = self.is_damaged(gfid);
        let Some((region, blocks)) = by_region(block..block + 1).next() else { return };
        let Some(entry) = self.enter((gfid, region), &blocks, REGIONS_MAX).filter(|entry| !entry.bad.contains(&block)) else { return };
        enclose(&mut entry.bad, &blocks);
        self.errors += 1;
        self.news.extend((!was_damaged).then_some((gfid, false)));
    }

    /// These blocks were compared with another copy. `is_lost`: neither has one of them.
    pub(super) fn compared(&mut self, gfid: Gfid, blocks: &Range<u64>, is_lost: bool) {
        let was_damaged = self.is_damaged(gfid);
        let covers = |other: &Range<u64>| blocks.start <= other.start && other.end <= blocks.end;
        for (region, _) in by_region(blocks.clone()) {
            let Some(entry) = self.regions.get_mut(&(gfid, region)) else { continue };
            if is_lost && !entry.bad.is_empty() {
                entry.is_lost = true;
            } else if covers(&entry.blocks) {
                self.regions.remove(&(gfid, region));
            }
        }
        self.news.extend((was_damaged && !self.is_damaged(gfid)).then_some((gfid, true)));
    }

    /// Damage in these blocks may have been overwritten.
    pub(super) fn changed(&mut self, gfid: Gfid, blocks: &Range<u64>) {
        let overlaps = |entry: &Region| entry.bad.start < blocks.end && blocks.start < entry.bad.end;
        self.regions.range_mut(all_of(gfid)).filter(|(_, entry)| overlaps(entry)).for_each(|(_, entry)| entry.due = Time(0));
    }

    pub(super) fn forget(&mut self, gfid: Gfid) {
        while let Some((&key, _)) = self.regions.range(all_of(gfid)).next() {
            self.regions.remove(&key);
        }
    }

    /// Other copies may be in sync now.
    pub fn retry_all(&mut self) {
        self.regions.values_mut().for_each(|entry| (entry.due, entry.tries) = (Time(0), 0));
    }

    /// At most `max` ranges whose comparison is due, each within a region. Damaged ones come first.
    pub(super) fn take_due(&mut self, now: Time, max: usize) -> Vec<FileBlocks> {
        let mut due: Vec<_> = self.regions.iter_mut().filter(|(_, entry)| entry.due <= now).collect();
        due.sort_by_key(|(_, entry)| entry.bad.is_empty());
        let take = |((gfid, _), entry): (&(Gfid, u64), &mut Region)| {
            (entry.due, entry.tries) = (now.after(RETRY * (1 << entry.tries.min(12))), entry.tries.saturating_add(1));
            (*gfid, entry.blocks.clone())
        };
        due.into_iter().take(max).map(take).collect()
    }

    /// The regions that will probably be compared soon.
    pub fn backlog(&self) -> usize {
        self.regions.values().filter(|entry| !entry.is_lost && entry.tries < 4).count()
    }

    pub fn is_damaged(&self, gfid: Gfid) -> bool {
        self.regions.range(all_of(gfid)).any(|(_, entry)| !entry.bad.is_empty())
    }

    pub fn is_lost(&self, gfid: Gfid) -> bool {
        self.regions.range(all_of(gfid)).any(|(_, entry)| entry.is_lost)
    }

    pub fn damaged_files(&self) -> BTreeSet<Gfid> {
        self.regions.iter().filter(|(_, entry)| !entry.bad.is_empty()).map(|((gfid, _), _)| *gfid).collect()
    }

    pub const fn errors(&self) -> u64 {
        self.errors
    }

    /// Each file comes with whether it was repaired.
    pub fn take_news(&mut self) -> Vec<(Gfid, bool)> {
        std::mem::take(&mut self.news)
    }
}
