//! The primary's part in striping ([`brickraft_vocabulary::stripe`]): it owns the layouts of its heads.
//!
//! - It refuses I/O on ranges of a head that are stored in chunks, so a mount with an old layout, or of an old release, reads no zeros.
//! - A truncation or an append ends the extents at the end of the file, in the same turn of the file's order.
//! - A deleted head stays as an orphan, and is reported until a server has removed its chunks.
//!
//! The mover copies heads as they are, and is exempt.

use super::flight::Launch;
use super::types::{ClientRequest, RepOp};
use super::{Disk, ReplicaCore};
use crate::store::OpCtx;
use brickraft_driver::mutation::Mutation;
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{
    Attr, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, FopResult, Gfid, Reply, SEEK_DATA, SetAttr,
};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::project::XATTR_LABEL;
use brickraft_vocabulary::stripe::{BAD_LAYOUT, EXTENTS_MAX, HEAD_BYTES_MIN, Head, Layout, StripeOp, WRONG_LAYOUT, XATTR_LAYOUT, is_chunk};
use bytes::Bytes;

/// A feature of bricks: as primaries they do what this module does.
pub(super) const STRIPING: u64 = 2;
/// Shorter than the silence after which a mount loses its locks.
const TICKET_MS: u64 = 3_000;

/// What becomes of a deleted head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deleted {
    HasChunks,
    Reclaimed,
}

/// Whether an extended attribute is replicated, healed and moved like a user's, but kept from mounts.
#[must_use]
pub fn is_hidden_xattr(name: &[u8]) -> bool {
    [XATTR_LAYOUT, XATTR_LABEL, super::projects::XATTR_RESERVED].contains(&name)
}

