//! From a gfid to the object: the index, the places of directories, and the descriptors kept open.

use super::far::Far;
use super::listing::Listings;
use crate::hints::HintCache;
use crate::store::dir::held::Held;
use crate::store::dir::seal::{findings::Findings, reindex::restore_open_dir, sealer::Sealer};
use crate::store::dir::sums::Companions;
use crate::store::dir::sys::{self, At, Res};
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Gfid, if_any};
use brickraft_vocabulary::lru::Lru;
use rustix::fs::{OFlags, Stat, fcntl_setfl};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const OPEN_DIRS_MAX: usize = 1024;
const OPEN_FILES_MAX: usize = 2048;
/// No real tree is that deep; a chain of places that is, runs in a circle.
const DEPTH_MAX: usize = 100_000;
/// The place of a directory in limbo.
const LIMBO_TEXT: &[u8] = b"limbo";

/// Where a directory stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirPlace {
    /// Under its name.
    At(Gfid, Vec<u8>),
    /// In `.brickraft/limbo`.
    Limbo,
}

/// An object that was found.
pub enum Obj {
    /// By descriptor.
    Dir(Arc<File>),
    /// By its path under `.brickraft`.
    Leaf(Vec<u8>),
}

#[derive(Clone)]
struct OpenFile {
    file: Arc<File>,
    /// Otherwise two links do not prove that one of them is in the index.
    has_one_name: bool,
    /// Whether the descriptor has `O_NOATIME`, and whether the last mount that read the file wants that.
    has_no_atime: bool,
    wants_no_atime: bool,
}

impl OpenFile {
    const fn new(file: Arc<File>, has_one_name: bool) -> Self {
        Self { file, has_one_name, has_no_atime: false, wants_no_atime: false }
    }
}

/// Finds a brick's objects, and caches their descriptors.
pub struct Index {
    path: PathBuf,
    /// False if `.brickraft/orphans` is known to be empty.
    may_have_orphans: bool,
    listings: Listings,
    root: Arc<File>,
    private: Arc<File>,
    pub far: Far,
    dirs: Lru<Gfid, Arc<File>>,
    files: Lru<Gfid, OpenFile>,
    pub companions: Companions,
    pub sealer: Sealer,
    pub findings: Findings,
    pub held: Held,
    /// Directories that were found by name and not through the index. Only queries use them, so changes and heals notice a damaged index.
    hints: HintCache<Arc<File>>,
}

/// `index/ab`.
pub fn part_path(part: u8) -> String {
    format!("index/{part:02x}")
}

/// `index/ab/cd`.
pub fn bucket_path(bucket: Bucket) -> String {
    let [a, b] = bucket.0.to_be_bytes();
    format!("{}/{b:02x}", part_path(a))
}

/// A bucket's directory in the index, if it has one.
pub fn open_bucket(private: &File, bucket: Bucket) -> Res<Option<File>> {
    if_any(sys::open_dir(private, bucket_path(bucket).as_bytes()))
}

/// The gfid in the name of an index entry.
pub fn parse_name(name: &[u8]) -> Option<Gfid> {
    Gfid::parse(std::str::from_utf8(name.strip_suffix(b".dir").unwrap_or(name)).ok()?)
}

/// `index/ab/cd/<gfid>`.
pub fn leaf_path(gfid: Gfid) -> Vec<u8> {
    index_path(gfid, b"")
}

/// `index/ab/cd/<gfid>.dir`.
pub fn place_path(gfid: Gfid) -> Vec<u8> {
    index_path(gfid, b".dir")
}

