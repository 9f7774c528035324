//! A request's path through the primary: admission to the order, the guards, the local disk, replication and the answer.

use super::Primary;
use super::appends::Retry;
use super::seals::{broken_entries, broken_objects, broken_parents, find_again, is_unverified_pointer, may_have_lost_name};
use crate::checksums::FileBlocks;
use crate::replica::guards::snapshots::{names_hidden, objects, retire};
use crate::replica::guards::stripes::{has_chunks, stripe_payload};
use crate::replica::guards::{Event, locks::is_lock, quorum::NO_QUORUM};
use crate::replica::protocol::flight::{Flight, Op, Outcome, forget_relinked};
use crate::replica::protocol::order::{Ticket, keys};
use crate::replica::protocol::tasks::{DataTask, Task};
use crate::replica::protocol::{order::Mode::Exclusive, sessions::Known};
use crate::replica::recovery::lineage::Lineage;
use crate::replica::verify::{access, confirm::Asked, confirm::Resume, undecided::is_misnamed};
use crate::replica::{ClientRequest, Cx, LocalCopy, RepOp, ReplicaError};
use crate::store::{DataDone, DataOp};
use crate::touches::{is_change, named_objects};
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, FopResult, Gfid, RENAME_EXCHANGE, Reply, SetAttr, TimeSpec};
use brickraft_vocabulary::gate::MOVER_TIME;
use brickraft_vocabulary::inspection::Inspection;
use brickraft_vocabulary::internal::inspect::Inspect;
use bytes::Bytes;

/// Most requests that wait during a freeze or a takeover.
const BACKLOG_MAX: usize = 4096;

impl Primary {
    pub fn on_request(&mut self, cx: &mut Cx, lineage: &Lineage, r: ClientRequest) {
        if self.pipeline.health.has_failed() {
            return cx.refuse(&r, ReplicaError::Busy);
        }
        if r.epoch != cx.group.epoch {
            return cx.refuse(&r, ReplicaError::WrongEpoch { config: cx.group.clone() });
        }
        if cx.now >= cx.lease && !Mutation::ServeAfterLease.is_on() {
            return cx.refuse(&r, ReplicaError::NoLease);
        }
        // It would answer with old data, and each change would make the copies diverge.
        if lineage.is_outdated(cx) {
            return cx.refuse(&r, ReplicaError::Busy);
        }
        cx.sessions.ack(r.session, r.acked);
        if self.is_serving() && self.pipeline.deduplicate(cx, &r) {
            return;
        }
        let is_held = self.restart.holds(&r.fop) || (self.holds_changes(cx.now) && is_change(&r.fop));
        if self.is_serving() && self.incarnation_after_transfer().is_none() && !is_held {
            self.admit(cx, r, Asked::Nothing);
        } else if self.backlog.len() < BACKLOG_MAX {
            self.backlog.push_back(r);
        } else {
            cx.refuse(&r, ReplicaError::Busy);
        }
    }

    /// Admits the requests that have waited, and the primary's own changes. Returns whether there were any.
    pub(super) fn admit_backlog(&mut self, cx: &mut Cx) -> bool {
        let has_any = !self.backlog.is_empty() || !self.pipeline.internal.is_empty();
        while let Some(r) = self.backlog.pop_front() {
            if r.epoch != cx.group.epoch && r.epoch + 1 != cx.group.epoch {
                cx.refuse(&r, ReplicaError::WrongEpoch { config: cx.group.clone() });
            } else if !self.pipeline.deduplicate(cx, &r) {
                self.admit(cx, r, Asked::Nothing);
            }
        }
        for op in self.pipeline.internal.drain(..) {
            let key = if let RepOp::DropOrphan(gfid) = op { Some((gfid, Exclusive)) } else { None };
            cx.tasks.insert(cx.order.admit(key.as_slice()), Task::Internal(op));
        }
        has_any
    }

    pub(super) fn resume(&mut self, cx: &mut Cx, next: Resume) {
        match next {
            Resume::Admit(r, _) if self.is_frozen() && is_change(&r.fop) => self.pipeline.busy(cx, &r),
            Resume::Admit(r, asked) => self.admit(cx, r, asked),
            Resume::NamedElsewhere(r, gfid) if self.scrubs.has_searched_name(gfid) => self.admit(cx, r, Asked::Answer),
            Resume::NamedElsewhere(r, _) => self.pipeline.busy(cx, &r),
        }
    }

