//! Keeps a retried append from taking effect twice when all bricks have restarted, and so have forgotten its outcome.
//!
//! An append that was applied lies before the end that its file had at the restart. If its bytes are there, they may also be those of an
//! earlier append. The writer then gets `EIO`, because neither answer is certain.

use crate::heal::CALL_BYTES_MAX;
use crate::replica::paths::paths;
use crate::replica::{ClientRequest, Cx};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::lru::Lru;
use memchr::memmem::Finder;
use std::ops::Range;

/// What is searched in one attempt. No more can follow a deferred append, since its mount has the lease and a smaller window.
const STEP_BYTES_MAX: u64 = 16 << 20;
/// Other mounts may have appended any amount after a direct append, so the whole file is searched. A larger one gives `EIO`.
const SEARCHED_BYTES_MAX: u64 = 1 << 30;
/// For a forgotten file the search begins at its present end.
const FILES_MAX: usize = 1 << 14;
const SEARCHES_MAX: usize = 1 << 12;

/// What becomes of a change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Retry {
    /// It has not been applied before.
    IsNew,
    /// The search goes on when the mount sends it again.
    IsUnknownYet,
    MayRepeat,
}

pub struct RetriedAppends {
    /// Each file's size before this primary's first append, and the last session whose retry was not found in it. A session's appends
    /// to a file are in order, so its later ones were not applied either.
    files: Lru<Gfid, (u64, u64)>,
    /// By session and operation: the end of what is left to search.
    searches: Lru<(u64, u64), u64>,
}

impl Default for RetriedAppends {
    fn default() -> Self {
        Self { files: Lru::new(FILES_MAX), searches: Lru::new(SEARCHES_MAX) }
    }
}

impl RetriedAppends {
    /// Must be called for each change that has its turn.
    pub fn check(&mut self, cx: &mut Cx, r: &ClientRequest) -> Retry {
        let (&Fop::Append { gfid }, true) = (&r.fop, cx.has_restarted && cx.sessions.is_lost() && r.session != 0) else {
            return Retry::IsNew;
        };
        let Some((size, cleared)) = self.files.get(gfid).or_else(|| Some((cx.attr(gfid).ok()?.size, 0))) else { return Retry::IsNew };
        let is_doubtful = r.retry && r.session != cleared && !r.payload.is_empty() && cx.sessions.is_doubtful(r.session, r.op);
        let retry = if is_doubtful { self.search(cx, r, gfid, size) } else { Retry::IsNew };
        self.files.put(gfid, (size, if is_doubtful && retry == Retry::IsNew { r.session } else { cleared }));
        if retry == Retry::MayRepeat {
            let path = paths(cx, &[gfid]).concat();
            tracing::warn!(path, "an append was retried after all bricks restarted, and may be in the file already; it fails with EIO");
        }
        retry
    }

    /// Searches one more part of the first `size` bytes, from the end.
    fn search(&mut self, cx: &mut Cx, r: &ClientRequest, gfid: Gfid, size: u64) -> Retry {
        let (is_deferred, end) = (r.time.is_some(), self.searches.get((r.session, r.op)).unwrap_or(size));
        let start = end.saturating_sub(STEP_BYTES_MAX);
        if (!is_deferred && size > SEARCHED_BYTES_MAX) || contains(cx, gfid, start..end, &r.payload) != Ok(false) {
            return Retry::MayRepeat;
        }
        if is_deferred || start == 0 {
            return Retry::IsNew;
        }
        self.searches.put((r.session, r.op), start + r.payload.len() as u64);
        Retry::IsUnknownYet
    }
}

fn contains(cx: &mut Cx, gfid: Gfid, range: Range<u64>, data: &[u8]) -> Result<bool, Errno> {
    let mut part = Vec::new();
    for offset in range.clone().step_by(CALL_BYTES_MAX) {
        part.extend(cx.store.heal_read(gfid, offset, (range.end - offset).min(CALL_BYTES_MAX as u64) as usize)?);
    }
    Ok(Finder::new(data).find(&part).is_some())
}
