//! The changes that keep leases from being granted: those in flight, and those that have ended while the asking request ran.

use super::{Footprint, Parts, RANGES_MAX, Rights, Scope};
use crate::fop::{Bucket, Gfid};
use brickraft_driver::collections::HashMap;
use brickraft_driver::mutation::LeaseMutation;
use std::collections::{BTreeMap, BTreeSet};

/// Scopes whose last changes are remembered. A request that outlasts more gets no leases.
const ENDED_MAX: usize = 16_384;

/// A request that the table knows of. It must be [finished](super::LeaseTable::finish).
#[derive(Debug, Default)]
pub struct Ticket {
    pub(super) session: u64,
    id: u64,
    changes: Vec<Scope>,
    /// When it began to run, if it asks for leases.
    began: Option<u64>,
    /// It has had to recall a lease.
    pub(super) has_waited: bool,
}

impl Ticket {
    /// True if it changes nothing and asks for no lease, so that it need not be finished.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.changes.is_empty() && self.began.is_none()
    }
}

/// The union of a scope's recent changes.
#[derive(Debug, Default)]
struct Ended {
    time: u64,
    /// `None`: several.
    session: Option<u64>,
    parts: Parts,
}

/// Its times count events.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    time: u64,
    /// By scope and ticket: the session, and its use.
    changes: BTreeMap<(Scope, u64), (u64, Rights)>,
    /// When the requests began that ask for leases.
    asking: BTreeSet<u64>,
    ended: HashMap<Scope, Ended>,
    forgotten: u64,
}

impl InFlight {
    pub fn ticket(&mut self, session: u64) -> Ticket {
        self.time += 1;
        Ticket { session, id: self.time, ..Ticket::default() }
    }

    /// What a request only reads is recorded once it has to wait. Otherwise writers that take turns could starve it.
    pub fn announce(&mut self, ticket: &mut Ticket, footprint: &Footprint) {
        for (scope, rights) in footprint.uses.iter().filter(|(_, rights)| rights.writes() || ticket.has_waited) {
            let (_, known) = self.changes.entry((*scope, ticket.id)).or_insert((ticket.session, Rights::default()));
            ticket.changes.extend(known.is_empty().then_some(*scope));
            known.add(rights);
        }
    }

    pub fn begin_asking(&mut self, ticket: &mut Ticket) {
        self.time += 1;
        self.asking.insert(*ticket.began.insert(self.time));
    }

    pub fn finish(&mut self, ticket: Ticket) {
        ticket.began.map(|began| self.asking.remove(&began));
        self.time += 1;
        let oldest = self.asking.first().copied();
        if oldest.is_none() || self.ended.len() > ENDED_MAX {
            (self.ended, self.forgotten) = (HashMap::default(), self.time);
        }
        for scope in ticket.changes {
            let (Some((session, rights)), Some(oldest)) = (self.changes.remove(&(scope, ticket.id)), oldest) else { continue };
            let (session, parts) = match self.ended.remove(&scope).filter(|earlier| earlier.time > oldest) {
                Some(earlier) => (earlier.session.filter(|other| *other == session), earlier.parts.with(&rights.write)),
                None => (Some(session), rights.write),
            };
            let filled = parts.span().filter(|_| parts.ranges().len() > RANGES_MAX).map_or(Parts::NONE, Parts::bytes);
            self.ended.insert(scope, Ended { time: self.time, session, parts: parts.with(&filled) });
        }
    }

    /// Whether another session is changing anything in a bucket.
    pub fn is_busy(&self, session: u64, bucket: Bucket) -> bool {
        let mut changes = self.changes.range((bucket.into(), 0)..).take_while(|((scope, _), _)| scope.bucket == bucket);
        changes.any(|(_, (other, _))| *other != session)
    }

    /// What other sessions are doing to an object, or have done since the request began.
    pub fn of_others(&self, ticket: &Ticket, gfid: Gfid) -> Rights {
        let Some(began) = ticket.began.filter(|began| *began >= self.forgotten) else { return Rights::ALL };
        let mut all = Rights::default();
        for scope in [gfid.bucket().into(), gfid.into()].into_iter().filter(|_| !LeaseMutation::GrantAfterChange.is_on()) {
            let changes = self.changes.range((scope, 0)..=(scope, u64::MAX)).map(|(_, change)| change);
            changes.filter(|(other, _)| *other != ticket.session).for_each(|(_, rights)| all.add(rights));
            if let Some(ended) = self.ended.get(&scope).filter(|ended| ended.time > began && ended.session != Some(ticket.session)) {
                all.write = all.write.with(&ended.parts);
            }
        }
        all
    }
}
