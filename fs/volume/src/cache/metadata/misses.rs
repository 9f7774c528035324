//! Decides when lookups that miss the cache are worth a listing of their directory.
//!
//! A few misses fetch the first page, which is all of most directories. The rest is listed once the misses have cost as much as that will.
//! So a process never pays much more than twice what was needed, whether it wants all names or, as one of many hosts, only a few.

use super::{Accuracy, MetadataCache, Progress};
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::leases::Parts;
use brickraft_vocabulary::listing::PAGE_BYTES;
use std::time::Duration;

/// Misses before the first page, and between later ones.
pub(super) const MISSES_FIRST: u32 = 6;
const MISSES_BETWEEN: u32 = 8;
/// Later pages of one directory.
const PAGES_MAX: u32 = 32;
/// The CPU time of the mount and two bricks, roughly: for a lookup, and for an entry of a listing.
const LOOKUP_TIME: Duration = Duration::from_micros(120);
const ENTRY_TIME: Duration = Duration::from_micros(20);
/// What an entry takes of a directory on the disk, and of a page.
const STORED_BYTES: u64 = 32;
const LISTED_BYTES: u32 = 170;
/// Entries of the first page, at least.
const FIRST_ENTRIES_MIN: u32 = 256;

/// The size of the page to fetch after so many `misses` in a directory of so many `entries`, if one is due.
fn page_bytes(misses: u32, entries: u64, link_delay: Duration) -> Option<u32> {
    let page_entries = PAGE_BYTES / LISTED_BYTES;
    let entries_per_miss = (link_delay.saturating_add(LOOKUP_TIME).as_micros() / ENTRY_TIME.as_micros()).min(page_entries.into()) as u32;
    if misses == MISSES_FIRST {
        return Some(((2 * MISSES_BETWEEN * entries_per_miss).max(FIRST_ENTRIES_MIN) * LISTED_BYTES).min(PAGE_BYTES));
    }
    let rest = entries.saturating_sub(FIRST_ENTRIES_MIN.into()).min((PAGES_MAX * page_entries).into()) as u32;
    let since = misses.checked_sub(rest / entries_per_miss)?;
    (since > 0 && since.is_multiple_of(MISSES_BETWEEN) && since < PAGES_MAX * MISSES_BETWEEN).then_some(PAGE_BYTES)
}

impl MetadataCache {
    /// A name was looked up that is not cached. Returns the cookie and the size of the page to fetch, if that is worth it by now.
    pub(crate) fn next_page(&mut self, dir: Gfid, link_delay: Duration) -> Option<(u64, u32)> {
        let stored = self.attr(dir, Accuracy::Permissions).map_or(0, |attr| attr.size / STORED_BYTES);
        let dir = &mut self.leased_entry(dir, &Parts::CONTENT)?.dir;
        dir.misses = dir.misses.saturating_add(1);
        let cookie = match dir.with_attrs {
            _ if !dir.is_whole => dir.next.unwrap_or(0),
            // The names are known, but a lookup needs the attributes too.
            Progress::Start => 0,
            Progress::After(cookie) => cookie,
            Progress::End => return None,
        };
        Some((cookie, page_bytes(dir.misses, stored, link_delay)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_directory_is_listed_later_on_a_fast_link() {
        let second_page = |entries, delay| (MISSES_FIRST + 1..).find(|misses| page_bytes(*misses, entries, delay).is_some());
        let (near, far) = (Duration::ZERO, Duration::from_millis(2));
        assert_eq!([200, 6256].map(|entries| second_page(entries, far)), [Some(8), Some(64)]);
        assert_eq!([200, 6256].map(|entries| second_page(entries, near)), [Some(8), Some(1008)]);
        assert!(second_page(u64::MAX, near) < Some(5000));
        assert_eq!([near, far, Duration::MAX].map(|delay| page_bytes(MISSES_FIRST, 0, delay)), [43_520, PAGE_BYTES, PAGE_BYTES].map(Some));
    }
}
