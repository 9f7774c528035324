//! Spreads the names of a large [`Gfid::FAR`] over 256 directories, its *shards*. One directory of ext4 is full at some millions.
//!
//! `far` takes all names until it is large and the brick has format level 4. Then `overflow` is created beside it, and new names go to
//! `overflow/XY` by their hash. No name is ever moved, so a name is in `far` if it exists there, and otherwise in its shard.
//!
//! Operations use a name's *path*, which is relative to its directory. That is the name itself, except in a shard.

use crate::store::PRIVATE_DIR;
use crate::store::dir::own;
use crate::store::dir::sys::{self, RawEntry, Res};
use brickraft_vocabulary::fop::{Errno, Gfid, if_any};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::pointer::bucket_of_name;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;

/// The size at which `far` overflows: about 300,000 names. It should stay cached, since each lookup tries it first.
pub const FAR_BYTES_MAX: u64 = 32 << 20;
/// The directory of the shards, in `.brickraft`.
pub const OVERFLOW: &str = "overflow";
/// The same, relative to `far`.
const OVERFLOW_PATH: &[u8] = b"../overflow";

/// A cookie in a shard has this bit, which no file system uses. The shard's number, [`SHORTENED`] and a position follow.
const IN_SHARD: u64 = 1 << 63;
const POSITION_BITS: u32 = 54;
/// The position has only the upper bits of a 63-bit cookie. Such cookies are ascending hashes, so rounding down skips no name.
const SHORTENED: u64 = 1 << POSITION_BITS;

/// A directory in `overflow`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shard(u8);

impl Shard {
    /// Hashes the whole name, because all objects may be in one bucket. The gate and the intents have no shard.
    fn of_name(name: &[u8]) -> Option<Self> {
        bucket_of_name(Gfid::FAR, name).map(|_| Self(xxhash_rust::xxh3::xxh3_64(name) as u8))
    }

    /// The shard that a path leads into.
    pub fn of_path(path: &[u8]) -> Option<Self> {
        path.starts_with(OVERFLOW_PATH).then(|| Self::of_name(name_of(path)))?
    }

    /// Relative to `far`.
    fn path(self) -> Vec<u8> {
        format!("../{OVERFLOW}/{:02x}", self.0).into_bytes()
    }

    fn join(self, name: &[u8]) -> Vec<u8> {
        [&self.path()[..], b"/", name].concat()
    }

    fn encode_cookie(self, cookie: u64) -> u64 {
        let position = if cookie < SHORTENED { cookie } else { SHORTENED | cookie >> (63 - POSITION_BITS) };
        IN_SHARD | u64::from(self.0) << (POSITION_BITS + 1) | position
    }

    /// `None` for a cookie of `far` itself.
    fn decode_cookie(cookie: u64) -> Option<(Self, u64)> {
        let shift = if cookie & SHORTENED == 0 { 0 } else { 63 - POSITION_BITS };
        (cookie >= IN_SHARD).then_some((Self((cookie >> (POSITION_BITS + 1)) as u8), (cookie % SHORTENED) << shift))
    }

    fn entries(self, far: &File, cookie: u64, bytes: usize) -> impl Iterator<Item = Res<RawEntry>> + use<> {
        let entries = or_error(sys::open_dir(far, &self.path()).map(|dir| sys::entries(dir, cookie, bytes)));
        entries
            // No lookup finds a name in the wrong shard, so it is not ours.
            .filter(move |raw| !raw.as_ref().is_ok_and(|raw| Self::of_name(&raw.name) != Some(self)))
            .map(move |raw| raw.map(|raw| RawEntry { name: self.join(&raw.name), cookie: self.encode_cookie(raw.cookie), ..raw }))
    }
}

/// Decides where the names of [`Gfid::FAR`] are.
pub struct Far {
    dir: Arc<File>,
    bytes_max: u64,
    has_overflowed: bool,
    /// The shards that may have changed since the last fsync of the directory began.
    unsynced: BTreeSet<Shard>,
}

impl Far {
    /// It overflows once it has `bytes_max`.
    pub fn open(private: &File, bytes_max: u64) -> Res<Self> {
        let dir = Arc::new(sys::open_dir(private, b"far")?);
        Ok(Self { bytes_max, has_overflowed: sys::stat_opt(&dir, OVERFLOW_PATH)?.is_some(), unsynced: shards(&dir)?, dir })
    }

    /// `.brickraft/far`, which has the directory's attributes.
    pub const fn dir(&self) -> &Arc<File> {
        &self.dir
    }

