//! A large file in a snapshot, which may have chunks.

use super::reader::Reader;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::stripe::reader::{Source, StripedFile};
use brickraft_vocabulary::stripe::{ChunkSizes, Measured, StripeOp};
use bytes::Bytes;

impl Source for Reader {
    fn read(&self, gfid: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno> {
        self.call(Fop::Read { gfid, offset, len }).map(|(_, data)| data)
    }

    fn seek(&self, gfid: Gfid, offset: u64, whence: u32) -> Result<u64, Errno> {
        let (Reply::Offset(found), _) = self.call(Fop::Lseek { gfid, offset, whence })? else { return Err(Errno::EIO) };
        Ok(found)
    }

    fn measure(&self, chunks: &[Gfid]) -> Result<Measured, Errno> {
        let found = self.attrs(chunks.iter().copied())?.into_iter().filter(|attr| *attr != Err(Errno::ENOENT));
        found.map(|attr| attr.map(|chunk| (chunk.gfid, chunk.size))).collect()
    }
}

pub(super) fn open(reader: &Reader, gfid: Gfid) -> Result<StripedFile, Errno> {
    let (Reply::Head(head), sizes) = reader.call(StripeOp::Get.on(gfid))? else { return Err(Errno::EIO) };
    StripedFile::open(reader, head, ChunkSizes::decode(&sizes)?)
}

/// What an error of a read or a seek means for the file.
pub(super) fn file_error(file: &StripedFile, e: Errno) -> Errno {
    if e != Errno::ENOENT {
        return e;
    }
    tracing::error!(file = %file.head.attr.gfid, "a chunk of a striped file in a snapshot is missing or too short");
    Errno::EIO
}
