//! Asks the kernel what it has cached, without waiting for the disk.

use super::Need;
use crate::checksums::layout::INLINE_BLOCKS_MAX;
use crate::store::dir::namespace::index::{DirPlace, Index, bucket_path, leaf_path, place_path};
use crate::store::dir::{sums::companion_path, sys};
use brickraft_vocabulary::checksum::BLOCK_BYTES;
use brickraft_vocabulary::fop::{Bucket, Gfid};
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};
use rustix::io::{Errno, ReadWriteFlags, preadv2};
use std::fs::File;
use std::io::IoSliceMut;

/// A directory that lies deeper below the nearest open one is not probed.
const DEPTH_MAX: usize = 64;

/// Whether a [`Need`] can be met from memory; the best answer first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cached {
    Yes,
    Unsure,
    No,
}

/// What the kernel's dentry cache knows of a path.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dentry {
    Present,
    Absent,
    Uncached,
    /// The kernel cannot be asked: `RESOLVE_CACHED` needs Linux 5.12.
    Unknown,
}

fn dentry(dir: &File, path: &[u8]) -> Dentry {
    // With O_DIRECTORY, anything but a directory fails after the lookup, which saves a close.
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    match openat2(dir, path, flags, Mode::empty(), ResolveFlags::CACHED | ResolveFlags::NO_SYMLINKS) {
        Ok(_) | Err(Errno::NOTDIR) => Dentry::Present,
        Err(Errno::NOENT) => Dentry::Absent,
        Err(Errno::AGAIN) => Dentry::Uncached,
        Err(_) => Dentry::Unknown,
    }
}

/// The same below a directory of the volume, where the first name may be in a shard.
fn dentry_below(index: &Index, parent: Gfid, dir: &File, path: &[u8]) -> Dentry {
    let found = dentry(dir, path);
    if found != Dentry::Absent {
        return found;
    }
    let (name, rest) = path.split_at(path.iter().position(|byte| *byte == b'/').unwrap_or(path.len()));
    index.far.fallback_path(parent, name).map_or(found, |path| dentry(dir, &[&path, rest].concat()))
}

impl From<Dentry> for Cached {
    fn from(dentry: Dentry) -> Self {
        match dentry {
            Dentry::Present | Dentry::Absent => Self::Yes,
            Dentry::Uncached => Self::No,
            Dentry::Unknown => Self::Unsure,
        }
    }
}

pub(super) fn probe(index: &mut Index, need: &Need) -> Cached {
    match *need {
        Need::Object(gfid) => probe_object(index, gfid),
        Need::Name { dir: parent, ref name, open: None } => match probe_dir(index, parent) {
            // A name that never existed has no dentry either.
            Cached::Yes => {
                index.dir(parent).map_or(Cached::Yes, |dir| Cached::from(dentry_below(index, parent, &dir, name)).min(Cached::Unsure))
            }
            other => other,
        },
        Need::Listing { dir, open: None, .. } => probe_dir(index, dir).max(Cached::Unsure),
        Need::Name { ref name, open: Some(ref dir), .. } => Cached::from(dentry(dir, name)).min(Cached::Unsure),
        Need::Listing { .. } => Cached::Unsure,
        Need::Objects { first, last, .. } if first == last && is_small(index, Bucket(first)) => Cached::Unsure,
        // Sorting a large bucket takes long even if it is cached.
        Need::Objects { .. } => Cached::No,
        Need::Sums { gfid, at } if index.companions.is_warm(gfid, at) => Cached::Yes,
        Need::Sums { gfid, at } => probe_sums(index, gfid, at),
        Need::Block { gfid, at } if index.file_to_read(gfid, Some(true)).is_ok_and(|file| would_block(&file, at)) => Cached::No,
        Need::Block { .. } => Cached::Yes,
        Need::Data { gfid, offset, len, .. } => match probe_object(index, gfid) {
            Cached::Yes => index.file(gfid).map_or(Cached::Yes, |file| probe_data(&file, offset, len)),
            _ => Cached::No,
        },
    }
}

/// Whether a bucket is known to be listed with a few system calls.
fn is_small(index: &Index, bucket: Bucket) -> bool {
    let path = bucket_path(bucket).into_bytes();
    dentry(index.private(), &path) != Dentry::Uncached
        && !sys::stat_at(index.private(), &path).is_ok_and(|stat| stat.st_size > sys::LIST_BYTES_MAX as i64)
}

fn probe_object(index: &mut Index, gfid: Gfid) -> Cached {
    // An open descriptor keeps the inode in memory.
    if index.open_file(gfid).is_some() || index.cached_dir(gfid).is_some() {
        return Cached::Yes;
    }
    match dentry(index.private(), &leaf_path(gfid)) {
        Dentry::Present => Cached::Yes,
        // The bucket's directory was read, and a removed file is the likeliest reason.
        Dentry::Absent if dentry(index.private(), &place_path(gfid)) == Dentry::Uncached => Cached::Unsure,
        _ => probe_dir(index, gfid),
    }
}

/// Follows the index up to an open directory, then asks for the path down from there.
fn probe_dir(index: &mut Index, gfid: Gfid) -> Cached {
    let (mut at, mut path) = (gfid, Vec::new());
    for _ in 0..DEPTH_MAX {
        if let Some(dir) = index.cached_dir(at) {
            return if path.is_empty() { Cached::Yes } else { dentry_below(index, at, &dir, &path).into() };
        }
        match dentry(index.private(), &place_path(at)) {
            Dentry::Present => {}
            other => return other.into(),
        }
        let places = index.places(at);
        let Ok([DirPlace::At(parent, name)]) = places.as_deref() else { break };
        path = if path.is_empty() { name.clone() } else { [name, &b"/"[..], &path].concat() };
        at = *parent;
    }
    Cached::Unsure
}

fn probe_sums(index: &mut Index, gfid: Gfid, at: u64) -> Cached {
    if index.companions.cached(gfid).is_none() {
        let size = index.file(gfid).and_then(|file| sys::stat_fd(&file)).map_or(0, |stat| stat.st_size.cast_unsigned());
        match (size > INLINE_BLOCKS_MAX * BLOCK_BYTES).then(|| dentry(index.private(), &companion_path(gfid))) {
            Some(Dentry::Present) => {}
            other => return other.map_or(Cached::Yes, Cached::from),
        }
    }
    if matches!(index.companions.get(gfid), Ok(Some(file)) if would_block(&file, at)) {
        return Cached::No;
    }
    index.companions.note_warm(gfid, at);
    Cached::Yes
}

fn would_block(file: &File, at: u64) -> bool {
    preadv2(file, &mut [IoSliceMut::new(&mut [0])], at, ReadWriteFlags::NOWAIT) == Err(Errno::AGAIN)
}

/// Samples the first and the last byte of a range.
fn probe_data(file: &File, offset: u64, len: usize) -> Cached {
    let size = sys::stat_fd(file).map_or(0, |stat| stat.st_size.cast_unsigned());
    let end = size.min(offset.saturating_add(len as u64));
    if offset < end && (would_block(file, offset) || would_block(file, end - 1)) { Cached::No } else { Cached::Yes }
}
