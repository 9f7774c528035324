//! The mounts that use a brick, the exclusive lease, and the grace period of a new primary.
//!
//! These timers are all that volumes below format level 5 have. From that level on, the [roster](crate::roster) makes requests wait.
//!
//! A brick's only mount gets the exclusive lease, for [`ALONE`] at a time: nobody else can change what its kernel caches. A mount that
//! connects meanwhile is not served until that lease has expired.
//!
//! A new primary does not know which leases the old one granted, so it admits nobody until they have expired. Mounts that were served
//! until just before the failover wait less. The holder of the exclusive lease does not wait at all: a lost session blocks other
//! exclusive leases for [`LOST`]. The others wait for the shorter leases only, and meanwhile reclaim the buckets where they have
//! deferred changes ([`brickraft_vocabulary::leases::LeaseTable::reclaim`]). The primary waits a little longer for recent writers.

use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::wire::{ALONE, LEASE};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The server's exclusive lease outlasts the client's by 200 ms: its kernel counts in ticks, and its process may be delayed.
const EXCLUSIVE_LEASE: Duration = ALONE.saturating_add(MARGIN.saturating_mul(2));
/// How long the server honours all other leases.
pub(crate) const BUCKET_LEASE: Duration = LEASE.saturating_add(MARGIN);

/// No exclusive lease is granted for this long after another session was lost, or another brick was the primary.
const LOST: Duration = Duration::from_secs(4);
/// A mount that was served this shortly before a failover was there all along. Less than [`LOST`], since greetings take time.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// A new primary waits this long for recent writers.
const WRITERS_GRACE: Duration = Duration::from_millis(1500);
/// A mount is a recent writer for this long after a change.
pub(crate) const RECENT_WRITE: Duration = Duration::from_secs(10);

/// What a connecting mount says about the last primary that served it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastServed {
    pub ago: Duration,
    pub was_exclusive: bool,
}

/// What a connection is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Use {
    Requests,
    /// It only keeps the session registered. It says nothing about deferred changes, so it does not end a new primary's wait for a writer.
    Registration,
}

#[derive(Clone, Copy, Debug)]
enum Role {
    /// No configuration has arrived. Nobody has granted a lease since then.
    Unknown(Instant),
    Primary(Instant),
    Other,
}

/// The sessions of one brick. Times are arguments.
#[derive(Debug)]
pub(crate) struct Sessions {
    role: Role,
    /// How many connections each session has.
    connections: BTreeMap<(u64, Use), usize>,
    /// The last session that disconnected without a goodbye, and when. It may be back at once.
    lost: Option<(u64, Instant)>,
    /// The last holder of the exclusive lease, and when it was granted.
    exclusive: Option<(u64, Instant)>,
    /// The recent writers that a new primary still waits for, once they are known.
    awaited: Option<BTreeSet<u64>>,
}

impl Sessions {
    pub(crate) fn new(quiet_since: Instant) -> Self {
        Self { role: Role::Unknown(quiet_since), connections: BTreeMap::new(), lost: None, exclusive: None, awaited: None }
    }

    /// Notes whether the brick is the primary; true if it has just been deposed.
    pub(crate) fn set_primary(&mut self, now: Instant, is_primary: bool) -> bool {
        let before = self.role;
        self.role = match before {
            _ if !is_primary => Role::Other,
            Role::Unknown(since) | Role::Primary(since) => Role::Primary(since),
            Role::Other => Role::Primary(now),
        };
        self.awaited.take_if(|_| !is_primary);
        matches!(before, Role::Primary(_)) && !is_primary
    }

    /// A mount may know of a new primary before this server does; such a brick has just become the primary.
    fn primary_since(&self, now: Instant) -> Instant {
        if let Role::Primary(since) = self.role { since } else { now }
    }

