//! copy_file_range(2): the loop that a client runs, and the request that has a primary copy within its group.
//!
//! The primary executes a [`Piece`] as an ordinary read and write of the mount, and passes the data from one to the other. So replication,
//! permissions, quotas, leases and retries need not know of copies.

use crate::caller::Caller;
use crate::fop::{Attr, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, Gfid, Reply};
use crate::internal::copier::{self, OneFile};
use crate::stripe::UNIT;
use crate::translator::Translator;
use crate::volume::Through;
use brickraft_driver::buffer::Buffer;
use bytes::Bytes;
use std::ops::Range;

pub use crate::compat::copy::is_source;

/// The feature bit of a primary that executes [`Piece::steps`].
pub const COPIES: u64 = 1 << 18;
/// A shorter range is copied by the client, which can defer its writes.
pub const OFFLOAD_BYTES_MIN: u64 = 4 << 20;
/// The most data that one call copies. The kernel keeps the destination locked meanwhile.
const CALL_BYTES_MAX: u64 = 256 << 20;

/// The arguments of [`Translator::copy_range_as`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyRange {
    /// The source, and the offset in it.
    pub from: (Gfid, u64),
    /// The destination, and the offset in it.
    pub to: (Gfid, u64),
    /// The most bytes to copy.
    pub len: u64,
    /// The conditions of the destination's handle.
    pub through: Through,
}

impl CopyRange {
    /// A copy without conditions.
    #[must_use]
    pub fn new(from: (Gfid, u64), to: (Gfid, u64), len: u64) -> Self {
        Self { from, to, len, through: Through::default() }
    }

    const fn slice(self, start: u64, end: u64) -> Self {
        Self { from: (self.from.0, self.from.1 + start), to: (self.to.0, self.to.1 + start), len: end - start, ..self }
    }
}

/// One read and one write between two objects of a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Piece {
    /// The file or chunk that is read, and the offset in it.
    pub from: (Gfid, u64),
    /// The file or chunk that is written, and the offset in it.
    pub to: (Gfid, u64),
    /// At most [`PAYLOAD_BYTES_MAX`](crate::fop::PAYLOAD_BYTES_MAX).
    pub len: u32,
}

/// The XXH3 of the data that a copy has written, big-endian. A mount needs it to detect the loss of unsynced data.
#[must_use]
pub fn checksum(written: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&xxhash_rust::xxh3::xxh3_64(written).to_be_bytes())
}

/// Implements [`Translator::copy_range_as`]. `offload` has the bricks copy the start of a range, and returns how much that was. After 0
/// one piece goes through `volume`. After a refusal the whole rest does, so errors and repairs are those of ordinary reads and writes.
///
/// # Errors
/// See [`Translator::copy_range_as`].
pub fn copy_range<T: Translator + ?Sized>(
    volume: &T,
    caller: &Caller,
    range: CopyRange,
    offload: Option<&dyn Fn(CopyRange) -> Result<u64, Errno>>,
) -> Result<u64, Errno> {
    caller.waits()?;
    let (CopyRange { from, to, .. }, source) = (range, stat(volume, caller, range.from.0)?);
    let len = range.len.min(source.size.saturating_sub(from.1));
    if from.0 == to.0 && from.1.abs_diff(to.1) < len {
        return Err(Errno::EINVAL);
    }
    i64::try_from(to.1.saturating_add(len)).map_err(|_| Errno::EFBIG)?;
    let (offload, is_sparse) = (offload.filter(|_| len >= OFFLOAD_BYTES_MIN), source.blocks.saturating_mul(512) < source.size);
    let mut call = Call { volume, caller, offload, range: CopyRange { len, ..range }, is_sparse, budget: CALL_BYTES_MAX, done: 0 };
    match copier::copy_file(&mut call, 0..len) {
        Err(e) if call.done == 0 => Err(e),
        _ => Ok(call.done),
    }
}