    /// The path of a name in any directory.
    pub fn path<'a>(&self, parent: Gfid, name: &'a [u8]) -> Res<Cow<'a, [u8]>> {
        if self.has_overflowed { locate(parent, &self.dir, name) } else { Ok(name.into()) }
    }

    /// The path that a name has if its directory itself lacks it. Needs no I/O.
    pub fn fallback_path(&self, parent: Gfid, name: &[u8]) -> Option<Vec<u8>> {
        (self.has_overflowed && parent == Gfid::FAR).then(|| Shard::of_name(name))?.map(|shard| shard.join(name))
    }

    /// As [`Self::path`], for a name that is about to be created, replaced or removed.
    pub fn path_to_change<'a>(&mut self, parent: Gfid, name: &'a [u8]) -> Res<Cow<'a, [u8]>> {
        if parent == Gfid::FAR && !self.has_overflowed {
            self.has_overflowed = self.should_overflow()?;
        }
        let path = self.path(parent, name)?;
        let Some(shard) = Shard::of_path(&path) else { return Ok(path) };
        if sys::stat_opt(&self.dir, &shard.path())?.is_none() {
            match sys::except(Errno::EEXIST, sys::mkdir(&self.dir, OVERFLOW_PATH)).and_then(|_| sys::mkdir(&self.dir, &shard.path())) {
                // Renames and removals must work on a full disk.
                Err(Errno::ENOSPC | Errno::EDQUOT) => return Ok(name.into()),
                made => made?,
            }
        }
        self.unsynced.insert(shard);
        Ok(path)
    }

    fn should_overflow(&self) -> Res<bool> {
        if sys::stat_fd(&self.dir)?.st_size.cast_unsigned() < self.bytes_max {
            return Ok(false);
        }
        // Only the level in the identity keeps earlier releases out. It is raised while the brick is open.
        let identity = own::read_versioned(&sys::open_dir(&self.dir, b"..")?, Path::new(""));
        Ok(matches!(identity, Ok(Some((_, level))) if FormatLevel::new(level) >= FormatLevel::V4))
    }

    pub fn open_shard(&self, shard: Shard) -> Res<Arc<File>> {
        sys::open_dir(&self.dir, &shard.path()).map(Arc::new)
    }

    /// The shards that an fsync of the directory has to cover.
    pub fn take_unsynced(&mut self) -> Res<Vec<Arc<File>>> {
        let shards = self.unsynced.iter().filter_map(|shard| if_any(self.open_shard(*shard)).transpose()).collect::<Res<_>>()?;
        self.unsynced.clear();
        Ok(shards)
    }
}

/// As [`Far::path`], for other threads. `dir` is the directory `parent`.
pub fn locate<'a>(parent: Gfid, dir: &File, name: &'a [u8]) -> Res<Cow<'a, [u8]>> {
    Ok(match (parent == Gfid::FAR).then(|| Shard::of_name(name)).flatten() {
        Some(shard) if sys::stat_opt(dir, name)?.is_none() => shard.join(name).into(),
        _ => name.into(),
    })
}

/// Where a name of [`Gfid::FAR`] is if `.brickraft/far` lacks it, relative to the brick. `None`: it can be nowhere else.
#[must_use]
pub fn far_overflow_path(name: &[u8]) -> Option<Vec<u8>> {
    Some([PRIVATE_DIR, Shard::of_name(name)?.join(name).strip_prefix(b"..")?].concat())
}

/// The name that has this path.
pub fn name_of(path: &[u8]) -> &[u8] {
    path.strip_prefix(OVERFLOW_PATH).and_then(|rest| rest.rsplit(|byte| *byte == b'/').next()).unwrap_or(path)
}

/// As [`sys::entries`], for any directory of the volume, with paths in place of names. The shards follow `far`.
pub fn entries(gfid: Gfid, dir: &Arc<File>, cookie: u64, bytes: usize) -> impl Iterator<Item = Res<RawEntry>> + use<> {
    let resumed = Shard::decode_cookie(cookie).filter(|_| gfid == Gfid::FAR);
    let own = resumed.is_none().then(|| sys::entries(Arc::clone(dir), cookie, bytes));
    let (first, position) = resumed.unwrap_or((Shard(0), 0));
    let overflow = (gfid == Gfid::FAR).then(|| Arc::clone(dir)).into_iter().flat_map(move |far| {
        let rest = shards(&far).map(|mut all| all.split_off(&first).into_iter());
        or_error(rest.map(|rest| rest.flat_map(move |shard| shard.entries(&far, if shard == first { position } else { 0 }, bytes))))
    });
    own.into_iter().flatten().chain(overflow)
}

/// The shards that exist.
fn shards(far: &File) -> Res<BTreeSet<Shard>> {
    let names = if_any(sys::open_dir(far, OVERFLOW_PATH))?.map_or(Ok(Vec::new()), |dir| sys::list_all(&dir))?;
    let parse = |name: &[u8]| u8::from_str_radix(std::str::from_utf8(name).ok()?, 16).ok().map(Shard);
    Ok(names.iter().filter_map(|name| parse(name).filter(|shard| name_of(&shard.path()) == name)).collect())
}

/// The items, or else the error as the only item.
fn or_error<T>(items: Res<impl Iterator<Item = Res<T>>>) -> impl Iterator<Item = Res<T>> {
    let error = items.as_ref().err().copied();
    items.into_iter().flatten().chain(error.map(Err))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_come_back_exactly_and_hashes_rounded_down() {
        let end = IN_SHARD - 1;
        for (cookie, back) in [(0, 0), (13, 13), (SHORTENED - 1, SHORTENED - 1), (SHORTENED + 513, SHORTENED + 512), (end, end - 511)] {
            assert_eq!(Shard::decode_cookie(cookie), None);
            for shard in [0, 1, 255].map(Shard) {
                assert_eq!(Shard::decode_cookie(shard.encode_cookie(cookie)), Some((shard, back)));
            }
        }
    }
}
