//! Which ranges of a file have disk space, and an fallocate that takes none when it fails.
//!
//! `SEEK_DATA` reports space that fallocate has reserved as a hole, and nothing beyond the end of the file. So this uses FIEMAP.

mod ioctl;

pub use brickraft_copy::ranges::{BLOCK_BYTES, Ranges, normalize, round_down, round_up, subtract};

use brickraft_vocabulary::fop::{FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FALLOC_ZERO_RANGE};
use rustix::fs::{self, FallocateFlags, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;

/// Most ranges of data in one page.
const DATA_RANGES_MAX: usize = 1024;
const XFS_MAGIC: u32 = 0x5846_5342;

/// One page of the ranges within `start..end` that have space: data, or a reservation, also beyond the end of the file. The second
/// value is where the next page starts; `None`: this is the last. Whatever is not listed reads as zeros.
///
/// # Errors
/// The disk's.
pub fn allocated_page(file: &File, start: u64, end: u64) -> io::Result<(Ranges, Option<u64>)> {
    if start >= end || i64::try_from(start).is_err() {
        return Ok((Vec::new(), None));
    }
    let (mut ranges, mut until) = mapped(file, start, end.min(i64::MAX.cast_unsigned()))?;
    // Not every file system maps data that is only in the page cache, and a range that is left out may be punched.
    let mut data = Vec::new();
    'gaps: for (mut at, gap_end) in subtract(&[(start, until.unwrap_or(end))], &ranges) {
        while at < gap_end {
            let from = match fs::seek(file, SeekFrom::Data(at)) {
                Err(Errno::NXIO) => break 'gaps,
                found => found?,
            };
            if from >= gap_end {
                break;
            }
            at = round_up(fs::seek(file, SeekFrom::Hole(from))?.max(from + 1)).min(gap_end);
            data.push((round_down(from), at));
            if data.len() == DATA_RANGES_MAX {
                until = Some(at);
                break 'gaps;
            }
        }
    }
    ranges.extend(data);
    Ok((normalize(ranges, start, until.unwrap_or(end)), until.filter(|until| *until < end)))
}

/// What the file system maps of `start..end`, and up to where it was asked if that is not the end.
fn mapped(file: &File, start: u64, end: u64) -> io::Result<(Ranges, Option<u64>)> {
    let meta = file.metadata()?;
    let eof = round_up(meta.len());
    let (extents, more) = match ioctl::fiemap(file, start, end) {
        // Beyond the largest file.
        Err(Errno::FBIG | Errno::INVAL) => return Ok((Vec::new(), None)),
        // Without a map (tmpfs, ZFS) only a file that has blocks for all of its size is known to be reserved.
        Err(Errno::OPNOTSUPP | Errno::NOTTY) => {
            let whole = (meta.blocks().saturating_mul(512) >= meta.len()).then_some((0, eof));
            return Ok((normalize(whole.into_iter().collect(), start, end), None));
        }
        other => other?,
    };
    let end_of = |e: &ioctl::Extent| round_up(e.logical.saturating_add(e.length));
    let until = extents.last().filter(|_| more).map(end_of);
    // XFS allocates ahead of a file that grows, and takes that back later. It is no reservation.
    #[allow(clippy::unnecessary_cast, reason = "the field's type differs between architectures")]
    let speculative =
        extents.last().is_some_and(|e| end_of(e) > eof) && fs::fstatfs(file)?.f_type as u32 == XFS_MAGIC && !ioctl::is_preallocated(file)?;
    let range = |e: &ioctl::Extent| (round_down(e.logical), if speculative || e.is_delayed() { end_of(e).min(eof) } else { end_of(e) });
    Ok((normalize(extents.iter().map(range).collect(), start, end), until))
}

/// All pages of [`allocated_page`].
///
/// # Errors
/// The disk's.
pub fn allocated(file: &File, start: u64, end: u64) -> io::Result<Ranges> {
    let (mut all, mut next) = (Vec::new(), Some(start));
    while let Some(at) = next {
        let (page, after) = allocated_page(file, at, end)?;
        all.extend(page);
        next = after.filter(|after| *after > at);
    }
    Ok(normalize(all, start, end))
}

/// fallocate(2), but a failure leaves size, space and mtime as they were. File systems keep what they had allocated when they ran
/// out of space, which is all that was free.
///
/// # Errors
/// As fallocate(2).
pub fn fallocate(file: &File, mode: u32, offset: u64, len: u64) -> io::Result<()> {
    let call = |mode| fs::fallocate(file, FallocateFlags::from_bits_retain(mode), offset, len);
    let allocates = matches!(mode & !FALLOC_KEEP_SIZE, 0 | FALLOC_ZERO_RANGE);
    let Some(end) = offset.checked_add(len).filter(|end| allocates && len > 0 && i64::try_from(*end).is_ok()) else {
        return Ok(call(mode)?);
    };
    let vfs = fs::fstatvfs(file)?;
    // Free space is not checked: file systems report it late after a file was removed.
    if vfs.f_blocks != 0 && len > vfs.f_blocks.saturating_mul(vfs.f_frsize) {
        return Err(Errno::NOSPC.into());
    }
    let before = file.metadata()?;
    let eof = round_up(before.len());
    let span = (round_down(offset).min(eof), if end > before.len() { u64::MAX } else { round_up(end) });
    let had = allocated(file, span.0, span.1)?;
    // The space first: zeroing cannot be undone.
    let reserved = if mode & FALLOC_ZERO_RANGE == 0 { Ok(()) } else { call(FALLOC_KEEP_SIZE) };
    let Err(error) = reserved.and_then(|()| call(mode)) else { return Ok(()) };
    if let Err(e) = roll_back(file, &before, span, &had) {
        tracing::warn!(error = %e, "cannot release the space that a failed fallocate took");
    }
    Err(error.into())
}

/// Gives the file the size and mtime of `before`, and within `span` the space that it `had`.
fn roll_back(file: &File, before: &std::fs::Metadata, span: (u64, u64), had: &[(u64, u64)]) -> io::Result<()> {
    let change = |mode, (start, end): (u64, u64)| fs::fallocate(file, FallocateFlags::from_bits_retain(mode), start, end - start);
    let release = || -> io::Result<()> {
        if span.1 == u64::MAX {
            // Only truncation releases space beyond the end of a file, and it releases all of it.
            file.set_len(before.len())?;
        }
        let has = allocated(file, span.0, span.1)?;
        subtract(&has, had).into_iter().try_for_each(|range| change(FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE, range))?;
        Ok(subtract(had, &has).into_iter().try_for_each(|range| change(FALLOC_KEEP_SIZE, range))?)
    };
    let released = release();
    file.set_modified(before.modified()?).and(released)
}
