//! A change at the primary: applied here first (names, attributes) or at once everywhere (data).

use super::flight::Launch;
use super::order::{Ticket, keys};
use super::sessions::Known;
use super::types::{ClientRequest, RepOp, ReplicaError};
use super::{Disk, ReplicaCore, Task};
use crate::store::{DataOp, OpCtx};
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, RENAME_EXCHANGE, Reply, TimeSpec};
use brickraft_vocabulary::gate::MOVER_TIME;
use bytes::Bytes;

/// Of one object; its outcome here is not known yet.
fn launch_of(r: &ClientRequest, time: TimeSpec, gfid: Gfid) -> Launch {
    Launch {
        session: r.session,
        op: r.op,
        acked: r.acked,
        time,
        touches: vec![gfid],
        rep: RepOp::Fop { fop: r.fop.clone(), keep: Vec::new() },
        payload: r.payload.clone(),
        client: Some((r.conn, r.request)),
        local: None,
        others_first: None,
        size_before: 0,
    }
}

/// The directory that a change has just created. A repeated mkdir succeeds too, but leaves the mtime as it was.
fn new_directory(r: &ClientRequest, reply: &Reply, time: TimeSpec) -> Option<Gfid> {
    let (Fop::MkDir { .. }, Reply::Attr(dir)) = (&r.fop, reply) else { return None };
    (dir.mtime == time && !r.retry && r.time != Some(MOVER_TIME)).then_some(dir.gfid)
}

/// What an fsync asks a disk for.
pub(super) fn sync_op(gfid: Gfid, data_only: bool) -> DataOp {
    let gfid = if Mutation::SkipFsync.is_on() { Gfid::ROOT } else { gfid };
    if gfid == Gfid::FAR && data_only { DataOp::SyncAll } else { DataOp::Fsync { gfid, data_only } }
}

impl<S: Disk> ReplicaCore<S> {
    pub(super) fn start_change(&mut self, ticket: Ticket, mut r: ClientRequest, confirmed: bool) {
        match self.sessions.known(r.session, r.op) {
            Known::New => {}
            known => {
                // Answered while this copy of it waited: it must not be done after its answer.
                self.order.done(ticket);
                self.p.by_op.remove(&(r.session, r.op));
                if let Known::Done(result) = known {
                    self.reply(r.conn, r.request, result.map_err(ReplicaError::Errno), Bytes::new());
                }
                return;
            }
        }
        if let Fop::Release { gfid } = r.fop {
            self.order.done(ticket);
            self.p.by_op.remove(&(r.session, r.op));
            return self.release(&r, gfid);
        }
        let behind = self.objects_behind(&r.fop);
        for attr in &behind {
            if self.order.blocked(ticket, attr.gfid) {
                self.tasks.insert(ticket, Task::Change(r, confirmed));
                return;
            }
        }
        if let Err(refusal) = self.check_passage(&r, &behind).and_then(|()| self.check_gate(&r.fop)) {
            self.order.done(ticket);
            return match refusal {
                ReplicaError::Errno(e) => self.refused(&r, e, confirmed),
                _ => self.busy(&r),
            };
        }
        let admitted = self.check_fence(&r).and_then(|()| self.prepare_for_projects(&mut r, &behind));
        if let Err(e) = admitted.and_then(|()| self.prepare_for_stripes(&mut r)).and_then(|()| self.fit_to_limits(&mut r.fop)) {
            self.order.done(ticket);
            return self.refused(&r, e, confirmed);
        }
        if let Err(refusal) = self.check_damage(&r) {
            self.order.done(ticket);
            return if let ReplicaError::Errno(e) = refusal { self.answer_unapplied(&r, Err(e)) } else { self.busy(&r) };
        }
        match r.fop {
            Fop::Write { gfid, offset } => self.start_write(ticket, r, confirmed, (gfid, Some(offset))),
            Fop::Append { gfid } => self.start_write(ticket, r, confirmed, (gfid, None)),
            Fop::Fsync { gfid, data_only } => self.start_fsync(ticket, r, confirmed, gfid, data_only),
            Fop::SetXattr { gfid, .. } | Fop::Fallocate { gfid, .. }
                if !self.others().is_empty() && self.store.query(&Fop::GetAttr { gfid }).is_ok() =>
            {
                let time = self.time_of(&r);
                // The payload is at most a precondition, which only the primary checks.
                r.payload.clear();
                self.launch(Launch { others_first: Some(ticket), ..launch_of(&r, time, gfid) });
            }
            _ => {
                self.change_names(&r, &behind, confirmed);
                self.order.done(ticket);
            }
        }
    }