    /// Puts a request into the order.
    fn admit(&mut self, cx: &mut Cx, r: ClientRequest, asked: Asked) {
        let confirmed = asked != Asked::Nothing;
        if !self.pipeline.has_room(cx, &r, self.confirmer.pending()) {
            return self.pipeline.busy(cx, &r);
        }
        if is_lock(&r.fop) {
            return self.guards.request_lock(cx, r);
        }
        let ticket = match r.fop {
            // It must not overtake the delayed change that opens the file, or one that relies on its being open.
            Fop::Release { gfid } if cx.order.has_barrier() => cx.order.admit(&[(gfid, Exclusive)]),
            Fop::Release { gfid } => return self.release(cx, &r, gfid),
            _ => cx.order.admit(&keys(&r.fop)),
        };
        if let Fop::Write { gfid, offset } = r.fop {
            cx.order.note_write(ticket, gfid, (offset, r.payload.len()), r.time);
        }
        if !confirmed && cx.hold_if_cold(ticket, &r.fop, r.payload.len()) {
            self.prefetch_at_second_brick(cx, &r.fop);
        }
        let task = if is_change(&r.fop) || matches!(r.fop, Fop::Release { .. }) {
            self.pipeline.begin_request(&r);
            Task::Change(r, confirmed)
        } else {
            Task::Query(r, asked)
        };
        cx.tasks.insert(ticket, task);
    }

    fn release(&mut self, cx: &mut Cx, r: &ClientRequest, gfid: Gfid) {
        if cx.sessions.release(r.session, gfid) {
            self.pipeline.drop_orphan(gfid);
        }
        cx.sessions.remember(r.session, r.op, Ok(Reply::Done));
        cx.reply(r.conn, r.request, Ok(Reply::Done), Bytes::new());
    }

    /// An operation has its turn.
    pub fn start(&mut self, cx: &mut Cx, local: &mut LocalCopy, ticket: Ticket) {
        match cx.tasks.remove(ticket) {
            Some(Task::Query(r, asked)) => self.start_query(cx, ticket, r, asked),
            Some(Task::Change(r, confirmed)) => self.start_change(cx, local, ticket, r, confirmed),
            Some(Task::Internal(op)) => self.start_internal(cx, local, ticket, op),
            Some(Task::Repair) if self.blocks.on_turn(ticket) => {}
            Some(Task::Repair) => self.repairs.on_turn(cx, ticket),
            Some(Task::Replicated(_)) | None => cx.order.done(ticket),
        }
    }

    fn start_change(&mut self, cx: &mut Cx, local: &mut LocalCopy, ticket: Ticket, mut r: ClientRequest, confirmed: bool) {
        let known = cx.sessions.known(r.session, r.op);
        if known != Known::New || matches!(r.fop, Fop::Release { .. }) {
            cx.order.done(ticket);
            self.pipeline.end_request(&r);
            return match (known, &r.fop) {
                (Known::New, &Fop::Release { gfid }) => self.release(cx, &r, gfid),
                // It was answered while this copy waited, and must not run after its answer.
                (Known::Done(result), _) => cx.reply(r.conn, r.request, result.map_err(ReplicaError::Errno), Bytes::new()),
                _ => {}
            };
        }
        cx.take_broken_seals();
        let behind = objects_behind(cx, &r.fop);
        if behind.iter().any(|attr| cx.order.blocked(ticket, attr.gfid)) {
            return cx.tasks.insert(ticket, Task::Change(r, confirmed));
        }
        if self.guards.snapshots.names_retired(cx, &r) {
            cx.order.done(ticket);
            return self.answer_unapplied(cx, &r, Err(Errno::ENOENT));
        }
        let broken = [broken_parents(cx, &r.fop), broken_objects(cx, &r.fop, &behind)].concat();
        if self.repairs_first(cx, &r, broken) {
            return cx.order.done(ticket);
        }
        if let retry @ (Retry::IsUnknownYet | Retry::MayRepeat) = self.appends.check(cx, &r) {
            cx.order.done(ticket);
            return if retry == Retry::MayRepeat { self.answer_unapplied(cx, &r, Err(Errno::EIO)) } else { self.pipeline.busy(cx, &r) };
        }
        // A name that `FAR` has lost may be that of a bucket's versions.
        if matches!(r.fop, Fop::SetAttr { gfid: Gfid::FAR, set: SetAttr { mode: Some(_), .. } }) && !self.guards.snapshots.is_active(cx) {
            self.repairs.undecided.confirm_far(cx);
        }
        let admission = self.guards.admit(cx, &mut self.pipeline, &mut r, &behind);
        self.launch_prepared(cx, local);
        match admission.map(|()| access::check_change(cx, &r)) {
            Ok(Ok(())) => match self.execute(cx, local, ticket, &mut r, &behind) {
                Ok(()) => return,
                Err(e) => self.refused(cx, &r, e, confirmed),
            },
            Err(ReplicaError::Errno(NO_QUORUM)) if !cx.has_quorum() => self.answer_unapplied(cx, &r, Err(NO_QUORUM)),
            Err(ReplicaError::Errno(e)) => self.refused(cx, &r, e, confirmed),
            // The `EIO` of a damaged file is no failure of the disk.
            Ok(Err(ReplicaError::Errno(e))) => self.answer_unapplied(cx, &r, Err(e)),
            Err(_) | Ok(Err(_)) => self.pipeline.busy(cx, &r),
        }
        cx.order.done(ticket);
    }

