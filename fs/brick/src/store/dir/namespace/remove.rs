//! Unlink, rmdir and rename. The name is removed first, then the index entry. A crash in between leaves an object without a name,
//! which the sweep finds at the next start.

use super::foreign::displace;
use super::index::{DirPlace, Index, leaf_path, orphan_path};
use super::pointer::{end, pointer_at};
use super::{Name, entry, touch};
use crate::store::check;
use crate::store::dir::durability::Durability;
use crate::store::dir::seal::sealer::entry_hash;
use crate::store::dir::sys::{self, At, Res};
use crate::store::pointer::{self, Way};
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, RENAME_EXCHANGE, Reply, TimeSpec, if_any};
use rustix::fs::Stat;
use std::collections::BTreeSet;
use std::fs::File;

/// Executes the operations that remove a name. An open object outlives its last name, as an *orphan*.
#[derive(Default)]
pub struct Remover {
    open: BTreeSet<Gfid>,
}

impl Remover {
    /// See [`crate::store::BrickStore::keep_orphan`].
    pub fn set_open(&mut self, index: &mut Index, durability: &mut Durability, gfid: Gfid, is_open: bool) -> Res<()> {
        if is_open {
            self.open.insert(gfid);
            return Ok(());
        }
        self.open.remove(&gfid);
        if index.may_have_orphans() && if_any(sys::unlink(index.private(), &orphan_path(gfid)))?.is_some() {
            forget(index, durability, gfid);
        }
        Ok(())
    }

    /// `fop` is the `Unlink`, `RmDir` or `Leave` of this name.
    pub fn remove(&self, index: &mut Index, durability: &mut Durability, fop: &Fop, (parent, name): Name<'_>, time: TimeSpec) -> Res<()> {
        check::name(parent, name)?;
        let (dir, name) = (index.parent_dir(parent)?, &*index.far.path_to_change(parent, name)?);
        let (gfid, stat) = entry::object(index, (parent, &dir, name))?.ok_or(Errno::ENOENT)?;
        let is_dir = sys::is_dir(&stat);
        match fop {
            Fop::Leave { gfid: expected, .. } if *expected != gfid => return Err(Errno::ENOENT),
            Fop::Unlink { .. } | Fop::RmDir { .. } if pointer_at(&dir, name, &stat)?.is_some() => return Err(Errno::EREMOTE),
            Fop::Unlink { .. } if is_dir => return Err(Errno::EISDIR),
            Fop::RmDir { .. } if !is_dir => return Err(Errno::ENOTDIR),
            _ => {}
        }
        durability.note(&[parent.bucket(), gfid.bucket()])?;
        let remove = || if is_dir { sys::rmdir(&dir, name) } else { sys::unlink(&dir, name) };
        self.drop_link(index, durability, (gfid, stat), |index| index.sealer.change_names(&dir, entry_hash(name, gfid), remove))?;
        touch(&dir, time);
        Ok(())
    }

    /// Runs `unlink`, which removes a name of the object. With its last name, the object leaves the index.
    fn drop_link(
        &self,
        index: &mut Index,
        durability: &mut Durability,
        (gfid, stat): (Gfid, Stat),
        unlink: impl FnOnce(&Index) -> Res<()>,
    ) -> Res<()> {
        // The other link is the index's.
        let (is_dir, is_last) = (sys::is_dir(&stat), stat.st_nlink == 2);
        if !is_dir && is_last && self.open.contains(&gfid) {
            if if_any(index.make_orphan(gfid))?.is_none() {
                // The index has lost it, so the other link is a name.
                return unlink(index);
            }
            return unlink(index).inspect_err(|_| _ = index.restore_orphan(gfid));
        }
        unlink(index)?;
        if is_dir || is_last {
            if let Err(error) = if is_dir { index.remove_place(gfid) } else { sys::unlink(index.private(), &leaf_path(gfid)) } {
                tracing::warn!(%gfid, %error, "cannot remove a deleted object from the index");
            }
            forget(index, durability, gfid);
        }
        Ok(())
    }