    /// The objects behind the names that a change takes away or moves.
    fn objects_behind(&mut self, fop: &Fop) -> Vec<Attr> {
        let names: Vec<(Gfid, Bytes)> = match fop {
            Fop::Unlink { parent, name } | Fop::RmDir { parent, name } | Fop::Leave { parent, name, .. } => vec![(*parent, name.clone())],
            Fop::Rename { parent, name, new_parent, new_name, .. } => {
                vec![(*parent, name.clone()), (*new_parent, new_name.clone())]
            }
            _ => return Vec::new(),
        };
        let look = |(parent, name)| match self.store.query(&Fop::Lookup { parent, name }) {
            Ok(Reply::Attr(attr)) => Some(attr),
            Ok(Reply::Pointer { pointer, .. }) => match self.store.query(&Fop::GetAttr { gfid: pointer }) {
                Ok(Reply::Attr(attr)) => Some(attr),
                _ => None,
            },
            _ => None,
        };
        names.into_iter().filter_map(look).collect()
    }

    fn change_names(&mut self, r: &ClientRequest, behind: &[Attr], confirmed: bool) {
        // A file that has moved is open at its new group. Kept here, it could not move back.
        let keep = if r.time == Some(MOVER_TIME) { Vec::new() } else { self.files_to_keep(&r.fop, behind) };
        for &gfid in &keep {
            if let Err(e) = self.store.keep_orphan(gfid, true) {
                return self.refused(r, e, confirmed);
            }
        }
        let time = self.time_of(r);
        let mut touches: Vec<Gfid> = keys(&r.fop).into_iter().map(|k| k.0).collect();
        touches.extend(behind.iter().map(|a| a.gfid));
        touches.sort_unstable();
        touches.dedup();
        let label = if r.fop.creates().is_some() { r.payload.clone() } else { Bytes::new() };
        match self.store.apply_labelled(&r.fop, &OpCtx { time }, &label) {
            Ok(reply) => {
                self.note_gate(&r.fop);
                self.note_intent(r);
                self.p.used_names.note(&r.fop, new_directory(r, &reply, time));
                self.charge_removal(&r.fop, behind, &keep);
                // It is kept only for its chunks, so no close will follow.
                if let Some(&gfid) = keep.iter().find(|gfid| !self.sessions.is_open(**gfid) && self.now >= self.p.grace_until) {
                    self.drop_orphan(gfid);
                }
                if let (Fop::Create { open: true, .. }, Reply::Attr(attr)) = (&r.fop, &reply) {
                    self.sessions.open(r.session, attr.gfid);
                }
                self.launch(Launch {
                    session: r.session,
                    op: r.op,
                    acked: r.acked,
                    time,
                    touches,
                    rep: RepOp::Fop { fop: r.fop.clone(), keep },
                    payload: label,
                    client: Some((r.conn, r.request)),
                    local: Some(Ok(reply)),
                    others_first: None,
                    size_before: 0,
                });
            }
            Err(e) => {
                for &gfid in keep.iter().filter(|&&g| !self.sessions.is_open(g)).collect::<Vec<_>>() {
                    let _ = self.store.keep_orphan(gfid, false);
                }
                self.refused(r, e, confirmed);
            }
        }
    }

    /// Files that this change may take the last name of, while somebody has them open (or may have), or that have chunks.
    fn files_to_keep(&mut self, fop: &Fop, behind: &[Attr]) -> Vec<Gfid> {
        let victim = match fop {
            Fop::Unlink { .. } | Fop::Leave { .. } => behind.first(),
            // Two names: the first may lack its object, and both may have the same one.
            Fop::Rename { flags, .. } if flags & RENAME_EXCHANGE == 0 && behind.len() == 2 && behind[0].gfid != behind[1].gfid => {
                behind.get(1)
            }
            _ => None,
        };
        let open = |a: &&Attr| self.sessions.is_open(a.gfid) || self.now < self.p.grace_until || self.has_chunks(a.gfid);
        victim.filter(|a| a.kind == FileKind::File && a.nlink <= 1).filter(open).map(|a| a.gfid).into_iter().collect()
    }

