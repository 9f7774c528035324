//! The dirty bitmap (`.brickraft/dirty`): the buckets that were changed since the last checkpoint. FORMAT.md, "brick", is its
//! specification.
//!
//! A bucket counts as dirty before it changes, wherever the power fails. Making that durable costs a sync of the disk, and users
//! make and remove many directories, each in a bucket of its own. So it is only *noted* before a change of names and attributes: in an
//! extended attribute of the bitmap, which the file system writes to its journal before the change that follows. Data does not go
//! through the journal: before that is written over, and before an fsync, the bitmap itself is written and synced.

use crate::store::dir::own::META_VERSION;
use crate::store::dir::sys::{At, read_up_to};
use crate::store::{BUCKET_COUNT, BucketSet, StoreError};
use brickraft_vocabulary::fop::{Bucket, Gfid};
use rustix::fs::{self, Mode, OFlags};
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub const DIRTY_FILE: &str = "dirty";
const DIRTY_MAGIC: [u8; 8] = *b"BRKDIRTY";
/// The buckets that are noted, two bytes each.
const XATTR_NOTED: &str = "trusted.brickraft.noted";
/// With more of them the attribute may not fit into a block of the file system.
const NOTED_MAX: usize = 400;
/// See [`Bitmap::young`].
const YOUNG_MAX: usize = 65_536;
/// The unit that a disk writes wholly or not at all.
const SECTOR_BYTES: usize = 512;
/// The bits of one sector: its last 4 bytes are their CRC-32.
const SECTOR_BITS: usize = (SECTOR_BYTES - 4) * 8;
/// Sectors of bits, after one sector of header.
const SECTORS: usize = BUCKET_COUNT.div_ceil(SECTOR_BITS);

/// See the module's text. One sector holds [`SECTOR_BITS`] bits and their CRC, so that a sector that tore or rotted counts as
/// "all dirty": the safe side.
pub struct Bitmap {
    file: File,
    /// For syncs on the ring. Opened separately, because the kernel reports a failed write once to each open file.
    ring_file: Arc<File>,
    path: PathBuf,
    set: BucketSet,
    /// Those of `set` that are only noted.
    noted: BTreeSet<Bucket>,
    /// Files that were made since their bucket was noted: whenever their data is there, so is the note.
    young: BTreeSet<Gfid>,
    /// Bits that are written, and whose sync is under way on the ring.
    marking: BTreeSet<Bucket>,
    /// Of the saved changes that complete this bitmap; 0: there are none.
    generation: u64,
}

/// The generation stands twice, so that a flipped bit cannot turn it into 0.
fn header(generation: u64) -> [u8; SECTOR_BYTES] {
    let mut out = [0; SECTOR_BYTES];
    out[..8].copy_from_slice(&DIRTY_MAGIC);
    out[8..12].copy_from_slice(&META_VERSION.to_le_bytes());
    out[12..28].copy_from_slice([generation.to_le_bytes(); 2].as_flattened());
    out
}

/// The sector that holds bucket `b`'s bit.
const fn sector_of(b: Bucket) -> usize {
    b.0 as usize / SECTOR_BITS
}

fn encode_sector(set: &BucketSet, sector: usize) -> [u8; SECTOR_BYTES] {
    let mut out = [0; SECTOR_BYTES];
    let first = sector * SECTOR_BITS;
    for bit in 0..SECTOR_BITS.min(BUCKET_COUNT - first) {
        if u16::try_from(first + bit).is_ok_and(|b| set.contains(Bucket(b))) {
            out[bit / 8] |= 1 << (bit % 8);
        }
    }
    let crc = crc32fast::hash(&out[..SECTOR_BYTES - 4]);
    out[SECTOR_BYTES - 4..].copy_from_slice(&crc.to_le_bytes());
    out
}

/// Adds the bits of one sector to `set`; false when its CRC does not fit (then all its bits are set).
fn decode_sector(set: &mut BucketSet, sector: usize, bytes: &[u8]) -> bool {
    let whole = bytes.len() == SECTOR_BYTES && crc32fast::hash(&bytes[..SECTOR_BYTES - 4]).to_le_bytes() == bytes[SECTOR_BYTES - 4..];
    let first = sector * SECTOR_BITS;
    for bit in 0..SECTOR_BITS.min(BUCKET_COUNT - first) {
        if !whole || bytes[bit / 8] >> (bit % 8) & 1 == 1 {
            set.extend(u16::try_from(first + bit).ok().map(Bucket));
        }
    }
    whole
}

