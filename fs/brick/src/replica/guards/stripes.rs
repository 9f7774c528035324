//! The primary's part in striping ([`brickraft_vocabulary::stripe`]): it owns the layouts of its heads.
//!
//! - It refuses I/O on ranges of a head that are stored in chunks, so a mount with an old layout, or of an old release, reads no zeros.
//! - A truncation or an append ends the extents at the end of the file, in the same turn of the file's order.
//! - It records how long each chunk must be before the file grows ([`ChunkSizes`]), and does not serve a head that is too short.
//! - A deleted head stays as an orphan, and is reported until a server has removed its chunks.
//!
//! The mover and appliers copy heads as they are, and are exempt.

use super::fence::is_applier;
use super::projects::space::{allocated, end_of_zeros};
use super::{Admission, Event, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use crate::store::extents::{round_up, subtract};
use brickraft_driver::mutation::{Mutation, SnapshotMutation};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::{
    Attr, Errno, FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, FileKind, Fop, FopResult, Gfid, Reply, SEEK_DATA, SetAttr,
};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::internal::effects::Change;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::project::XATTR_LABEL;
use brickraft_vocabulary::snapshot::layout::retired_dir;
use brickraft_vocabulary::stripe::{
    BAD_LAYOUT, ChunkSizes, EXTENTS_MAX, HEAD_BYTES_MIN, Head, Layout, ReclaimTicket, SizeOp, StripeOp, WRONG_LAYOUT, XATTR_LAYOUT,
    is_chunk,
};
use bytes::Bytes;
use std::collections::BTreeMap;

/// A feature of bricks: as primaries they do what this module does.
pub const STRIPING: u64 = 2;
/// Shorter than the silence after which a mount loses its locks.
const TICKET_MS: u64 = 3_000;
/// The bits of open(2)'s flags that are 0 for a reader.
const O_ACCMODE: u32 = 3;

/// What becomes of a deleted head.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deleted {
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

#[derive(Default)]
pub struct Stripes {
    /// Orphans that only remain because they are striped.
    deleted: BTreeMap<Gfid, Deleted>,
    /// The [`ticket_clock`] at the takeover, or at an applier's last probe. Only later tickets can free space.
    revoked_at: u64,
}

impl Guard for Stripes {
    /// Checks a change against the file's layout, adapts the layout to it, and replaces a [`Fop::Stripe`] by what is to be replicated.
    fn admit(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        self.check_reclaim_ticket(cx, r).map_err(ReplicaError::Errno)?;
        match r.fop {
            Fop::Stripe { gfid, ref op } => {
                let fop = match SizeOp::decode(op, &r.payload) {
                    Some(op) => translate_size_op(cx, pipeline, r, gfid, &op),
                    None => self.translate(cx, pipeline, r, gfid, op),
                };
                fop.map(|fop| (r.fop, r.payload) = (fop, Bytes::new()))
            }
            _ if cx.is_mover(r) || is_applier(r) => Ok(()),
            Fop::Link { gfid, .. } if self.deleted.contains_key(&gfid) => Err(Errno::ENOENT),
            _ => prepare_change(cx, pipeline, r),
        }
        .map_err(ReplicaError::Errno)
    }

    fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        match r.fop {
            Fop::Stripe { gfid, ref op } => Some(self.answer_stripe_op(cx, gfid, op)),
            // An applier sends this probe to every group before and after its work.
            Fop::Lookup { parent, .. } if is_applier(r) && parent == retired_dir(parent.bucket()) => {
                self.revoked_at = ticket_clock(cx);
                None
            }
            _ if cx.is_mover(r) || is_applier(r) => None,
            // The mount asks about the head itself.
            Fop::Read { .. } | Fop::Lseek { .. } if r.fence == UNCACHED => None,
            Fop::Read { gfid, .. } | Fop::Lseek { gfid, .. } if is_short_head(cx, gfid) => Some(Err(BAD_LAYOUT)),
            Fop::Read { gfid, offset, len } => check_in_head(cx, gfid, offset, len.into()).err().map(Err),
            Fop::Lseek { gfid, offset, .. } => check_in_head(cx, gfid, offset, u64::MAX).err().map(Err),
            Fop::Open { gfid, .. } if self.deleted.contains_key(&gfid) => Some(Err(Errno::ENOENT)),
            // Nobody reads a head that is empty by now. With other copies the open repairs it, and a writer may truncate it.
            Fop::Open { gfid, flags } if flags & O_ACCMODE == 0 && r.fence != UNCACHED && cx.others().is_empty() => {
                is_short_head(cx, gfid).then_some(Err(BAD_LAYOUT))
            }
            Fop::GetXattr { ref name, .. } if is_hidden_xattr(name) => Some(Err(Errno::ENODATA)),
            Fop::ListXattr { .. } => Some(cx.store.query(&r.fop).map(|reply| {
                let Reply::Data(names) = reply else { return reply };
                let visible = names.split_inclusive(|byte| *byte == 0).filter(|name| !name.strip_suffix(&[0]).is_some_and(is_hidden_xattr));
                Reply::Data(visible.flatten().copied().collect())
            })),
            _ => None,
        }
    }

    fn observe(&mut self, cx: &mut Cx, _: &mut Pipeline, event: Event<'_>) {
        match event {
            Event::Applied { request: ClientRequest { fop: Fop::Link { gfid, .. }, .. }, .. } => _ = self.deleted.remove(gfid),
            Event::Healed => self.deleted.retain(|gfid, _| !cx.attr(*gfid).is_ok_and(|attr| attr.nlink > 0)),
            Event::Serving => self.revoked_at = ticket_clock(cx),
            _ => {}
        }
    }
}