    /// No offset: at the file's end, which is where it is now, since nothing else that changes the file runs until this has
    /// ended here. From here on it is a write like any other, for the other bricks and for whoever is primary after this one.
    fn start_write(&mut self, ticket: Ticket, mut r: ClientRequest, confirmed: bool, (gfid, offset): (Gfid, Option<u64>)) {
        let end = match self.file_size(gfid) {
            Ok(end) => end,
            Err(e) => {
                self.order.done(ticket);
                return self.refused(&r, e, confirmed);
            }
        };
        let offset = offset.unwrap_or(end);
        // As on a local file system, a write that crosses the limit is short, and one that starts beyond it fails.
        let room = self.group_limits().file_bytes.saturating_sub(offset);
        if room == 0 && !r.payload.is_empty() {
            self.order.done(ticket);
            return self.refused(&r, Errno::EFBIG, confirmed);
        }
        r.payload.truncate(usize::try_from(room).unwrap_or(usize::MAX));
        r.fop = Fop::Write { gfid, offset };
        let time = self.time_of(&r);
        let seq = self.launch(Launch { size_before: end, ..launch_of(&r, time, gfid) });
        self.submit(Self::flight_data(seq, ticket), DataOp::Write { gfid, offset, data: r.payload, time });
    }

    fn file_size(&mut self, gfid: Gfid) -> Result<u64, Errno> {
        match self.store.query(&Fop::GetAttr { gfid })? {
            Reply::Attr(a) if a.kind == FileKind::Dir => Err(Errno::EISDIR),
            Reply::Attr(a) if a.kind == FileKind::File => Ok(a.size),
            _ => Err(Errno::EINVAL),
        }
    }

    fn start_fsync(&mut self, ticket: Ticket, r: ClientRequest, confirmed: bool, gfid: Gfid, data_only: bool) {
        // What it is to make durable has ended, since it stood in the same queue; what follows need not wait.
        self.order.done(ticket);
        if let Err(e) = self.store.query(&Fop::GetAttr { gfid }) {
            return self.refused(&r, e, confirmed);
        }
        let time = self.time_of(&r);
        let seq = self.launch(launch_of(&r, time, gfid));
        self.submit(Self::flight_data(seq, 0), sync_op(gfid, data_only));
    }

    /// The own disk refused a change, with nothing changed.
    pub(super) fn refused(&mut self, r: &ClientRequest, e: Errno, confirmed: bool) {
        if matches!(e, Errno::EIO | Errno::EROFS) && !self.others().is_empty() {
            // The disk's trouble, not the client's: the others go on.
            self.note_damage(format!("the disk refused a change: {e}"));
            self.p.failed = Some(self.others());
            return self.busy(r);
        }
        let happened = r.retry && self.sessions.is_doubtful(r.session, r.op) && self.has_happened(&r.fop, e);
        // While another brick is asked the op counts as under way, so that a retry does not overtake it.
        if !happened && e == Errno::ENOENT && !confirmed && self.confirm(r) {
            return;
        }
        self.answer_unapplied(r, if happened { Ok(Reply::Done) } else { Err(e) });
    }

    /// Answers a change that no brick applies.
    fn answer_unapplied(&mut self, r: &ClientRequest, result: Result<Reply, Errno>) {
        self.p.by_op.remove(&(r.session, r.op));
        if !matches!(r.fop, Fop::Fsync { .. }) {
            self.sessions.remember(r.session, r.op, result.clone());
        }
        let touches: Vec<Gfid> = keys(&r.fop).into_iter().map(|k| k.0).collect();
        self.reply_after((r.conn, r.request), &touches, result.map_err(ReplicaError::Errno), Bytes::new());
    }

    /// A retried change whose outcome is no longer remembered: does the state show that it was done?
    fn has_happened(&mut self, fop: &Fop, e: Errno) -> bool {
        match fop {
            Fop::Unlink { .. } | Fop::RmDir { .. } | Fop::Leave { .. } => e == Errno::ENOENT,
            Fop::Rename { new_parent, new_name, flags, .. } if e == Errno::ENOENT && flags & RENAME_EXCHANGE == 0 => {
                self.store.query(&Fop::Lookup { parent: *new_parent, name: new_name.clone() }).is_ok()
            }
            _ => false,
        }
    }

    pub(super) fn start_internal(&mut self, ticket: Ticket, op: RepOp) {
        self.order.done(ticket);
        let touches = match op {
            RepOp::DropOrphan(gfid) => {
                let named = matches!(self.store.query(&Fop::GetAttr { gfid }), Ok(Reply::Attr(a)) if a.nlink > 0);
                if (self.sessions.is_open(gfid) && !self.has_left(gfid)) || named || self.keeps_deleted_head(gfid) {
                    return;
                }
                if let Err(e) = self.store.keep_orphan(gfid, false) {
                    return self.note_damage(format!("cannot drop the nameless file {gfid}: {e}"));
                }
                vec![gfid]
            }
            _ => Vec::new(),
        };
        let time = self.op_time();
        self.launch(Launch::internal(op, touches, time));
    }
}
