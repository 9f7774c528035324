//! The leader's clock on leases.
//!
//! Which leases exist is replicated state and lives in the store; how long each still has is known only to
//! the leader, in memory. A new leader gives every lease its full time again, unless its predecessor saved the
//! lease's deadline ([`super::lease_checkpoint`]). The clock stands still while the leader cannot take renewals.

use super::lease_checkpoint::LeaseCheckpoint;
use super::store::LeaseInfo;
use crate::types::{Index, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long after reporting an expired lease it is reported again, should the revocation have been lost.
const RETRY: Duration = Duration::from_secs(2);

/// A lease that was renewed more recently is not saved.
const IDLE_MIN: Duration = Duration::from_secs(1);
/// A deadline is saved again after so long, for members that restarted or installed a snapshot meanwhile.
const SAVE_AGAIN: Duration = Duration::from_secs(30);

/// Whether the log holds a deadline for a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Saved {
    No,
    /// Saved at this time of the lease clock.
    At(Time),
    /// Until the entry at this index is committed.
    Until(Index),
}

/// Times are on the lease clock.
#[derive(Debug)]
struct Lease {
    ttl_s: i64,
    /// When the lease runs out.
    expiry: Time,
    /// When it is next to be looked at: `expiry`, or later once it has been reported.
    due: Time,
    /// When it was last granted, renewed or taken over.
    renewed: Time,
    /// The longest time between two of those.
    period: Duration,
    /// Its deadline came from the previous leader, and it has not been renewed since.
    inherited: bool,
    saved: Saved,
}

impl Lease {
    /// Whether its holder seems to have stopped renewing. Renewing a saved lease costs a log write, so regular holders are left out.
    fn is_idle(&self, now: Time) -> bool {
        self.inherited || now.since(self.renewed) >= (self.period * 2).min(ttl(self.ttl_s) * 2 / 3).max(IDLE_MIN)
    }
}

/// Expiries of the leases at the leader; empty and passive at every other member.
#[derive(Debug, Default)]
pub struct Lessor {
    leader: bool,
    /// How far the lease clock is behind the member's.
    lag: Duration,
    leases: BTreeMap<i64, Lease>,
    due: BTreeSet<(Time, i64)>,
}

fn ttl(ttl_s: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl_s).unwrap_or(0))
}

impl Lessor {
    /// A passive lessor.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// This member became leader (and has applied everything of earlier terms): every lease of the store
    /// gets its full time, plus `extend`.
    pub fn promote(&mut self, now: Time, leases: &[LeaseInfo], extend: Duration) {
        self.demote();
        self.leader = true;
        for lease in leases {
            self.insert(now, lease.id, lease.ttl_s, now.after(extend).after(ttl(lease.ttl_s)));
        }
    }

