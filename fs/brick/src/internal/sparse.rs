//! Local files as the source and the target of the [`copier`]. Exports and migrations use it.

use brickraft_vocabulary::fop::SEEK_HOLE;
use brickraft_vocabulary::internal::copier;
use rustix::fs::{self, SeekFrom};
use rustix::io::Errno;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// Bytes between two reports of progress.
const STEP_BYTES: u64 = 16 << 20;
/// Bytes of one read, where the kernel does not copy by itself.
const READ_BYTES: u64 = 1 << 20;

/// A file that may have holes.
pub trait Source {
    /// The first data at or after `offset`, up to the next hole.
    ///
    /// # Errors
    /// The file's.
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>>;

    /// Writes the start of `range` to `to` at `offset`. Returns its length, which is 0 only at the end of the source.
    ///
    /// # Errors
    /// Either file's.
    fn copy_some(&self, range: Range<u64>, to: &File, offset: u64) -> io::Result<u64>;
}

impl Source for File {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        let lseek = |at, whence| Ok(fs::seek(self, if whence == SEEK_HOLE { SeekFrom::Hole(at) } else { SeekFrom::Data(at) })?);
        copier::next_data(offset, lseek).map_err(|e| io::Error::from_raw_os_error(e.0))
    }

    /// The file system shares the blocks if it can.
    fn copy_some(&self, range: Range<u64>, to: &File, offset: u64) -> io::Result<u64> {
        let (len, mut from_at, mut to_at) = (range.end - range.start, range.start, offset);
        match fs::copy_file_range(self, Some(&mut from_at), to, Some(&mut to_at), len.min(STEP_BYTES) as usize) {
            // Not between these file systems, or the end: reading tells.
            Ok(0) | Err(Errno::XDEV | Errno::INVAL | Errno::OPNOTSUPP | Errno::NOSYS | Errno::PERM) => {}
            copied => return Ok(copied? as u64),
        }
        let mut buffer = vec![0; len.min(READ_BYTES) as usize];
        let read = self.read_at(&mut buffer, range.start)?;
        to.write_all_at(&buffer[..read], offset).map(|()| read as u64)
    }
}

/// Copies the data in `range` to `to`, `shift` bytes further on, and reports each amount to `copied`. False: the source was truncated
/// meanwhile.
///
/// # Errors
/// Either file's.
pub fn copy(source: &impl Source, range: Range<u64>, to: &File, shift: u64, copied: &mut dyn FnMut(u64)) -> io::Result<bool> {
    let step = |data: Range<u64>| source.copy_some(data.clone(), to, data.start.saturating_add(shift)).inspect(|len| copied(*len));
    Ok(for_each_extent(source, range, step)?.is_none())
}

/// Hands the data in `range` to `step`, which returns how much of it is done. After 0 this returns the offset at which it stopped.
///
/// # Errors
/// The source's and `step`'s.
pub fn for_each_extent(
    source: &impl Source,
    range: Range<u64>,
    step: impl FnMut(Range<u64>) -> io::Result<u64>,
) -> io::Result<Option<u64>> {
    copier::copy_extents(range, |offset| source.next_data(offset), step)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Within one file system the kernel copies, and from memory to a disk it refuses.
    #[test]
    fn only_the_data_of_the_range_is_copied() {
        for from in [tempfile::tempfile().unwrap(), tempfile::tempfile_in("/dev/shm").unwrap()] {
            let (to, mut total) = (tempfile::tempfile().unwrap(), 0);
            for (offset, byte) in [(0, 1), (4 * MIB, 2), (8 * MIB, 3)] {
                from.write_all_at(&vec![byte; 2 * MIB as usize], offset).unwrap();
            }
            assert!(copy(&from, MIB..7 * MIB, &to, MIB, &mut |bytes| total += bytes).unwrap());
            assert_eq!((total, to.metadata().unwrap().len()), (3 * MIB, 7 * MIB));
            assert_eq!([0, 3 * MIB, 7 * MIB].map(|at| to.next_data(at).unwrap()), [Some(2 * MIB..3 * MIB), Some(5 * MIB..7 * MIB), None]);
            let mut data = vec![0; 7 * MIB as usize];
            to.read_exact_at(&mut data, 0).unwrap();
            assert!(data == [0, 0, 1, 0, 0, 2, 2].map(|byte| vec![byte; MIB as usize]).concat());
        }
    }

    #[test]
    fn a_truncation_of_the_source_ends_the_copy() {
        let (from, to) = (tempfile::tempfile_in("/dev/shm").unwrap(), tempfile::tempfile().unwrap());
        from.write_all_at(&vec![1; (STEP_BYTES + MIB) as usize], 0).unwrap();
        assert!(!copy(&from, 0..u64::MAX, &to, 0, &mut |_| from.set_len(0).unwrap()).unwrap());
    }
}
