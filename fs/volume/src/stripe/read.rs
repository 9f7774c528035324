//! Reads and lseek of a file that may be striped.

use super::Stripe;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, SEEK_HOLE};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::stripe::{HEAD_BYTES_MIN, Head, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;

/// The objects that hold the `len` bytes from `at` on, as far as the file goes; each with an offset and a length.
fn pieces(head: &Head, mut at: u64, len: u64) -> impl Iterator<Item = (Gfid, u64, usize)> {
    let end = at.saturating_add(len).min(head.attr.size);
    std::iter::from_fn(move || {
        let (extent, stop) = (at < end).then(|| head.layout.segment(at))?;
        let (gfid, offset, stop) = extent.map_or((head.attr.gfid, at, stop), |extent| extent.locate(at));
        let start = std::mem::replace(&mut at, stop.min(end));
        Some((gfid, offset, (at - start) as usize))
    })
}

impl<V: Translator> Stripe<V> {
    /// See [`Translator::read_direct_as`].
    pub(crate) fn read_direct(&self, caller: &Caller, file: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        if offset.saturating_add(into.len() as u64) <= HEAD_BYTES_MIN || !self.is_active() {
            return self.groups.read_direct_as(caller, file, offset, into);
        }
        // Without a cached layout the ordinary read asks for it.
        let head = self.groups.head(&caller.clone().non_blocking(true), file).ok()?;
        pieces(&head, offset, into.len() as u64).try_fold(0, |done, (gfid, offset, len)| {
            (self.groups.read_direct_as(caller, gfid, offset, &mut into[done..done + len])? == len).then_some(done + len)
        })
    }

    pub(super) fn read(&self, caller: &Caller, file: Gfid, offset: u64, len: u32) -> Result<Bytes, Errno> {
        if len as usize > PAYLOAD_BYTES_MAX {
            return Err(Errno::EINVAL);
        }
        let (head, mut parts) = (self.groups.head(caller, file)?, Vec::new());
        for (gfid, offset, len) in pieces(&head, offset, len.into()) {
            let read = self.groups.call_as(caller, &Fop::Read { gfid, offset, len: len as u32 }, &[]);
            let (_, data) = read.map_err(|e| self.chunk_error(caller, (file, gfid), e))?;
            let missing = len.saturating_sub(data.len());
            parts.push(data);
            if missing > 0 && gfid == file {
                break;
            }
            if missing > 0 {
                // The end of a chunk is a hole, unless the file was truncated meanwhile.
                self.check_unchanged(caller, &head)?;
                parts.push(vec![0; missing].into());
            }
        }
        Ok(if parts.len() == 1 { parts.remove(0) } else { parts.concat().into() })
    }

    fn check_unchanged(&self, caller: &Caller, head: &Head) -> Result<(), Errno> {
        let now = self.groups.head(caller, head.attr.gfid)?;
        if head.layout.live().all(|extent| now.layout.reaches(extent.id, extent.end)) { Ok(()) } else { Err(WRONG_LAYOUT) }
    }

    pub(super) fn seek(&self, caller: &Caller, file: Gfid, mut at: u64, whence: u32) -> Result<u64, Errno> {
        let ask = |gfid, offset, fence| match self.groups.call_through_as(
            caller,
            &Fop::Lseek { gfid, offset, whence },
            &[],
            Through { fence, hold: 0 },
        )? {
            (Reply::Offset(found), _) => Ok(found),
            _ => Err(Errno::EIO),
        };
        match ask(file, at, 0) {
            Err(WRONG_LAYOUT) => {}
            unstriped => return unstriped,
        }
        // In one object, whose end is the start of an endless hole.
        let search = |gfid, offset| match ask(gfid, offset, UNCACHED) {
            Err(Errno::ENXIO) => Ok(if whence == SEEK_HOLE { offset } else { u64::MAX }),
            found => found.map_err(|e| self.chunk_error(caller, (file, gfid), e)),
        };
        let head = self.groups.head(caller, file)?;
        let (size, is_inside) = (head.attr.size, at < head.attr.size);
        while at < size {
            let (extent, end) = head.layout.segment(at);
            let found = match extent {
                None => search(file, at)?,
                Some(extent) => extent.chunks().enumerate().try_fold(u64::MAX, |first, (column, chunk)| {
                    search(chunk, extent.chunk_offset(column, at)).map(|offset| first.min(extent.file_offset(column, offset)))
                })?,
            };
            if found < end.min(size) {
                return Ok(found);
            }
            at = end;
        }
        if whence == SEEK_HOLE && is_inside { Ok(size) } else { Err(Errno::ENXIO) }
    }
}
