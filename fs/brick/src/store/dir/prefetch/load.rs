//! Reads what an operation needs into the kernel's caches. Runs on a worker, while the brick changes.
//!
//! It changes nothing but caches, so a race with a change can only make a prefetch useless.

use super::Need;
use crate::store::dir::namespace::far;
use crate::store::dir::namespace::index::{DirPlace, decode_places, leaf_path, place_path};
use crate::store::dir::namespace::listing::{Listings, filled};
use crate::store::dir::namespace::pointer::pointer_at;
use crate::store::dir::seal::record::Record;
use crate::store::dir::sums::companion_path;
use crate::store::dir::sys::{self, At, Res};
use crate::store::{PRIVATE_DIR, check};
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Gfid};
use rustix::fs::{OFlags, fcntl_setfl};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// A directory that lies deeper is not prefetched.
const DEPTH_MAX: usize = 4096;
/// How much of a directory one system call lists.
const LIST_BYTES: usize = 1 << 15;

/// The workers' own descriptors of a brick. They do not carry its lock.
pub struct Loader {
    root: File,
    private: File,
}

impl Loader {
    pub fn new(root: &File) -> Res<Self> {
        Ok(Self { root: sys::open_dir(root, b".")?, private: sys::open_dir(root, PRIVATE_DIR)? })
    }

    /// `for_heal`: a heal checks each name against the index.
    pub(super) fn load(&self, need: &Need, for_heal: bool) -> Res<()> {
        match need {
            Need::Object(gfid) => self.object(*gfid),
            Need::Name { dir, name, open: None } => {
                self.dir(*dir).and_then(|open| self.entry(&open, &far::locate(*dir, &open, name)?, for_heal))
            }
            Need::Name { name, open: Some(dir), .. } => self.entry(dir, name, for_heal),
            Need::Listing { dir, cookie, entries, open: None } => {
                // The brick first looks for a file with this gfid, and that name may lie in another block of the index.
                sys::stat_opt(&self.private, &leaf_path(*dir))?;
                self.listing((*dir, self.dir(*dir)?), *cookie, *entries, for_heal)
            }
            // The brick's descriptor has a position and flags of its own.
            Need::Listing { dir, cookie, entries, open: Some(open) } => {
                self.listing((*dir, sys::open_dir(open, b".")?), *cookie, *entries, for_heal)
            }
            &Need::Objects { ref listings, first, last, after, max } => self.objects(listings, (first, last), after, max),
            Need::Sums { gfid, at } => Ok(sys::read_up_to(&sys::open_file(&self.private, &companion_path(*gfid))?, *at, 1).map(drop)?),
            Need::Data { offset, len, open: Some(file), .. } => data(file, *offset, *len),
            Need::Data { gfid, offset, len, open: None } => data(&self.file(*gfid)?, *offset, *len),
            Need::Block { gfid, at } => {
                let file = self.file(*gfid)?;
                fcntl_setfl(&file, OFlags::NOATIME).map_err(std::io::Error::from)?;
                Ok(sys::read_up_to(&file, *at, 1).map(drop)?)
            }
        }
    }

    fn file(&self, gfid: Gfid) -> Res<File> {
        let path = leaf_path(gfid);
        // Opening a device or a FIFO would act on it.
        if sys::kind(&sys::stat_at(&self.private, &path)?) != FileKind::File {
            return Err(Errno::EINVAL);
        }
        sys::open_file(&self.private, &path)
    }

    fn objects(&self, listings: &Listings, (first, last): (u16, u16), after: Option<Gfid>, mut left: usize) -> Res<()> {
        for part in first.to_be_bytes()[0]..=last.to_be_bytes()[0] {
            let buckets = if first == last { vec![Bucket(first)] } else { filled(&self.private, part)? };
            for bucket in buckets.into_iter().filter(|bucket| (first..=last).contains(&bucket.0)) {
                let gfids = listings.prefetch(&self.private, bucket, after, left)?;
                gfids.iter().for_each(|gfid| self.object(*gfid).unwrap_or_default());
                left -= gfids.len();
                if left == 0 {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    fn object(&self, gfid: Gfid) -> Res<()> {
        // Extended attributes may lie in a block of their own.
        match At::Path(&self.private, &leaf_path(gfid)).gfid() {
            Err(Errno::ENOENT) => self.dir(gfid).map(drop),
            other => other.map(drop),
        }
    }

    pub const fn private(&self) -> &File {
        &self.private
    }

    /// Whether the index has an object that may lack a name, or a directory that may not be at its place.
    pub fn may_be_nameless(&self, gfid: Gfid) -> bool {
        match sys::stat_opt(&self.private, &leaf_path(gfid)) {
            Ok(None) => match sys::readlink(&self.private, &place_path(gfid)).map(|text| decode_places(&text)) {
                Ok(Some(places)) if places.len() == 1 => self.dir(gfid).and_then(|dir| At::Fd(&dir).gfid()) != Ok(Some(gfid)),
                other => other != Err(Errno::ENOENT),
            },
            leaf => !matches!(leaf, Ok(Some(stat)) if stat.st_nlink > 1),
        }
    }

    /// Opens a directory from the top down.
    fn dir(&self, gfid: Gfid) -> Res<File> {
        let (mut at, mut names) = (gfid, Vec::new());
        while !at.is_top() {
            let place = decode_places(&sys::readlink(&self.private, &place_path(at))?).and_then(|places| places.into_iter().next());
            let Some(DirPlace::At(parent, name)) = place.filter(|_| names.len() < DEPTH_MAX) else { return Err(Errno::ENOENT) };
            names.push((parent, name));
            at = parent;
        }
        let mut dir = if at == Gfid::ROOT { sys::open_dir(&self.root, b".")? } else { sys::open_dir(&self.private, b"far")? };
        for (parent, name) in names.iter().rev() {
            dir = sys::open_dir(&dir, &far::locate(*parent, &dir, name)?)?;
            At::Fd(&dir).gfid()?;
        }
        Ok(dir)
    }

    fn entry(&self, dir: &File, name: &[u8], for_heal: bool) -> Res<()> {
        let stat = sys::stat_at(dir, name)?;
        pointer_at(dir, name, &stat)?;
        match Record::read(At::Path(dir, name))? {
            Some(Record { gfid, .. }) if for_heal => self.object(gfid),
            // A query checks such a gfid against the index.
            Some(Record { gfid, seal: None, .. }) => {
                sys::stat_at(&self.private, &if sys::is_dir(&stat) { place_path(gfid) } else { leaf_path(gfid) }).map(drop)
            }
            _ => Ok(()),
        }
    }

    fn listing(&self, (gfid, dir): (Gfid, File), cookie: u64, max: usize, for_heal: bool) -> Res<()> {
        // The listing itself decides about the access time.
        fcntl_setfl(&dir, OFlags::NOATIME).map_err(std::io::Error::from)?;
        let dir = dir.into();
        let entries = far::entries(gfid, &dir, cookie, LIST_BYTES).map_while(Result::ok).filter(|raw| !check::is_private(gfid, &raw.name));
        entries.take(max).for_each(|raw| self.entry(&dir, &raw.name, for_heal).unwrap_or_default());
        Ok(())
    }
}

/// A heal skips holes, so this reads from the first data after `offset`.
fn data(file: &File, offset: u64, len: usize) -> Res<()> {
    file.read_at(&mut vec![0; len], sys::seek(file, offset, false)?)?;
    Ok(())
}
