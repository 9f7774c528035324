//! Renames a file in its own branch although a higher, writable branch has the new name, or a whiteout of it: the *cover*.
//!
//! The file is first linked under its new name, which the cover hides. One rename in the higher branch then turns the cover into the old
//! name's whiteout, which changes both names at once. Last, the old name and that whiteout are removed. No data is copied.

use super::{Ends, Parents, Side, lock_files, lock_parents, places, renamed, whiteout_of};
use crate::Res;
use crate::branch::{At, Handle};
use crate::core::{Union, name_of};
use crate::names::{WHITEOUT_NAME_BYTES_MAX, whiteout};
use crate::node::{Layer, Node, Spot};
use crate::search::{Found, FoundFile};
use crate::slot::Slot;
use brickraft_vocabulary::fop::{Errno, FileKind, if_any};
use std::sync::Arc;

impl Union {
    /// Returns false, with no visible change, where this kind of rename does not apply.
    pub(super) fn rename_under_cover(&self, source: &Arc<Node>, target: Option<&Arc<Node>>, old: &Side<'_>, new: &Side<'_>) -> Res<bool> {
        let Some((high, low)) = self.prepare_branches(source, old, new)? else { return Ok(false) };
        // Its file system cannot tell that it replaces a file, and would not write its data first.
        self.fsync(source.ino, true)?;
        let mut parents = lock_parents(old.parent, new.parent)?;
        let found = self.visible_in(&parents.old, old.name)?;
        let there = self.search(&parents.to().layers, parents.to().limit, new.name)?;
        let ends = Ends { slot: &low, old, new, source, found, there };
        let (Found::File(file), Ok((from, to))) = (&ends.found, places(&parents, &low)) else { return Ok(false) };
        let is_unchanged = self.is(&ends.found, source)? && self.is_or_nothing(&ends.there, target)? && !parents.to().dead;
        if !is_unchanged || ends.there.rank() != Some(high.rank()) || !Arc::ptr_eq(&file.name_slot, &low) {
            return Ok(false);
        }
        let hide = self.config.always_whiteout || self.shows_below(parents.old.below(low.rank()), old.name)?.is_some();
        self.prepare_source(&mut parents, &ends, None, None, b"")?;
        let (source_file, mut target_file) = lock_files(source, target)?;
        let cover_dir = &parents.to().layer(&high).ok_or(Errno::ESTALE)?.dir;
        // The cover must be durable before anything changes below it.
        barrier(&high, cover_dir, &low)?;
        if !self.link_hidden(parents.to().below(high.rank()), file, &high, new.name)? {
            return Ok(false);
        }
        let mut outcome = Ok(true);
        let mut commit = || {
            let is_hidden = self.uncover(&parents, &ends, &high).inspect_err(|_| _ = low.branch.unlink(&to, new.name))?;
            let cleaned = barrier(&high, cover_dir, &low)
                .and_then(|()| self.remove_object(&low, &from, old.name, FileKind::File, hide))
                .and_then(|()| barrier(&low, &from, &high))
                .and_then(|()| {
                    parents.old.layer(&high).map_or(Ok(()), |layer| {
                        // If it came back, it would hide the next file of that name.
                        self.drop_whiteout(&high, &layer.dir, old.name).and_then(|()| barrier(&high, &layer.dir, &low))
                    })
                });
            if let Err(e) = cleaned {
                tracing::warn!(branch = low.source.label(), %e, "cannot remove the old name of a renamed file");
                outcome = if is_hidden { outcome } else { Err(e) };
            }
            Ok(())
        };
        if let (Found::File(victim), Some(node), Some(state)) = (&ends.there, target, &mut target_file) {
            self.unnaming(node, state, new.parent, new.name, victim, || {
                self.removing(&high, cover_dir, new.name, victim.lazy.as_ref(), commit)
            })?;
            self.lost_name(node.ino, &victim.stat, true);
        } else {
            commit()?;
        }
        if let Some(mut state) = source_file {
            state.spot = Spot::Name(to, name_of(new.name));
        }
        renamed(&mut parents, source, old, new);
        outcome
    }

