//! Frees the space that a truncated or deleted file no longer needs in its chunks.

use super::{Chunks, fsync};
use crate::distribute::DIRECT;
use crate::distribute::routing::requests::sync;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, Reply, SetAttr, if_any};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::stripe::{Column, Extent, ReclaimTicket, StripeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use std::collections::BTreeMap;

/// The replies to [`StripeOp::Ticket`], for a head and for its chunks that have space to free.
type Tickets = BTreeMap<Gfid, FopResult>;

impl<V: Translator> Chunks<V> {
    /// Anybody can repeat it, and should after [`WRONG_LAYOUT`].
    pub(crate) fn reclaim(&self, caller: &Caller, file: Gfid) -> Result<(), Errno> {
        // The tickets are older than the evidence, so a restore that outdates it also revokes them.
        let Some(tickets) = &if_any(self.tickets(caller, file))? else { return Ok(()) };
        let Some(head) = if_any(self.durable_head(caller, file))? else { return Ok(()) };
        let remove = |chunk| {
            if_any(self.send_with_ticket(caller, tickets, chunk, Fop::Unlink { parent: Gfid::FAR, name: far_name(chunk, file) }))?;
            self.router.send(caller, chunk, sync(Gfid::FAR)).map(drop)
        };
        // A group that is down does not keep the others from freeing their space.
        let mut result = Ok(());
        for extent in &head.layout.extents {
            for column in extent.columns() {
                if head.is_deleted || !extent.is_live() {
                    result = result.and(remove(column.gfid()));
                } else if extent.has_garbage {
                    result = result.and(if_any(self.trim_chunk(caller, tickets, file, column)).map(drop));
                }
            }
        }
        result?;
        let last = if head.is_deleted { StripeOp::Destroy } else { StripeOp::Trimmed { version: head.layout.version } };
        if_any(self.send_with_ticket(caller, tickets, file, last.on(file))).map(drop)
    }

    fn tickets(&self, caller: &Caller, file: Gfid) -> Result<Tickets, Errno> {
        let Reply::Head(head) = self.router.send(caller, file, (StripeOp::Get.on(file), UNCACHED))? else { return Err(Errno::EIO) };
        let extents = head.layout.extents.iter().filter(|extent| head.is_deleted || !extent.is_live() || extent.has_garbage);
        let objects: Vec<Gfid> = extents.flat_map(Extent::chunks).chain([file]).collect();
        let tickets = self.router.send_each(caller, objects.iter().map(|&gfid| (gfid, (StripeOp::Ticket.on(gfid), UNCACHED))).collect());
        Ok(objects.into_iter().zip(tickets).collect())
    }

    fn send_with_ticket(&self, caller: &Caller, tickets: &Tickets, of: Gfid, fop: Fop) -> Result<(), Errno> {
        let Reply::Term(clock) = tickets.get(&of).cloned().ok_or(WRONG_LAYOUT)?? else { return Err(Errno::EIO) };
        let step = Step::Do { fop, through: DIRECT, bytes: ReclaimTicket::BYTES as u32 };
        self.router.in_one_request(caller, of, &[step], &ReclaimTicket::new(clock).encode()).map(drop)
    }

    /// Ends a chunk where its extent ends. That also frees reserved space, but may extend the chunk, so a short one is left as it is.
    fn trim_chunk(&self, caller: &Caller, tickets: &Tickets, file: Gfid, column: Column<'_>) -> Result<(), Errno> {
        let (gfid, size) = (column.gfid(), column.share_of(u64::MAX));
        let required = self.sized_head(caller, file)?.sizes.required(column);
        if self.repaired_size(caller, gfid)? < required {
            return Ok(());
        }
        self.send_with_ticket(caller, tickets, gfid, Fop::SetAttr { gfid, set: SetAttr { size: Some(size), ..SetAttr::default() } })?;
        self.router.send(caller, gfid, fsync(gfid)).map(drop)
    }
}