    fn launch_prepared(&mut self, cx: &mut Cx, local: &mut LocalCopy) {
        for op in std::mem::take(&mut self.pipeline.prepared) {
            let flight = Flight::internal(cx, op);
            self.launch(cx, local, flight);
        }
    }

    /// Starts an admitted change. After an error nothing has changed, and the caller still has the ticket.
    fn execute(&mut self, cx: &mut Cx, local: &mut LocalCopy, ticket: Ticket, r: &mut ClientRequest, behind: &[Attr]) -> Result<(), Errno> {
        cx.stamp(self.pipeline.last_seq() + 1);
        let (gfid, size_before, others_first) = match r.fop {
            Fop::Write { gfid, .. } | Fop::Append { gfid } => (gfid, place_write(cx, r, gfid)?, None),
            Fop::Fsync { gfid, .. } => cx.store.query(&Fop::GetAttr { gfid }).map(|_| (gfid, 0, None))?,
            Fop::SetXattr { gfid, .. } | Fop::Fallocate { gfid, .. } if !cx.others().is_empty() && cx.attr(gfid).is_ok() => {
                // The payload is at most a precondition, which only the primary checks.
                r.payload.clear();
                (gfid, 0, Some(ticket))
            }
            _ => return self.apply_locally(cx, local, r, behind).map(|()| cx.order.done(ticket)),
        };
        let time = cx.time_of(r);
        let time = cx.order.overwritten_at(gfid).map_or(time, |latest| latest.max(time));
        let mut flight = Flight::new(cx, r, time, vec![gfid], Vec::new());
        (flight.size_before, flight.others_first) = (size_before, others_first);
        let (data_op, is_sync) = (flight.op.data_op(), flight.op.is_sync());
        let seq = self.launch(cx, local, flight);
        match data_op {
            Some(sync) if is_sync => {
                // The changes that it covers have ended, since they were in the same queue. Later ones need not wait.
                cx.order.done(ticket);
                cx.submit(DataTask::Flight(seq, 0), sync);
            }
            Some(write) => cx.submit_write(ticket, DataTask::Flight(seq, ticket), write),
            None => {}
        }
        Ok(())
    }

