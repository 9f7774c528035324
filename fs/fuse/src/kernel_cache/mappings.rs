//! Dirty pages of shared mappings. FUSE reports neither mappings nor stores, and only dropping a page has it written back.
//!
//! So an unlock drops pages if other mounts use the file. Otherwise that would empty a database's cache at each transaction, and is left
//! to the poll that notices another mount.

use super::pages::WHOLE;
use brickraft_vocabulary::invalidation::Coverage;
use std::ops::Range;

/// A shorter lock cannot protect a mapped page against other hosts.
const PAGE_BYTES_MIN: u64 = 4096;

/// What is known of one file's writable mappings.
#[derive(Debug, Default)]
pub(super) struct Mappings {
    /// It was opened with `O_RDWR`.
    pub(super) are_allowed: bool,
    /// The first user who has opened it so, and whether another one has too.
    first_user: Option<u32>,
    pub(super) has_several_users: bool,
    /// A mapping, or the writeback of one, has been seen.
    pub(super) are_known: bool,
    /// The number of write locks that were granted.
    pub(super) write_locks: u64,
    /// That number at the last search for a mapping.
    pub(super) searched_at: u64,
    /// An unlock has skipped the writeback.
    pub(super) is_writeback_due: bool,
    pub(super) has_other_writer: bool,
    has_warned: bool,
}

impl Mappings {
    /// This user has opened it with `O_RDWR`.
    pub(super) fn allow(&mut self, uid: u32) {
        self.are_allowed = true;
        self.has_several_users |= *self.first_user.get_or_insert(uid) != uid;
    }

    pub(super) const fn may_be_dirty_under_lock(&self) -> bool {
        self.are_allowed && self.write_locks > 0
    }

    /// Whether to look for a mapping in /proc before this unlock. The searches back off exponentially.
    pub(super) const fn should_search(&self, unlocked: &Range<u64>) -> bool {
        !self.are_known && spans_a_page(unlocked) && self.write_locks > 2 * self.searched_at
    }

    /// The range to write back before an unlock.
    pub(super) fn unlock(&mut self, unlocked: Range<u64>, coverage: Option<Coverage>) -> Option<Range<u64>> {
        let is_urgent = match coverage {
            Some(Coverage::Group) => false,
            Some(Coverage::Unshared) => self.has_other_writer || (self.are_known && spans_a_page(&unlocked)),
            _ => true,
        };
        self.is_writeback_due |= !is_urgent;
        is_urgent.then_some(if self.are_known { WHOLE } else { unlocked })
    }

    /// Notes the writeback of mapped pages. Returns true once, if it may overwrite another mount's data.
    pub(super) const fn written_back(&mut self) -> bool {
        self.are_known = true;
        self.should_warn()
    }

    /// True once, if another mount writes the file.
    pub(super) const fn should_warn(&mut self) -> bool {
        self.has_other_writer && !std::mem::replace(&mut self.has_warned, true)
    }
}

const fn spans_a_page(range: &Range<u64>) -> bool {
    range.end.saturating_sub(range.start) >= PAGE_BYTES_MIN
}

/// Whether a thread has a shared writable mapping of a file with this `st_ino`. It may wait for a page fault of that process.
pub(super) fn is_mapped_by(thread: u32, number: u64) -> bool {
    let (maps, number) = (std::fs::read(format!("/proc/{thread}/maps")).unwrap_or_default(), number.to_string());
    String::from_utf8_lossy(&maps)
        .lines()
        .map(str::split_ascii_whitespace)
        .any(|mut fields| fields.nth(1).is_some_and(|mode| mode.contains('w') && mode.ends_with('s')) && fields.nth(2) == Some(&number))
}