fn store_layout(gfid: Gfid, value: Bytes) -> Fop {
    Fop::SetXattr { gfid, name: Bytes::from_static(XATTR_LAYOUT), value, flags: 0 }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn is_mover(&mut self, r: &ClientRequest) -> bool {
        r.session != 0 && r.session == self.gate().mover
    }

    pub(super) fn attr(&mut self, gfid: Gfid) -> Result<Attr, Errno> {
        if let Reply::Attr(attr) = self.store.query(&Fop::GetAttr { gfid })? { Ok(attr) } else { Err(Errno::EINVAL) }
    }

    /// See [`Layout::decode`].
    fn layout(&mut self, gfid: Gfid) -> Result<(Layout, bool), Errno> {
        match self.store.query(&Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_LAYOUT) }) {
            Ok(Reply::Data(value)) => Layout::decode(&value, self.attr(gfid)?.size),
            Ok(_) | Err(Errno::ENODATA | Errno::ENOENT) => Ok(Default::default()),
            Err(e) => Err(e),
        }
    }

    /// Whether chunks would be left behind if the file were dropped.
    pub(super) fn has_chunks(&mut self, gfid: Gfid) -> bool {
        self.layout(gfid).map_or_else(|e| e != BAD_LAYOUT, |(layout, _)| !layout.extents.is_empty())
    }

    /// Refuses a read of bytes that are not in the head.
    pub(super) fn check_in_head(&mut self, gfid: Gfid, start: u64, len: u64) -> Result<(), Errno> {
        let end = start.saturating_add(len);
        let is_striped = end > HEAD_BYTES_MIN && self.layout(gfid)?.0.overlaps(start, end) && start < self.attr(gfid)?.size;
        if is_striped { Err(WRONG_LAYOUT) } else { Ok(()) }
    }

    /// The answer to a query, unless it is the store's.
    pub(super) fn stripe_query(&mut self, r: &ClientRequest) -> Option<FopResult> {
        match r.fop {
            Fop::Stripe { gfid, ref op } => Some(self.answer_stripe_op(r, gfid, op)),
            _ if self.is_mover(r) => None,
            // The mount asks about the head itself.
            Fop::Read { .. } | Fop::Lseek { .. } if r.fence == UNCACHED => None,
            Fop::Read { gfid, offset, len } => self.check_in_head(gfid, offset, len.into()).err().map(Err),
            Fop::Lseek { gfid, offset, .. } => self.check_in_head(gfid, offset, u64::MAX).err().map(Err),
            Fop::Open { gfid, .. } if self.p.deleted.contains_key(&gfid) => Some(Err(Errno::ENOENT)),
            Fop::GetXattr { ref name, .. } if is_hidden_xattr(name) => Some(Err(Errno::ENODATA)),
            Fop::ListXattr { .. } => Some(self.store.query(&r.fop).map(|reply| {
                let Reply::Data(names) = reply else { return reply };
                let visible = names.split_inclusive(|byte| *byte == 0).filter(|name| !name.strip_suffix(&[0]).is_some_and(is_hidden_xattr));
                Reply::Data(visible.flatten().copied().collect())
            })),
            _ => None,
        }
    }

    fn answer_stripe_op(&mut self, r: &ClientRequest, gfid: Gfid, op: &StripeOp) -> FopResult {
        // Milliseconds from an origin that no other process has.
        let origin = self.brick ^ self.group.incarnations.get(&self.brick).copied().unwrap_or(0);
        let clock = origin.wrapping_add(self.now.since(Time(0)).as_millis() as u64);
        match *op {
            StripeOp::Get => {
                let (attr, is_deleted) = (self.attr(gfid)?, self.p.deleted.contains_key(&gfid));
                Ok(Reply::Head(Box::new(Head { attr, layout: self.layout(gfid)?.0, is_deleted, generation: None })))
            }
            StripeOp::CanAdd { start, end } => self.check_room_for_extent(gfid, start, end).map(|()| Reply::Done),
            StripeOp::Authorize if !self.p.locks.renew(r.hold, self.now) => Err(Errno::ESTALE),
            StripeOp::Authorize => self.check_fence(r).map(|()| Reply::Done),
            StripeOp::Ticket => Ok(Reply::Term(clock)),
            StripeOp::CheckTicket(ticket) if clock.wrapping_sub(ticket) < TICKET_MS => Ok(Reply::Done),
            _ => Err(WRONG_LAYOUT),
        }
    }

    fn check_room_for_extent(&mut self, gfid: Gfid, start: u64, end: u64) -> Result<(), Errno> {
        let (attr, (layout, _)) = (self.attr(gfid)?, self.layout(gfid)?);
        if layout.overlaps(start, end) {
            return Err(WRONG_LAYOUT);
        }
        let is_upgraded = self.others().iter().all(|brick| self.peers.get(brick).is_some_and(|peer| peer.features & STRIPING != 0));
        let fits = layout.extents.len() < EXTENTS_MAX && start < end && end <= self.group_limits().file_bytes;
        if !is_upgraded || !fits || attr.kind != FileKind::File || is_chunk(gfid) {
            return Err(Errno::EOPNOTSUPP);
        }
        if start >= attr.size {
            return Ok(());
        }
        let has_data = match self.store.query(&Fop::Lseek { gfid, offset: start, whence: SEEK_DATA }) {
            Ok(Reply::Offset(data)) => data < end,
            other => other != Err(Errno::ENXIO),
        };
        let is_reserved = self.store.heal_allocated(gfid, start, end.min(attr.size)).is_ok_and(|(ranges, _)| !ranges.is_empty());
        if has_data || is_reserved { Err(Errno::EEXIST) } else { Ok(()) }
    }

    /// Checks a change against the file's layout, adapts the layout to it, and replaces a [`Fop::Stripe`] by what is to be replicated.
    pub(super) fn prepare_for_stripes(&mut self, r: &mut ClientRequest) -> Result<(), Errno> {
        let len = r.payload.len() as u64;
        match r.fop {
            Fop::Stripe { gfid, ref op } => self.translate_stripe_op(r, gfid, op).map(|fop| r.fop = fop),
            Fop::Project { gfid, op } => self.translate_project_op(gfid, op).map(|fop| r.fop = fop),
            _ if self.is_mover(r) => Ok(()),
            Fop::Write { gfid, offset } => self.prepare_write(gfid, offset, len, false),
            Fop::Fallocate { gfid, offset, len, .. } => self.prepare_write(gfid, offset, len, false),
            Fop::Append { gfid } => self.attr(gfid).and_then(|attr| self.prepare_write(gfid, attr.size, len, true)),
            Fop::SetAttr { gfid, set: SetAttr { size: Some(size), .. } } => {
                let layout = self.settled_layout(gfid)?;
                let shrinks = layout.overlaps(size, u64::MAX) && (size == 0 || size < self.attr(gfid)?.size);
                if shrinks && !Mutation::KeepTruncatedStripes.is_on() { self.change_layout(gfid, layout, true) } else { Ok(()) }
            }
            Fop::Link { gfid, .. } if self.p.deleted.contains_key(&gfid) => Err(Errno::ENOENT),
            Fop::SetXattr { ref name, .. } | Fop::RemoveXattr { ref name, .. } if is_hidden_xattr(name) => Err(Errno::EPERM),
            _ => Ok(()),
        }
    }

    fn prepare_write(&mut self, gfid: Gfid, start: u64, len: u64, appends: bool) -> Result<(), Errno> {
        let end = start.saturating_add(len);
        if end <= HEAD_BYTES_MIN {
            return Ok(());
        }
        let mut layout = self.settled_layout(gfid)?;
        if !layout.overlaps(start, end) {
            return Ok(());
        }
        if !appends {
            return Err(WRONG_LAYOUT);
        }
        layout.clip(start);
        self.change_layout(gfid, layout, false)
    }

    fn translate_stripe_op(&mut self, r: &ClientRequest, gfid: Gfid, op: &StripeOp) -> Result<Fop, Errno> {
        let (attr, mut layout) = (self.attr(gfid)?, self.settled_layout(gfid)?);
        let no_change = Fop::SetAttr { gfid, set: SetAttr::default() };
        match *op {
            StripeOp::Commit { id, end, grows } if layout.reaches(id, end) => {
                let set = SetAttr { size: (grows && end > attr.size).then_some(end), mtime: Some(self.time_of(r)), ..SetAttr::default() };
                return Ok(Fop::SetAttr { gfid, set });
            }
            StripeOp::Destroy if self.p.deleted.contains_key(&gfid) => {
                self.p.deleted.insert(gfid, Deleted::Reclaimed);
                self.drop_orphan(gfid);
                return Ok(no_change);
            }
            // A retry. After a refusal the mount would remove the chunks.
            StripeOp::Add { ref extent, .. } if layout.extents.iter().any(|known| known.id == extent.id) => return Ok(no_change),
            StripeOp::Add { .. } if self.p.deleted.contains_key(&gfid) => return Err(Errno::ENOENT),
            StripeOp::Add { version, ref extent } if version == layout.version && extent.is_valid() => {
                self.check_room_for_extent(gfid, extent.start, extent.end)?;
                // XFS preallocates past the end of a growing file, and keeps that space once the size covers it.
                let (offset, len, mode) = (extent.start, attr.size.min(extent.end - extent.start), FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE);
                if offset >= attr.size && len > 0 && self.group_limits().supports_fallocate(mode) {
                    self.replicate(gfid, Fop::Fallocate { gfid, offset, len, mode })?;
                }
                layout.extents.push((**extent).clone());
            }
            StripeOp::Seal => layout.clip(attr.size),
            StripeOp::SetHoles { id, holes } => layout.extents.iter_mut().filter(|e| e.id == id).for_each(|extent| extent.holes = holes),
            StripeOp::Trimmed { version } if version == layout.version => {
                layout.extents.retain(|extent| extent.is_live());
                layout.extents.iter_mut().for_each(|extent| extent.has_garbage = false);
            }
            _ => return Err(WRONG_LAYOUT),
        }
        layout.version = layout.version.wrapping_add(1);
        Ok(store_layout(gfid, layout.encode(false)))
    }

    /// The layout of a head that may be about to grow.
    fn settled_layout(&mut self, gfid: Gfid) -> Result<Layout, Errno> {
        let (layout, ends_at_size) = self.layout(gfid)?;
        if ends_at_size {
            self.replicate(gfid, store_layout(gfid, layout.encode(false)))?;
        }
        Ok(layout)
    }

    fn change_layout(&mut self, gfid: Gfid, layout: Layout, ends_at_size: bool) -> Result<(), Errno> {
        self.replicate(gfid, store_layout(gfid, Layout { version: layout.version.wrapping_add(1), ..layout }.encode(ends_at_size)))
    }

    /// Every brick applies this before the operation whose turn it is.
    pub(super) fn replicate(&mut self, gfid: Gfid, fop: Fop) -> Result<(), Errno> {
        let time = self.op_time();
        self.store.apply(&fop, &OpCtx { time })?;
        self.launch(Launch::internal(RepOp::Fop { fop, keep: Vec::new() }, vec![gfid], time));
        Ok(())
    }

    /// Whether `fop` is a step of freeing the chunks of a deleted file. No mount can reach that file, so no lease covers it.
    #[must_use]
    pub fn is_reclaim_step(&self, fop: &Fop) -> bool {
        matches!(fop, Fop::ReadLink { gfid } | Fop::Fsync { gfid, .. } | Fop::Stripe { gfid, .. } if self.p.deleted.contains_key(gfid))
    }

    /// Whether an orphan that nobody has open must stay for the sake of its chunks.
    pub(super) fn keeps_deleted_head(&mut self, gfid: Gfid) -> bool {
        let stays = self.p.deleted.remove(&gfid) != Some(Deleted::Reclaimed) && !self.has_left(gfid) && self.has_chunks(gfid);
        self.p.deleted.extend(stays.then_some((gfid, Deleted::HasChunks)));
        stays
    }
}
