//! Leases: what a mount may rely on while others use the volume too. This is the primary's table of them.
//!
//! The unit is the bucket, a directory with its files. While somebody has a lease to *read* one, nothing there changes; while he has one to
//! *write* it, nobody else looks either, so he may answer changes himself and tell the primary later. What is in an operation's way is asked
//! back first, and is over when its holder says so, or when he has not been heard of for too long ([`Leases::renew`]). What is in nobody's way
//! stays his all the while.
//!
//! A lease to write also stands for changes that the primary has yet to hear of. So it lasts while its holder is in touch and still
//! delivers them, and a new primary takes his word for it ([`Leases::reclaim`]).
//!
//! Nothing is asked back for another lease: who wants one that is in somebody's way does without. So does everybody for a while where leases
//! are asked back again and again: a bucket that several change at once costs what it costs without them. Mounts that take turns
//! are not held back: the back-off ends with each lease that has lasted long enough to pay for its recall. During the back-off, mounts can
//! lease single [`objects`].

pub mod objects;

use crate::fop::{Bucket, Gfid};
use crate::gate::Span;
use brickraft_driver::collections::{HashMap, HashSet};
use brickraft_driver::mutation::Mutation;
use std::time::{Duration, Instant};

/// Leases of one session, and of all.
const OF_ONE_MAX: usize = 16_384;
const ALL_MAX: usize = 1_000_000;
/// So many recalls in a row are a bucket that passes from one mount to another and back, not contention.
const FREE_RECALLS: u32 = 2;
/// After the next recall the bucket has no lease for so long, four times as long after each further one, up to the last time.
const PAUSE: Duration = Duration::from_millis(40);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Leases have paid for their recall if they lasted this long, multiplied by the number of holders.
const TURN: Duration = Duration::from_millis(100);
/// Buckets whose pauses are remembered.
const HEATED_MAX: usize = 65_536;
/// Who listens answers within that time, whether he relies on his leases or not.
const ANSWERS: Duration = Duration::from_millis(100);
/// Who listens has so long for what he has put off: the group may stand still for some seconds when it loses a brick.
const DELIVERS: Duration = Duration::from_secs(10);
/// Who has reclaimed leases listens by then.
const RECLAIMS: Duration = Duration::from_secs(4);
/// A holder of write leases has this long to open a new recall connection. Mounts wait half a second before they try.
const RECONNECTS: Duration = Duration::from_secs(1);
/// Who was not heard of for so long has no leases any more.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// What an operation has to do with a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Touched {
    /// Which one.
    pub bucket: Bucket,
    /// It changes something there.
    pub changes: bool,
}

/// See the module's text. Times are arguments.
#[derive(Debug)]
pub struct Leases {
    buckets: HashMap<Bucket, Vec<Lease>>,
    sessions: HashMap<u64, Holder>,
    /// Changes that are under way, by session.
    changing: HashMap<Bucket, Vec<(u64, u32)>>,
    /// Those of them that change only one object.
    changing_objects: HashMap<Bucket, Vec<(u64, Gfid)>>,
    /// When leases were asked back last, and how often in a row.
    heated: HashMap<(Bucket, Extent), (Instant, u32)>,
    /// The objects of all leases.
    objects: usize,
    /// Returned leases whose answers a kernel still caches: until when, and whose, unless they are those of several sessions.
    cached: HashMap<Bucket, (Instant, Option<u64>)>,
    /// What is on its way to another group.
    barred: Vec<Span>,
    /// The first pause after a lease was asked back.
    pause: Duration,
    count: usize,
    /// How many of all are to write.
    writes: usize,
    /// Who has to be told that something is asked back.
    news: Vec<u64>,
    /// The last term that was given.
    terms: u64,
}

#[derive(Debug)]
struct Lease {
    session: u64,
    writes: bool,
    granted: Instant,
    asked_back: Option<Instant>,
    /// `None`: it covers the whole bucket.
    objects: Option<HashSet<Gfid>>,
}

/// How much of a bucket a lease covers. Each has its own back-off.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Extent {
    Whole,
    Objects,
}

