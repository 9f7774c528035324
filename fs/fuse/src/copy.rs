//! copy_file_range(2) within a volume. After `EXDEV` the kernel copies that one range by itself, with reads and writes.

use super::edge::Edge;
use super::filesystem::{Asker, File, Res};
use brickraft_vocabulary::copy::{CopyRange, OFFLOAD_BYTES_MIN};
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::steps::Step;

impl Edge {
    /// The kernel has limited `len` to the size of the source, and has written back the dirty pages of both ranges.
    pub(super) fn copy(&self, asker: Asker, (source, from): (File, u64), ((ino, fh), to): (File, u64), len: u64) -> Res<u64> {
        let caller = &self.opener(asker, fh);
        let may_be_sync = self.handles.get(fh.0).is_none_or(|handle| handle.may_be_sync);
        // The servers check each file's permissions for the user who opened it, and a request has only one user.
        if len < OFFLOAD_BYTES_MIN || may_be_sync || self.opener(asker, source.1).user() != caller.user() {
            return Err(Errno::EXDEV);
        }
        caller.waits()?;
        let gfid = self.nodes.gfid(ino)?;
        let mut range = CopyRange::new((self.nodes.gfid(source.0)?, from), (gfid, to), len);
        range.through = self.through(Some(fh));
        self.nodes.changes(ino);
        if !asker.is_root() {
            self.volume.in_order_as(caller, &[Step::DropSetId { gfid, by_root: self.keeps_set_gid(asker, ino) }], &[])?;
        }
        let copied = self.volume.copy_range_as(caller, range);
        self.nodes.changes(ino);
        self.dirs.note_change();
        // The kernel raises its size, as after a write.
        copied.inspect(|copied| self.cache.content.files.get(ino).iter().for_each(|file| file.extended(to + copied)))
    }
}