fn stat<T: Translator + ?Sized>(volume: &T, caller: &Caller, gfid: Gfid) -> Result<Attr, Errno> {
    match volume.call_as(caller, &Fop::GetAttr { gfid }, &[])?.0 {
        Reply::Attr(attr) if attr.kind == FileKind::File => Ok(attr),
        Reply::Attr(attr) if attr.kind == FileKind::Dir => Err(Errno::EISDIR),
        _ => Err(Errno::EINVAL),
    }
}

/// One system call. Its offsets count from the start of the range.
struct Call<'a, T: ?Sized> {
    volume: &'a T,
    caller: &'a Caller,
    offload: Option<&'a dyn Fn(CopyRange) -> Result<u64, Errno>>,
    /// It ends within the source.
    range: CopyRange,
    is_sparse: bool,
    /// The data that may still be copied.
    budget: u64,
    /// The end of the last write.
    done: u64,
}

impl<T: Translator + ?Sized> OneFile for Call<'_, T> {
    type Error = Errno;

    /// The last byte counts as data: writing it extends the destination, whereas a truncation could cut off what another writer has
    /// just added.
    fn next_data(&mut self, offset: u64) -> Result<Option<Range<u64>>, Errno> {
        let CopyRange { from: (gfid, start), len, .. } = self.range;
        let lseek = |at, whence| match self.volume.call_as(self.caller, &Fop::Lseek { gfid, offset: start + at, whence }, &[])?.0 {
            Reply::Offset(found) => Ok(found.saturating_sub(start)),
            _ => Err(Errno::EIO),
        };
        let data = if self.is_sparse { copier::next_data(offset, lseek)? } else { Some(offset..len) };
        Ok(data.filter(|data| data.start < len).or(Some(len - 1..len)))
    }

    fn copy(&mut self, Range { start, end }: Range<u64>) -> Result<u64, Errno> {
        let copied = self.copy_some(self.range.slice(start, end.min(start + self.budget)))?;
        if copied > 0 {
            (self.done, self.budget) = (start + copied, self.budget.saturating_sub(copied));
        }
        Ok(copied)
    }

    fn punch(&mut self, Range { start, end }: Range<u64>) -> Result<bool, Errno> {
        let CopyRange { to: (gfid, offset), len, through, .. } = self.range.slice(start, end);
        if offset >= stat(self.volume, self.caller, gfid)?.size {
            return Ok(true);
        }
        let punch = Fop::Fallocate { gfid, offset, len, mode: FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE };
        match self.volume.call_through_as(self.caller, &punch, &[], through) {
            Err(Errno::EOPNOTSUPP) => Ok(false),
            punched => punched.map(|_| true),
        }
    }

    fn is_paused(&mut self) -> bool {
        self.budget == 0 || (self.done > 0 && self.caller.is_killed())
    }
}

impl<T: Translator + ?Sized> Call<'_, T> {
    /// Copies the start of a range. Returns 0 only at the end of the source.
    fn copy_some(&mut self, range @ CopyRange { from, to, .. }: CopyRange) -> Result<u64, Errno> {
        match self.offload.map(|offload| offload(range)) {
            None | Some(Ok(0)) => {}
            Some(result @ (Ok(_) | Err(Errno::ENOTCONN | Errno::EINTR))) => return result,
            Some(Err(_)) => self.offload = None,
        }
        let len = range.len.min(UNIT - to.1 % UNIT) as u32;
        let mut buffer = Buffer::for_overwrite(len as usize);
        let data = match self.volume.read_direct_as(self.caller, from.0, from.1, buffer.as_mut()) {
            Some(read) => Bytes::from_owner(buffer).slice(..read),
            None => self.volume.call_as(self.caller, &Fop::Read { gfid: from.0, offset: from.1, len }, &[])?.1,
        };
        if data.is_empty() {
            return Ok(0);
        }
        match self.volume.call_through_as(self.caller, &Fop::Write { gfid: to.0, offset: to.1 }, &data, range.through)?.0 {
            Reply::Written { len, .. } if len > 0 => Ok(len.into()),
            _ => Err(Errno::EIO),
        }
    }
}