#[derive(Debug, Default)]
struct Holder {
    /// Another one, when it has lost something without a word.
    term: u64,
    /// It can be asked.
    listens: bool,
    /// See [`Leases::suspend`].
    is_suspended: bool,
    /// It relies on its leases for so long.
    until: Option<Instant>,
    /// It cannot be asked yet, or again, and keeps its leases until then at least.
    reclaims: Option<Instant>,
    buckets: HashSet<Bucket>,
    /// How many of them it may write.
    writes: usize,
    /// What it has to give back.
    asked_back: Vec<Bucket>,
}

impl Holder {
    /// When its leases are over, unless it is heard of.
    fn ends(&self) -> Option<Instant> {
        self.until.max(self.reclaims)
    }

    fn holds(&self, now: Instant) -> bool {
        self.ends().is_some_and(|until| now < until)
    }
}

impl Default for Leases {
    fn default() -> Self {
        Self::with_pause(PAUSE)
    }
}

impl Leases {
    /// Without leases. Where they are recalled again and again there is none for so long.
    #[must_use]
    pub fn with_pause(pause: Duration) -> Self {
        let (buckets, sessions, changing, heated, barred, count, writes, news, terms) = Default::default();
        let (cached, changing_objects, objects) = Default::default();
        Self { buckets, sessions, changing, changing_objects, heated, objects, cached, barred, pause, count, writes, news, terms }
    }

    fn holder(&mut self, session: u64) -> &mut Holder {
        let terms = &mut self.terms;
        self.sessions.entry(session).or_insert_with(|| {
            *terms += 1;
            Holder { term: *terms, ..Holder::default() }
        })
    }

    /// A session can be asked for its leases from now on, or cannot any more. It keeps what it has.
    pub fn listens(&mut self, session: u64, listens: bool) {
        let holder = self.holder(session);
        (holder.listens, holder.is_suspended) = (listens, holder.is_suspended && !listens);
        if !listens {
            self.forget_if_over(session);
        }
    }

    /// An idle session is about to close its recall connection. Nobody has to wait for it to reconnect. Its expired leases stay until they
    /// conflict, so that it can renew them and keep its cache.
    pub fn suspend(&mut self, session: u64) {
        self.holder(session).is_suspended = true;
    }

    /// A session's recall connection has ended. That does not prove that the mount is dead: it may have deferred changes, and reconnect.
    pub fn disconnected(&mut self, now: Instant, session: u64) {
        let holder = self.holder(session);
        if holder.writes > 0 && !holder.is_suspended {
            holder.reclaims = holder.reclaims.max(Some(now + RECONNECTS));
        }
        self.listens(session, false);
    }

    /// How many leases there are.
    #[must_use]
    pub const fn lent(&self) -> usize {
        self.count
    }

    /// A session relies on its leases until then. Its term: all leases that it was given in this one are still its own, but for those that it
    /// has given back.
    pub fn renew(&mut self, session: u64, until: Instant) -> u64 {
        let holder = self.holder(session);
        holder.until = Some(until);
        holder.term
    }

    /// Ends what nobody has renewed for long.
    pub fn tidy(&mut self, now: Instant) {
        let is_over = |holder: &Holder| {
            let idle = holder.ends().is_none_or(|until| now >= until + IDLE_MAX);
            (idle && !holder.buckets.is_empty())
                || (!holder.listens && !holder.holds(now) && (!holder.is_suspended || holder.buckets.is_empty()))
        };
        let over: Vec<u64> = self.sessions.iter().filter(|(_, holder)| is_over(holder)).map(|(session, _)| *session).collect();
        for session in over {
            self.drop_all(session);
            self.forget_if_over(session);
        }
        self.cached.retain(|_, (until, _)| now < *until);
        self.heated.retain(|_, (at, _)| now < *at + 2 * PAUSE_MAX);
    }

    fn forget_if_over(&mut self, session: u64) {
        if self.sessions.get(&session).is_some_and(|holder| !holder.listens && holder.buckets.is_empty()) {
            self.sessions.remove(&session);
        }
    }

    fn drop_all(&mut self, session: u64) {
        let Some(holder) = self.sessions.get_mut(&session) else { return };
        let buckets: Vec<Bucket> = holder.buckets.iter().copied().collect();
        self.take(session, &buckets);
    }

    /// A session loses leases without being asked: its time is over.
    fn take(&mut self, session: u64, buckets: &[Bucket]) {
        self.given_back(session, buckets);
        self.terms += 1;
        let term = self.terms;
        if let Some(holder) = self.sessions.get_mut(&session) {
            holder.term = term;
        }
    }

