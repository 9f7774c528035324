//! The exclusive lease, which a mount holds while it is the group's only client, and the expiry of its object leases otherwise. Under the
//! exclusive lease the kernel may cache names and attributes.

use brickraft_driver as driver;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::leases::MARGIN;
use brickraft_vocabulary::wire::{ALONE, LEASE};
use std::time::{Duration, Instant};

/// What a primary has answered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) alone: Option<Alone>,
    leases: Option<(Alone, u64)>,
    /// The write verifier under which `alone` was granted.
    verifier: u64,
}

impl Answer {
    /// The same with another end.
    pub(crate) fn until(self, until: Instant) -> Self {
        let leases = self.leases.map(|(time, term)| (Alone { until, ..time }, term));
        Self { alone: self.alone.map(|time| Alone { until, ..time }), leases, ..self }
    }
}

/// What is left of a lease, and at most `limit`. The kernel caches names for that long, and no recall reaches them.
fn remainder(lease: Alone, limit: Duration) -> Option<Alone> {
    let now = driver::now();
    (now < lease.until).then(|| Alone { until: lease.until.min(now + limit), ..lease })
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct ExclusiveLease(Mutex<State>);

#[derive(Clone, Copy, Debug, Default)]
struct State {
    /// The primary, as a process.
    of: (BrickId, u64),
    asked: Option<Instant>,
    /// What whoever was primary answered last.
    alone: Option<Alone>,
    /// The write verifier of that answer.
    verifier: u64,
    /// This mount relies on leases that this primary has given since then, for so long; and their term.
    leases: Option<(Alone, u64)>,
    /// When the last operation was sent that a primary has carried out.
    served: Option<Instant>,
    /// Until when the kernel may cache answers under leases that were given up.
    cached: Option<Instant>,
}

impl State {
    fn cached_until(&self) -> Option<Instant> {
        let held = [self.alone.and_then(|time| remainder(time, ALONE)), self.leases.and_then(|(time, _)| remainder(time, LEASE))];
        held.into_iter().flatten().map(|time| time.until).max().max(self.cached)
    }
}

impl ExclusiveLease {
    fn state(&self) -> driver::sync::MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    /// This is the primary: leases of another one count no more.
    pub(crate) fn turn_to(&self, of: (BrickId, u64)) {
        let mut state = self.state();
        if state.of != of {
            *state = State {
                of,
                alone: state.alone,
                verifier: state.verifier,
                served: state.served,
                cached: state.cached_until(),
                ..State::default()
            };
        }
    }

    /// The time, when `of` is to be asked now.
    pub(crate) fn question(&self, of: (BrickId, u64)) -> Option<Instant> {
        self.turn_to(of);
        let mut state = self.state();
        let now = driver::now();
        // The background renewal comes before that, so that callers rarely wait for one.
        state.asked.is_none_or(|asked| now >= asked + 2 * MARGIN).then(|| *state.asked.insert(now))
    }

    /// The last question may get no answer in time: ask again at once.
    pub(crate) fn unanswered(&self) {
        self.state().asked = None;
    }

    /// What it means to hear `now` that this mount was the only one at `asked`: it still is, if that was certain until now.
    /// Another write `verifier` begins a new lease, since the bricks may have lost what was cached under the old one.
    pub(crate) fn still_alone(&self, asked: Instant, now: Instant, verifier: u64) -> Answer {
        let state = self.state();
        let since = state.alone.filter(|before| now < before.until && state.verifier == verifier).map_or(asked, |before| before.since);
        Answer { alone: Some(Alone { since, until: asked + ALONE }), leases: None, verifier }
    }

    /// What it means that it was not, and the term of its leases at `asked`: in the same one they are all good.
    pub(crate) fn not_alone(&self, asked: Instant, term: Option<u64>) -> Answer {
        let before = self.state().leases;
        let leases = term.map(|term| {
            let since = before.filter(|(_, known)| *known == term).map_or(asked, |(before, _)| before.since);
            (Alone { since, until: asked + LEASE }, term)
        });
        Answer { leases, ..Answer::default() }
    }

    /// The primary has carried out what was sent at `sent`. So the answer that it gave before that, if it was asked, counts.
    pub(crate) fn served(&self, of: (BrickId, u64), sent: Instant, answer: Option<Answer>) {
        let mut state = self.state();
        state.served = state.served.max(Some(sent));
        let Some(Answer { alone, leases, verifier }) = answer.filter(|_| state.of == of) else { return };
        // The answer that came with a slow operation must not shorten a later one.
        let later = |new: Alone, old: Option<Alone>| old.filter(|old| old.since == new.since && old.until > new.until).unwrap_or(new);
        let leases = leases.map(|(new, term)| (later(new, state.leases.map(|(old, _)| old)), term));
        (state.alone, state.verifier) = (alone.map(|new| later(new, state.alone)), verifier);
        // An answer may have been overtaken by one of a later term.
        if leases.is_none_or(|(_, term)| state.leases.is_none_or(|(_, known)| known <= term)) {
            state.leases = leases;
        }
    }

    /// The primary has accepted a heartbeat that was `sent` then.
    pub(crate) fn extend(&self, of: (BrickId, u64), sent: Instant, lease: Duration) {
        let state = &mut *self.state();
        if state.of == of {
            state.served = state.served.max(Some(sent));
            let held = state.alone.iter_mut().chain(state.leases.as_mut().map(|(time, _)| time));
            held.for_each(|time| time.until = time.until.max(sent + lease));
        }
    }

    /// Ends all leases. Returns how long the kernel may still cache answers under them.
    pub(crate) fn give_up(&self) -> Duration {
        let mut state = self.state();
        (state.cached, state.alone, state.leases) = (state.cached_until(), None, None);
        state.cached.map_or(Duration::ZERO, |until| until.saturating_duration_since(driver::now()))
    }

    /// Lets the leases run out now.
    pub(crate) fn suspend(&self) {
        let state = &mut *self.state();
        state.cached = state.cached_until();
        state.alone.iter_mut().chain(state.leases.as_mut().map(|(time, _)| time)).for_each(|time| time.until = driver::now());
    }

    /// Whether it was alone when it was last told.
    pub(crate) fn was_alone(&self) -> bool {
        self.state().alone.is_some()
    }

    /// The time in which this mount may use its leases.
    pub(crate) fn leases(&self) -> Option<Alone> {
        let leases = self.state().leases?.0;
        if Mutation::CacheAfterLease.is_on() {
            return Some(Alone { until: driver::now() + LEASE, ..leases });
        }
        remainder(leases, LEASE)
    }

    /// Milliseconds since then.
    pub(crate) fn silence_ms(&self) -> Option<u32> {
        self.state().served.and_then(|sent| driver::since(sent).as_millis().try_into().ok())
    }

    /// The time in which this mount is the only one, if it is.
    pub(crate) fn alone(&self) -> Option<Alone> {
        remainder(self.state().alone?, ALONE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_is_asked_now_and_then_and_what_it_says_goes_on() {
        let (exclusive, old, new) = (ExclusiveLease::default(), (1, 1), (1, 2));
        exclusive.question(old).expect("nobody knows");
        assert!(exclusive.question(old).is_none(), "not at every call");
        exclusive.unanswered();
        exclusive.question(old).expect("it was the network");
        let asked = exclusive.question(new).expect("another process");
        assert!(exclusive.silence_ms().is_none() && exclusive.alone().is_none(), "it may not be the primary any more");
        let first = Alone { since: asked, until: asked + ALONE };
        exclusive.served(new, asked, Some(exclusive.still_alone(asked, asked, 0)));
        exclusive.served(new, asked, None);
        assert!(exclusive.silence_ms().is_some() && exclusive.was_alone() && exclusive.alone() == Some(first));
        let later = asked + ALONE / 2;
        let since = |now, verifier| exclusive.still_alone(later, now, verifier).alone.map(|alone| alone.since);
        assert_eq!(since(later, 0), Some(asked), "it goes on");
        assert_eq!(since(later, 1), Some(later), "all bricks have restarted");
        assert_eq!(since(asked + ALONE, 0), Some(later), "somebody may have been there meanwhile");
        let term = |asked, term| {
            exclusive.served(new, asked, Some(exclusive.not_alone(asked, Some(term))));
            exclusive.leases().map(|leases| leases.since)
        };
        assert_eq!([term(asked, 5), term(later, 5), term(later, 6), term(asked, 5)], [Some(asked), Some(asked), Some(later), Some(later)]);
        assert!(exclusive.alone().is_none() && !exclusive.was_alone());
        exclusive.question(old).expect("another process");
        assert!(exclusive.leases().is_none(), "it has given none");
        assert_eq!(term(later, 6), None, "a late answer of the one before it");
    }
}
