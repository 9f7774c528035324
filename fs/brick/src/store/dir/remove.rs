//! Unlink, rmdir and rename. The name goes first, then what the index has; a cut in between leaves an object
//! without a name, which the next start puts away.

use super::DirStore;
use super::handles::{DirPlace, leaf_path, orphan_path};
use super::pointer::{end, pointer_at};
use super::sys::{self, Res};
use crate::store::pointer::{self, Way};
use crate::store::{OpCtx, check};
use brickraft_vocabulary::fop::{Errno, FopResult, Gfid, RENAME_EXCHANGE, RENAME_OVER_POINTER, Reply};
use rustix::fs::Stat;
use std::fs::File;

/// The old and the new place of a directory that is about to move.
struct Move {
    gfid: Gfid,
    from: DirPlace,
    to: DirPlace,
}

impl DirStore {
    pub(super) fn unlink(&mut self, parent: Gfid, name: &[u8], ctx: &OpCtx) -> Res<()> {
        self.remove(parent, name, false, ctx)
    }

    pub(super) fn rm_dir(&mut self, parent: Gfid, name: &[u8], ctx: &OpCtx) -> Res<()> {
        self.remove(parent, name, true, ctx)
    }

    fn remove(&mut self, parent: Gfid, name: &[u8], directory: bool, ctx: &OpCtx) -> Res<()> {
        check::name(parent, name)?;
        let dir = self.handles.dir(parent).map_err(|e| self.parent_error(parent, e))?;
        let found = self.entry(&dir, name)?.ok_or(Errno::ENOENT)?;
        if pointer_at(&dir, name, &found.1)?.is_some() {
            return Err(Errno::EREMOTE);
        }
        match (sys::is_dir(&found.1), directory) {
            (true, false) => Err(Errno::EISDIR),
            (false, true) => Err(Errno::ENOTDIR),
            _ => self.take_name((parent, &dir, name), &found, ctx),
        }
    }

    /// Takes the name of an object away, and the object with its last one.
    pub(super) fn take_name(&mut self, (parent, dir, name): (Gfid, &File, &[u8]), found: &(Gfid, Stat), ctx: &OpCtx) -> Res<()> {
        let (gfid, stat) = found;
        self.note(&[parent.bucket(), gfid.bucket()])?;
        if sys::is_dir(stat) {
            sys::rmdir(dir, name)?;
            self.dir_gone(*gfid);
        } else {
            let last = stat.st_nlink == 2;
            self.before_last_name(*gfid, last)?;
            if let Err(e) = sys::unlink(dir, name) {
                self.after_failure(*gfid, last);
                return Err(e);
            }
            self.after_last_name(*gfid, last);
        }
        self.touched(dir, ctx.time);
        Ok(())
    }

    /// An open object that is about to lose its last name moves from the index to the orphans, before.
    fn before_last_name(&mut self, gfid: Gfid, last: bool) -> Res<()> {
        if last && self.kept.contains(&gfid) {
            self.has_orphans = true;
            sys::rename(&self.handles.private, &leaf_path(gfid), &self.handles.private, &orphan_path(gfid), 0)?;
        }
        Ok(())
    }

    /// It kept its name after all.
    fn after_failure(&mut self, gfid: Gfid, last: bool) {
        if last && self.kept.contains(&gfid) {
            let _ = sys::rename(&self.handles.private, &orphan_path(gfid), &self.handles.private, &leaf_path(gfid), 0);
        }
    }

    /// An object that lost its last name and is not open leaves the index.
    fn after_last_name(&mut self, gfid: Gfid, last: bool) {
        if last && !self.kept.contains(&gfid) {
            // If this fails the object stays behind nameless; the next start puts it away.
            if let Err(e) = sys::unlink(&self.handles.private, &leaf_path(gfid)) {
                tracing::warn!(%gfid, error = %e, "remove a nameless object from the index");
            }
            self.handles.forget(gfid);
            self.data.forget(gfid);
        }
    }

    fn dir_gone(&mut self, gfid: Gfid) {
        if let Err(e) = self.handles.remove_place(gfid) {
            tracing::warn!(%gfid, error = %e, "remove a removed directory's place from the index");
        }
        self.handles.forget(gfid);
        self.data.forget(gfid);
    }