    /// Another brick has become the primary. Should this one be it again, what it has lent is worth nothing.
    pub fn void(&mut self) {
        let sessions: Vec<u64> = self.sessions.keys().copied().collect();
        sessions.into_iter().for_each(|session| self.drop_all(session));
    }

    /// A session is over, and has forgotten everything.
    pub fn leave(&mut self, session: u64) {
        self.drop_all(session);
        self.sessions.remove(&session);
    }

    /// Gives a session a lease, if nobody is in its way.
    pub fn ask(&mut self, now: Instant, session: u64, bucket: Bucket, writes: bool) -> bool {
        let changes = self.changing.get(&bucket).is_some_and(|changes| changes.iter().any(|(other, _)| *other != session));
        if changes || (writes && self.cached_by_others(now, session, bucket).is_some()) || self.backs_off(now, bucket, Extent::Whole) {
            return false;
        }
        if writes {
            // Otherwise they could block the writer for ever, since its changes need not recall them.
            self.recall_objects(now, bucket, |other| other != session);
        }
        let is_granted = self.can_grant(now, session, bucket, writes);
        if is_granted {
            self.lend(now, session, bucket, writes);
        }
        is_granted
    }

    fn backs_off(&self, now: Instant, bucket: Bucket, extent: Extent) -> bool {
        self.heated.get(&(bucket, extent)).is_some_and(|(at, times)| now < *at + self.pause_after(*times))
    }

    /// Whether a session may have a lease beside the existing ones. Expired leases that conflict with it are removed.
    fn can_grant(&mut self, now: Instant, session: u64, bucket: Bucket, writes: bool) -> bool {
        let Some(holder) = self.sessions.get(&session).filter(|holder| holder.listens && holder.holds(now)) else { return false };
        if holder.buckets.len() >= OF_ONE_MAX || self.count >= ALL_MAX || self.barred.iter().any(|span| span.has(bucket)) {
            return false;
        }
        let in_the_way = |lease: &&Lease| lease.asked_back.is_some() || (lease.session != session && (writes || lease.writes));
        let others: Vec<u64> = self.buckets.get(&bucket).into_iter().flatten().filter(in_the_way).map(|lease| lease.session).collect();
        if others.iter().any(|other| self.sessions.get(other).is_some_and(|holder| holder.listens || holder.holds(now))) {
            return false;
        }
        others.into_iter().for_each(|other| self.take(other, &[bucket]));
        true
    }

    /// A session comes from an earlier primary with changes that it has put off in these buckets. It has leases to write them, which are
    /// asked back at once; but not where it comes too late, and there are leases already.
    pub fn reclaim(&mut self, now: Instant, session: u64, buckets: &[Bucket]) {
        for &bucket in buckets {
            let holder = self.holder(session);
            holder.reclaims = Some(now + RECLAIMS);
            if holder.buckets.len() < OF_ONE_MAX && self.count < ALL_MAX && !self.buckets.contains_key(&bucket) {
                self.lend(now, session, bucket, true);
            }
        }
        if !buckets.is_empty() {
            self.recall(now, session);
        }
    }

    fn lend(&mut self, now: Instant, session: u64, bucket: Bucket, writes: bool) {
        let leases = self.buckets.entry(bucket).or_default();
        let mut own = leases.iter_mut().find(|lease| lease.session == session);
        if let Some(lease) = &mut own
            && let Some(objects) = lease.objects.take()
        {
            (self.objects, lease.granted) = (self.objects - objects.len(), now);
        }
        match own {
            Some(lease) if lease.writes || !writes => {}
            Some(lease) => {
                lease.writes = true;
                self.writes += 1;
                self.holder(session).writes += 1;
            }
            None => {
                leases.push(Lease { session, writes, granted: now, asked_back: None, objects: None });
                self.count += 1;
                self.writes += usize::from(writes);
                let holder = self.holder(session);
                holder.buckets.insert(bucket);
                holder.writes += usize::from(writes);
            }
        }
    }

    /// A session begins to change something: nobody else gets a lease there until [`Self::changed`].
    pub fn changes(&mut self, session: u64, bucket: Bucket) {
        let changes = self.changing.entry(bucket).or_default();
        match changes.iter_mut().find(|(other, _)| *other == session) {
            Some((_, count)) => *count += 1,
            None => changes.push((session, 1)),
        }
    }