/// Milliseconds from an origin that no other process has.
fn ticket_clock(cx: &Cx) -> u64 {
    (cx.brick ^ cx.recorded(cx.brick)).wrapping_add(cx.now.since(Time(0)).as_millis() as u64)
}

impl Stripes {
    /// Enforces the request's [`ReclaimTicket`], if it has one.
    fn check_reclaim_ticket(&self, cx: &Cx, r: &ClientRequest) -> Result<(), Errno> {
        let can_have_one = matches!(
            r.fop,
            Fop::Unlink { .. } | Fop::SetAttr { .. } | Fop::Stripe { op: StripeOp::Trimmed { .. } | StripeOp::Destroy, .. }
        );
        let ticket = ReclaimTicket::decode(&r.payload).filter(|_| can_have_one && !SnapshotMutation::ReclaimAfterRestore.is_on());
        if ticket.is_none_or(|ticket| ticket.is_valid(self.revoked_at, ticket_clock(cx))) { Ok(()) } else { Err(WRONG_LAYOUT) }
    }

    fn answer_stripe_op(&self, cx: &mut Cx, gfid: Gfid, op: &StripeOp) -> FopResult {
        let clock = ticket_clock(cx);
        match *op {
            StripeOp::Get => {
                let (attr, is_deleted) = (cx.attr(gfid)?, self.deleted.contains_key(&gfid));
                Ok(Reply::Head(Box::new(Head { attr, layout: layout(cx, gfid)?, is_deleted, generation: None })))
            }
            StripeOp::CanAdd { start, end } => check_room_for_extent(cx, gfid, start, end).map(|()| Reply::Done),
            StripeOp::Ticket => Ok(Reply::Term(clock)),
            StripeOp::CheckTicket(ticket) if clock.wrapping_sub(ticket) < TICKET_MS => Ok(Reply::Done),
            _ => Err(WRONG_LAYOUT),
        }
    }

