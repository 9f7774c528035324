//! The sessions that hold leases: whether they can be reached, when their leases expire, and what they have to return.

use super::{DELIVERY, MARGIN, Rights, Scope};
use brickraft_driver::collections::HashMap;
use std::collections::BTreeMap;
use std::time::Instant;

/// Rights that a session has to return.
#[derive(Debug, Default)]
pub(super) struct Pending {
    pub rights: Rights,
    /// It changes with `rights`, so that an answer returns only what its notice has named.
    pub serial: u64,
    /// The first session that has waited for it, and since when.
    pub waiter: Option<(u64, Instant)>,
}

/// When a holder's leases may be taken without its answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Liveness {
    /// After its last renewal has run out. It has no [session](crate::session) grant.
    #[default]
    Timed,
    /// Never: its heartbeats arrive.
    Active,
    /// At once, since its heartbeats are overdue.
    Lapsed {
        /// Its rights to write stay until its session is revoked.
        may_have_changes: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Holder {
    pub liveness: Liveness,
    /// When it has last delivered deferred changes.
    pub delivered: Option<Instant>,
    /// It changes whenever the session loses a lease without having returned it.
    pub term: u64,
    pub host: String,
    /// It has a connection for recalls.
    pub listens: bool,
    /// It has closed that connection because it is idle.
    pub is_suspended: bool,
    /// It relies on its leases until then.
    pub until: Option<Instant>,
    /// It may have deferred changes, and has until then to connect.
    pub grace: Option<Instant>,
    pub pending: BTreeMap<Scope, Pending>,
}

impl Holder {
    pub fn expiry(&self) -> Option<Instant> {
        self.until.max(self.grace)
    }

    pub fn is_current(&self, now: Instant) -> bool {
        self.liveness == Liveness::Active || self.expiry().is_some_and(|expiry| now < expiry)
    }

    /// When a lease that was recalled at `since` may be revoked. A writer gets time to deliver its deferred changes.
    pub fn deadline(&self, since: Instant, writes: bool) -> Option<Instant> {
        self.expiry().max(self.listens.then(|| since + if writes { DELIVERY } else { MARGIN }))
    }

    /// Whether it can be given a lease. During a recall it cannot: the answer would return that lease too.
    pub fn accepts(&self, now: Instant, scope: Scope) -> bool {
        self.listens && self.is_current(now) && !self.pending.contains_key(&scope) && !self.pending.contains_key(&scope.bucket.into())
    }
}

#[derive(Debug, Default)]
pub(super) struct Holders {
    pub all: HashMap<u64, Holder>,
    /// Sessions with new recalls.
    pub news: Vec<u64>,
    serial: u64,
}

impl Holders {
    pub fn entry(&mut self, session: u64) -> &mut Holder {
        self.serial += 1;
        self.all.entry(session).or_insert_with(|| Holder { term: self.serial, ..Holder::default() })
    }

    pub fn start_term(&mut self, session: u64) {
        self.serial += 1;
        self.all.entry(session).and_modify(|holder| holder.term = self.serial);
    }

    pub fn pending(&self, session: u64, scope: Scope) -> Option<&Pending> {
        self.all.get(&session)?.pending.get(&scope)
    }

    /// Recalls rights, unless that is under way.
    pub fn recall(&mut self, session: u64, scope: Scope, rights: &Rights) -> &mut Pending {
        let is_new = self.pending(session, scope).is_none_or(|pending| !pending.rights.contains(rights));
        self.news.extend(is_new.then_some(session));
        let serial = self.serial + 1;
        let pending = self.entry(session).pending.entry(scope).or_default();
        if is_new {
            pending.rights.add(rights);
            pending.serial = serial;
        }
        pending
    }
}
