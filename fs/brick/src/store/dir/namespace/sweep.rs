//! Cleans up after interrupted changes when a brick is opened. Only dirty buckets can have leftovers.

use super::index::{DirPlace, Index, bucket_path, open_bucket, orphan_path, parse_name, swept_path};
use super::repair;
use crate::store::BucketSet;
use crate::store::dir::durability::Durability;
use crate::store::dir::redo;
use crate::store::dir::sys::{self, At, Res};
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid, RENAME_NOREPLACE};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Holds the nameless objects in `.brickraft/swept` until a heal has decided about them.
pub struct Sweeper {
    /// False if that directory is known to be empty.
    may_have_objects: bool,
    /// Objects that went back from there into the index.
    restored: BTreeSet<Gfid>,
}

impl Sweeper {
    /// Idempotent, so an interrupted sweep is simply repeated.
    pub fn sweep(index: &mut Index, dirty: &BucketSet) -> Res<Self> {
        sweep_tmp(index)?;
        for gfid in index.orphans()? {
            // An orphan that still has a name was about to lose it.
            if sys::stat_at(index.private(), &orphan_path(gfid))?.st_nlink > 1 {
                index.restore_orphan(gfid)?;
            }
        }
        sweep_buckets(index, dirty)?;
        Ok(Self { may_have_objects: true, restored: BTreeSet::new() })
    }

    /// Deletes the objects. With `keep`, those that have not been created again return to the index instead.
    pub fn release(&mut self, index: &Index, durability: &mut Durability, keep: bool) -> Res<()> {
        if self.may_have_objects {
            let names = sys::list_all(&sys::open_dir(index.private(), b"swept")?)?;
            names.iter().filter_map(|name| self.release_one(index, durability, name, keep).err()).last().map_or(Ok(()), Err)?;
            self.may_have_objects = false;
        }
        Ok(())
    }

    fn release_one(&mut self, index: &Index, durability: &mut Durability, name: &[u8], keep: bool) -> Res<()> {
        let from = swept_path(name);
        if let Some(gfid) = parse_name(name).filter(|_| keep) {
            durability.mark(&[gfid.bucket()])?;
            let restore = |private: &_| sys::rename(private, &from, private, &index_path(gfid.bucket(), name), RENAME_NOREPLACE);
            if sys::except(Errno::EEXIST, index.in_bucket(gfid, restore))?.is_some() {
                self.restored.insert(gfid);
                return Ok(());
            }
        }
        sys::unlink(index.private(), &from)
    }

    /// The buckets that the next start has to sweep again, because restored objects may still lack a name.
    pub fn unclaimed_buckets(&self) -> impl Iterator<Item = Bucket> {
        self.restored.iter().map(|gfid| gfid.bucket())
    }

    /// Deletes the restored objects for which no brick had a name.
    pub fn drop_unclaimed(&mut self, index: &mut Index, durability: &mut Durability) -> Res<()> {
        for gfid in std::mem::take(&mut self.restored) {
            if repair::is_lost(index, gfid, false)? {
                repair::remove(index, durability, gfid)?;
            }
        }
        Ok(())
    }
}

/// Changes run one at a time, so a crash of the process leaves at most one object, which is deleted. More of them mean a power cut or
/// manual changes. They move to `swept`, so that a heal can tell what was lost from what users removed.
fn sweep_buckets(index: &mut Index, dirty: &BucketSet) -> Res<()> {
    let private = Arc::clone(index.private());
    let put_away = |(bucket, name): &(Bucket, Vec<u8>)| sys::rename(&private, &index_path(*bucket, name), &private, &swept_path(name), 0);
    let (mut first, mut count) = (None, 0_u64);
    for bucket in dirty.iter() {
        for name in leftovers(index, bucket)? {
            count += 1;
            if count == 1 {
                first = Some((bucket, name));
                continue;
            }
            first.take().iter().try_for_each(put_away)?;
            put_away(&(bucket, name))?;
        }
    }
    if let Some((bucket, name)) = first {
        tracing::debug!(object = %String::from_utf8_lossy(&name), "removed a file left by an interrupted change");
        return sys::unlink(&private, &index_path(bucket, &name));
    }
    if count > 0 {
        tracing::warn!(path = %index.path().display(), count, "moved files without a name to .brickraft/swept");
    }
    Ok(())
}

/// What is in `tmp` never got its name: empty files and directories, and links to places. The redo log stays.
fn sweep_tmp(index: &Index) -> Res<()> {
    let tmp = sys::open_dir(index.private(), b"tmp")?;
    for name in sys::list_all(&tmp)?.into_iter().filter(|name| redo::PATH.strip_prefix(b"tmp/") != Some(name)) {
        match sys::unlink(&tmp, &name) {
            Err(Errno::EISDIR) => sys::rmdir(&tmp, &name)?,
            other => other?,
        }
    }
    Ok(())
}

/// The index's names of objects that never got a name or lost their last one, and of places where no directory is.
fn leftovers(index: &mut Index, bucket: Bucket) -> Res<Vec<Vec<u8>>> {
    let Some(dir) = open_bucket(index.private(), bucket)? else { return Ok(Vec::new()) };
    let mut left = Vec::new();
    for name in sys::list_all(&dir)? {
        let is_left = if let Some(gfid) = parse_name(&name).filter(|_| name.ends_with(b".dir")) {
            let is_missing = index.place(gfid).and_then(|_| index.dir(gfid)).err() == Some(Errno::ENOENT);
            if is_missing {
                remove_unfinished_dir(index, gfid);
            }
            is_missing
        } else {
            sys::stat_opt(&dir, &name)?.is_some_and(|s| s.st_nlink == 1 && !sys::is_dir(&s))
        };
        if is_left {
            left.push(name);
        }
    }
    Ok(left)
}

/// An interrupted mkdir can leave an empty directory without a gfid at the place of `gfid`. Anything else there stays.
fn remove_unfinished_dir(index: &mut Index, gfid: Gfid) {
    if let Ok(DirPlace::At(parent, name)) = index.place(gfid)
        && let Ok(dir) = index.dir(parent)
        && At::Path(&dir, &name).gfid() == Ok(None)
    {
        let _ = sys::rmdir(&dir, &name);
    }
}

/// `index/ab/cd/<name>`.
fn index_path(bucket: Bucket, name: &[u8]) -> Vec<u8> {
    [bucket_path(bucket).as_bytes(), b"/", name].concat()
}
