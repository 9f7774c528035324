//! A query at the primary: answered from the own disk, shown when nothing in it can be undone.

use super::order::{Ticket, keys};
use super::types::{ClientRequest, RepOp, ReplicaError};
use super::{DataTask, Disk, ReplicaCore, Role, Task};
use crate::store::{DataDone, DataOp};
use crate::touches::is_change;
use brickraft_vocabulary::fop::{Errno, Fop, FopResult, Gfid, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::inspection::Inspection;
use bytes::Bytes;

/// A client's query that waits for its turn.
pub(super) struct Query {
    pub request: ClientRequest,
    /// Other bricks were asked already.
    pub confirmed: bool,
}

impl<S: Disk> ReplicaCore<S> {
    /// What this brick's disk says at once, if it is the primary and serves: enough to judge rights by, and perhaps a moment ahead of
    /// the other bricks.
    pub fn look(&mut self, fop: &Fop) -> Option<FopResult> {
        let serves = self.role == Role::Primary && self.p.serving && !is_change(fop);
        serves.then(|| self.store.query(fop))
    }

    pub(super) fn start_query(&mut self, ticket: Ticket, query: Query) {
        if let Err(refusal) = self.check_passage(&query.request, &[]).and_then(|()| self.check_damage(&query.request)) {
            self.order.done(ticket);
            return self.refuse(&query.request, refusal);
        }
        if let Some(result) = self.project_query(&query.request).or_else(|| self.stripe_query(&query.request)) {
            self.order.done(ticket);
            let payload = self.stripe_payload(&result);
            return self.answer(query, result, payload);
        }
        if let Fop::Read { gfid, offset, len } = query.request.fop {
            self.tasks.insert(ticket, Task::Query(query));
            return self.submit(DataTask::Query(ticket), DataOp::Read { gfid, offset, len });
        }
        // It would be done again after the second brick's answer. A mover's stat is its open: it removes all copies afterwards.
        if !query.confirmed
            && matches!(query.request.fop, Fop::ReadDir { cookie: 0, .. } | Fop::Open { .. } | Fop::Inspect { query: Inspection::Stat, .. })
            && self.confirm(&query.request)
        {
            return self.order.done(ticket);
        }
        let mut result = match query.request.fop {
            Fop::Changes { first, last, since } => self.read_changes(query.request.session, Span { first, last }, since),
            ref fop => self.store.query(fop),
        };
        if let Ok(Reply::Objects(objects)) = &mut result {
            objects.iter_mut().for_each(|(gfid, _, open)| *open = self.sessions.is_open(*gfid));
        }
        self.p.listed_dirs.note(&query.request.fop, &result);
        let beside = match (&query.request.fop, &result) {
            (Fop::ReadDir { gfid, plus: true, .. }, Ok(Reply::Entries { entries, .. })) => self.store.bare_entries(*gfid, entries),
            _ => Bytes::new(),
        };
        self.order.done(ticket);
        self.answer(query, result, beside);
    }

    pub(super) fn read_done(&mut self, ticket: Ticket, done: DataDone) {
        self.order.done(ticket);
        let Some(Task::Query(query)) = self.tasks.remove(&ticket) else { return };
        let (result, payload) = match done {
            DataDone::Read(Ok(data)) => (Ok(Reply::Payload), data),
            DataDone::Read(Err(e)) => (Err(e), Bytes::new()),
            _ => (Err(Errno::EIO), Bytes::new()),
        };
        self.answer(query, result, payload);
    }

    fn answer(&mut self, query: Query, result: FopResult, payload: Bytes) {
        if matches!(result, Err(Errno::EIO)) && !self.others().is_empty() {
            self.note_damage(format!("the disk cannot answer {:?}", query.request.fop));
            // The heal that takes this brick back in then compares the file, and rewrites what cannot be read.
            if let Fop::Read { gfid, .. } = query.request.fop {
                let _ = self.store.mark_dirty(gfid.bucket());
            }
            self.p.failed = Some(self.others());
            return self.refuse(&query.request, ReplicaError::Busy);
        }
        if let Ok(Reply::StatFs(mine)) = result {
            return self.answer_statfs(query.request, mine);
        }
        let may_be_lost = result == Err(Errno::ENOENT) && !self.p.used_names.never_existed(&query.request.fop);
        if !query.confirmed && may_be_lost && self.confirm(&query.request) {
            return;
        }
        self.show(&query.request, result, payload);
    }

    /// Whether all changes in flight to a directory create other names in it. A lookup's answer then holds even if they are undone.
    fn only_adds_other_names(&self, dir: Gfid, name: &Bytes) -> bool {
        let adds_another = |seq| match self.p.flights.get(seq).map(|flight| &flight.rep) {
            Some(RepOp::Fop { fop, .. }) => fop.creates().is_some() && fop.names().all(|(parent, new)| parent == dir && new != name),
            _ => false,
        };
        self.p.touch.get(&dir).into_iter().flatten().all(adds_another)
    }

    /// Sends a query's answer, once what it shows is on all bricks.
    pub(super) fn show(&mut self, r: &ClientRequest, result: FopResult, payload: Bytes) {
        let mut shown: Vec<Gfid> = match &r.fop {
            Fop::Lookup { parent, name } if self.only_adds_other_names(*parent, name) => Vec::new(),
            fop => keys(fop).into_iter().map(|k| k.0).collect(),
        };
        match &result {
            Ok(reply @ (Reply::Attr(_) | Reply::Pointer { .. })) => shown.extend(reply.object()),
            Ok(Reply::Entries { entries, .. }) if !self.p.touch.is_empty() => shown.extend(entries.iter().map(|e| e.gfid)),
            _ => {}
        }
        // The server's own open only compares the copies, and is never released.
        if let (Fop::Open { gfid, .. }, Ok(_), 1..) = (&r.fop, &result, r.session) {
            self.sessions.open(r.session, *gfid);
            self.sessions.remember(r.session, r.op, result.clone());
        }
        self.reply_after((r.conn, r.request), &shown, result.map_err(ReplicaError::Errno), payload);
    }
}