    /// Counts a new connection. It must not be served before the returned time.
    pub(crate) fn connected(&mut self, now: Instant, session: u64, served: Option<LastServed>) -> Instant {
        let since = self.primary_since(now);
        let grace_ends = match served.filter(|served| since + served.ago <= now + SILENCE_MAX) {
            Some(served) if served.was_exclusive => now,
            Some(_) => since + BUCKET_LEASE,
            None => since + EXCLUSIVE_LEASE,
        };
        *self.connections.entry((session, Use::Requests)).or_default() += 1;
        if let Some(awaited) = &mut self.awaited {
            awaited.remove(&session);
        }
        let lease_ends = self.exclusive.filter(|(holder, _)| *holder != session).map_or(now, |(_, granted)| granted + EXCLUSIVE_LEASE);
        grace_ends.max(lease_ends).max(now)
    }

    /// Whether a new primary still waits for one of the recent `writers`.
    pub(crate) fn awaits_writers(&mut self, now: Instant, writers: impl FnOnce() -> Vec<u64>) -> bool {
        if !matches!(self.role, Role::Primary(since) if now < since + WRITERS_GRACE) {
            return false;
        }
        let absent = || writers().into_iter().filter(|session| !self.connections.contains_key(&(*session, Use::Requests))).collect();
        !self.awaited.get_or_insert_with(absent).is_empty()
    }

    /// Counts a connection for [`Use::Registration`].
    pub(crate) fn register(&mut self, session: u64) {
        *self.connections.entry((session, Use::Registration)).or_default() += 1;
    }

    /// Counts a closed connection; true if it was the session's last.
    pub(crate) fn disconnected(&mut self, now: Instant, session: u64, kind: Use) -> bool {
        let Some(count) = self.connections.remove(&(session, kind)) else { return false };
        self.connections.extend((count > 1).then_some(((session, kind), count - 1)));
        let was_last = !self.is_connected(session);
        if was_last {
            self.lost = Some((session, now));
        }
        was_last
    }

    /// The mount is gone, and its kernel caches nothing any more.
    pub(crate) fn goodbye(&mut self, session: u64) {
        self.connections.remove(&(session, Use::Requests));
        self.connections.remove(&(session, Use::Registration));
        self.exclusive.take_if(|(holder, _)| *holder == session);
    }

    pub(crate) fn is_connected(&self, session: u64) -> bool {
        self.connections.range((session, Use::Requests)..=(session, Use::Registration)).next().is_some()
    }

    /// The sessions that are not idle, each with whether it was the last to get the exclusive lease.
    pub(crate) fn active(&self) -> Vec<(u64, bool)> {
        let active = self.connections.keys().filter(|(_, kind)| *kind == Use::Requests);
        active.map(|&(session, _)| (session, self.exclusive.is_some_and(|(holder, _)| holder == session))).collect()
    }

    /// Whether the brick has been the primary for so long that all mounts have come to it, except those that are cut off.
    pub(crate) fn is_established(&self, now: Instant) -> bool {
        self.primary_since(now) + LOST <= now
    }

    /// Whether `session` may have the exclusive lease.
    pub(crate) fn is_only_mount(&self, now: Instant, session: u64) -> bool {
        let blocks = |event: Option<(u64, Instant)>, lasts| event.is_some_and(|(other, at)| other != session && now < at + lasts);
        let has_others = self.connections.keys().any(|&(other, _)| other != session);
        self.is_established(now) && !(has_others || blocks(self.lost, LOST) || blocks(self.exclusive, EXCLUSIVE_LEASE))
    }