    /// Applies a change of names or attributes on this disk, and replicates it if that succeeds.
    fn apply_locally(&mut self, cx: &mut Cx, local: &mut LocalCopy, r: &ClientRequest, behind: &[Attr]) -> Result<(), Errno> {
        // A file that has moved is open at its new group. Kept here, it could not move back.
        let deleted = losing_last_name(&r.fop, behind).filter(|_| !names_hidden(&r.fop));
        let unlinked = deleted.filter(|_| r.time != Some(MOVER_TIME));
        let is_open = unlinked.is_some_and(|gfid| cx.sessions.is_open(gfid));
        let may_be_open = is_open || self.grace_until.is_some_and(|until| cx.now < until);
        let keep = unlinked
            .filter(|gfid| may_be_open || has_chunks(cx, *gfid))
            .or_else(|| deleted.filter(|gfid| !cx.has_left(*gfid) && self.guards.snapshots.keeps(cx, *gfid)));
        keep.map_or(Ok(()), |gfid| cx.store.keep_orphan(gfid, true))?;
        let label = if r.fop.creates().is_some() { r.payload.clone() } else { Bytes::new() };
        let time = cx.time_of(r);
        let mut touches: Vec<Gfid> = named_objects(&r.fop).chain(behind.iter().map(|attr| attr.gfid)).collect();
        touches.sort_unstable();
        touches.dedup();
        cx.journal.log_attempt(&mut cx.store, &r.fop, &touches);
        let reply = cx.apply(&r.fop, time, &label).inspect_err(|e| {
            note_refusal(cx, &r.fop, &touches, *e);
            let _ = keep.filter(|_| !is_open).map(|gfid| cx.store.keep_orphan(gfid, false));
        })?;
        forget_relinked(cx, &r.fop);
        self.observe(cx, Event::Applied { request: r, behind, keep: keep.as_slice() });
        self.confirmer.hints.note_change(&r.fop, new_directory(r, &reply, time));
        // It is kept only for its chunks or for snapshots, so no close will follow.
        if let Some(gfid) = keep.filter(|_| !may_be_open) {
            self.pipeline.drop_orphan(gfid);
        }
        if let (Fop::Create { open: true, .. }, Reply::Attr(attr)) = (&r.fop, &reply) {
            cx.sessions.open(r.session, attr.gfid);
        }
        let mut flight = Flight::new(cx, r, time, touches, keep.into_iter().collect());
        (flight.local, flight.op.payload) = (Some(Ok(reply)), label);
        self.launch(cx, local, flight);
        Ok(())
    }

    /// A guard or the local disk has refused a change.
    fn refused(&mut self, cx: &mut Cx, r: &ClientRequest, e: Errno, confirmed: bool) {
        if matches!(e, Errno::EIO | Errno::EROFS) && !cx.others().is_empty() {
            // The disk has failed, so the other bricks take over.
            cx.note_damage(format!("the disk refused a change: {e}"));
            self.pipeline.health.step_down(cx.others());
            return self.pipeline.busy(cx, r);
        }
        if e == Errno::ENOENT && find_again(cx, r) {
            return self.pipeline.busy(cx, r);
        }
        if e == Errno::ENOENT && may_have_lost_name(cx, &r.fop) {
            return self.answer_unapplied(cx, r, Err(Errno::EIO));
        }
        let happened = r.retry && cx.sessions.is_doubtful(r.session, r.op) && has_happened(cx, &r.fop, e);
        // While another brick is asked the op counts as under way, so that a retry does not overtake it.
        if !happened && e == Errno::ENOENT && !confirmed && self.confirmer.confirm(cx, &mut self.pipeline, r) {
            return;
        }
        self.answer_unapplied(cx, r, if happened { Ok(Reply::Done) } else { Err(e) });
    }

    /// Answers a change that no brick applies.
    fn answer_unapplied(&mut self, cx: &mut Cx, r: &ClientRequest, result: Result<Reply, Errno>) {
        self.pipeline.end_request(r);
        if !matches!(r.fop, Fop::Fsync { .. }) {
            cx.sessions.remember(r.session, r.op, result.clone());
        }
        self.pipeline.reply_after(cx, r, &named_objects(&r.fop).collect::<Vec<_>>(), result, Bytes::new());
    }

    fn start_internal(&mut self, cx: &mut Cx, local: &mut LocalCopy, ticket: Ticket, op: RepOp) {
        cx.order.done(ticket);
        let touches = match op {
            RepOp::DropOrphan(gfid) => {
                // A file that has lost its name is still in the index, unlike a deleted one.
                let named = cx.attr(gfid).is_ok_and(|attr| attr.nlink > 0) || cx.store.heal_lost(gfid, false) == Ok(true);
                if (cx.sessions.is_open(gfid) && !cx.has_left(gfid)) || named || self.guards.stripes.keeps_deleted_head(cx, gfid) {
                    return;
                }
                if self.guards.snapshots.keeps(cx, gfid) {
                    // Otherwise it has another turn later. A bucket that still has versions may be about to arrive.
                    if cx.has_left(gfid) || retire(cx, &mut self.pipeline, gfid).is_err() {
                        self.grace_until.get_or_insert(cx.now.after(cx.timing.grace));
                    } else {
                        self.guards.snapshots.shorten_retired(cx, &mut self.pipeline, gfid);
                    }
                    return self.launch_prepared(cx, local);
                }
                if let Err(e) = cx.store.keep_orphan(gfid, false) {
                    return cx.note_damage(format!("cannot remove the unlinked file {gfid}: {e}"));
                }
                vec![gfid]
            }
            _ => Vec::new(),
        };
        let time = cx.op_time();
        let flight = Flight::internal(cx, Op::new(op, touches, time));
        self.launch(cx, local, flight);
    }

