//! Which sessions have shown a key ([`brickraft_vocabulary::key`]): from then on nobody speaks for them without it.

use brickraft_vocabulary::key::SessionKey;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// For so long after its last greeting or sign of life a session counts as one with a key. What it had open is released sooner.
const KEPT: Duration = Duration::from_secs(120);

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Keyed(RefCell<BTreeMap<u64, Instant>>);

impl Keyed {
    /// Whether who shows `key`, or none, may speak for `session`. The second: nobody had shown its key before.
    pub(super) fn admits(&self, now: Instant, session: u64, key: Option<SessionKey>) -> (bool, bool) {
        let mut known = self.0.borrow_mut();
        match key {
            Some(key) if key.session() == session => (true, known.insert(session, now).is_none()),
            Some(_) => (false, false),
            None => (!known.contains_key(&session), false),
        }
    }

    /// These sessions have connections; others are forgotten in time.
    pub(super) fn follow(&self, now: Instant, here: impl Iterator<Item = u64>) {
        let mut known = self.0.borrow_mut();
        for session in here {
            if let Some(seen) = known.get_mut(&session) {
                *seen = now;
            }
        }
        known.retain(|_, seen| now.saturating_duration_since(*seen) < KEPT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_has_shown_a_key_is_spoken_for_with_it_alone() {
        let (keyed, now) = (Keyed::default(), Instant::now());
        let (key, other) = (SessionKey::new([1; 16]), SessionKey::new([2; 16]));
        let session = key.session();
        assert_eq!(keyed.admits(now, session, None), (true, false), "it may be of an older mount");
        assert_eq!(keyed.admits(now, session, Some(other)), (false, false));
        assert_eq!(keyed.admits(now, session, Some(key)), (true, true));
        assert_eq!(keyed.admits(now, session, Some(key)), (true, false));
        assert_eq!(keyed.admits(now, session, None), (false, false));
        keyed.follow(now + KEPT, [session].into_iter());
        assert_eq!(keyed.admits(now + KEPT, session, None), (false, false));
        keyed.follow(now + KEPT * 2, std::iter::empty());
        assert_eq!(keyed.admits(now + KEPT * 2, session, None), (true, false));
    }
}
