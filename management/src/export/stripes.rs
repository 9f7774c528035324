//! Joins a striped file: copies its chunks into the copy of its head.

use super::{Bricks, copy};
use brickraft_brick::internal::sparse;
use brickraft_brick::store::extents::{self, Ranges};
use brickraft_vocabulary::fop::{self, Attr, FileKind, Gfid, SEEK_HOLE, TimeSpec};
use brickraft_vocabulary::internal::copier;
use brickraft_vocabulary::stripe::reader::{Source, StripedFile};
use brickraft_vocabulary::stripe::{ChunkSizes, Extent, Head, Layout, Measured, UNIT, XATTR_LAYOUT};
use bytes::Bytes;
use rustix::fs::{self, SeekFrom};
use rustix::io::Errno;
use std::fs::{File, Metadata};
use std::io::{self, Read, Seek};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;

/// The gfid under which [`copy_chunks`] asks for the head. That is copied already, so a source shows it as empty.
pub(super) const HEAD: Gfid = Gfid::ROOT;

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
    let measured = Salvage(bricks).measure(&Vec::from_iter(layout.chunks())).map_err(io_error)?;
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
    // What is missing is known by now, and stays a hole.
    copy_chunks(&Salvage(bricks), layout.clone(), ChunkSizes::default(), &output, copied)?;
    for extent in layout.live() {
        for (column, chunk) in extent.chunks().enumerate() {
            match bricks.find(chunk) {
                Some(path) => unreserved.extend(reserved(&copy::open(&path)?, extent, column)?),
                None => is_whole = false,
            }
        }
    }
    Ok(is_whole)
}

/// Completes `output`, which is a copy of the head. The errors are those of [`StripedFile`].
pub(super) fn copy_chunks(
    chunks: &impl Source,
    layout: Layout,
    sizes: ChunkSizes,
    output: &File,
    copied: &mut dyn FnMut(u64),
) -> io::Result<()> {
    let (size, never) = (output.metadata()?.len(), TimeSpec::default());
    let (gfid, kind, (atime, mtime, ctime)) = (HEAD, FileKind::File, (never, never, never));
    let attr = Attr { gfid, kind, mode: 0, nlink: 0, uid: 0, gid: 0, rdev: 0, size, blocks: 0, atime, mtime, ctime };
    let file = StripedFile::open(chunks, Box::new(Head { attr, layout, is_deleted: false, generation: None }), sizes).map_err(io_error)?;
    let size = file.head.attr.size;
    for extent in file.head.layout.live() {
        sparse::copy(&Joined { file: &file, chunks }, extent.start..extent.end.min(size), output, 0, copied)?;
    }
    output.set_len(size)
}

fn io_error(e: fop::Errno) -> io::Error {
    io::Error::from_raw_os_error(e.0)
}

fn errno(e: impl Into<io::Error>) -> fop::Errno {
    e.into().raw_os_error().map_or(fop::Errno::EIO, fop::Errno)
}

struct Joined<'a, S> {
    file: &'a StripedFile,
    chunks: &'a S,
}

impl<S: Source> sparse::Source for Joined<'_, S> {
    fn next_data(&self, offset: u64) -> io::Result<Option<Range<u64>>> {
        copier::next_data(offset, |at, whence| self.file.seek(self.chunks, at, whence)).map_err(io_error)
    }

    fn copy_some(&self, range: Range<u64>, to: &File, offset: u64) -> io::Result<u64> {
        let data = self.file.read(self.chunks, range.start, (range.end - range.start).min(UNIT) as u32).map_err(io_error)?;
        to.write_all_at(&data, offset).map(|()| data.len() as u64)
    }
}

/// The chunks on the bricks' disks. One that is missing counts as empty.
struct Salvage<'a>(&'a Bricks);

impl Salvage<'_> {
    fn open(&self, gfid: Gfid) -> Result<Option<File>, fop::Errno> {
        (gfid != HEAD).then(|| self.0.find(gfid)).flatten().map(|path| copy::open(&path)).transpose().map_err(errno)
    }
}

impl Source for Salvage<'_> {
    fn read(&self, gfid: Gfid, offset: u64, len: u32) -> Result<Bytes, fop::Errno> {
        let Some(mut chunk) = self.open(gfid)? else { return Ok(Bytes::new()) };
        let mut data = Vec::with_capacity(len as usize);
        chunk.seek(io::SeekFrom::Start(offset)).and_then(|_| chunk.take(len.into()).read_to_end(&mut data)).map_err(errno)?;
        Ok(data.into())
    }

    fn seek(&self, gfid: Gfid, offset: u64, whence: u32) -> Result<u64, fop::Errno> {
        let chunk = self.open(gfid)?.ok_or(fop::Errno::ENXIO)?;
        fs::seek(chunk, if whence == SEEK_HOLE { SeekFrom::Hole(offset) } else { SeekFrom::Data(offset) }).map_err(errno)
    }

    fn measure(&self, chunks: &[Gfid]) -> Result<Measured, fop::Errno> {
        let found = chunks.iter().filter_map(|&chunk| Some(self.0.find(chunk)?.metadata().map(|meta| (chunk, meta.len()))));
        found.collect::<io::Result<_>>().map_err(errno)
    }
}

/// Splits a range of a chunk where it is not contiguous in the file.
fn units((start, end): (u64, u64)) -> impl Iterator<Item = (u64, u64)> {
    (start / UNIT..end.div_ceil(UNIT))
        .map(move |unit| (start.max(unit * UNIT), end.min((unit + 1) * UNIT)))
        .filter(|(start, end)| start < end)
}

/// The ranges of the file that have space in a chunk, but no data.
fn reserved(chunk: &File, extent: &Extent, column: usize) -> io::Result<Ranges> {
    let [first, last] = [extent.start, extent.end].map(|at| extent.chunk_offset(column, at));
    let mut data = Ranges::new();
    sparse::for_each_extent(chunk, first..last, |Range { start, end }| {
        data.push((start, end));
        Ok(end - start)
    })?;
    let reserved = extents::subtract(&extents::allocated(chunk, first, last)?, &data).into_iter().flat_map(units);
    Ok(reserved.map(|(start, end)| (extent.file_offset(column, start), extent.file_offset(column, end - 1) + 1)).collect())
}