    /// Numbers an operation, tells the parts that track changes, and sends it to the secondaries.
    fn launch(&mut self, cx: &mut Cx, local: &mut LocalCopy, mut flight: Flight) -> u64 {
        let seq = self.pipeline.last_seq() + 1;
        flight.op.seq = seq;
        local.record_change(cx, &flight.op);
        if !flight.op.is_sync() {
            self.observe(cx, Event::Started(&flight));
            self.confirmer.compared.note_change(&flight.op);
            self.joins.note_started(&flight.op);
            if flight.local.is_some() {
                self.joins.note_applied(&flight.op);
            }
        }
        self.pipeline.send(cx, flight);
        self.settle(cx, seq);
        seq
    }

    /// A write or an fsync has ended on this disk.
    pub fn on_data(&mut self, cx: &mut Cx, seq: u64, done: DataDone) {
        let has_failed = matches!(done, DataDone::Write(Err(_)));
        let Some(op) = self.pipeline.on_local_result(seq, done) else { return };
        if has_failed {
            cx.journal.note_failure(&op.touches);
        }
        self.joins.note_applied(op);
        self.settle(cx, seq);
    }

    /// Ends a flight if its outcome is certain.
    pub(super) fn settle(&mut self, cx: &mut Cx, seq: u64) {
        let Some((flight, outcome)) = self.pipeline.settle(cx, seq, |op| self.joins.note_applied(op)) else { return };
        if outcome == Outcome::ShortWrite {
            self.joins.note_rewritten(&flight.op.touches);
        }
        if outcome != Outcome::Applied {
            cx.journal.note(|set| flight.op.touches.iter().for_each(|gfid| set.note_whole(*gfid)));
            self.repairs.queue_undo(cx, &mut self.pipeline, &flight.op);
        }
        self.observe(cx, Event::Completed(&flight));
        self.pipeline.answer(cx, flight, self.repairs.is_undoing(seq));
    }

    fn start_query(&mut self, cx: &mut Cx, ticket: Ticket, r: ClientRequest, asked: Asked) {
        let (confirmed, broken) = (asked != Asked::Nothing, broken_objects(cx, &r.fop, &[]));
        if self.repairs_first(cx, &r, broken) {
            return cx.order.done(ticket);
        }
        if let Err(refusal) = self.guards.check_access(cx, &r) {
            cx.order.done(ticket);
            return match refusal {
                // The disk has failed a guard, and another brick may take over.
                ReplicaError::Errno(Errno::EIO) => self.answer_query(cx, r, confirmed, Err(Errno::EIO), Bytes::new()),
                refusal => cx.refuse(&r, refusal),
            };
        }
        if let Some(result) = self.guards.answer(cx, &r) {
            cx.order.done(ticket);
            let payload = stripe_payload(cx, &result);
            return self.answer_query(cx, r, confirmed, result, payload);
        }
        if let Fop::Read { gfid, offset, len } = r.fop {
            cx.tasks.insert(ticket, Task::Query(r, asked));
            return cx.submit(DataTask::Query(ticket), DataOp::Read { gfid, offset, len });
        }
        // A file that cannot be repaired must still be removable.
        let may_be_damaged = !(confirmed && matches!(r.fop, Fop::GetAttr { .. }));
        if let Some(blocks) = may_be_damaged.then(|| access::damaged_blocks(cx, &r.fop, &[])).flatten() {
            cx.order.done(ticket);
            return self.repair_for(cx, r, confirmed, blocks);
        }
        // It would be done again after the second brick's answer. A mover's stat is its open: it removes all copies afterwards.
        if !confirmed
            && matches!(r.fop, Fop::ReadDir { cookie: 0, .. } | Fop::Open { .. } | Fop::Inspect { query: Inspection::Stat, .. })
            && self.confirmer.confirm(cx, &mut self.pipeline, &r)
        {
            return cx.order.done(ticket);
        }
        if let Some((gfid, Inspect::ReportMismatch)) = Inspect::of(&r.fop) {
            self.repairs.queue_verification(cx, gfid);
        }
        cx.take_broken_seals();
        let mut result = objects(cx, &r).unwrap_or_else(|| access::query(cx, &r.fop));
        // A second brick confirms a lookup. Without one the seal has to.
        let is_unconfirmed = cx.awaits_second_copy() || (cx.group.in_sync.len() == 1 && result == Err(Errno::ENOENT));
        let checks_names = is_unconfirmed && matches!(r.fop, Fop::Lookup { .. });
        let mut broken = broken_entries(cx, &r.fop, checks_names);
        broken.extend((broken.is_empty() && cx.group.in_sync.len() == 1 && is_misnamed(&r.fop, &result)).then_some(Gfid::FAR));
        broken.extend(result.as_ref().ok().and_then(|reply| self.uncompared_listing(cx, &r.fop, reply)));
        if self.repairs_first(cx, &r, broken) || self.compares_first(cx, &r, &result, asked) {
            return cx.order.done(ticket);
        }
        if let Some(blocks) = access::damaged_entry(cx, &r.fop, &result).filter(|_| !confirmed || cx.awaits_second_copy()) {
            cx.order.done(ticket);
            return self.repair_for(cx, r, confirmed, blocks);
        }
        if !self.repairs.undecided.censor(&r.fop, &mut result) {
            cx.order.done(ticket);
            return cx.refuse(&r, ReplicaError::Errno(Errno::EIO));
        }
        if let Ok(Reply::Objects(objects)) = &mut result {
            objects.iter_mut().for_each(|(gfid, _, open)| *open = cx.sessions.is_open(*gfid));
        }
        self.confirmer.hints.note_listing(&r.fop, &result);
        let beside = match (&r.fop, &result) {
            (Fop::ReadDir { gfid, plus: true, .. }, Ok(Reply::Entries { entries, .. })) => cx.store.bare_entries(*gfid, entries),
            _ => Bytes::new(),
        };
        cx.order.done(ticket);
        self.answer_query(cx, r, confirmed, result, beside);
    }