    /// `names` are the old and the new one.
    pub fn rename(&self, index: &mut Index, durability: &mut Durability, names: [Name<'_>; 2], flags: u32, time: TimeSpec) -> FopResult {
        let [(parent, name), (new_parent, new_name)] = names;
        check::name(parent, name)?;
        check::name(new_parent, new_name)?;
        let (dir, new_dir) = (&*index.parent_dir(parent)?, &*index.parent_dir(new_parent)?);
        let (name, new_name) = (&*index.far.path_to_change(parent, name)?, &*index.far.path_to_change(new_parent, new_name)?);
        let (source, occupant) = (entry::object(index, (parent, dir, name))?, sys::stat_opt(new_dir, new_name)?);
        let target = entry::identify(index, (new_parent, new_dir, new_name), occupant)?;
        let way = pointer::rename(flags, parent, new_parent, end(dir, name, source.as_ref())?, end(new_dir, new_name, target.as_ref())?)?;
        let (Some(source), false) = (source, way == Way::Stay) else { return Ok(Reply::Done) };
        let mut buckets = vec![parent.bucket(), new_parent.bucket(), source.0.bucket()];
        buckets.extend(target.map(|(gfid, _)| gfid.bucket()));
        durability.note(&buckets)?;
        if occupant.is_some() && target.is_none() {
            displace(index, new_dir, new_name)?;
        }
        let (flags, is_dir_over_pointer) = (pointer::plain_flags(flags), matches!(way, Way::Over { .. }) && sys::is_dir(&source.1));
        let (exchanged, replaced) = if flags == RENAME_EXCHANGE && !is_dir_over_pointer { (target, None) } else { (None, target) };
        let rename = |index: &Index| {
            move_dirs(index, [Some(source), exchanged], names, || {
                if is_dir_over_pointer {
                    return replace_pointer((dir, name), (new_dir, new_name));
                }
                sys::rename(dir, name, new_dir, new_name, flags)
                    .map_err(|e| if e == Errno::EEXIST && flags == 0 { Errno::ENOTEMPTY } else { e })
            })
        };
        let difference =
            |name, other: Option<(Gfid, Stat)>| entry_hash(name, source.0) ^ other.map_or(0, |(gfid, _)| entry_hash(name, gfid));
        let ends = [(parent, dir, difference(name, exchanged)), (new_parent, new_dir, difference(new_name, target))];
        let rename = |index: &Index| index.sealer.move_names(ends, || rename(index));
        match replaced {
            Some(replaced) => self.drop_link(index, durability, replaced, rename)?,
            None => rename(index)?,
        }
        touch(dir, time);
        if new_parent != parent {
            // XFS sets the mtime of a directory that an exchange has given another parent.
            let moved = [
                ((exchanged.is_some() || is_dir_over_pointer).then_some(source), At::Path(new_dir, new_name)),
                (exchanged, At::Path(dir, name)),
            ];
            for (object, at) in moved {
                let _ =
                    object.filter(|(_, stat)| sys::is_dir(stat)).map(|(gfid, stat)| at.set_times(None, Some(sys::attr(gfid, &stat).mtime)));
            }
            touch(new_dir, time);
        }
        durability.syncs.new_names().add(source.0, new_parent, new_name);
        Ok(way.reply())
    }
}

/// Drops what is cached of a deleted object, and its checksums.
pub fn forget(index: &mut Index, durability: &mut Durability, gfid: Gfid) {
    index.forget(gfid);
    index.sealer.versions.remove(gfid);
    if let Err(error) = index.companions.remove(gfid) {
        tracing::warn!(%gfid, %error, "cannot remove the checksums of a deleted file");
    }
    durability.syncs.new_names().forget(gfid);
}

/// Runs `rename`, which moves each object from its own name to the other one. Meanwhile the index has both places of each directory,
/// so that it is found after a crash.
fn move_dirs(index: &Index, objects: [Option<(Gfid, Stat)>; 2], names: [Name<'_>; 2], rename: impl FnOnce() -> Res<()>) -> Res<()> {
    let place = |side: usize| DirPlace::At(names[side].0, names[side].1.to_vec());
    let dirs = (0..2).filter_map(|from| objects[from].filter(|(_, stat)| sys::is_dir(stat)).map(|(gfid, _)| (gfid, from, 1 - from)));
    let result = dirs.clone().try_for_each(|(gfid, from, to)| index.set_place(gfid, &[place(to), place(from)])).and_then(|()| rename());
    for (gfid, from, to) in dirs {
        // If this fails, the next use of the directory finds out which place is right.
        let _ = index.set_place(gfid, &[place(if result.is_ok() { to } else { from })]);
    }
    result
}

/// Replaces a pointer with a directory, which takes the kernel two steps. A crash in between leaves the pointer, whose directory is
/// gone, under the old name.
fn replace_pointer(from: (&File, &[u8]), to: (&File, &[u8])) -> Res<()> {
    let exchange = || sys::rename(from.0, from.1, to.0, to.1, RENAME_EXCHANGE);
    exchange()?;
    sys::unlink(from.0, from.1).inspect_err(|_| _ = exchange())
}
