//! Joins a striped file: copies its chunks into the copy of its head.

use super::{Bricks, copy};
use brickraft_brick::store::extents::{self, Ranges};
use brickraft_vocabulary::stripe::{ChunkSizes, Extent, Layout, Measured, UNIT, XATTR_LAYOUT};
use rustix::fs::{self, SeekFrom};
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The layout of the object at `path`, and the sizes that it requires.
pub(super) fn layout(path: &Path, meta: &Metadata) -> io::Result<(Layout, ChunkSizes)> {
    let mut value = [0; 16 << 10];
    let value = match fs::lgetxattr(path, XATTR_LAYOUT, &mut value) {
        Err(Errno::NODATA) => return Ok(Default::default()),
        len => &value[..len?],
    };
    let damaged = |_| io::Error::other("its stripe layout is damaged");
    let mut sizes = ChunkSizes::decode_after_layout(value).map_err(damaged)?;
    let size = meta.len().max(sizes.head_size());
    let (layout, _) = Layout::decode(value, size).map_err(damaged)?;
    sizes.clip(&layout, size);
    Ok((layout, sizes))
}

/// Gives the copy of a head the size of the file. False: the head or a chunk has lost data that may have been synced.
fn set_size(bricks: &Bricks, (layout, sizes): &(Layout, ChunkSizes), output: &File) -> io::Result<bool> {
    let size = output.metadata()?.len();
    if size < sizes.head_size() {
        return output.set_len(sizes.head_size()).map(|()| false);
    }
    let found = layout.chunks().filter_map(|chunk| Some(bricks.find(chunk)?.metadata().map(|meta| (chunk, meta.len()))));
    let measured = found.collect::<io::Result<Measured>>()?;
    match sizes.intact_size(layout, size, &measured) {
        Some(intact) => output.set_len(intact).map(|()| true),
        None => Ok(layout.columns().all(|column| measured.get(&column.gfid()).is_some_and(|size| *size >= sizes.required(column)))),
    }
}

/// Copies all chunks that the bricks have, and adds their reserved space to `unreserved`. False: data is missing.
pub(super) fn join(
    bricks: &Bricks,
    record @ (layout, _): &(Layout, ChunkSizes),
    to: &Path,
    unreserved: &mut Ranges,
    copied: &mut dyn FnMut(u64),
) -> io::Result<bool> {
    if layout.extents.is_empty() {
        return Ok(true);
    }
    let output = File::options().write(true).open(to)?;
    let mut is_whole = set_size(bricks, record, &output)?;
    for extent in layout.live() {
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
