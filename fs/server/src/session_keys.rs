//! Which sessions have shown their key ([`brickraft_vocabulary::key`]). From then on no connection is accepted for them without it.

use brickraft_vocabulary::key::SessionKey;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// A session without connections is remembered for this long. Its open files are released sooner.
const RETENTION: Duration = Duration::from_secs(120);

/// Whether a connection may act for a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyCheck {
    /// The key is wrong or missing.
    Refused,
    /// It may.
    Accepted,
    /// It is the first to show the key. Earlier connections of the session had none, and are to be closed.
    FirstWithKey,
}

/// The sessions with keys on one server, each with the time when it was last seen.
#[derive(Debug, Default)]
pub struct SessionKeys(BTreeMap<u64, Instant>);

impl SessionKeys {
    /// Checks the key of a new connection. Mounts of the first release have none.
    pub fn check(&mut self, now: Instant, session: u64, key: Option<SessionKey>) -> KeyCheck {
        match key {
            Some(key) if key.session() == session => self.0.insert(session, now).map_or(KeyCheck::FirstWithKey, |_| KeyCheck::Accepted),
            None if !self.0.contains_key(&session) => KeyCheck::Accepted,
            _ => KeyCheck::Refused,
        }
    }

    /// Renews the sessions that are `connected`, and forgets those that have been away for long.
    pub fn expire(&mut self, now: Instant, connected: impl Iterator<Item = u64>) {
        for session in connected {
            self.0.entry(session).and_modify(|seen| *seen = now);
        }
        self.0.retain(|_, seen| now.saturating_duration_since(*seen) < RETENTION);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_that_has_shown_its_key_needs_it_from_then_on() {
        let (mut keys, now) = (SessionKeys::default(), brickraft_driver::now());
        let (key, other) = (SessionKey::new([1; 16]), SessionKey::new([2; 16]));
        let session = key.session();
        assert_eq!(keys.check(now, session, None), KeyCheck::Accepted, "it may be an older mount");
        assert_eq!(keys.check(now, session, Some(other)), KeyCheck::Refused);
        assert_eq!(keys.check(now, session, Some(key)), KeyCheck::FirstWithKey);
        assert_eq!(keys.check(now, session, Some(key)), KeyCheck::Accepted);
        assert_eq!(keys.check(now, session, None), KeyCheck::Refused);
        keys.expire(now + RETENTION, [session].into_iter());
        assert_eq!(keys.check(now + RETENTION, session, None), KeyCheck::Refused);
        keys.expire(now + RETENTION * 2, std::iter::empty());
        assert_eq!(keys.check(now + RETENTION * 2, session, None), KeyCheck::Accepted);
    }
}