    /// Finds the branches of the cover and of the file, and creates the parents in both.
    fn prepare_branches(&self, source: &Arc<Node>, old: &Side<'_>, new: &Side<'_>) -> Res<Option<(Arc<Slot>, Arc<Slot>)>> {
        let has_several = self.view().slots.iter().filter(|slot| slot.writable()).count() > 1;
        if !has_several || source.kind != FileKind::File || old.name.len() > WHITEOUT_NAME_BYTES_MAX {
            return Ok(None);
        }
        let cover = {
            let dir = new.parent.dir()?;
            self.search(&dir.layers, dir.limit, new.name)?.rank()
        };
        let writable_at = |side: &Side<'_>, rank: Option<usize>| -> Res<Option<Arc<Slot>>> {
            Ok(self.candidates(&*side.parent.dir()?, usize::MAX).into_iter().map(|c| c.slot).find(|slot| Some(slot.rank()) == rank))
        };
        let rank = || source.file().map(|file| file.slot.rank());
        let before = rank()?;
        let Some(high) = writable_at(old, cover.filter(|cover| *cover < before))? else { return Ok(None) };
        self.make_writable(source, u64::MAX)?;
        let Some(low) = writable_at(new, Some(rank()?))?.filter(|low| low.rank() > high.rank()) else { return Ok(None) };
        // The hidden object of the new name is about to be removed, and may hold the data of a lazy copy.
        for slot in self.view().slots.iter().filter(|slot| slot.writable() && (high.rank() + 1..=low.rank()).contains(&slot.rank())) {
            if self.needed(slot)?.is_some() {
                return Ok(None);
            }
        }
        if self.ensure_layer(new.parent, &low).is_err() {
            return Ok(None);
        }
        match self.ensure_layer(old.parent, &high) {
            Ok(()) | Err(Errno::ENOSPC | Errno::EDQUOT) => Ok(Some((high, low))),
            Err(e) => Err(e),
        }
    }

    /// Makes `file` the topmost object called `name` in `layers`, which lie below the cover. Returns false if that is not possible.
    fn link_hidden(&self, layers: &[Layer], file: &FoundFile, high: &Slot, name: &[u8]) -> Res<bool> {
        for layer @ Layer { slot, dir, .. } in layers {
            let hidden = if_any(slot.branch.stat(At::Name(dir, name)))?;
            let is_own = Arc::ptr_eq(slot, &file.slot);
            if !is_own && hidden.is_none() && !self.has_whiteout(layer, name)? {
                continue;
            }
            // Other names of a hidden file find its copy only while its link count is above one.
            let must_stay = hidden.is_some_and(|stat| stat.nlink > 1 && stat.id != file.stat.id);
            if !slot.writable() || must_stay {
                break;
            }
            if if_any(slot.branch.unlink(dir, name)).is_err() || is_own && slot.branch.link(file.spot.at(), dir, name).is_err() {
                break;
            }
            self.drop_whiteout(slot, dir, name)?;
            barrier(slot, dir, high)?;
            if is_own {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Removes the cover, and hides the old name in the same step if there is room for that. Returns whether there was.
    fn uncover(&self, parents: &Parents<'_>, ends: &Ends<'_>, high: &Arc<Slot>) -> Res<bool> {
        let dir = &parents.to().layer(high).ok_or(Errno::ESTALE)?.dir;
        let cover = if whiteout_of(&ends.there).is_some_and(|found| !found.in_place) {
            whiteout(ends.new.name)
        } else {
            self.drop_whiteout(high, dir, ends.new.name)?;
            ends.new.name.to_vec()
        };
        match parents.old.layer(high).map(|old| high.branch.rename(dir, &cover, &old.dir, &whiteout(ends.old.name), 0)) {
            None | Some(Err(Errno::ENOSPC | Errno::EDQUOT)) => high.branch.unlink(dir, &cover).map(|()| false),
            Some(result) => result.map(|()| true),
        }
    }
}

/// Orders the changes of `dir` before later changes in `next`. One file system keeps that order by itself.
fn barrier(slot: &Slot, dir: &Handle, next: &Slot) -> Res<()> {
    if slot.dev == next.dev { Ok(()) } else { slot.branch.fsync(dir, false) }
}