    pub fn on_read(&mut self, cx: &mut Cx, ticket: Ticket, done: DataDone) {
        let Some(Task::Query(r, asked)) = cx.tasks.remove(ticket) else { return };
        let confirmed = asked != Asked::Nothing;
        let (result, payload) = match done {
            DataDone::Read(Ok(data)) => match access::damaged_blocks(cx, &r.fop, &data) {
                Some(blocks) => return self.repair_for(cx, r, confirmed, blocks),
                None => (Ok(Reply::Payload), data),
            },
            DataDone::Read(Err(e)) => (Err(e), Bytes::new()),
            _ => (Err(Errno::EIO), Bytes::new()),
        };
        self.answer_query(cx, r, confirmed, result, payload);
    }

    /// A query has met damage. It runs once more after a repair.
    fn repair_for(&mut self, cx: &mut Cx, r: ClientRequest, was_tried: bool, blocks: FileBlocks) {
        if was_tried && access::has_unreadable_checksums(cx, blocks.0) {
            // It is another brick's turn.
            self.answer_query(cx, r, true, Err(Errno::EIO), Bytes::new())
        } else if was_tried && self.may_have_lost_inode_write(cx, blocks.0) {
            self.repairs.queue_suspects(cx, &[blocks.0], false, Some(r));
        } else if was_tried {
            cx.refuse(&r, ReplicaError::Errno(Errno::EIO))
        } else {
            self.blocks.queue_request(cx, &mut self.pipeline, blocks, r)
        }
    }

    fn answer_query(&mut self, cx: &mut Cx, r: ClientRequest, confirmed: bool, result: FopResult, payload: Bytes) {
        if matches!(result, Err(Errno::EIO)) && !cx.others().is_empty() {
            cx.note_damage(format!("the disk returned an I/O error for {:?}", r.fop));
            // The heal that takes this brick back in then compares the file, and rewrites what cannot be read.
            if let Fop::Read { gfid, .. } = r.fop {
                cx.journal.note_failure(&[gfid]);
                let _ = cx.store.mark_dirty(gfid.bucket());
            }
            self.pipeline.health.step_down(cx.others());
            return cx.refuse(&r, ReplicaError::Busy);
        }
        if let Ok(Reply::StatFs(mine)) = result {
            return self.confirmer.answer_statfs(cx, &mut self.pipeline, r, mine);
        }
        if result == Err(Errno::ENOENT) && !confirmed && find_again(cx, &r) {
            return self.admit(cx, r, Asked::Answer);
        }
        // The chunks of a deleted head are removed from all bricks, although this one may only have lost its other name.
        let is_deleted = matches!(&result, Ok(Reply::Head(head)) if head.is_deleted);
        let may_be_lost = is_deleted || (result == Err(Errno::ENOENT) && !self.confirmer.hints.never_existed(&r.fop));
        let may_be_wrong = !confirmed && result.is_ok() && (self.has_unverified_name(cx, &r.fop) || is_unverified_pointer(cx, &r, &result));
        if !confirmed && (may_be_lost || may_be_wrong) && self.confirmer.confirm(cx, &mut self.pipeline, &r) {
            return;
        }
        self.pipeline.show(cx, &r, result, payload);
    }
}

