//! The primary's part in striping ([`brickraft_vocabulary::stripe`]): it owns the layouts of its heads.
//!
//! - It refuses I/O on ranges of a head that are stored in chunks, so a mount with an old layout, or of an old release, reads no zeros.
//! - A truncation or an append ends the extents at the end of the file, in the same turn of the file's order.
//! - It records how long each chunk must be before the file grows ([`ChunkSizes`]), and does not serve a head that is too short.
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
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::XATTR_LABEL;
use brickraft_vocabulary::stripe::{
    BAD_LAYOUT, ChunkSizes, EXTENTS_MAX, HEAD_BYTES_MIN, Head, Layout, SizeOp, StripeOp, WRONG_LAYOUT, XATTR_LAYOUT, is_chunk,
};
use bytes::Bytes;

/// A feature of bricks: as primaries they do what this module does.
pub(super) const STRIPING: u64 = 2;
/// Shorter than the silence after which a mount loses its locks.
const TICKET_MS: u64 = 3_000;
/// The bits of open(2)'s flags that are 0 for a reader.
const O_ACCMODE: u32 = 3;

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

/// The content of a head's [`XATTR_LAYOUT`].
#[derive(Default)]
struct Record {
    layout: Layout,
    sizes: ChunkSizes,
    /// What is stored depends on the size of the head, so it must be stored again before the head grows.
    is_unsettled: bool,
    /// The head has lost its end.
    is_short: bool,
}

impl Record {
    fn decode(value: &[u8], size: u64) -> Result<Self, Errno> {
        let ((layout, ends_at_size), stored) = (Layout::decode(value, size)?, ChunkSizes::decode_after_layout(value)?);
        let mut sizes = stored.clone();
        sizes.clip(&layout, size);
        Ok(Self { is_unsettled: ends_at_size || sizes != stored, is_short: size < sizes.head_size(), layout, sizes })
    }

    /// Keeps the required size of the head within the extents that remain below `size`. A later truncation that cuts no extent
    /// then needs no change of the record, and a primary of 0.3.0 makes none.
    fn truncate(&mut self, size: u64) {
        let ends = self.layout.live().filter(|extent| extent.start < size).map(|extent| extent.end.min(size));
        self.sizes.record_truncation(ends.max().unwrap_or(0));
    }

    /// See [`Layout::encode`].
    fn store(&self, gfid: Gfid, ends_at_size: bool) -> Fop {
        Fop::SetXattr { gfid, name: Bytes::from_static(XATTR_LAYOUT), value: self.sizes.encode_with(&self.layout, ends_at_size), flags: 0 }
    }

    fn store_next_version(mut self, gfid: Gfid, ends_at_size: bool) -> Fop {
        self.layout.version = self.layout.version.wrapping_add(1);
        self.store(gfid, ends_at_size)
    }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn is_mover(&mut self, r: &ClientRequest) -> bool {
        r.session != 0 && r.session == self.gate().mover
    }

    pub(super) fn attr(&mut self, gfid: Gfid) -> Result<Attr, Errno> {
        if let Reply::Attr(attr) = self.store.query(&Fop::GetAttr { gfid })? { Ok(attr) } else { Err(Errno::EINVAL) }
    }