    /// The change has ended.
    pub fn changed(&mut self, session: u64, bucket: Bucket) {
        let Some(changes) = self.changing.get_mut(&bucket) else { return };
        changes.iter_mut().filter(|(other, _)| *other == session).for_each(|(_, count)| *count -= 1);
        changes.retain(|(_, count)| *count > 0);
        if changes.is_empty() {
            self.changing.remove(&bucket);
        }
    }

    /// Whether anything can be in the way of a session's operation, as far as that can be told at once.
    #[must_use]
    pub fn concern(&self, session: u64, changes: bool) -> bool {
        let (own, own_writes) = self.sessions.get(&session).map_or((0, 0), |holder| (holder.buckets.len(), holder.writes));
        self.writes > own_writes || (changes && (self.count > own || !self.cached.is_empty()))
    }

    /// Asks everything back that is in the way of a session's operation; when that is over at the latest. `None`: nothing is.
    pub fn clear(&mut self, now: Instant, session: u64, touched: &[Touched]) -> Option<Instant> {
        self.clear_for(now, session, touched, None)
    }

    /// The same for an operation that may change `only` one object ([`objects::sole_change`]).
    pub fn clear_for(&mut self, now: Instant, session: u64, touched: &[Touched], only: Option<Gfid>) -> Option<Instant> {
        let (mut over, mut silent) = (None, Vec::new());
        for &Touched { bucket, changes } in touched.iter().filter(|_| !Mutation::DropRecall.is_on()) {
            over = over.max(self.cached_by_others(now, session, bucket).filter(|_| changes));
            let Some(leases) = self.buckets.get_mut(&bucket) else { continue };
            let mut recalls = [Extent::Whole, Extent::Objects].map(|extent| (extent, 0, None));
            for lease in leases.iter_mut().filter(|lease| lease.session != session && (changes || lease.writes) && lease.covers(only)) {
                let Some(holder) = self.sessions.get_mut(&lease.session) else { continue };
                let is_new = lease.asked_back.is_none();
                let answers = *lease.asked_back.get_or_insert(now) + if lease.writes { DELIVERS } else { ANSWERS };
                let until = holder.ends().max(holder.listens.then_some(answers));
                if until.is_none_or(|until| now >= until) {
                    silent.push((lease.session, bucket));
                    continue;
                }
                over = over.max(until);
                if is_new {
                    holder.asked_back.push(bucket);
                    self.news.push(lease.session);
                    let (_, recalled, youngest) = &mut recalls[usize::from(lease.objects.is_some())];
                    (*recalled, *youngest) = (*recalled + 1, Some(lease.granted).max(*youngest));
                }
            }
            for (extent, recalled, youngest) in recalls {
                if let Some(granted) = youngest {
                    self.note_recall(now, (bucket, extent), recalled, granted);
                }
            }
        }
        silent.into_iter().for_each(|(holder, bucket)| self.take(holder, &[bucket]));
        over
    }

    /// Advances the bucket's back-off, or ends it. The last of the `recalled` leases was `granted` then.
    fn note_recall(&mut self, now: Instant, bucket: (Bucket, Extent), recalled: u32, granted: Instant) {
        if now >= granted + TURN * recalled {
            self.heated.remove(&bucket);
        } else if self.heated.len() < HEATED_MAX || self.heated.contains_key(&bucket) {
            let (last, times) = self.heated.entry(bucket).or_insert((now, 0));
            (*last, *times) = (now, if now < *last + 2 * PAUSE_MAX { times.saturating_add(recalled) } else { recalled });
        }
    }

    /// Asks a session for all that it has: it may not count on leases any more.
    pub fn recall(&mut self, now: Instant, session: u64) {
        let Some(holder) = self.sessions.get_mut(&session) else { return };
        for bucket in &holder.buckets {
            let leases = self.buckets.get_mut(bucket).into_iter().flatten();
            for lease in leases.filter(|lease| lease.session == session && lease.asked_back.is_none()) {
                lease.asked_back = Some(now);
                holder.asked_back.push(*bucket);
                self.news.push(session);
            }
        }
    }