    pub(super) fn rename(&mut self, parent: Gfid, name: &[u8], to: Gfid, new: &[u8], flags: u32, ctx: &OpCtx) -> FopResult {
        check::name(parent, name)?;
        check::name(to, new)?;
        let dir = self.handles.dir(parent).map_err(|e| self.parent_error(parent, e))?;
        let to_dir = self.handles.dir(to).map_err(|e| self.parent_error(to, e))?;
        let (source, occupant) = (self.entry(&dir, name)?, sys::stat_opt(&to_dir, new)?);
        let target = self.identify(&to_dir, new, occupant)?;
        let ends = (end(&dir, name, source.as_ref())?, end(&to_dir, new, target.as_ref())?);
        let way = pointer::rename(flags, parent, to, ends.0, ends.1)?;
        let (Some(source), false) = (source, way == Way::Stay) else { return Ok(Reply::Done) };
        let over_dir = matches!(way, Way::Over { .. }) && sys::is_dir(&source.1);
        let flags = pointer::plain_flags(flags) | if over_dir { RENAME_OVER_POINTER } else { 0 };
        let mut buckets = vec![parent.bucket(), to.bucket(), source.0.bucket()];
        buckets.extend(target.as_ref().map(|t| t.0.bucket()));
        self.note(&buckets)?;
        if occupant.is_some() && target.is_none() {
            self.displace(&to_dir, new)?;
        }
        let moves = moves(&source, target.as_ref().filter(|_| flags == RENAME_EXCHANGE), (parent, name), (to, new));
        let replaced = target.filter(|_| flags != RENAME_EXCHANGE);
        self.move_entry((&dir, name), (&to_dir, new), flags, &moves, replaced.as_ref())?;
        self.touched(&dir, ctx.time);
        if to != parent {
            self.touched(&to_dir, ctx.time);
        }
        self.data.named(source.0, to);
        Ok(way.reply())
    }

    fn move_entry(
        &mut self,
        from: (&File, &[u8]),
        to: (&File, &[u8]),
        flags: u32,
        moves: &[Move],
        replaced: Option<&(Gfid, Stat)>,
    ) -> Res<()> {
        let lost = replaced.filter(|(_, stat)| !sys::is_dir(stat)).map(|(gfid, stat)| (*gfid, stat.st_nlink == 2));
        if let Some((gfid, last)) = lost {
            self.before_last_name(gfid, last)?;
        }
        // The index names both places of a directory while it moves, so that it is found wherever a cut leaves it.
        let renamed = moves.iter().try_for_each(|m| self.handles.set_place(m.gfid, &[m.to.clone(), m.from.clone()])).and_then(|()| {
            if flags & RENAME_OVER_POINTER == 0 { sys::rename(from.0, from.1, to.0, to.1, flags) } else { put_over(from, to) }
        });
        let done = renamed.is_ok();
        for m in moves {
            let place = if done { &m.to } else { &m.from };
            // Both places are as good; the next use settles it.
            let _ = self.handles.set_place(m.gfid, std::slice::from_ref(place));
        }
        match (replaced, lost) {
            (_, Some((gfid, last))) if done => self.after_last_name(gfid, last),
            (_, Some((gfid, last))) => self.after_failure(gfid, last),
            (Some((gfid, _)), None) if done => self.dir_gone(*gfid),
            _ => {}
        }
        renamed.map_err(|e| if e == Errno::EEXIST && flags == 0 { Errno::ENOTEMPTY } else { e })
    }
}

/// Puts a directory in the place of a pointer, which the kernel does not do at once. A cut in between leaves the pointer, whose
/// directory is gone, under the old name.
fn put_over(from: (&File, &[u8]), to: (&File, &[u8])) -> Res<()> {
    sys::rename(from.0, from.1, to.0, to.1, RENAME_EXCHANGE)?;
    sys::unlink(from.0, from.1).inspect_err(|_| {
        let _ = sys::rename(from.0, from.1, to.0, to.1, RENAME_EXCHANGE);
    })
}

/// The directories that a rename moves.
fn moves(source: &(Gfid, Stat), other: Option<&(Gfid, Stat)>, from: (Gfid, &[u8]), to: (Gfid, &[u8])) -> Vec<Move> {
    let from = DirPlace::At(from.0, from.1.to_vec());
    let to = DirPlace::At(to.0, to.1.to_vec());
    let mut out = Vec::new();
    if sys::is_dir(&source.1) {
        out.push(Move { gfid: source.0, from: from.clone(), to: to.clone() });
    }
    if let Some(other) = other.filter(|o| sys::is_dir(&o.1)) {
        out.push(Move { gfid: other.0, from: to, to: from });
    }
    out
}
