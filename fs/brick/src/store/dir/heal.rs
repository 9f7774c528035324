//! Dispatches the calls of a heal.

use super::DirStore;
use super::durability::content::set_xattr_over_signature;
use super::namespace::{index::Obj, listing, query, repair};
use super::sys::{self, Res};
use crate::heal::{CALL_BYTES_MAX, ExactAttr, HealStore, NameEntry, Pass, Place, Reader};
use crate::store::extents::{self, Ranges};
use crate::store::{BrickStore, XATTR_SUM, check};
use brickraft_vocabulary::acl::is_local_xattr;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Gfid};
use bytes::Bytes;
use std::os::unix::fs::FileExt;

impl HealStore for DirStore {
    fn heal_filled(&mut self, part: u8) -> Res<Vec<Bucket>> {
        listing::filled(self.index.private(), part)
    }

    fn heal_objects(&mut self, bucket: Bucket, after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>> {
        loop {
            let page = self.prefetcher.measure_listing(|| self.index.listings().objects(self.index.private(), bucket, after, max))?;
            if !self.sweeper.check(&mut self.index, page.iter().copied())? {
                return Ok(page);
            }
        }
    }

    fn heal_orphans(&mut self) -> Res<Vec<Gfid>> {
        self.index.orphans()
    }

    fn heal_stat(&mut self, gfid: Gfid) -> Res<(Attr, Option<Place>)> {
        repair::stat(&mut self.index, gfid)
    }

    fn heal_cursor(&mut self, pass: Pass) -> Bytes {
        let stored = || sys::At::Fd(self.index.private()).get_xattr(cursor_xattr(pass)).unwrap_or_default().into();
        self.unsaved_cursors.get(&pass).cloned().unwrap_or_else(stored)
    }

    fn heal_set_cursor(&mut self, pass: Pass, record: &[u8]) {
        match sys::At::Fd(self.index.private()).set_xattr(cursor_xattr(pass), record, 0) {
            Ok(()) => self.unsaved_cursors.remove(&pass),
            Err(_) => self.unsaved_cursors.insert(pass, Bytes::copy_from_slice(record)),
        };
    }

    fn heal_readlink(&mut self, gfid: Gfid) -> Res<Bytes> {
        query::read_link(&mut self.index, gfid)
    }

    fn heal_entries(&mut self, dir: Gfid, cookie: u64, max: usize) -> Res<(Vec<NameEntry>, u64)> {
        self.prefetcher.measure_listing(|| repair::entries(&mut self.index, dir, cookie, max))
    }

    fn heal_lookup(&mut self, parent: Gfid, name: &[u8]) -> Res<Option<NameEntry>> {
        check::name_of_query(parent, name)?;
        let dir = self.index.parent_dir(parent)?;
        let path = self.index.far.path(parent, name)?;
        repair::lookup(&mut self.index, parent, &dir, &path)
    }

    fn heal_xattrs(&mut self, gfid: Gfid) -> Res<Vec<(Bytes, Bytes)>> {
        let obj = self.index.find(gfid)?.0;
        let at = obj.at(self.index.private());
        let mut out = Vec::new();
        for name in at.list_xattr()?.into_iter().filter(|n| !check::is_private_xattr(n)) {
            let value = at.get_xattr(&name)?;
            out.push((name.into(), value.into()));
        }
        out.sort();
        Ok(out)
    }

    fn heal_next_data(&mut self, gfid: Gfid, offset: u64) -> Res<Option<(u64, u64)>> {
        let file = self.index.file(gfid)?;
        let Some(start) = sys::except(Errno::ENXIO, sys::seek(&file, offset, false))? else { return Ok(None) };
        Ok(Some((start, sys::seek(&file, start, true)?)))
    }

    fn heal_read(&mut self, gfid: Gfid, offset: u64, len: usize) -> Res<Bytes> {
        Ok(sys::read_up_to(&*self.index.file(gfid)?, offset, len.min(CALL_BYTES_MAX))?.into())
    }

    fn heal_lost(&mut self, gfid: Gfid, named: bool) -> Res<bool> {
        repair::is_lost(&mut self.index, gfid, named)
    }

    fn heal_swept(&mut self, keep: bool) -> Res<()> {
        self.sweeper.release(&mut self.index, &mut self.durability, keep)
    }

    fn heal_limbo(&mut self) -> Res<Vec<Gfid>> {
        self.index.gfids_in(b"limbo")
    }

    fn heal_make(&mut self, gfid: Gfid, kind: FileKind, rdev: u64, target: Option<&[u8]>) -> Res<()> {
        let target = target.unwrap_or_default();
        check::new_node(gfid, kind, target)?;
        if kind == FileKind::Dir {
            return Err(Errno::EINVAL);
        }
        if self.index.may_have_orphans() {
            self.mark_dirty(gfid.bucket())?;
            self.keep_orphan(gfid, false)?;
        }
        repair::create(&mut self.index, &mut self.durability, gfid, kind, rdev, target)
    }

    fn heal_place_dir(&mut self, gfid: Gfid, parent: Gfid, name: &[u8]) -> Res<Option<Place>> {
        self.creator.invalidate();
        repair::place_dir(&mut self.index, &mut self.durability, gfid, parent, name)
    }

    fn heal_to_limbo(&mut self, gfid: Gfid) -> Res<Option<Place>> {
        repair::move_to_limbo(&mut self.index, &mut self.durability, gfid).map(Some)
    }

    fn heal_link(&mut self, parent: Gfid, name: &[u8], gfid: Gfid) -> Res<()> {
        repair::link(&mut self.index, &mut self.durability, parent, name, gfid)
    }

    fn heal_unlink(&mut self, parent: Gfid, name: &[u8]) -> Res<()> {
        repair::unlink(&mut self.index, &mut self.durability, parent, name)
    }

    fn heal_set_attr(&mut self, gfid: Gfid, attr: &ExactAttr) -> Res<()> {
        let (obj, stat) = self.index.find(gfid)?;
        // The file system would clamp it silently, and the copies would differ.
        if self.limits.is_some_and(|limits| limits.clamp_time(attr.mtime).sec != attr.mtime.sec) {
            return Err(Errno::ERANGE);
        }
        self.mark_dirty(gfid.bucket())?;
        let at = obj.at(self.index.private());
        self.index.sealer.change_attributes(at, || {
            at.chown(Some(attr.uid), Some(attr.gid))?;
            if sys::kind(&stat) == FileKind::Symlink { Ok(()) } else { at.chmod(attr.mode) }
        })?;
        at.set_times(Some(attr.atime), Some(attr.mtime))
    }

    fn heal_set_xattr(&mut self, gfid: Gfid, name: &[u8], value: Option<&[u8]>) -> Res<()> {
        check::xattr(name, value.unwrap_or_default())?;
        // Earlier releases copy and remove these.
        if is_local_xattr(name) {
            return Ok(());
        }
        let obj = self.index.find(gfid)?.0;
        self.mark_dirty(gfid.bucket())?;
        let at = obj.at(self.index.private());
        self.index.sealer.change_attributes(at, || match value {
            Some(value) => set_xattr_over_signature(at, name, value, 0),
            None => sys::except(Errno::ENODATA, at.remove_xattr(name)).map(drop),
        })
    }

    fn heal_write(&mut self, gfid: Gfid, offset: u64, data: &Bytes) -> Res<()> {
        let file = self.index.file(gfid)?;
        self.mark_dirty(gfid.bucket())?;
        sys::point();
        file.write_all_at(data, offset).map_err(Errno::from)
    }

    fn heal_punch(&mut self, gfid: Gfid, offset: u64, len: u64) -> Res<()> {
        let file = self.index.file(gfid)?;
        if len == 0 {
            return Ok(());
        }
        self.mark_dirty(gfid.bucket())?;
        sys::fallocate(&file, FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE, offset, len)
    }

    fn heal_allocated(&mut self, gfid: Gfid, offset: u64, end: u64) -> Res<(Ranges, Option<u64>)> {
        let file = self.index.file(gfid)?;
        Ok(extents::allocated_page(&file, offset, end)?)
    }

    fn heal_reserve(&mut self, gfid: Gfid, offset: u64, len: u64) -> Res<()> {
        let file = self.index.file(gfid)?;
        self.mark_dirty(gfid.bucket())?;
        sys::point();
        Ok(extents::fallocate(&file, FALLOC_KEEP_SIZE, offset, len)?)
    }

    fn heal_truncate(&mut self, gfid: Gfid, size: u64) -> Res<()> {
        let file = self.index.file(gfid)?;
        self.mark_dirty(gfid.bucket())?;
        sys::truncate(&file, size)
    }

    fn heal_remove(&mut self, gfid: Gfid) -> Res<()> {
        repair::remove(&mut self.index, &mut self.durability, gfid)
    }

    fn heal_orphan(&mut self, gfid: Gfid) -> Res<()> {
        if self.index.indexed_leaf(gfid)?.is_some_and(|stat| stat.st_nlink == 1) {
            self.mark_dirty(gfid.bucket())?;
            self.index.make_orphan(gfid)?;
        }
        Ok(())
    }

    fn heal_signature(&mut self, gfid: Gfid) -> Res<Option<Bytes>> {
        // Each read and write asks.
        if self.durability.content.is_known_unsigned(gfid) {
            return Ok(None);
        }
        Ok(sys::except(Errno::ENODATA, query::get_xattr(&mut self.index, gfid, XATTR_SUM.as_bytes()))?.map(Bytes::from))
    }

    fn heal_set_signature(&mut self, gfid: Gfid, value: Option<&[u8]>) -> Res<()> {
        let (obj, stat) = self.index.find(gfid)?;
        match (value, obj) {
            (Some(value), obj) => self.durability.content.sign(gfid, obj.at(self.index.private()), value),
            (None, Obj::Dir(dir)) => self.durability.content.unsign_journaled(gfid, &dir),
            (None, Obj::Leaf(_)) if sys::kind(&stat) == FileKind::File => {
                let file = self.index.file(gfid)?;
                self.durability.unsign_file(gfid, &file)
            }
            // Only files and directories are signed.
            (None, Obj::Leaf(_)) => Ok(()),
        }
    }

    fn heal_flush(&mut self, gfid: Gfid) -> Res<()> {
        if !self.dirty().contains(gfid.bucket()) {
            return Ok(());
        }
        // With a descriptor of its own, so that it takes no error from an fsync on the ring.
        let (path, _) = self.index.leaf(gfid)?;
        Ok(sys::open_file(self.index.private(), &path)?.sync_data().inspect_err(|_| self.durability.syncs.latch())?)
    }

    fn heal_watch(&mut self, gfid: Gfid, reader: Reader) {
        self.durability.content.watch(gfid, reader);
    }

    fn heal_unchanged(&mut self, gfid: Gfid, reader: Reader) -> bool {
        self.durability.content.is_unchanged(gfid, reader)
    }
}

const fn cursor_xattr(pass: Pass) -> &'static [u8] {
    match pass {
        Pass::Patrol => b"trusted.brickraft.patrol",
        Pass::Scrub => b"trusted.brickraft.scrub",
        Pass::ErrorCount => b"trusted.brickraft.errors",
        Pass::Damage => b"trusted.brickraft.damaged",
    }
}