    fn stripe_record(&mut self, gfid: Gfid) -> Result<Record, Errno> {
        match self.store.query(&Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_LAYOUT) }) {
            Ok(Reply::Data(value)) => Record::decode(&value, self.attr(gfid)?.size),
            Ok(_) | Err(Errno::ENODATA | Errno::ENOENT) => Ok(Default::default()),
            Err(e) => Err(e),
        }
    }

    fn layout(&mut self, gfid: Gfid) -> Result<Layout, Errno> {
        self.stripe_record(gfid).map(|record| record.layout)
    }

    fn is_short_head(&mut self, gfid: Gfid) -> bool {
        !is_chunk(gfid) && self.stripe_record(gfid).is_ok_and(|record| record.is_short)
    }

    /// The payload that goes with an answer of [`Self::stripe_query`].
    pub(super) fn stripe_payload(&mut self, result: &FopResult) -> Bytes {
        match result {
            Ok(Reply::Head(head)) if head.layout.version > 0 => {
                self.stripe_record(head.attr.gfid).map(|record| record.sizes.encode().into()).unwrap_or_default()
            }
            _ => Bytes::new(),
        }
    }

    /// Whether chunks would be left behind if the file were dropped.
    pub(super) fn has_chunks(&mut self, gfid: Gfid) -> bool {
        self.layout(gfid).map_or_else(|e| e != BAD_LAYOUT, |layout| !layout.extents.is_empty())
    }

    /// Refuses a read of bytes that are not in the head.
    pub(super) fn check_in_head(&mut self, gfid: Gfid, start: u64, len: u64) -> Result<(), Errno> {
        let end = start.saturating_add(len);
        let is_striped = end > HEAD_BYTES_MIN && self.layout(gfid)?.overlaps(start, end) && start < self.attr(gfid)?.size;
        if is_striped { Err(WRONG_LAYOUT) } else { Ok(()) }
    }

    /// The answer to a query, unless it is the store's.
    pub(super) fn stripe_query(&mut self, r: &ClientRequest) -> Option<FopResult> {
        match r.fop {
            Fop::Stripe { gfid, ref op } => Some(self.answer_stripe_op(r, gfid, op)),
            _ if self.is_mover(r) => None,
            // The mount asks about the head itself.
            Fop::Read { .. } | Fop::Lseek { .. } if r.fence == UNCACHED => None,
            Fop::Read { gfid, .. } | Fop::Lseek { gfid, .. } if self.is_short_head(gfid) => Some(Err(BAD_LAYOUT)),
            Fop::Read { gfid, offset, len } => self.check_in_head(gfid, offset, len.into()).err().map(Err),
            Fop::Lseek { gfid, offset, .. } => self.check_in_head(gfid, offset, u64::MAX).err().map(Err),
            Fop::Open { gfid, .. } if self.p.deleted.contains_key(&gfid) => Some(Err(Errno::ENOENT)),
            // Nobody reads a head that is empty by now. With other copies the open repairs it, and a writer may truncate it.
            Fop::Open { gfid, flags } if flags & O_ACCMODE == 0 && r.fence != UNCACHED && self.others().is_empty() => {
                self.is_short_head(gfid).then_some(Err(BAD_LAYOUT))
            }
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
                Ok(Reply::Head(Box::new(Head { attr, layout: self.layout(gfid)?, is_deleted, generation: None })))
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
        let (attr, layout) = (self.attr(gfid)?, self.layout(gfid)?);
        if layout.overlaps(start, end) {
            return Err(WRONG_LAYOUT);
        }
        let is_upgraded = self.others().iter().all(|brick| self.peers.get(brick).is_some_and(|peer| peer.features & STRIPING != 0));
        let fits = layout.extents.len() < EXTENTS_MAX && start < end && end <= self.group_limits().file_bytes;
        if !is_upgraded || self.format_level() < FormatLevel::V3 || !fits || attr.kind != FileKind::File || is_chunk(gfid) {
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
            Fop::Stripe { gfid, ref op } => {
                let fop = match SizeOp::decode(op, &r.payload) {
                    Some(op) => self.translate_size_op(r, gfid, &op),
                    None => self.translate_stripe_op(r, gfid, op),
                };
                fop.map(|fop| (r.fop, r.payload) = (fop, Bytes::new()))
            }
            Fop::Project { gfid, op } => self.translate_project_op(gfid, op).map(|fop| r.fop = fop),
            _ if self.is_mover(r) => Ok(()),
            Fop::Write { gfid, offset } => self.prepare_write(gfid, offset, len, false),
            Fop::Fallocate { gfid, offset, len, .. } => self.prepare_write(gfid, offset, len, false),
            Fop::Append { gfid } => self.attr(gfid).and_then(|attr| self.prepare_write(gfid, attr.size, len, true)),
            Fop::SetAttr { gfid, set: SetAttr { size: Some(size), .. } } => self.prepare_truncation(gfid, size),
            Fop::Link { gfid, .. } if self.p.deleted.contains_key(&gfid) => Err(Errno::ENOENT),
            Fop::SetXattr { ref name, .. } | Fop::RemoveXattr { ref name, .. } if is_hidden_xattr(name) => Err(Errno::EPERM),
            _ => Ok(()),
        }
    }

    fn prepare_truncation(&mut self, gfid: Gfid, size: u64) -> Result<(), Errno> {
        let mut record = self.stripe_record(gfid)?;
        if record.layout.extents.is_empty() {
            return Ok(());
        }
        let before = self.attr(gfid)?.size;
        // Truncating a short head to its present size accepts the loss.
        let shrinks = size == 0 || size < before || (size == before && record.is_short);
        if !shrinks {
            return self.settled_record(gfid).map(drop);
        }
        record.truncate(size);
        let ends_at_size = record.layout.overlaps(size, u64::MAX) && !Mutation::KeepTruncatedStripes.is_on();
        self.replicate(gfid, record.store_next_version(gfid, ends_at_size))
    }

    fn prepare_write(&mut self, gfid: Gfid, start: u64, len: u64, appends: bool) -> Result<(), Errno> {
        let end = start.saturating_add(len);
        if end <= HEAD_BYTES_MIN {
            return Ok(());
        }
        let mut record = self.settled_record(gfid)?;
        if !record.layout.overlaps(start, end) {
            return Ok(());
        }
        if !appends {
            return Err(WRONG_LAYOUT);
        }
        record.layout.clip(start);
        self.replicate(gfid, record.store_next_version(gfid, false))
    }

    fn translate_stripe_op(&mut self, r: &ClientRequest, gfid: Gfid, op: &StripeOp) -> Result<Fop, Errno> {
        let no_change = Fop::SetAttr { gfid, set: SetAttr::default() };
        if *op == StripeOp::Destroy && self.p.deleted.contains_key(&gfid) {
            self.p.deleted.insert(gfid, Deleted::Reclaimed);
            self.drop_orphan(gfid);
            return Ok(no_change);
        }
        let (attr, mut record) = (self.attr(gfid)?, self.settled_record(gfid)?);
        let layout = &mut record.layout;
        match *op {
            StripeOp::Commit { id, end, grows } if layout.reaches(id, end) => {
                if grows && end > attr.size {
                    if self.format_level() >= FormatLevel::V4 {
                        record.sizes.allow_rollback();
                    }
                    record.sizes.record_growth(layout, attr.size, end);
                    self.store_sizes(gfid, &record)?;
                }
                let set = SetAttr { size: (grows && end > attr.size).then_some(end), mtime: Some(self.time_of(r)), ..SetAttr::default() };
                return Ok(Fop::SetAttr { gfid, set });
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
        Ok(record.store_next_version(gfid, false))
    }

    fn translate_size_op(&mut self, r: &ClientRequest, gfid: Gfid, op: &SizeOp) -> Result<Fop, Errno> {
        let (attr, mut record) = (self.attr(gfid)?, self.settled_record(gfid)?);
        match *op {
            SizeOp::Checkpoint(ref report) => {
                if record.sizes.record_checkpoint(&record.layout, attr.size, report) {
                    self.store_sizes(gfid, &record)?;
                }
                Ok(Fop::SetAttr { gfid, set: SetAttr::default() })
            }
            SizeOp::RollBack { size, mtime } if mtime == attr.mtime && (record.sizes.head_size()..attr.size).contains(&size) => {
                record.sizes.record_rollback();
                record.truncate(size);
                self.replicate(gfid, record.store_next_version(gfid, true))?;
                Ok(Fop::SetAttr { gfid, set: SetAttr { size: Some(size), mtime: Some(self.time_of(r)), ..SetAttr::default() } })
            }
            SizeOp::EndExtent { id, end, mtime } if mtime == attr.mtime => {
                let extent = record.layout.extents.iter_mut().find(|extent| extent.id == id && (extent.start..extent.end).contains(&end));
                let extent = extent.ok_or(WRONG_LAYOUT)?;
                (extent.end, extent.has_garbage) = (end, true);
                record.truncate(end);
                Ok(record.store_next_version(gfid, false))
            }
            _ => Err(WRONG_LAYOUT),
        }
    }

    /// The sizes are lower bounds, so the old ones stay valid if there is no room for the new ones.
    fn store_sizes(&mut self, gfid: Gfid, record: &Record) -> Result<(), Errno> {
        match self.replicate(gfid, record.store(gfid, false)) {
            Err(Errno::ENOSPC | Errno::EDQUOT | Errno::E2BIG) => Ok(()),
            result => result,
        }
    }

    /// The record of a head that may be about to grow. A short head must not, since its lost data would become a hole.
    fn settled_record(&mut self, gfid: Gfid) -> Result<Record, Errno> {
        let record = self.stripe_record(gfid)?;
        if record.is_short {
            return Err(BAD_LAYOUT);
        }
        if record.is_unsettled {
            self.replicate(gfid, record.store(gfid, false))?;
        }
        Ok(record)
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
