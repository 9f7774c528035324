//! Keeps the directories open that lookups and listings have just shown, because a tree walk asks for them next.
//!
//! Their inodes are in memory then, whereas the index would cost three more disk reads for each. Only lookups, listings and attribute
//! queries use these descriptors. Changes and heals go through the index, and so notice when it is damaged.

use super::DirStore;
use super::sys::{self, Res};
use brickraft_vocabulary::fop::{Attr, Gfid};
use std::fs::File;
use std::sync::Arc;

impl DirStore {
    /// Keeps the subdirectory `name` open, which has this gfid.
    pub(super) fn note_seen(&mut self, parent: &File, name: &[u8], gfid: Gfid) {
        if self.handles.cached_dir(gfid).is_none()
            && self.handles.seen.get(gfid).is_none()
            && let Ok(dir) = sys::open_dir(parent, name)
        {
            self.handles.seen.put(gfid, Arc::new(dir));
        }
    }

    /// Such a directory with its attributes, unless it was removed behind our back.
    pub(super) fn seen_dir(&mut self, gfid: Gfid) -> Option<(Arc<File>, Attr)> {
        let dir = self.handles.seen.get(gfid)?;
        let stat = sys::stat_fd(&dir).ok().filter(|stat| stat.st_nlink > 0);
        if stat.is_none() {
            self.handles.seen.remove(gfid);
        }
        Some((dir, sys::attr(gfid, &stat?)))
    }

    /// A directory for a lookup or a listing.
    pub(super) fn dir_for_query(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        self.handles.seen.get(gfid).map_or_else(|| self.handles.dir(gfid), Ok)
    }
}