    fn translate(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &ClientRequest, gfid: Gfid, op: &StripeOp) -> Result<Fop, Errno> {
        let no_change = Fop::SetAttr { gfid, set: SetAttr::default() };
        if *op == StripeOp::Destroy && self.deleted.contains_key(&gfid) {
            self.deleted.insert(gfid, Deleted::Reclaimed);
            pipeline.drop_orphan(gfid);
            return Ok(no_change);
        }
        let (attr, mut record) = (cx.attr(gfid)?, settled_record(cx, pipeline, gfid)?);
        let layout = &mut record.layout;
        match *op {
            StripeOp::Commit { id, end, grows } if layout.reaches(id, end) => {
                if grows && end > attr.size {
                    if cx.format_level >= FormatLevel::V4 {
                        record.sizes.allow_rollback();
                    }
                    record.sizes.record_growth(layout, attr.size, end);
                    store_sizes(cx, pipeline, gfid, &record)?;
                }
                drop_capabilities(cx, pipeline, gfid)?;
                let set = SetAttr { size: (grows && end > attr.size).then_some(end), mtime: Some(cx.time_of(r)), ..SetAttr::default() };
                return Ok(Fop::SetAttr { gfid, set });
            }
            // A retry. After a refusal the mount would remove the chunks.
            StripeOp::Add { ref extent, .. } if layout.extents.iter().any(|known| known.id == extent.id) => return Ok(no_change),
            StripeOp::Add { .. } if self.deleted.contains_key(&gfid) => return Err(Errno::ENOENT),
            StripeOp::Add { version, ref extent } if version == layout.version && extent.is_valid() => {
                check_room_for_extent(cx, gfid, extent.start, extent.end)?;
                // XFS preallocates past the end of a growing file, and keeps that space once the size covers it.
                let (offset, len, mode) = (extent.start, attr.size.min(extent.end - extent.start), FALLOC_KEEP_SIZE | FALLOC_PUNCH_HOLE);
                if offset >= attr.size && len > 0 && cx.limits.supports_fallocate(mode) {
                    pipeline.replicate(cx, gfid, Fop::Fallocate { gfid, offset, len, mode })?;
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

    pub fn deleted(&self) -> impl Iterator<Item = Gfid> {
        self.deleted.keys().copied()
    }

    pub fn is_deleted(&self, gfid: Gfid) -> bool {
        self.deleted.contains_key(&gfid)
    }

    /// Whether an orphan that nobody has open must stay for the sake of its chunks.
    pub fn keeps_deleted_head(&mut self, cx: &mut Cx, gfid: Gfid) -> bool {
        let stays = self.deleted.remove(&gfid) != Some(Deleted::Reclaimed) && !cx.has_left(gfid) && has_chunks(cx, gfid);
        self.deleted.extend(stays.then_some((gfid, Deleted::HasChunks)));
        stays
    }
}

fn stripe_record(cx: &mut Cx, gfid: Gfid) -> Result<Record, Errno> {
    match cx.store.query(&Fop::GetXattr { gfid, name: Bytes::from_static(XATTR_LAYOUT) }) {
        Ok(Reply::Data(value)) => Record::decode(&value, cx.attr(gfid)?.size),
        Ok(_) | Err(Errno::ENODATA | Errno::ENOENT) => Ok(Default::default()),
        Err(e) => Err(e),
    }
}

pub fn layout(cx: &mut Cx, gfid: Gfid) -> Result<Layout, Errno> {
    stripe_record(cx, gfid).map(|record| record.layout)
}

fn is_short_head(cx: &mut Cx, gfid: Gfid) -> bool {
    !is_chunk(gfid) && stripe_record(cx, gfid).is_ok_and(|record| record.is_short)
}

/// The chunk sizes that accompany a [`Reply::Head`].
pub fn stripe_payload(cx: &mut Cx, result: &FopResult) -> Bytes {
    match result {
        Ok(Reply::Head(head)) if head.layout.version > 0 => {
            stripe_record(cx, head.attr.gfid).map(|record| record.sizes.encode().into()).unwrap_or_default()
        }
        _ => Bytes::new(),
    }
}

/// Whether chunks would be left behind if the file were dropped.
pub fn has_chunks(cx: &mut Cx, gfid: Gfid) -> bool {
    layout(cx, gfid).map_or_else(|e| e != BAD_LAYOUT, |layout| !layout.extents.is_empty())
}

/// Refuses a read of bytes that are not in the head.
fn check_in_head(cx: &mut Cx, gfid: Gfid, start: u64, len: u64) -> Result<(), Errno> {
    let end = start.saturating_add(len);
    let is_striped = end > HEAD_BYTES_MIN && layout(cx, gfid)?.overlaps(start, end) && start < cx.attr(gfid)?.size;
    if is_striped { Err(WRONG_LAYOUT) } else { Ok(()) }
}

fn check_room_for_extent(cx: &mut Cx, gfid: Gfid, start: u64, end: u64) -> Result<(), Errno> {
    let (attr, layout) = (cx.attr(gfid)?, layout(cx, gfid)?);
    if layout.overlaps(start, end) {
        return Err(WRONG_LAYOUT);
    }
    let is_upgraded = cx.others().iter().all(|brick| cx.peers.get(brick).is_some_and(|peer| peer.features & STRIPING != 0));
    let fits = layout.extents.len() < EXTENTS_MAX && start < end && end <= cx.limits.file_bytes;
    if !is_upgraded || cx.format_level < FormatLevel::V3 || !fits || attr.kind != FileKind::File || is_chunk(gfid) {
        return Err(Errno::EOPNOTSUPP);
    }
    if start >= attr.size {
        return Ok(());
    }
    let has_data = match cx.store.query(&Fop::Lseek { gfid, offset: start, whence: SEEK_DATA }) {
        Ok(Reply::Offset(data)) => data < end,
        other => other != Err(Errno::ENXIO),
    };
    let is_reserved = cx.store.heal_allocated(gfid, start, end.min(attr.size)).is_ok_and(|(ranges, _)| !ranges.is_empty());
    if has_data || is_reserved { Err(Errno::EEXIST) } else { Ok(()) }
}

fn prepare_truncation(cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid, size: u64) -> Result<(), Errno> {
    let mut record = stripe_record(cx, gfid)?;
    if record.layout.extents.is_empty() {
        return Ok(());
    }
    let before = cx.attr(gfid)?.size;
    // Truncating a short head to its present size accepts the loss.
    let shrinks = size == 0 || size < before || (size == before && record.is_short);
    if !shrinks {
        return settled_record(cx, pipeline, gfid).map(drop);
    }
    record.truncate(size);
    let ends_at_size = record.layout.overlaps(size, u64::MAX) && !Mutation::KeepTruncatedStripes.is_on();
    pipeline.replicate(cx, gfid, record.store_next_version(gfid, ends_at_size))
}

fn prepare_write(cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid, start: u64, len: u64, appends: bool) -> Result<(), Errno> {
    let end = start.saturating_add(len);
    if end <= HEAD_BYTES_MIN {
        return Ok(());
    }
    let mut record = settled_record(cx, pipeline, gfid)?;
    if !record.layout.overlaps(start, end) {
        return Ok(());
    }
    if !appends {
        return Err(WRONG_LAYOUT);
    }
    record.layout.clip(start);
    pipeline.replicate(cx, gfid, record.store_next_version(gfid, false))
}

fn translate_size_op(cx: &mut Cx, pipeline: &mut Pipeline, r: &ClientRequest, gfid: Gfid, op: &SizeOp) -> Result<Fop, Errno> {
    let (attr, mut record) = (cx.attr(gfid)?, settled_record(cx, pipeline, gfid)?);
    match *op {
        SizeOp::Checkpoint(ref report) => {
            if record.sizes.record_checkpoint(&record.layout, attr.size, report) {
                store_sizes(cx, pipeline, gfid, &record)?;
            }
            Ok(Fop::SetAttr { gfid, set: SetAttr::default() })
        }
        SizeOp::RollBack { size, mtime } if mtime == attr.mtime && (record.sizes.head_size()..attr.size).contains(&size) => {
            record.sizes.record_rollback();
            record.truncate(size);
            pipeline.replicate(cx, gfid, record.store_next_version(gfid, true))?;
            Ok(Fop::SetAttr { gfid, set: SetAttr { size: Some(size), mtime: Some(cx.time_of(r)), ..SetAttr::default() } })
        }
        SizeOp::EndExtent { id, end, mtime } if mtime == attr.mtime => {
            let extent = record.layout.extents.iter_mut().find(|extent| extent.id == id && (extent.start..extent.end).contains(&end));
            let extent = extent.ok_or(WRONG_LAYOUT)?;
            (extent.end, extent.has_garbage) = (end, true);
            record.truncate(end);
            Ok(record.store_next_version(gfid, false))
        }
        SizeOp::Unreserve { start, end } if start < end => {
            unreserve(cx, pipeline, &attr, (start, end))?;
            Ok(Fop::SetAttr { gfid, set: SetAttr { mtime: Some(attr.mtime), ..SetAttr::default() } })
        }
        _ => Err(WRONG_LAYOUT),
    }
}

/// Adapts a file's layout to a mount's change of it.
fn prepare_change(cx: &mut Cx, pipeline: &mut Pipeline, r: &ClientRequest) -> Result<(), Errno> {
    let Some((gfid, change)) = r.fop.effects().change() else { return Ok(()) };
    let len = r.payload.len() as u64;
    match change {
        Change::Write(offset) => prepare_write(cx, pipeline, gfid, offset, len, false),
        Change::Allocate { offset, len, .. } => prepare_write(cx, pipeline, gfid, offset, len, false),
        Change::Append => cx.attr(gfid).and_then(|attr| prepare_write(cx, pipeline, gfid, attr.size, len, true)),
        Change::Resize(size, _) => prepare_truncation(cx, pipeline, gfid, size),
        Change::Xattr(name, _) if is_hidden_xattr(name) => Err(Errno::EPERM),
        Change::Xattr(..) | Change::Attributes(_) | Change::Layout(_) | Change::Project => Ok(()),
    }
}

/// It runs in the file's order, so unlike a punch or a truncation by the mount it cannot destroy a concurrent write.
fn unreserve(cx: &mut Cx, pipeline: &mut Pipeline, &Attr { gfid, size, .. }: &Attr, (start, end): (u64, u64)) -> Result<(), Errno> {
    let fallocate = |mode, (offset, end): (u64, u64)| Fop::Fallocate { gfid, offset, len: end - offset, mode: mode | FALLOC_KEEP_SIZE };
    let hole_end = end_of_zeros(cx, gfid, start, end.min(round_up(size)))?;
    if start < hole_end && cx.limits.punches {
        pipeline.replicate(cx, gfid, fallocate(FALLOC_PUNCH_HOLE, (start, hole_end)))?;
    }
    if end <= round_up(size) {
        return Ok(());
    }
    // Only truncation frees space beyond the end of a file, and it frees all of it.
    let kept = subtract(&allocated(cx, gfid, round_up(size), u64::MAX)?, &[(start, end)]);
    pipeline.replicate(cx, gfid, Fop::SetAttr { gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } })?;
    kept.into_iter().try_for_each(|range| pipeline.replicate(cx, gfid, fallocate(0, range)))
}

/// A write removes a file's capabilities. The brick's file system does that only for a write to the head itself.
fn drop_capabilities(cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid) -> Result<(), Errno> {
    let name = Bytes::from_static(b"security.capability");
    match cx.store.query(&Fop::GetXattr { gfid, name: name.clone() }) {
        Ok(_) => pipeline.replicate(cx, gfid, Fop::RemoveXattr { gfid, name }),
        Err(Errno::ENODATA | Errno::EOPNOTSUPP) => Ok(()),
        Err(e) => Err(e),
    }
}

/// The sizes are lower bounds, so the old ones stay valid if there is no room for the new ones.
fn store_sizes(cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid, record: &Record) -> Result<(), Errno> {
    match pipeline.replicate(cx, gfid, record.store(gfid, false)) {
        Err(Errno::ENOSPC | Errno::EDQUOT | Errno::E2BIG) => Ok(()),
        result => result,
    }
}

/// The record of a head that may be about to grow. A short head must not, since its lost data would become a hole.
fn settled_record(cx: &mut Cx, pipeline: &mut Pipeline, gfid: Gfid) -> Result<Record, Errno> {
    let record = stripe_record(cx, gfid)?;
    if record.is_short {
        return Err(BAD_LAYOUT);
    }
    if record.is_unsettled {
        pipeline.replicate(cx, gfid, record.store(gfid, false))?;
    }
    Ok(record)
}
