//! Reads that bypass the page cache, which would hide what a disk has lost.

use crate::io::{AlignedBuf, BLOCK_BYTES};
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

/// A file that is read with `O_DIRECT`, where its file system has that.
#[derive(Debug)]
pub(super) struct DirectFile(File);

impl DirectFile {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let direct = File::options().read(true).custom_flags(libc::O_DIRECT).open(path);
        // Some file systems accept the flag, and refuse reads of this alignment.
        let usable = direct.ok().filter(|file| file.read_at(AlignedBuf::zeroed(BLOCK_BYTES).as_mut_slice(), 0).is_ok());
        usable.map_or_else(|| File::open(path), Ok).map(Self)
    }

    /// Reads the whole blocks that the range lies in. The file may end in the last one.
    pub(super) fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let skipped = (offset % BLOCK_BYTES as u64) as usize;
        let (mut blocks, mut filled) = (AlignedBuf::zeroed((skipped + out.len()).next_multiple_of(BLOCK_BYTES)), 0);
        while filled < skipped + out.len() {
            match rustix::io::retry_on_intr(|| {
                rustix::io::pread(&self.0, &mut blocks.as_mut_slice()[filled..], offset - skipped as u64 + filled as u64)
            })? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                count => filled += count,
            }
        }
        out.copy_from_slice(&blocks.as_slice()[skipped..][..out.len()]);
        Ok(())
    }
}