    /// The buckets go to another group, or may again be used: these are all that do not stay.
    pub fn bar(&mut self, spans: Vec<Span>) -> Vec<Touched> {
        let barred = self.buckets.keys().chain(self.cached.keys()).filter(|bucket| spans.iter().any(|span| span.has(**bucket)));
        let barred = barred.map(|&bucket| Touched { bucket, changes: true }).collect();
        self.barred = spans;
        barred
    }

    /// Who has something to give back since this was last asked.
    pub fn news(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.news)
    }

    /// What a session has to give back. It is told again until it has: a connection may break, and it may need more time.
    #[must_use]
    pub fn asked_back(&self, session: u64) -> Vec<Bucket> {
        self.sessions.get(&session).map(|holder| holder.asked_back.clone()).unwrap_or_default()
    }

    fn pause_after(&self, times: u32) -> Duration {
        times.checked_sub(FREE_RECALLS + 1).map_or(Duration::ZERO, |more| (self.pause * 4_u32.pow(more.min(8))).min(PAUSE_MAX))
    }

    /// It has answered that it gave these back. One that was taken meanwhile, and lent anew, is not meant.
    pub fn answered(&mut self, session: u64, buckets: &[Bucket]) {
        let meant = |lease: &Lease| lease.session == session && lease.asked_back.is_some();
        let is_meant = |bucket: &&Bucket| self.buckets.get(bucket).is_some_and(|leases| leases.iter().any(meant));
        let buckets: Vec<Bucket> = buckets.iter().filter(is_meant).copied().collect();
        self.given_back(session, &buckets);
    }

    /// A session returns leases, but its kernel may use their answers until then. Others must not change these buckets before.
    pub fn still_cached(&mut self, session: u64, buckets: &[Bucket], until: Instant) {
        for bucket in buckets {
            let known = self.cached.entry(*bucket).or_insert((until, Some(session)));
            *known = (known.0.max(until), known.1.filter(|other| *other == session));
        }
    }

    fn cached_by_others(&self, now: Instant, session: u64, bucket: Bucket) -> Option<Instant> {
        self.cached.get(&bucket).filter(|(until, by)| now < *until && *by != Some(session)).map(|(until, _)| *until)
    }

    /// It has given these back.
    pub fn given_back(&mut self, session: u64, buckets: &[Bucket]) {
        let Some(holder) = self.sessions.get_mut(&session) else { return };
        for bucket in buckets.iter().filter(|bucket| holder.buckets.remove(bucket)) {
            let Some(leases) = self.buckets.get_mut(bucket) else { continue };
            let Some(place) = leases.iter().position(|lease| lease.session == session) else { continue };
            let lease = leases.swap_remove(place);
            let writes = usize::from(lease.writes);
            self.objects -= lease.objects.map_or(0, |objects| objects.len());
            holder.writes -= writes;
            self.writes -= writes;
            self.count -= 1;
            if leases.is_empty() {
                self.buckets.remove(bucket);
            }
        }
        holder.asked_back.retain(|bucket| holder.buckets.contains(bucket));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Bucket = Bucket(7);
    const B: Bucket = Bucket(8);

    fn look(bucket: Bucket) -> Touched {
        Touched { bucket, changes: false }
    }

    pub(super) fn change(bucket: Bucket) -> Touched {
        Touched { bucket, changes: true }
    }

    /// Sessions 1 to 3 listen, and were there just now.
    pub(super) fn three() -> (Leases, Instant) {
        let (mut leases, now) = (Leases::default(), Instant::now());
        for session in 1..=3 {
            leases.listens(session, true);
            leases.renew(session, now + Duration::from_secs(1));
        }
        (leases, now)
    }

    #[test]
    fn a_suspended_session_keeps_its_leases_until_they_conflict_and_holds_up_nobody() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, true));
        let (term, later) = (l.renew(1, now), now + Duration::from_secs(20));
        l.suspend(1);
        l.disconnected(later, 1);
        l.tidy(later);
        assert_eq!((l.lent(), l.renew(1, later)), (1, term));
        assert_eq!(l.clear(later, 2, &[look(A)]), None);
        assert_ne!(l.renew(1, later), term);
    }

    #[test]
    fn many_read_or_one_writes() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, false) && l.ask(now, 2, A, false) && !l.ask(now, 3, A, true) && !l.ask(now, 1, A, true));
        assert!(l.ask(now, 3, B, true) && !l.ask(now, 1, B, false) && l.ask(now, 3, B, false));
        assert!(l.clear(now, 3, &[look(A), look(B), change(B)]).is_none(), "nobody is in the way");
        assert!(l.concern(1, false) && !l.concern(3, false) && l.concern(3, true) && !Leases::default().concern(1, true));
    }

    #[test]
    fn what_is_in_the_way_is_asked_back_and_ends_with_its_holders_time() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, false) && l.ask(now, 2, A, false) && l.ask(now, 2, B, true));
        let over = now + Duration::from_secs(1);
        assert_eq!((l.clear(now, 3, &[change(A)]), l.clear(now, 3, &[change(A), look(B)])), (Some(over), Some(now + DELIVERS)));
        assert_eq!([1, 2, 2, 3].map(|session| l.asked_back(session)), [vec![A], vec![A, B], vec![A, B], vec![]]);
        l.given_back(2, &[A, B]);
        assert_eq!(l.asked_back(2), []);
        assert_eq!((l.clear(now, 3, &[look(B)]), l.clear(now, 3, &[change(A)])), (None, Some(over)), "one is left");
        assert!(l.ask(now, 1, Bucket(9), false));
        let term = l.renew(1, over);
        assert_eq!(l.clear(over, 3, &[change(A)]), None, "it has not answered");
        assert!(l.renew(1, over + Duration::from_secs(1)) != term && !l.buckets.contains_key(&A), "it has to ask anew");
    }

    #[test]
    fn who_was_silent_keeps_what_is_in_nobodys_way() {
        let (mut l, now) = three();
        let term = l.renew(1, now);
        assert!(!l.ask(now, 1, A, true) && l.renew(1, now + PAUSE) == term && l.ask(now, 1, A, true));
        let later = now + Duration::from_secs(60);
        l.tidy(later);
        assert_eq!(l.renew(1, later + PAUSE), term);
        assert_eq!(l.clear(later, 2, &[look(A)]), Some(later + DELIVERS));
        l.tidy(later + 2 * IDLE_MAX);
        assert!(l.renew(1, later) != term && l.count == 0);
    }

    #[test]
    fn nobody_gets_a_lease_while_somebody_else_changes_the_bucket_or_it_is_on_its_way() {
        let (mut l, now) = three();
        l.changes(1, A);
        l.changes(1, A);
        l.changed(1, A);
        assert!(l.ask(now, 1, A, true) && l.ask(now, 2, B, false));
        l.given_back(1, &[A]);
        assert!(!l.ask(now, 2, A, false));
        l.changed(1, A);
        assert!(l.ask(now, 2, A, false));
        assert_eq!(l.bar(vec![Span { first: 0, last: 7 }]), [change(A)]);
        l.given_back(2, &[A]);
        assert!(!l.ask(now, 2, A, false));
        l.bar(Vec::new());
        assert!(l.ask(now, 2, A, false));
    }

    #[test]
    fn where_they_are_asked_back_again_and_again_there_are_none_for_a_while() {
        let (mut l, mut now) = three();
        let mut pauses = Vec::new();
        for _ in 0..5 {
            l.renew(1, now + Duration::from_secs(9));
            assert!(l.ask(now, 1, A, false) && l.clear(now, 2, &[change(A)]).is_some());
            l.given_back(1, &[A]);
            let began = now;
            while !l.ask(now, 1, A, false) {
                now += PAUSE / 4;
            }
            l.given_back(1, &[A]);
            pauses.push((now - began).as_millis());
        }
        assert_eq!(pauses, [0, 0, 40, 160, 640]);
    }

    /// How many of 20 changes, one in each `interval`, find all `readers` with a lease.
    fn turns_with_leases(readers: &[u64], interval: Duration) -> usize {
        let (mut l, start) = three();
        readers.iter().for_each(|reader| _ = l.renew(*reader, start + IDLE_MAX));
        let turn = |number: &u32| {
            let now = start + interval * *number;
            let is_granted = readers.iter().all(|reader| l.ask(now, *reader, A, false));
            l.clear(now + interval, 3, &[change(A)]);
            readers.iter().for_each(|reader| l.answered(*reader, &[A]));
            is_granted
        };
        (0..20).filter(turn).count()
    }

    #[test]
    fn mounts_that_take_turns_are_not_backed_off() {
        assert_eq!([turns_with_leases(&[1], TURN), turns_with_leases(&[1, 2], 2 * TURN)], [20, 20]);
        assert!(turns_with_leases(&[1], TURN / 2) <= 5 && turns_with_leases(&[1, 2], TURN) <= 5);
    }

    #[test]
    fn a_late_answer_takes_nothing_that_was_lent_anew() {
        let mut l = Leases::with_pause(Duration::ZERO);
        let now = Instant::now();
        l.listens(1, true);
        l.renew(1, now + PAUSE);
        assert!(l.ask(now, 1, A, false) && l.clear(now, 2, &[change(A)]).is_some());
        let later = now + 2 * ANSWERS;
        assert_eq!(l.clear(later, 2, &[change(A)]), None, "it was taken");
        l.renew(1, later + PAUSE);
        assert!(l.ask(later, 1, A, false));
        l.answered(1, &[A]);
        assert!(l.clear(later, 2, &[change(A)]).is_some(), "it relies on it");
        l.answered(1, &[A]);
        assert_eq!(l.clear(later, 2, &[change(A)]), None);
    }

    #[test]
    fn all_of_a_session_is_asked_back_once() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, true) && l.ask(now, 1, B, false) && l.ask(now, 2, B, false));
        l.recall(now, 1);
        l.recall(now, 1);
        let mut asked = l.asked_back(1);
        asked.sort_unstable();
        assert_eq!((asked, l.asked_back(2), l.news()), (vec![A, B], vec![], vec![1, 1]));
        l.answered(1, &[A, B]);
        assert_eq!(l.count, 1);
    }

    #[test]
    fn a_lease_to_write_lasts_while_its_holder_is_in_touch_but_not_for_ever() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, true) && l.ask(now, 2, B, true) && l.clear(now, 3, &[look(A), look(B)]).is_some());
        l.listens(2, false);
        assert_eq!([A, B].map(|bucket| l.clear(now + DELIVERS / 2, 3, &[look(bucket)])), [Some(now + DELIVERS), None]);
        assert_eq!(l.clear(now + DELIVERS, 3, &[look(A)]), None);
    }

    #[test]
    fn a_write_lease_outlasts_a_broken_connection_for_long_enough_to_reconnect() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, true) && l.ask(now, 2, B, true));
        // Their changes are held up, so neither has renewed.
        let broken = now + Duration::from_secs(2);
        [1, 2].into_iter().for_each(|session| l.disconnected(broken, session));
        assert_eq!([A, B].map(|bucket| l.clear(broken, 3, &[look(bucket)])), [Some(broken + RECONNECTS); 2]);
        l.listens(1, true);
        assert_eq!([A, B].map(|bucket| l.clear(broken + RECONNECTS, 3, &[look(bucket)])), [Some(broken + DELIVERS), None]);
    }

    #[test]
    fn what_is_reclaimed_in_time_holds_up_the_others() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, B, false));
        l.reclaim(now, 4, &[A, B]);
        l.tidy(now);
        assert_eq!([A, B].map(|bucket| l.clear(now, 2, &[look(bucket)])), [Some(now + RECLAIMS), None]);
        assert!(l.clear(now, 4, &[change(A)]).is_none() && !l.ask(now, 2, A, false) && l.asked_back(4) == [A]);
        l.answered(4, &[A]);
        assert_eq!(l.clear(now, 2, &[look(A)]), None);
    }

    #[test]
    fn no_lease_outlives_a_time_under_another_primary() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, false));
        let term = l.renew(1, now);
        l.void();
        assert!(l.renew(1, now) != term && l.lent() == 0);
    }

    #[test]
    fn who_is_gone_leaves_nothing() {
        let (mut l, now) = three();
        assert!(l.ask(now, 1, A, false) && l.ask(now, 2, B, true));
        l.listens(1, false);
        assert!(!l.ask(now, 1, B, false) && l.clear(now, 2, &[change(A)]).is_some(), "it may still count on it");
        l.tidy(now + Duration::from_secs(1));
        assert_eq!((l.count, l.writes, l.buckets.len(), l.sessions.len()), (1, 1, 1, 2));
        l.leave(2);
        assert_eq!((l.count, l.writes, l.buckets.len(), l.sessions.len()), (0, 0, 0, 1));
    }
}
