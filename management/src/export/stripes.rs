//! Joins a striped file: copies its chunks into the copy of its head.

use super::{Bricks, copy};
use brickraft_brick::store::extents::{self, Ranges};
use brickraft_vocabulary::stripe::{Extent, Layout, UNIT, XATTR_LAYOUT};
use rustix::fs::{self, SeekFrom};
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The layout of the object at `path`.
pub(super) fn layout(path: &Path, meta: &Metadata) -> io::Result<Layout> {
    let mut value = [0; 16 << 10];
    match fs::lgetxattr(path, XATTR_LAYOUT, &mut value) {
        Err(Errno::NODATA) => Ok(Layout::default()),
        len => Ok(Layout::decode(&value[..len?], meta.len()).map_err(|_| io::Error::other("its stripe layout is damaged"))?.0),
    }
}

/// Copies all chunks that the bricks have, and adds their reserved space to `unreserved`. False: one is missing.
pub(super) fn join(bricks: &Bricks, layout: &Layout, to: &Path, unreserved: &mut Ranges, copied: &mut dyn FnMut(u64)) -> io::Result<bool> {
    let mut is_whole = true;
    for extent in layout.live() {
        let output = File::options().write(true).open(to)?;
        for (column, chunk) in extent.chunks().enumerate() {
            match bricks.find(chunk) {
                Some(path) => unreserved.extend(copy_column(&copy::open(&path)?, (extent, column), &output, copied)?),
                None => is_whole = false,
            }
        }
    }
    Ok(is_whole)
}

/// Splits a range of a chunk where it is not contiguous in the file.
fn units((start, end): (u64, u64)) -> impl Iterator<Item = (u64, u64)> {
    (start / UNIT..end.div_ceil(UNIT))
        .map(move |unit| (start.max(unit * UNIT), end.min((unit + 1) * UNIT)))
        .filter(|(start, end)| start < end)
}

/// Returns the ranges of the file that have space in the chunk, but no data.
fn copy_column(chunk: &File, (extent, column): (&Extent, usize), to: &File, copied: &mut dyn FnMut(u64)) -> io::Result<Ranges> {
    let [first, last] = [0, extent.covered(to.metadata()?.len())].map(|bytes| extent.chunk_offset(column, extent.start + bytes));
    let (mut at, mut data, mut buffer) = (first, Ranges::new(), vec![0; UNIT as usize]);
    while at < last {
        let start = match fs::seek(chunk, SeekFrom::Data(at)) {
            Err(Errno::NXIO) => break,
            found => found?,
        };
        at = fs::seek(chunk, SeekFrom::Hole(start))?;
        data.push((start, at));
        for (start, end) in units((start, at.min(last))) {
            let buffer = &mut buffer[..(end - start) as usize];
            chunk.read_exact_at(buffer, start)?;
            to.write_all_at(buffer, extent.file_offset(column, start))?;
            copied(end - start);
        }
    }
    let reserved = extents::subtract(&extents::allocated(chunk, first, extent.chunk_offset(column, extent.end))?, &data);
    Ok(reserved
        .into_iter()
        .flat_map(units)
        .map(|(start, end)| (extent.file_offset(column, start), extent.file_offset(column, end - 1) + 1))
        .collect())
}
