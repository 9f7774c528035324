//! Which mounts use a brick, and whether one of them is alone.
//!
//! A mount that is alone need not ask the servers at each look at a name: nobody else can change what the kernel
//! remembers. So it is told that it is alone, which holds for [`ALONE`]. Whoever comes meanwhile waits for the end of that
//! before anything is done for it.
//!
//! A new primary does not know whom the old one has told, and lets nobody in until that is over, but for those who were there
//! all along: nobody else was told anything beside them, since who is lost counts for [`LOST`] more. Those who were not alone may have had
//! leases, which are over sooner. Meanwhile they say where they have put off changes ([`brickraft_vocabulary::leases::Leases::reclaim`]). Those who
//! have changed something of late are waited for a little longer.

use brickraft_brick::replica::{BrickId, GroupConfig};
use brickraft_vocabulary::wire::{ALONE, LEASE};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// What a mount was told counts here for longer than there: its kernel counts in ticks, and its process may be held up.
const TOLD: Duration = ALONE.saturating_add(Duration::from_millis(200));
const LENT: Duration = LEASE.saturating_add(Duration::from_millis(100));

/// For so long nobody is told that it is alone after another session was lost, or another brick was the primary.
const LOST: Duration = Duration::from_secs(4);
/// Who was served so short a time before a new primary came was there all along: less than [`LOST`], since greetings take time.
const SILENT: Duration = Duration::from_secs(3);

/// A new primary waits so long for mounts that have changed something within the second time.
const AWAITED: Duration = Duration::from_millis(1500);
pub(super) const OF_LATE: Duration = Duration::from_secs(10);

/// Sessions that have connections to bricks of this server. Times are arguments.
#[derive(Debug)]
pub(super) struct Sessions {
    /// Nobody was told anything before.
    began: Instant,
    /// The primary of each group, and since when it is known to be that.
    primaries: BTreeMap<String, (BrickId, Instant)>,
    bricks: BTreeMap<BrickId, Users>,
}

#[derive(Debug, Default)]
struct Users {
    /// Connections of each session.
    connections: BTreeMap<u64, usize>,
    /// Who left last without a farewell, and when: it may be back at once.
    lost: Option<(u64, Instant)>,
    /// Who was told last that it is alone, and when.
    told: Option<(u64, Instant)>,
    /// Until when a new primary waits, and for whom.
    awaited: Option<(Instant, BTreeSet<u64>)>,
}

impl Sessions {
    pub(super) fn new(now: Instant) -> Self {
        Self { began: now, primaries: BTreeMap::new(), bricks: BTreeMap::new() }
    }