    /// Grants or renews the exclusive lease, if `session` is the only one.
    pub(crate) fn grant_exclusive(&mut self, now: Instant, session: u64) -> bool {
        let is_granted = self.is_only_mount(now, session);
        if is_granted {
            self.exclusive = Some((session, now));
        }
        is_granted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn served(ago_ms: u64, was_exclusive: bool) -> Option<LastServed> {
        Some(LastServed { ago: ms(ago_ms), was_exclusive })
    }

    /// The sessions of a brick that has had its role for long.
    fn settled(is_primary: bool) -> (Sessions, Instant) {
        let began = brickraft_driver::now();
        let mut sessions = Sessions::new(began);
        sessions.set_primary(began, is_primary);
        (sessions, began + ms(60_000))
    }

    #[test]
    fn a_second_mount_waits_until_the_exclusive_lease_has_expired() {
        let (mut s, t) = settled(true);
        assert_eq!(s.connected(t, 7, None), t);
        assert!(s.grant_exclusive(t, 7));
        assert_eq!(s.connected(t + ms(10), 7, None), t + ms(10), "the holder's own connections do not wait");
        let free = s.connected(t + ms(300), 8, served(0, false));
        assert_eq!(free, t + EXCLUSIVE_LEASE);
        assert!(!s.grant_exclusive(t + ms(400), 7) && !s.grant_exclusive(free, 8), "there are two now");
        assert_eq!(s.connected(free, 9, None), free);
    }

    #[test]
    fn a_lost_session_blocks_the_exclusive_lease_and_one_that_said_goodbye_does_not() {
        let (mut s, t) = settled(true);
        s.connected(t, 7, None);
        s.connected(t, 8, None);
        assert!(s.disconnected(t, 8, Use::Requests) && !s.grant_exclusive(t + ms(3900), 7) && s.grant_exclusive(t + LOST, 7));
        let t = t + LOST;
        s.goodbye(7);
        assert!(!s.disconnected(t, 7, Use::Requests) && !s.is_connected(7));
        assert_eq!(s.connected(t, 9, None), t, "nobody holds a lease");
        assert!(s.grant_exclusive(t, 9));
    }

    #[test]
    fn a_new_primary_admits_only_the_holder_of_the_exclusive_lease_at_once() {
        let (mut s, t) = settled(false);
        assert_eq!(s.connected(t, 8, None), t + EXCLUSIVE_LEASE, "the records may be behind the connection");
        assert!(!s.set_primary(t, true));
        // Two seconds without a primary, and one until the mount's first message.
        assert_eq!(s.connected(t + ms(1000), 7, served(3000, true)), t + ms(1000));
        assert_eq!(s.connected(t, 8, served(3001, true)), t + EXCLUSIVE_LEASE);
        assert_eq!(s.connected(t, 8, None), t + EXCLUSIVE_LEASE);
        assert_eq!(s.connected(t, 8, served(0, false)), t + BUCKET_LEASE, "somebody may hold a lease");
        s.goodbye(8);
        assert!(!s.grant_exclusive(t + ms(3900), 7) && s.grant_exclusive(t + LOST, 7));
        assert_eq!([s.set_primary(t + LOST, false), s.set_primary(t + LOST, false)], [true, false]);
    }

    #[test]
    fn a_new_primary_waits_a_while_for_recent_writers() {
        let (mut s, t) = settled(false);
        let writers = || vec![7, 8];
        assert!(!s.awaits_writers(t, writers));
        s.set_primary(t, true);
        s.connected(t, 7, None);
        assert!(s.awaits_writers(t + BUCKET_LEASE, writers) && !s.awaits_writers(t + WRITERS_GRACE, writers));
        s.connected(t + BUCKET_LEASE, 8, None);
        assert!(!s.awaits_writers(t + BUCKET_LEASE, writers));
    }

    #[test]
    fn a_registered_session_blocks_the_exclusive_lease_but_is_still_awaited_as_a_writer() {
        let (mut s, t) = settled(false);
        s.register(8);
        s.set_primary(t, true);
        assert!(s.awaits_writers(t, || vec![8]));
        s.connected(t, 8, None);
        assert!(!s.disconnected(t, 8, Use::Requests) && !s.grant_exclusive(t + 2 * LOST, 7));
        assert!(s.disconnected(t + 2 * LOST, 8, Use::Registration) && s.grant_exclusive(t + 3 * LOST, 7));
    }

    #[test]
    fn a_restarted_server_waits_for_the_leases_of_its_former_process() {
        let began = brickraft_driver::now();
        let mut s = Sessions::new(began);
        s.set_primary(began + ms(100), true);
        assert_eq!(s.connected(began + ms(200), 7, None), began + EXCLUSIVE_LEASE);
    }
}
