//! Keeps a retried append from taking effect twice when all bricks have restarted, and so have forgotten its outcome.
//!
//! An append that was applied lies near the end that its file had at the restart. If its bytes are there, they may also be those of an
//! earlier append. The writer then gets `EIO`, because neither answer is certain.

use crate::heal::CALL_BYTES_MAX;
use crate::replica::paths::paths;
use crate::replica::{ClientRequest, Cx};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::lru::Lru;
use memchr::memmem::Finder;

/// What others may have appended between an append and the loss of its reply.
const SEARCHED_BYTES_MAX: u64 = 16 << 20;
/// For a forgotten file the search begins at its present end.
const FILES_MAX: usize = 1 << 14;

pub struct RetriedAppends {
    /// Each file's size before this primary's first append, and the last session whose retry was not found in it. A session's appends
    /// to a file are in order, so its later ones were not applied either.
    files: Lru<Gfid, (u64, u64)>,
}

impl Default for RetriedAppends {
    fn default() -> Self {
        Self { files: Lru::new(FILES_MAX) }
    }
}

impl RetriedAppends {
    /// Must be called for each change that has its turn. Returns whether it is an append that may have been applied already.
    pub fn may_repeat(&mut self, cx: &mut Cx, r: &ClientRequest) -> bool {
        let (&Fop::Append { gfid }, true) = (&r.fop, cx.has_restarted && cx.sessions.is_lost() && r.session != 0) else { return false };
        let Some((size, cleared)) = self.files.get(gfid).or_else(|| Some((cx.attr(gfid).ok()?.size, 0))) else { return false };
        let is_doubtful = r.retry && r.session != cleared && !r.payload.is_empty() && cx.sessions.is_doubtful(r.session, r.op);
        let may_repeat = is_doubtful && is_near_end(cx, gfid, size, &r.payload) != Ok(false);
        self.files.put(gfid, (size, if is_doubtful && !may_repeat { r.session } else { cleared }));
        if may_repeat {
            let path = paths(cx, &[gfid]).concat();
            tracing::warn!(
                path,
                "an append was retried after all bricks restarted, and its data is in the file already; it fails with EIO"
            );
        }
        may_repeat
    }
}

/// Whether `data` is in the last [`SEARCHED_BYTES_MAX`] before `end`.
fn is_near_end(cx: &mut Cx, gfid: Gfid, end: u64, data: &[u8]) -> Result<bool, Errno> {
    let mut tail = Vec::new();
    for offset in (end.saturating_sub(SEARCHED_BYTES_MAX)..end).step_by(CALL_BYTES_MAX) {
        tail.extend(cx.store.heal_read(gfid, offset, (end - offset).min(CALL_BYTES_MAX as u64) as usize)?);
    }
    Ok(Finder::new(data).find(&tail).is_some())
}