    /// Right after [`Self::promote`]: the lease has only so much time left.
    pub(crate) fn inherit(&mut self, now: Time, id: i64, left: Duration) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.inherited = true;
            let expiry = lease.expiry.min(now.after(left));
            self.set_expiry(id, expiry);
        }
    }

    /// So much of the time that has passed does not count for leases.
    pub(crate) fn pause(&mut self, time: Duration) {
        self.lag += time;
    }

    fn clock(&self, now: Time) -> Time {
        Time(now.0.saturating_sub(Time(0).after(self.lag).0))
    }

    /// The clock, with the deadlines of at most `max` idle leases for which `wanted` holds; these count as saved from now on.
    /// `None` when no lease is saved.
    pub(crate) fn checkpoint(&mut self, now: Time, max: usize, wanted: impl Fn(i64) -> bool) -> Option<LeaseCheckpoint> {
        let now = self.clock(now);
        let (mut deadlines, mut any) = (Vec::new(), false);
        for (&id, lease) in self.leases.iter_mut().filter(|(_, lease)| lease.is_idle(now)) {
            any = true;
            let fresh = matches!(lease.saved, Saved::At(at) if now.since(at) < SAVE_AGAIN);
            if !fresh && deadlines.len() < max && wanted(id) {
                lease.saved = Saved::At(now);
                deadlines.push((id, lease.expiry.0.div_ceil(1000)));
            }
        }
        any.then(|| LeaseCheckpoint { clock_ms: now.0 / 1000, deadlines, cleared: Vec::new() })
    }

    /// A checkpoint that clears these leases; see [`Self::clearing`].
    pub(crate) fn clearance(&self, now: Time, cleared: Vec<i64>) -> LeaseCheckpoint {
        LeaseCheckpoint { clock_ms: self.clock(now).0 / 1000, deadlines: Vec::new(), cleared }
    }

    /// The entry at `index` clears the lease's saved deadline.
    pub(crate) fn clearing(&mut self, id: i64, index: Index) {
        if let Some(lease) = self.leases.get_mut(&id) {
            lease.saved = Saved::Until(index);
        }
    }

    /// `None` when there is no such lease, or it has run out.
    pub(crate) fn saved(&self, now: Time, id: i64) -> Option<Saved> {
        self.leases.get(&id).filter(|lease| lease.expiry > self.clock(now)).map(|lease| lease.saved)
    }

    /// This member is not leader any more: forgets all.
    pub fn demote(&mut self) {
        self.leader = false;
        self.lag = Duration::ZERO;
        self.leases.clear();
        self.due.clear();
    }

    /// Whether it is between `promote` and `demote`.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader
    }

    fn insert(&mut self, renewed: Time, id: i64, ttl_s: i64, expiry: Time) {
        self.revoke(id);
        self.leases.insert(id, Lease { ttl_s, expiry, due: expiry, renewed, period: Duration::ZERO, inherited: false, saved: Saved::No });
        self.due.insert((expiry, id));
    }

    fn set_expiry(&mut self, id: i64, expiry: Time) {
        if let Some(lease) = self.leases.get_mut(&id) {
            self.due.remove(&(lease.due, id));
            (lease.expiry, lease.due) = (expiry, expiry);
            self.due.insert((expiry, id));
        }
    }

    /// A grant was applied. Does nothing unless leader.
    pub fn grant(&mut self, now: Time, id: i64, ttl_s: i64) {
        if self.leader {
            let now = self.clock(now);
            self.insert(now, id, ttl_s, now.after(ttl(ttl_s)));
        }
    }

    /// A revocation was applied.
    pub fn revoke(&mut self, id: i64) {
        if let Some(lease) = self.leases.remove(&id) {
            self.due.remove(&(lease.due, id));
        }
    }

    /// Keeps a lease alive: its full time from `now`, in seconds. `None` when it is unknown, has run out
    /// already (its revocation may be under way), or this is not the leader.
    pub fn renew(&mut self, now: Time, id: i64) -> Option<i64> {
        let now = self.clock(now);
        let lease = self.leases.get_mut(&id)?;
        if lease.expiry <= now {
            return None;
        }
        let ttl_s = lease.ttl_s;
        lease.period = lease.period.max(now.since(lease.renewed));
        (lease.renewed, lease.inherited) = (now, false);
        self.set_expiry(id, now.after(ttl(ttl_s)));
        Some(ttl_s)
    }

    /// The time left and the granted time, in whole seconds. `None` as for [`Self::renew`].
    #[must_use]
    pub fn remaining(&self, now: Time, id: i64) -> Option<(i64, i64)> {
        let now = self.clock(now);
        let lease = self.leases.get(&id)?;
        if lease.expiry <= now {
            return None;
        }
        let left = lease.expiry.since(now).as_secs();
        Some((i64::try_from(left).unwrap_or(i64::MAX), lease.ttl_s))
    }

    /// At most `max` leases that ran out, for the caller to propose their revocation. Each is reported again
    /// some seconds later unless [`Self::revoke`] told that it went through.
    pub fn expired(&mut self, now: Time, max: usize) -> Vec<i64> {
        let now = self.clock(now);
        let ids: Vec<(Time, i64)> = self.due.range(..=(now, i64::MAX)).take(max).copied().collect();
        for &(due, id) in &ids {
            self.due.remove(&(due, id));
            if let Some(lease) = self.leases.get_mut(&id) {
                lease.due = now.after(RETRY);
                self.due.insert((lease.due, id));
            }
        }
        ids.into_iter().map(|(_, id)| id).collect()
    }

    /// When [`Self::expired`] has something next; `None` without leases.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        self.due.first().map(|&(due, _)| due.after(self.lag))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn s(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    #[test]
    fn a_lease_runs_out_unless_renewed() {
        let mut lessor = Lessor::new();
        lessor.grant(s(0), 7, 5);
        assert_eq!(lessor.next_deadline(), None, "only the leader counts");
        lessor.promote(s(0), &[LeaseInfo { id: 1, ttl_s: 10 }], Duration::from_secs(1));
        lessor.grant(s(0), 7, 5);
        assert_eq!(lessor.remaining(s(1), 7), Some((4, 5)));
        assert_eq!(lessor.renew(s(4), 7), Some(5));
        assert!(lessor.expired(s(8), 10).is_empty());
        assert_eq!(lessor.next_deadline(), Some(s(9)));
        assert_eq!(lessor.renew(s(9), 7), None, "too late");
        assert_eq!(lessor.expired(s(9), 10), [7]);
        assert!(lessor.expired(s(9), 10).is_empty(), "reported once");
        assert_eq!(lessor.expired(s(11), 1), [1], "its own time came, bounded by max");
        assert_eq!(lessor.expired(s(11), 1), [7], "and a retry");
        lessor.revoke(7);
        lessor.revoke(1);
        assert_eq!(lessor.next_deadline(), None);
    }

    #[test]
    fn a_new_leader_gives_full_time_again() {
        let mut lessor = Lessor::new();
        let leases = [LeaseInfo { id: 1, ttl_s: 10 }];
        lessor.promote(s(0), &leases, Duration::ZERO);
        lessor.demote();
        assert_eq!(lessor.renew(s(1), 1), None);
        lessor.promote(s(100), &leases, Duration::ZERO);
        assert!(lessor.expired(s(109), 10).is_empty());
        assert_eq!(lessor.expired(s(110), 10), [1]);
    }
}