/// Most operations need several of these, so this avoids `format!`.
fn index_path(gfid: Gfid, suffix: &[u8]) -> Vec<u8> {
    let hex = gfid.0.map(|byte| [byte >> 4, byte & 15].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
    [&b"index/"[..], &hex[0], b"/", &hex[1], b"/", hex.as_flattened(), suffix].concat()
}

/// `orphans/<gfid>`.
pub fn orphan_path(gfid: Gfid) -> Vec<u8> {
    format!("orphans/{gfid}").into_bytes()
}

/// `swept/<name>`; the name is one of a bucket's directory.
pub fn swept_path(name: &[u8]) -> Vec<u8> {
    [b"swept/", name].concat()
}

/// `limbo/<gfid>`.
pub fn limbo_path(gfid: Gfid) -> Vec<u8> {
    format!("limbo/{gfid}").into_bytes()
}

fn encode_places(places: &[DirPlace]) -> Vec<u8> {
    let texts: Vec<Vec<u8>> = places
        .iter()
        .map(|p| match p {
            DirPlace::Limbo => LIMBO_TEXT.to_vec(),
            DirPlace::At(parent, name) => [parent.to_string().as_bytes(), b"/", name].concat(),
        })
        .collect();
    texts.join(&b"//"[..])
}

/// One place, or two while a directory moves; `None` when the text is not ours.
pub fn decode_places(text: &[u8]) -> Option<Vec<DirPlace>> {
    let mut places = Vec::new();
    let mut rest = text;
    loop {
        let (one, more) = match rest.windows(2).position(|w| w == b"//") {
            Some(at) => (&rest[..at], Some(&rest[at + 2..])),
            None => (rest, None),
        };
        if one == LIMBO_TEXT {
            places.push(DirPlace::Limbo);
        } else {
            let (parent, name) = (one.get(..32)?, one.get(33..)?);
            let parent = Gfid::parse(std::str::from_utf8(parent).ok()?)?;
            if one[32] != b'/' || crate::store::check::name(parent, name).is_err() {
                return None;
            }
            places.push(DirPlace::At(parent, name.to_vec()));
        }
        match more {
            Some(more) if places.len() < 2 => rest = more,
            Some(_) => return None,
            None => return Some(places),
        }
    }
}

impl Index {
    pub fn new(path: PathBuf, root: File, private: File, far: Far) -> Self {
        let private = Arc::new(private);
        Self {
            path,
            may_have_orphans: true,
            root: Arc::new(root),
            companions: Companions::new(Arc::clone(&private)),
            sealer: Sealer::default(),
            findings: Findings::new(),
            held: Held::new(Arc::clone(&private)),
            private,
            far,
            dirs: Lru::new(OPEN_DIRS_MAX),
            files: Lru::new(OPEN_FILES_MAX),
            hints: HintCache::default(),
            listings: Listings::default(),
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn root(&self) -> &Arc<File> {
        &self.root
    }

    /// The directory `.brickraft`.
    pub const fn private(&self) -> &Arc<File> {
        &self.private
    }

    pub const fn listings(&self) -> &Listings {
        &self.listings
    }

    /// Drops the descriptors of an object that is gone.
    pub fn forget(&mut self, gfid: Gfid) {
        self.dirs.remove(gfid);
        self.files.remove(gfid);
        self.hints.remove(gfid);
    }

    /// Drops all of them.
    pub fn forget_all(&mut self) {
        self.dirs.clear();
        self.files.clear();
        self.hints = HintCache::default();
    }

    pub fn remember_dir(&mut self, gfid: Gfid, dir: Arc<File>) {
        self.hints.remove(gfid);
        self.dirs.put(gfid, dir);
    }

    pub fn remember_file(&mut self, gfid: Gfid, file: File) {
        self.files.put(gfid, OpenFile::new(Arc::new(file), true));
    }

    /// Keeps the subdirectory `name` open, because a tree walk asks for it next. A damaged one may have any gfid.
    pub fn add_hint(&mut self, parent: &File, name: &[u8], gfid: Gfid) {
        if self.cached_dir(gfid).or_else(|| self.hints.get(gfid)).is_none()
            && !self.findings.is_noted(gfid)
            && let Ok(dir) = sys::open_dir(parent, name)
        {
            self.hints.insert(gfid, Arc::new(dir));
        }
    }

    pub fn hint(&mut self, gfid: Gfid) -> Option<Arc<File>> {
        self.hints.get(gfid)
    }

    /// A directory for a query.
    pub fn hinted_dir(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        self.hint(gfid).map_or_else(|| self.dir(gfid), Ok)
    }

    /// A hinted directory with its attributes, unless another process has removed it.
    pub fn find_hinted(&mut self, gfid: Gfid) -> Option<(Obj, Stat)> {
        let dir = self.hints.get(gfid)?;
        let stat = sys::stat_fd(&dir).ok().filter(|stat| stat.st_nlink > 0);
        if stat.is_none() {
            self.hints.remove(gfid);
        }
        Some((Obj::Dir(dir), stat?))
    }

    /// A file's descriptor, if it is open.
    pub fn open_file(&mut self, gfid: Gfid) -> Option<Arc<File>> {
        self.files.get(gfid).map(|open| open.file)
    }

    /// An open file that still has both its name and its link in the index. Its descriptor saves the lookup of its path.
    pub fn linked_file(&mut self, gfid: Gfid) -> Option<(Arc<File>, Stat)> {
        let file = self.files.get(gfid).filter(|open| open.has_one_name)?.file;
        sys::stat_fd(&file).ok().filter(|stat| stat.st_nlink == 2).map(|stat| (file, stat))
    }

    /// Makes the index directory of a bucket; they appear when they are first needed. False: it existed.
    pub fn make_bucket(&self, gfid: Gfid) -> Res<bool> {
        let path = bucket_path(gfid.bucket());
        let make = |path: &str| sys::except(Errno::EEXIST, sys::mkdir(&self.private, path.as_bytes())).map(|made| made.is_some());
        match make(&path) {
            Err(Errno::ENOENT) => make(&path[..8]).and_then(|_| make(&path)),
            other => other,
        }
    }

    /// Adds an object to the index with `make`, which runs again if the bucket's directory had to be created.
    pub fn in_bucket<T>(&self, gfid: Gfid, make: impl Fn(&File) -> Res<T>) -> Res<T> {
        let made = match make(&self.private) {
            Err(Errno::ENOENT) => {
                self.make_bucket(gfid)?;
                make(&self.private)
            }
            other => other,
        };
        self.listings.note_added(gfid);
        made
    }

    /// Writes where the directory stands (or, while it moves, both places). Atomic.
    pub fn set_place(&self, gfid: Gfid, places: &[DirPlace]) -> Res<()> {
        let text = encode_places(places);
        let path = place_path(gfid);
        match self.in_bucket(gfid, |private| sys::symlink(&text, private, &path)) {
            Err(Errno::EEXIST) => {}
            other => return other,
        }
        let tmp = format!("tmp/{gfid}.dir").into_bytes();
        match sys::symlink(&text, &self.private, &tmp) {
            Err(Errno::EEXIST) => {
                sys::unlink(&self.private, &tmp)?;
                sys::symlink(&text, &self.private, &tmp)?;
            }
            other => other?,
        }
        self.in_bucket(gfid, |private| sys::rename(private, &tmp, private, &path, 0))
    }

    pub fn remove_place(&self, gfid: Gfid) -> Res<()> {
        if_any(sys::unlink(&self.private, &place_path(gfid))).map(drop)
    }

    /// Where the index says the directory stands. `ENOENT` when it says nothing.
    pub fn places(&self, gfid: Gfid) -> Res<Vec<DirPlace>> {
        // `EINVAL`: the entry is not a symbolic link.
        let text = sys::except(Errno::EINVAL, sys::readlink(&self.private, &place_path(gfid)))?.ok_or(Errno::EIO)?;
        decode_places(&text).ok_or(Errno::EIO)
    }

    /// Opens the directory `gfid` at a place; `ENOENT` when another object (or none) is there.
    fn open_place(&self, gfid: Gfid, parent: Option<(Gfid, &File)>, name: &[u8]) -> Res<Arc<File>> {
        let dir = match parent {
            Some((parent, dir)) => sys::open_dir(dir, &self.far.path(parent, name)?),
            None => sys::open_dir(&self.private, &limbo_path(gfid)),
        };
        let dir = sys::except(Errno::ENOTDIR, dir)?.ok_or(Errno::ENOENT)?;
        if At::Fd(&dir).gfid()? != Some(gfid) {
            return Err(Errno::ENOENT);
        }
        Ok(Arc::new(dir))
    }

    /// A directory's descriptor. `ENOENT` when the index has no such directory, or when it is not where the
    /// index says. A sealed one that was found by name is entered again.
    pub fn dir(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        match (self.hints.get(gfid), self.indexed_dir(gfid)) {
            (Some(open), Err(Errno::ENOENT)) => restore_open_dir(self, &open).and_then(|()| self.indexed_dir(gfid)),
            (_, found) => found,
        }
    }

    fn indexed_dir(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        let mut chain: Vec<(Gfid, Vec<u8>)> = Vec::new();
        let mut at = gfid;
        let mut dir = loop {
            if let Some(dir) = self.cached_dir(at) {
                break dir;
            }
            // From now on the index decides, also if it lacks the directory.
            self.hints.remove(at);
            let places = self.places(at)?;
            match places.as_slice() {
                [DirPlace::At(parent, name)] => {
                    chain.push((at, name.clone()));
                    at = *parent;
                }
                [DirPlace::Limbo] => {
                    let dir = self.open_place(at, None, b"")?;
                    self.dirs.put(at, Arc::clone(&dir));
                    break dir;
                }
                _ => break self.settle(at, places)?.1,
            }
            if chain.len() > DEPTH_MAX {
                return Err(Errno::EIO);
            }
        };
        for (child, name) in chain.into_iter().rev() {
            dir = self.open_place(child, Some((at, &dir)), &name)?;
            at = child;
            self.dirs.put(child, Arc::clone(&dir));
        }
        Ok(dir)
    }

    /// As [`Self::dir`], but `ENOTDIR` for any other kind of object.
    pub fn parent_dir(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        self.dir(gfid).map_err(|e| if e == Errno::ENOENT && self.leaf(gfid).is_ok() { Errno::ENOTDIR } else { e })
    }

    /// One that is always open, or an open directory that still has a name.
    pub fn cached_dir(&mut self, gfid: Gfid) -> Option<Arc<File>> {
        match gfid {
            Gfid::ROOT => Some(Arc::clone(&self.root)),
            Gfid::FAR => Some(Arc::clone(self.far.dir())),
            _ => self.dirs.get(gfid),
        }
    }

    /// A move of a directory was cut off: finds out which of both places it is at, and says so in the index.
    /// (Only one directory moves at a time, so this does not go deep.)
    fn settle(&mut self, gfid: Gfid, places: Vec<DirPlace>) -> Res<(DirPlace, Arc<File>)> {
        for place in places {
            let found = match &place {
                DirPlace::Limbo => self.open_place(gfid, None, b""),
                DirPlace::At(parent, name) => self.dir(*parent).and_then(|p| self.open_place(gfid, Some((*parent, &p)), name)),
            };
            if let Some(dir) = if_any(found)? {
                self.set_place(gfid, std::slice::from_ref(&place))?;
                self.dirs.put(gfid, Arc::clone(&dir));
                return Ok((place, dir));
            }
        }
        Err(Errno::ENOENT)
    }

    /// The directory's one place (not for those at the top).
    pub fn place(&mut self, gfid: Gfid) -> Res<DirPlace> {
        self.hints.remove(gfid);
        let mut places = self.places(gfid)?;
        if places.len() == 1 {
            return Ok(places.remove(0));
        }
        self.settle(gfid, places).map(|(place, _)| place)
    }

    /// The path of a name as far as this brick knows it, for the operator.
    pub fn path_of(&mut self, mut parent: Gfid, name: &[u8]) -> Vec<u8> {
        const PATH_BYTES_MAX: usize = 2048;
        let mut path = [b"/", name].concat();
        while parent != Gfid::ROOT {
            match self.places(parent).ok().and_then(|mut places| places.pop()) {
                Some(DirPlace::At(above, name)) if above != Gfid::FAR && path.len() < PATH_BYTES_MAX => {
                    (parent, path) = (above, [b"/", &name[..], &path].concat())
                }
                _ => return [self.held.last_path(parent).unwrap_or_else(|| format!("<gfid:{parent}>").into()), path].concat(),
            }
        }
        path
    }

    /// A directory's descriptor and attributes; notices that somebody removed it behind our back.
    pub fn live_dir(&mut self, gfid: Gfid) -> Res<(Arc<File>, Stat)> {
        let dir = self.dir(gfid)?;
        let stat = sys::stat_fd(&dir)?;
        if stat.st_nlink == 0 {
            self.dirs.remove(gfid);
            let dir = self.dir(gfid)?;
            let stat = sys::stat_fd(&dir)?;
            return Ok((dir, stat));
        }
        Ok((dir, stat))
    }

    /// A non-directory, which may be an orphan. `ENOENT` for directories too.
    pub fn leaf(&self, gfid: Gfid) -> Res<(Vec<u8>, Stat)> {
        let path = leaf_path(gfid);
        match sys::stat_at(&self.private, &path) {
            Err(Errno::ENOENT) if self.may_have_orphans => {
                let path = orphan_path(gfid);
                sys::stat_at(&self.private, &path).map(|s| (path, s))
            }
            other => other.map(|s| (path, s)),
        }
    }

    /// A non-directory that is not an orphan.
    pub fn indexed_leaf(&self, gfid: Gfid) -> Res<Option<Stat>> {
        sys::stat_opt(&self.private, &leaf_path(gfid))
    }

    /// Any object.
    pub fn find(&mut self, gfid: Gfid) -> Res<(Obj, Stat)> {
        if self.cached_dir(gfid).is_none() {
            let leaf = self.leaf(gfid);
            // A descriptor of what the index has lost would hide that from the comparison with another brick.
            let is_indexed =
                |file: &File| leaf.as_ref().is_ok_and(|(_, stat)| sys::stat_fd(file).is_ok_and(|open| sys::is_same_inode(&open, stat)));
            if self.open_file(gfid).is_some_and(|file| !is_indexed(&file)) {
                self.files.remove(gfid);
            }
            match leaf {
                Err(Errno::ENOENT) => {}
                other => return other.map(|(path, stat)| (Obj::Leaf(path), stat)),
            }
        }
        self.live_dir(gfid).map(|(dir, stat)| (Obj::Dir(dir), stat))
    }

    /// A regular file, open for reading and writing.
    pub fn file(&mut self, gfid: Gfid) -> Res<Arc<File>> {
        if let Some(file) = self.open_file(gfid) {
            return Ok(file);
        }
        match self.find(gfid)? {
            (Obj::Dir(_), _) => Err(Errno::EISDIR),
            // Opening a device or a FIFO would act on it.
            (Obj::Leaf(_), stat) if sys::kind(&stat) != FileKind::File => Err(Errno::EINVAL),
            (Obj::Leaf(path), stat) => {
                let file = Arc::new(sys::open_file(&self.private, &path)?);
                self.files.put(gfid, OpenFile::new(Arc::clone(&file), stat.st_nlink <= 2));
                Ok(file)
            }
        }
    }

    /// The same for a read that is to leave the access time alone, or not. `None`: as [`Self::set_no_atime`] has said.
    pub fn file_to_read(&mut self, gfid: Gfid, no_atime: Option<bool>) -> Res<Arc<File>> {
        let file = self.file(gfid)?;
        if let Some(open) = self.files.get_mut(gfid) {
            let no_atime = no_atime.unwrap_or(open.wants_no_atime);
            if std::mem::replace(&mut open.has_no_atime, no_atime) != no_atime {
                // Only the file's owner and root may set it.
                let _ = fcntl_setfl(&*file, if no_atime { OFlags::NOATIME } else { OFlags::empty() });
            }
        }
        Ok(file)
    }

    pub fn set_no_atime(&mut self, gfid: Gfid, no_atime: bool) {
        if let (Ok(_), Some(open)) = (self.file(gfid), self.files.get_mut(gfid)) {
            open.wants_no_atime = no_atime;
        }
    }

    pub fn attr(&mut self, gfid: Gfid) -> Res<Attr> {
        let stat = self.linked_file(gfid).map_or_else(|| self.find(gfid).map(|(_, stat)| stat), |(_, stat)| Ok(stat))?;
        Ok(sys::attr(gfid, &stat))
    }

    pub const fn may_have_orphans(&self) -> bool {
        self.may_have_orphans
    }

    pub fn orphans(&mut self) -> Res<Vec<Gfid>> {
        self.gfids_in(b"orphans").inspect(|gfids| self.may_have_orphans = !gfids.is_empty())
    }

    pub fn make_orphan(&mut self, gfid: Gfid) -> Res<()> {
        self.may_have_orphans = true;
        sys::rename(&self.private, &leaf_path(gfid), &self.private, &orphan_path(gfid), 0)
    }

    /// Moves an orphan back into the index.
    pub fn restore_orphan(&self, gfid: Gfid) -> Res<()> {
        self.in_bucket(gfid, |private| sys::rename(private, &orphan_path(gfid), private, &leaf_path(gfid), 0))
    }

    /// The objects in a subdirectory of `.brickraft`, ascending.
    pub fn gfids_in(&self, subdir: &[u8]) -> Res<Vec<Gfid>> {
        let names = sys::list_all(&sys::open_dir(&self.private, subdir)?)?;
        let mut gfids: Vec<_> = names.iter().filter_map(|name| Gfid::parse(std::str::from_utf8(name).ok()?)).collect();
        gfids.sort_unstable();
        Ok(gfids)
    }
}

impl Obj {
    /// For system calls.
    pub fn at<'a>(&'a self, private: &'a File) -> At<'a> {
        match self {
            Self::Dir(f) => At::Fd(f),
            Self::Leaf(path) => At::Path(private, path),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_come_back_as_written() {
        let at = DirPlace::At(Gfid([7; 16]), b"a name".to_vec());
        for places in [vec![at.clone()], vec![DirPlace::Limbo], vec![DirPlace::Limbo, at.clone()], vec![at.clone(), at.clone()]] {
            assert_eq!(decode_places(&encode_places(&places)), Some(places));
        }
        for bad in [
            &b""[..],
            b"limbo/x",
            b"00/x",
            b"../..",
            b"07070707070707070707070707070707",
            b"07070707070707070707070707070707/..",
            b"limbo//limbo//limbo",
        ] {
            assert_eq!(decode_places(bad), None, "{bad:?}");
        }
    }
}