    /// Takes note of the groups' primaries, and tells which are none any more. It is called for each connection, and mostly nothing has changed.
    pub(super) fn follow<'a>(&mut self, now: Instant, groups: impl Iterator<Item = (&'a String, &'a GroupConfig)> + Clone) -> Vec<BrickId> {
        let (mut count, mut deposed) = (0, Vec::new());
        for (group, config) in groups.clone() {
            count += 1;
            match self.primaries.get_mut(group) {
                Some((primary, _)) if *primary == config.primary => {}
                Some(known) => deposed.push(std::mem::replace(known, (config.primary, now)).0),
                None => drop(self.primaries.insert(group.clone(), (config.primary, self.began))),
            }
        }
        if self.primaries.len() > count {
            self.primaries.retain(|group, _| groups.clone().any(|(name, _)| name == group));
        }
        deposed
    }

    /// A connection of `session` to `brick` was opened. A primary of the group last served it `silence` ago, if ever, and told it whether
    /// it was alone. Nothing may be done for it before the time that is returned.
    pub(super) fn connected(&mut self, now: Instant, brick: BrickId, session: u64, served: Option<(Duration, bool)>) -> Instant {
        let since = self.primary_since(now, brick);
        let settled = match served {
            Some((silence, was_alone)) if since + silence <= now + SILENT => {
                if was_alone {
                    now
                } else {
                    since + LENT
                }
            }
            _ => since + TOLD,
        };
        let users = self.bricks.entry(brick).or_default();
        *users.connections.entry(session).or_default() += 1;
        if let Some((_, awaited)) = &mut users.awaited {
            awaited.remove(&session);
        }
        let free = users.told.filter(|(other, _)| *other != session).map_or(now, |(_, at)| at + TOLD);
        settled.max(free).max(now)
    }

    /// Whether a new primary still waits for one of the `writers` under the last one.
    pub(super) fn awaits(&mut self, now: Instant, brick: BrickId, writers: impl FnOnce() -> Vec<u64>) -> bool {
        let until = self.known_since(brick).map(|since| since + AWAITED);
        let Some(until) = until.filter(|until| now < *until) else { return false };
        let Users { awaited, connections, .. } = self.bricks.entry(brick).or_default();
        awaited.take_if(|(earlier, _)| *earlier != until);
        let absent = || writers().into_iter().filter(|session| !connections.contains_key(session)).collect();
        !awaited.get_or_insert_with(|| (until, absent())).1.is_empty()
    }

    /// One was closed; true when it was the session's last.
    pub(super) fn disconnected(&mut self, now: Instant, brick: BrickId, session: u64) -> bool {
        let Some(users) = self.bricks.get_mut(&brick) else { return false };
        let Some(count) = users.connections.get_mut(&session) else { return false };
        *count -= 1;
        let last = *count == 0;
        if last {
            users.connections.remove(&session);
            users.lost = Some((session, now));
        }
        last
    }

    /// The session is over: its kernel has forgotten everything.
    pub(super) fn farewell(&mut self, brick: BrickId, session: u64) {
        if let Some(users) = self.bricks.get_mut(&brick) {
            users.connections.remove(&session);
            users.told = users.told.filter(|(other, _)| *other != session);
        }
    }

    pub(super) fn is_connected(&self, brick: BrickId, session: u64) -> bool {
        self.bricks.get(&brick).is_some_and(|users| users.connections.contains_key(&session))
    }

    /// Whether `session` is the only one that uses `brick`. If so, it counts on that from now on.
    pub(super) fn is_alone(&mut self, now: Instant, brick: BrickId, session: u64) -> bool {
        let settled = self.primary_since(now, brick) + LOST <= now;
        let Some(users) = self.bricks.get_mut(&brick) else { return false };
        let other = |past: Option<(u64, Instant)>, counts: Duration| past.is_some_and(|(s, at)| s != session && now < at + counts);
        let others = users.connections.keys().any(|&s| s != session) || other(users.lost, LOST) || other(users.told, TOLD);
        let alone = settled && !others;
        if alone {
            users.told = Some((session, now));
        }
        alone
    }

    /// When its leases are over, unless a mount is told again.
    pub(super) fn over(now: Instant) -> Instant {
        now + LENT
    }

    /// One that is not known as a primary yet has just become it.
    fn primary_since(&self, now: Instant, brick: BrickId) -> Instant {
        self.known_since(brick).unwrap_or(now)
    }

    fn known_since(&self, brick: BrickId) -> Option<Instant> {
        self.primaries.values().find(|(primary, _)| *primary == brick).map(|(_, since)| *since)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BRICK: BrickId = 1;

    fn ms(n: u64) -> Duration {
        Duration::from_millis(n)
    }

    fn follow(s: &mut Sessions, now: Instant, primary: BrickId) -> Vec<BrickId> {
        let config = GroupConfig { primary, ..GroupConfig::default() };
        s.follow(now, [(&"group/v/0".to_owned(), &config)].into_iter())
    }

    /// Sessions of a brick that has been primary for long.
    fn settled() -> (Sessions, Instant) {
        let began = Instant::now();
        let mut s = Sessions::new(began);
        follow(&mut s, began, BRICK);
        (s, began + ms(60_000))
    }

    #[test]
    fn who_comes_waits_until_the_one_that_was_alone_counts_on_it_no_more() {
        let (mut s, t) = settled();
        assert_eq!(s.connected(t, BRICK, 7, None), t);
        assert!(s.is_alone(t, BRICK, 7));
        assert_eq!(s.connected(t + ms(10), BRICK, 7, None), t + ms(10), "its own connections do not wait");
        let free = s.connected(t + ms(300), BRICK, 8, Some((ms(0), false)));
        assert_eq!(free, t + TOLD);
        assert!(!s.is_alone(t + ms(400), BRICK, 7) && !s.is_alone(free, BRICK, 8), "they are two now");
        assert_eq!(s.connected(free, BRICK, 9, None), free);
    }

    #[test]
    fn who_was_lost_may_be_back_and_who_took_leave_is_not() {
        let (mut s, t) = settled();
        s.connected(t, BRICK, 7, None);
        s.connected(t, BRICK, 8, None);
        assert!(s.disconnected(t, BRICK, 8) && !s.is_alone(t + ms(3900), BRICK, 7) && s.is_alone(t + LOST, BRICK, 7));
        let t = t + LOST;
        s.farewell(BRICK, 7);
        assert!(!s.disconnected(t, BRICK, 7) && !s.is_connected(BRICK, 7));
        assert_eq!(s.connected(t, BRICK, 9, None), t, "nobody counts on anything");
        assert!(s.is_alone(t, BRICK, 9));
    }

    #[test]
    fn a_new_primary_lets_in_at_once_only_who_was_there_all_along() {
        let (mut s, t) = settled();
        assert_eq!([follow(&mut s, t, 2), follow(&mut s, t, 2)], [vec![BRICK], vec![]]);
        // Two seconds without a primary, and one until its first message.
        assert_eq!(s.connected(t + ms(1000), 2, 7, Some((ms(3000), true))), t + ms(1000));
        assert_eq!(s.connected(t, 2, 8, Some((ms(3001), true))), t + TOLD);
        assert_eq!(s.connected(t, 2, 8, None), t + TOLD);
        assert_eq!(s.connected(t, 2, 8, Some((ms(0), false))), t + LENT, "somebody may have a lease");
        s.farewell(2, 8);
        assert!(!s.is_alone(t + ms(3900), 2, 7) && s.is_alone(t + LOST, 2, 7));
        // The records may be behind the connection.
        assert_eq!(s.connected(t, 3, 8, None), t + TOLD);
    }

    #[test]
    fn a_new_primary_waits_a_while_for_those_who_have_written() {
        let (mut s, t) = settled();
        let writers = || vec![7, 8];
        assert!(!s.awaits(t, BRICK, writers));
        follow(&mut s, t, 2);
        s.connected(t, 2, 7, None);
        assert!(s.awaits(t + LENT, 2, writers) && !s.awaits(t + AWAITED, 2, writers));
        s.connected(t + LENT, 2, 8, None);
        assert!(!s.awaits(t + LENT, 2, writers));
    }

    #[test]
    fn a_server_that_was_just_started_knows_nothing_of_its_former_life() {
        let began = Instant::now();
        let mut s = Sessions::new(began);
        follow(&mut s, began + ms(100), BRICK);
        assert_eq!(s.connected(began + ms(200), BRICK, 7, None), began + TOLD);
    }
}
