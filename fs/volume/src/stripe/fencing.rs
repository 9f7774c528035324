//! Extends the fence and the locks of a head to its chunks, so that a late write of a former holder changes nothing there either.
//!
//! - A fence is raised at the head and then at every chunk. A writer asks the head before it uses a chunk, so a chunk that is newer than
//!   the fence needs none.
//! - A chunk's group knows nothing of the file's locks. The writer takes a short-lived ticket there, and then has the head confirm its
//!   lock for longer than that. The chunk's group takes the write only with a valid ticket.

use super::write::Handle;
use super::{Stripe, lock};
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::{StripeOp, WRONG_LAYOUT};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A ticket is used for this part of its life. The rest is for the write to arrive.
const TICKET_USE: Duration = Duration::from_secs(1);

/// By chunk: the handle that the head has authorized, the ticket, and when it was requested.
pub(super) type Tickets = BTreeMap<Gfid, (Through, u64, Instant)>;

impl<V: Translator> Stripe<V> {
    /// Changes a chunk under the conditions of a handle of its file.
    pub(super) fn change_chunk(&self, caller: &Caller, handle @ (file, through): Handle, chunk: Gfid, fop: &Fop, data: &[u8]) -> Outcome {
        let outcome = if through == Through::default() {
            self.groups.call_as(caller, fop, data)
        } else {
            let check = Step::plain(StripeOp::CheckTicket(self.ticket(caller, handle, chunk)?).on(chunk));
            let change = Step::Do { fop: fop.clone(), through: Through { hold: 0, ..through }, bytes: data.len() as u32 };
            self.groups.router.in_one_request(caller, chunk, &[check, change], data)
        };
        let state = self.state(file);
        lock(&state).unsynced.add(chunk, 0);
        if outcome == Err(WRONG_LAYOUT) {
            lock(&state).tickets.remove(&chunk);
        }
        outcome.map_err(|e| self.chunk_error(caller, (file, chunk), e))
    }

    fn ticket(&self, caller: &Caller, (file, through): Handle, chunk: Gfid) -> Result<u64, Errno> {
        let (state, now) = (self.state(file), driver::now());
        lock(&state).tickets.retain(|_, (.., asked)| now < *asked + TICKET_USE);
        if let Some((_, ticket, _)) = lock(&state).tickets.get(&chunk).filter(|(authorized, ..)| *authorized == through) {
            return Ok(*ticket);
        }
        let (Reply::Term(ticket), _) = self.groups.call_as(caller, &StripeOp::Ticket.on(chunk), &[])? else { return Err(Errno::EIO) };
        self.groups.call_through_as(caller, &StripeOp::Authorize.on(file), &[], through)?;
        lock(&state).tickets.insert(chunk, (through, ticket, now));
        Ok(ticket)
    }

    /// `fop` sets the file's fence.
    pub(super) fn raise_fence(&self, caller: &Caller, file: Gfid, fop: &Fop) -> Result<Reply, Errno> {
        let Fop::SetXattr { name, value, .. } = fop else { return Err(Errno::EINVAL) };
        let (reply, _) = self.groups.call_as(caller, fop, &[])?;
        for gfid in self.groups.chunks.head(caller, file)?.layout.chunks() {
            match self.groups.call_as(caller, &Fop::SetXattr { gfid, name: name.clone(), value: value.clone(), flags: 0 }, &[]) {
                Ok(_) => lock(&self.state(file)).unsynced.add(gfid, 0),
                Err(Errno::ENOENT) => {}
                Err(e) => return Err(e),
            }
        }
        Ok(reply)
    }
}