/// Notes what a change that the disk has refused may have left behind. That is nothing unless the store has marked a bucket.
fn note_refusal(cx: &mut Cx, fop: &Fop, objects: &[Gfid], e: Errno) {
    for &gfid in objects.iter().filter(|gfid| cx.store.dirty().contains(gfid.bucket())) {
        match e {
            Errno::EIO | Errno::EROFS | Errno::ENOSPC | Errno::EDQUOT => cx.journal.note_failure(&[gfid]),
            // The name may be invalid, so no heal could look it up.
            _ if fop.names().next().is_some() => cx.journal.note(|set| set.note_object(gfid)),
            _ => cx.journal.note(|set| set.note(fop, 0, objects)),
        }
    }
}

/// The directory that a change has just created. A repeated mkdir succeeds too, but leaves the mtime as it was.
fn new_directory(r: &ClientRequest, reply: &Reply, time: TimeSpec) -> Option<Gfid> {
    let (Fop::MkDir { .. }, Reply::Attr(dir)) = (&r.fop, reply) else { return None };
    (dir.mtime == time && !r.retry && r.time != Some(MOVER_TIME)).then_some(dir.gfid)
}

/// The objects behind the names that a change removes or moves.
fn objects_behind(cx: &mut Cx, fop: &Fop) -> Vec<Attr> {
    let unlinks = fop.effects().removes_names();
    let look_up = |(parent, name): (Gfid, &Bytes)| match cx.store.query(&Fop::Lookup { parent, name: name.clone() }).ok()? {
        Reply::Attr(attr) => Some(attr),
        Reply::Pointer { pointer, .. } => cx.attr(pointer).ok(),
        _ => None,
    };
    fop.names().filter(|_| unlinks).filter_map(look_up).collect()
}

/// The file whose last name a change removes.
fn losing_last_name(fop: &Fop, behind: &[Attr]) -> Option<Gfid> {
    let victim = match (fop, behind) {
        (Fop::Unlink { .. } | Fop::Leave { .. }, [victim]) => victim,
        (Fop::Rename { flags, .. }, [moved, victim]) if flags & RENAME_EXCHANGE == 0 && moved.gfid != victim.gfid => victim,
        _ => return None,
    };
    (victim.kind == FileKind::File && victim.nlink <= 1).then_some(victim.gfid)
}

/// Turns an append into a write at the end of the file, which nothing else can move during its turn. Returns the file's size.
fn place_write(cx: &mut Cx, r: &mut ClientRequest, gfid: Gfid) -> Result<u64, Errno> {
    let Attr { kind, size, .. } = cx.attr(gfid)?;
    if kind != FileKind::File {
        return Err(if kind == FileKind::Dir { Errno::EISDIR } else { Errno::EINVAL });
    }
    let offset = if let Fop::Write { offset, .. } = r.fop { offset } else { size };
    // As on a local file system, a write that crosses the limit is short, and one that starts beyond it fails.
    let room = cx.limits.file_bytes.saturating_sub(offset);
    if room == 0 && !r.payload.is_empty() {
        return Err(Errno::EFBIG);
    }
    r.payload.truncate(usize::try_from(room).unwrap_or(usize::MAX));
    r.fop = Fop::Write { gfid, offset };
    Ok(size)
}

/// A retried change whose outcome is no longer remembered: does the state show that it was done?
fn has_happened(cx: &mut Cx, fop: &Fop, e: Errno) -> bool {
    match fop {
        Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. } => e == Errno::ENOENT,
        Fop::Rename { new_parent, new_name, flags, .. } if e == Errno::ENOENT && flags & RENAME_EXCHANGE == 0 => {
            cx.store.query(&Fop::Lookup { parent: *new_parent, name: new_name.clone() }).is_ok()
        }
        _ => false,
    }
}
