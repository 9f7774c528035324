//! Copies an object that a repair has put aside. Of a striped file only the head is held, so the chunks are read from the volume.

use super::{copy, stripes};
use crate::recovery::Label;
use anyhow::{Context, Result, anyhow, ensure};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply, if_any};
use brickraft_vocabulary::stripe::reader::Source;
use brickraft_vocabulary::stripe::{BAD_LAYOUT, ChunkSizes, Layout, Measured};
use brickraft_vocabulary::volume::Volume;
use bytes::Bytes;
use std::fs::File;
use std::path::Path;

/// Copies the held object `from` of `brick` to the new name `to`, with its holes and attributes. `connect` opens a volume by its name.
///
/// # Errors
/// The disks' and the volume's. No part of the copy stays.
pub fn restore_held<V: Volume>(brick: &Path, from: &Path, to: &Path, connect: impl FnOnce(&str) -> Result<V>) -> Result<()> {
    let meta = from.symlink_metadata()?;
    // The cleanup must not remove it.
    ensure!(to.symlink_metadata().is_err(), "that name exists; choose a new one");
    let (layout, sizes) = stripes::layout(from, &meta)?;
    let name = || Label::read(brick).map(|label| label.volume.name).context("the brick does not say which volume it belongs to");
    let volume =
        (!layout.extents.is_empty()).then(|| connect(&name()?)).transpose().context("the chunks of a striped file need the volume")?;
    let made = copy::make(from, &meta, to, &mut |_| {});
    let is_foreign = made.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::AlreadyExists);
    let finish = || {
        made?;
        volume.map(|volume| add_chunks(&Chunks(volume), layout, sizes, &File::options().write(true).open(to)?)).transpose()?;
        Ok(copy::dress(from, &meta, to)?)
    };
    finish().inspect_err(|_: &anyhow::Error| _ = (!is_foreign).then(|| std::fs::remove_file(to)))
}

/// Completes `output`, which is a copy of the head.
fn add_chunks(chunks: &impl Source, layout: Layout, sizes: ChunkSizes, output: &File) -> Result<()> {
    stripes::copy_chunks(chunks, layout, sizes, output, &mut |_| {}).map_err(|e| match e.raw_os_error().map(Errno) {
        Some(Errno::ENOENT) => anyhow!("a chunk is gone or too short, as after a deletion or truncation; the held file has only the start"),
        Some(BAD_LAYOUT) => anyhow!("only a part of this striped file's head is held"),
        _ => anyhow!("copy a chunk: {e}"),
    })
}

/// The chunks in a volume.
struct Chunks<V>(V);

impl<V: Volume> Source for Chunks<V> {
    fn read(&self, gfid: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno> {
        self.0.call(&Fop::Read { gfid, offset, len }, &[]).map(|(_, data)| data)
    }

    fn seek(&self, gfid: Gfid, offset: u64, whence: u32) -> Result<u64, Errno> {
        if gfid == stripes::HEAD {
            return Err(Errno::ENXIO);
        }
        let (Reply::Offset(found), _) = self.0.call(&Fop::Lseek { gfid, offset, whence }, &[])? else { return Err(Errno::EIO) };
        Ok(found)
    }

    fn measure(&self, chunks: &[Gfid]) -> Result<Measured, Errno> {
        let size = |&gfid: &Gfid| match if_any(self.0.call(&Fop::GetAttr { gfid }, &[])).transpose()? {
            Ok((Reply::Attr(attr), _)) => Some(Ok((gfid, attr.size))),
            other => Some(other.and(Err(Errno::EIO))),
        };
        chunks.iter().filter_map(size).collect()
    }
}
