//! The members that hold leases which the lease table does not list, until they report or expire: those of an earlier primary, and one
//! whose exclusive lease was recalled.
//!
//! After a failover these are all mounts, and each has requests waiting. So neither a request nor a report visits the other members.

use brickraft_vocabulary::fop::Bucket;
use brickraft_vocabulary::session::WriteScope;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Instant;
use tokio::sync::Notify;

/// A session that a request has to wait for.
pub(crate) struct Blocker {
    pub session: u64,
    /// When the wait ends even without a report.
    pub until: Option<Instant>,
    /// Notified when the session reports, expires or changes its scope.
    pub changed: Option<Rc<Notify>>,
}

struct Entry {
    scope: WriteScope,
    /// It may use its caches until then.
    lease_end: Instant,
    changed: Rc<Notify>,
}

impl Entry {
    /// Its keys in [`Unreported::writers`].
    fn buckets(&self) -> Vec<Option<Bucket>> {
        match &self.scope {
            WriteScope::Buckets(buckets) => buckets.iter().copied().map(Some).collect(),
            WriteScope::Group => vec![None],
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.changed.notify_waiters();
    }
}

/// See the module's text.
#[derive(Default)]
pub(super) struct Unreported {
    entries: BTreeMap<u64, Entry>,
    /// The sessions that may have deferred changes in each bucket. `None` stands for the whole group.
    writers: BTreeSet<(Option<Bucket>, u64)>,
    lease_ends: BTreeSet<(Instant, u64)>,
}

impl Unreported {
    pub fn contains(&self, session: u64) -> bool {
        self.entries.contains_key(&session)
    }

    /// Adds a session, or replaces what is known of it.
    pub fn insert(&mut self, session: u64, scope: WriteScope, lease_end: Instant) {
        self.remove(session);
        let entry = Entry { scope, lease_end, changed: Rc::default() };
        self.writers.extend(entry.buckets().into_iter().map(|bucket| (bucket, session)));
        self.lease_ends.insert((lease_end, session));
        self.entries.insert(session, entry);
    }

    /// False if the session was not there.
    pub fn remove(&mut self, session: u64) -> bool {
        let Some(entry) = self.entries.remove(&session) else { return false };
        entry.buckets().into_iter().for_each(|bucket| _ = self.writers.remove(&(bucket, session)));
        self.lease_ends.remove(&(entry.lease_end, session))
    }

    /// Another session that may have deferred changes in the `buckets` of a request (`None`: any). A request with `changes` also waits
    /// for those that may still use their caches.
    pub fn blocker(&self, now: Instant, session: u64, changes: bool, buckets: Option<impl Iterator<Item = Bucket>>) -> Option<Blocker> {
        let other = |(_, holder): &(_, u64)| Some(*holder).filter(|holder| *holder != session);
        let writer_of = |bucket| self.writers.range((bucket, 0)..=(bucket, u64::MAX)).find_map(other);
        let writer = match buckets {
            Some(mut buckets) => {
                let of_group = writer_of(None);
                of_group.filter(|_| changes).or_else(|| buckets.find_map(|bucket| of_group.or_else(|| writer_of(Some(bucket)))))
            }
            None => self.writers.iter().find_map(other),
        };
        let reader = || self.lease_ends.iter().rev().find(|(_, holder)| *holder != session).filter(|(end, _)| changes && now < *end);
        let (session, until) = writer.map(|writer| (writer, None)).or_else(|| reader().map(|(end, reader)| (*reader, Some(*end))))?;
        Some(Blocker { session, until, changed: self.entries.get(&session).map(|entry| entry.changed.clone()) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::pin::pin;
    use std::time::Duration;

    fn scope(buckets: &[u16]) -> WriteScope {
        WriteScope::Buckets(buckets.iter().copied().map(Bucket).collect())
    }

    #[test]
    fn reads_wait_for_the_writers_of_their_buckets_and_changes_for_all_caches_too() {
        let (now, mut unreported) = (Instant::now(), Unreported::default());
        let end = now + Duration::from_secs(1);
        unreported.insert(1, scope(&[10, 11]), now);
        unreported.insert(2, scope(&[]), end);
        let blocker = |unreported: &Unreported, at, session, changes, buckets: Option<&[u16]>| {
            let blocker = unreported.blocker(at, session, changes, buckets.map(|buckets| buckets.iter().copied().map(Bucket)));
            blocker.map(|blocker| (blocker.session, blocker.until))
        };
        assert_eq!(blocker(&unreported, now, 9, false, Some(&[12, 11])), Some((1, None)));
        assert_eq!(blocker(&unreported, now, 9, false, None), Some((1, None)));
        assert_eq!(blocker(&unreported, now, 9, false, Some(&[12])), None);
        assert_eq!(blocker(&unreported, now, 1, false, None), None, "its own scope");
        assert_eq!(blocker(&unreported, now, 9, true, Some(&[12])), Some((2, Some(end))));
        assert_eq!(blocker(&unreported, now, 2, true, Some(&[12])), None, "its own cache");
        assert_eq!(blocker(&unreported, end, 9, true, Some(&[12])), None);

        unreported.insert(1, WriteScope::Group, now);
        assert_eq!(blocker(&unreported, end, 9, false, Some(&[12])), Some((1, None)));
        assert_eq!(blocker(&unreported, end, 9, true, Some(&[])), Some((1, None)));
        assert!(unreported.remove(1));
        assert_eq!(blocker(&unreported, end, 9, true, None), None);
    }

    #[test]
    fn a_report_wakes_only_the_requests_that_wait_for_that_session() {
        let (now, mut unreported) = (Instant::now(), Unreported::default());
        (1..=2).for_each(|session| unreported.insert(session.into(), scope(&[session]), now));
        let [first, second] = [1, 2].map(|n| unreported.blocker(now, 9, true, Some([Bucket(n)].into_iter())).unwrap().changed.unwrap());
        let (first, second) = (pin!(first.notified()), pin!(second.notified()));
        unreported.remove(2);
        assert_eq!([first.enable(), second.enable()], [false, true]);
    }
}