fn encode_bitmap(set: &BucketSet, generation: u64) -> Vec<u8> {
    let mut out = header(generation).to_vec();
    (0..SECTORS).for_each(|s| out.extend_from_slice(&encode_sector(set, s)));
    out
}

impl Bitmap {
    /// Opens the bitmap. A missing or damaged one is replaced by one with every doubtful bit set.
    pub fn open(private: &File, path: &Path) -> Result<Self, StoreError> {
        let path = path.join(DIRTY_FILE);
        let shown = path.clone();
        let fail = |doing| {
            let path = shown.clone();
            move |source: io::Error| StoreError::Io { path, doing, source }
        };
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let open = || {
            let file = fs::openat(private, DIRTY_FILE, flags, Mode::from_raw_mode(0o600)).map(File::from);
            file.map_err(io::Error::from).map_err(fail("open the bitmap"))
        };
        let (file, ring_file) = (open()?, Arc::new(open()?));
        let bytes = read_up_to(&file, 0, SECTOR_BYTES * (1 + SECTORS)).map_err(fail("read the bitmap"))?;
        let mut set = BucketSet::new();
        let generation = bytes.get(12..).and_then(<[u8]>::first_chunk).map_or(0, |word| u64::from_le_bytes(*word));
        let mut whole = bytes.get(..SECTOR_BYTES) == Some(&header(generation)[..]);
        let generation = if whole { generation } else { 0 };
        if whole {
            for sector in 0..SECTORS {
                let at = SECTOR_BYTES * (1 + sector);
                whole &= decode_sector(&mut set, sector, bytes.get(at..at + SECTOR_BYTES).unwrap_or(&[]));
            }
        } else {
            set = BucketSet::full();
        }
        let noted = read_noted(&file);
        set.extend(noted.iter().copied());
        let mut map = Self { file, ring_file, path, set, noted, young: BTreeSet::new(), marking: BTreeSet::new(), generation };
        if !whole {
            tracing::warn!(path = %map.path.display(), dirty = map.set.len(), "the dirty bitmap is missing or damaged; the next heal checks all affected buckets");
            let set = map.set.clone();
            map.replace(&set).map_err(fail("rewrite the bitmap"))?;
            private.sync_all().map_err(fail("sync the directory of the bitmap"))?;
        }
        Ok(map)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub const fn set(&self) -> &BucketSet {
        &self.set
    }

    pub const fn generation(&self) -> u64 {
        self.generation
    }

    /// Durable on return.
    pub fn set_generation(&mut self, generation: u64) -> io::Result<()> {
        if generation != self.generation {
            self.file.write_all_at(&header(generation), 0)?;
            self.file.sync_data()?;
            self.generation = generation;
        }
        Ok(())
    }

    /// Sets the bits before a change of names and attributes; costs no sync but now and then.
    pub fn note(&mut self, buckets: &[Bucket]) -> io::Result<()> {
        let new: BTreeSet<Bucket> = buckets.iter().copied().filter(|b| !self.set.contains(*b)).collect();
        if new.is_empty() {
            return Ok(());
        }
        if self.noted.len() + new.len() > NOTED_MAX {
            return self.mark(buckets);
        }
        let bytes: Vec<u8> = self.noted.iter().chain(&new).flat_map(|b| b.0.to_le_bytes()).collect();
        if At::Fd(&self.file).set_xattr(XATTR_NOTED.as_bytes(), &bytes, 0).is_err() {
            // The disk is full, or the attribute is too large for it.
            return self.mark(buckets);
        }
        self.noted.extend(&new);
        self.set.extend(new);
        Ok(())
    }

    /// A file was made in a bucket that is dirty.
    pub fn made(&mut self, file: Gfid) {
        if self.noted.contains(&file.bucket()) && self.young.len() < YOUNG_MAX {
            self.young.insert(file);
        }
    }

    fn is_durable(&self, bucket: Bucket) -> bool {
        self.set.contains(bucket) && !self.noted.contains(&bucket)
    }

    /// Whether a file's data may be written without a sync of the bitmap.
    pub fn covers_data(&self, file: Gfid) -> bool {
        self.young.contains(&file) || self.is_durable(file.bucket())
    }

    /// Whether some bits are only noted.
    pub fn has_notes(&self) -> bool {
        !self.noted.is_empty()
    }

    /// Sets the bit before a file's data is written.
    pub fn mark_for_data(&mut self, file: Gfid) -> io::Result<()> {
        if self.covers_data(file) { Ok(()) } else { self.mark(&[file.bucket()]) }
    }

    /// Sets the bits; durable on return. One sync for all of them, none when they are set already.
    pub fn mark(&mut self, buckets: &[Bucket]) -> io::Result<()> {
        if buckets.iter().all(|b| self.is_durable(*b)) {
            return Ok(());
        }
        self.begin_mark(buckets)?;
        self.file.sync_data()?;
        self.end_mark();
        Ok(())
    }

    /// Writes these bits and those that are only noted. The caller syncs the file that is returned, then calls [`Self::end_mark`];
    /// it has one such sync under way at most.
    pub fn begin_mark(&mut self, buckets: &[Bucket]) -> io::Result<Arc<File>> {
        self.marking.extend(buckets.iter().chain(&self.noted));
        let mut set = self.set.clone();
        set.extend(self.marking.iter().copied());
        for sector in self.marking.iter().map(|b| sector_of(*b)).collect::<BTreeSet<_>>() {
            self.file.write_all_at(&encode_sector(&set, sector), (SECTOR_BYTES * (1 + sector)) as u64)?;
        }
        Ok(Arc::clone(&self.ring_file))
    }

    /// What [`Self::begin_mark`] wrote is durable.
    pub fn end_mark(&mut self) {
        let marked = std::mem::take(&mut self.marking);
        self.set.extend(marked.iter().copied());
        if self.noted.is_subset(&marked) {
            self.drop_notes();
        } else {
            self.noted.retain(|b| !marked.contains(b));
        }
    }

    /// Makes `set` the content; durable on return.
    pub fn replace(&mut self, set: &BucketSet) -> io::Result<()> {
        self.marking.clear();
        self.file.write_all_at(&encode_bitmap(set, self.generation), 0)?;
        self.file.sync_data()?;
        self.set = set.clone();
        self.drop_notes();
        Ok(())
    }

    /// All bits are durable.
    fn drop_notes(&mut self) {
        self.young.clear();
        if !std::mem::take(&mut self.noted).is_empty()
            && let Err(e) = At::Fd(&self.file).remove_xattr(XATTR_NOTED.as_bytes())
        {
            // What it names counts as dirty for longer than it needs to.
            tracing::warn!(path = %self.path.display(), error = %e, "cannot remove the dirty bitmap's extended attribute");
        }
    }
}

/// The buckets that are noted beside the bitmap.
fn read_noted(file: &File) -> BTreeSet<Bucket> {
    let bytes = At::Fd(file).get_xattr(XATTR_NOTED.as_bytes()).unwrap_or_default();
    bytes.as_chunks::<2>().0.iter().map(|b| Bucket(u16::from_le_bytes(*b))).collect()
}

/// Writes the bitmap of a new brick: nothing is dirty. (It was never in sync, so its first heal is a full one.)
pub fn create_bitmap(private: &File) -> io::Result<()> {
    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(fs::openat(private, DIRTY_FILE, flags, Mode::from_raw_mode(0o600))?);
    file.write_all_at(&encode_bitmap(&BucketSet::new(), 0), 0)?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_sector_of_the_bitmap_is_all_dirty() {
        let set: BucketSet = [Bucket(3), Bucket(4_063), Bucket(4_064), Bucket(65_535)].into_iter().collect();
        let dir = tempfile::tempdir().unwrap();
        let private = File::open(dir.path()).unwrap();
        create_bitmap(&private).unwrap();
        let mut map = Bitmap::open(&private, dir.path()).unwrap();
        assert!(map.set().is_empty());
        map.mark(&set.iter().collect::<Vec<_>>()).unwrap();
        drop(map);
        assert_eq!(Bitmap::open(&private, dir.path()).unwrap().set(), &set);
        let file = File::options().write(true).open(dir.path().join(DIRTY_FILE)).unwrap();
        file.write_all_at(&[9], SECTOR_BYTES as u64 * 2).unwrap();
        let map = Bitmap::open(&private, dir.path()).unwrap();
        assert_eq!(map.set().len(), SECTOR_BITS + 3);
        drop(map);
        file.set_len(100).unwrap();
        assert_eq!(Bitmap::open(&private, dir.path()).unwrap().set(), &BucketSet::full());
    }

    #[test]
    #[ignore = "needs root"]
    fn what_is_noted_is_dirty_and_becomes_durable_before_data_is_written() {
        let dir = tempfile::tempdir().unwrap();
        let private = File::open(dir.path()).unwrap();
        create_bitmap(&private).unwrap();
        let mut map = Bitmap::open(&private, dir.path()).unwrap();
        let durable = |n: u16| {
            let bytes = std::fs::read(dir.path().join(DIRTY_FILE)).unwrap();
            let mut set = BucketSet::new();
            let sector = sector_of(Bucket(n));
            assert!(decode_sector(&mut set, sector, &bytes[SECTOR_BYTES * (1 + sector)..][..SECTOR_BYTES]));
            set.contains(Bucket(n))
        };
        map.note(&[Bucket(1), Bucket(9_000)]).unwrap();
        assert_eq!((map.set().len(), durable(1)), (2, false));
        let reopened = Bitmap::open(&private, dir.path()).unwrap();
        assert_eq!((reopened.set(), reopened.noted.len()), (map.set(), 2));

        let (young, old) = (Gfid::in_bucket(Bucket(1), [1; 14]), Gfid::in_bucket(Bucket(1), [2; 14]));
        map.made(young);
        map.mark_for_data(young).unwrap();
        assert!(!durable(1), "whoever finds the file finds the note");
        map.mark_for_data(old).unwrap();
        assert!(durable(1) && durable(9_000), "what was there before may be written over at any time");
        assert!(read_noted(&map.file).is_empty());

        map.note(&[Bucket(2)]).unwrap();
        map.begin_mark(&[Bucket(6)]).unwrap();
        assert!(map.has_notes() && !map.set().contains(Bucket(6)), "nothing counts before the sync has ended");
        map.note(&[Bucket(7)]).unwrap();
        map.end_mark();
        assert!(durable(2) && durable(6) && map.set().contains(Bucket(6)));
        assert!(map.noted == [Bucket(7)].into() && read_noted(&map.file).contains(&Bucket(7)), "a later note stays");
        map.begin_mark(&[Bucket(8)]).unwrap();
        map.mark(&[Bucket(9)]).unwrap();
        map.end_mark();
        assert!(durable(8) && durable(9), "a write of the same sector keeps the bit");
        map.begin_mark(&[Bucket(4)]).unwrap();
        map.replace(&BucketSet::new()).unwrap();
        map.end_mark();
        assert!(map.set().is_empty(), "a checkpoint has overwritten the bit");
        map.note(&[Bucket(3)]).unwrap();
        map.replace(&[Bucket(5)].into_iter().collect()).unwrap();
        assert_eq!(Bitmap::open(&private, dir.path()).unwrap().set(), &[Bucket(5)].into_iter().collect());
        for n in 10_000..12_000 {
            map.note(&[Bucket(n)]).unwrap();
        }
        assert!(durable(10_000) && !durable(11_999) && map.noted.len() <= NOTED_MAX);
        assert_eq!(Bitmap::open(&private, dir.path()).unwrap().set(), map.set());
    }

    #[test]
    fn format_md_says_what_the_code_does() {
        let page = include_str!("../../../../../../FORMAT.md");
        let bitmap = SECTOR_BYTES * (1 + SECTORS);
        for fact in [
            format!("### Bitmap: `dirty`, {},{} bytes", bitmap / 1000, bitmap % 1000),
            format!("magic `{}`", String::from_utf8_lossy(&DIRTY_MAGIC)),
            format!("Then {SECTORS} sectors of {} bytes of bits", SECTOR_BYTES - 4),
            format!("from n * {SECTOR_BITS} on"),
            format!("`{XATTR_NOTED}`"),
            format!("at most {NOTED_MAX}"),
        ] {
            assert!(page.contains(&fact), "FORMAT.md lacks {fact:?}");
        }
    }
}
