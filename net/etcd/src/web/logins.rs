//! Who has logged in to the page.
//!
//! A login yields a ticket, which is none of the store's tokens: it opens the page of this port and nothing else. So what a browser holds
//! cannot change a key, and a member without a majority, which may not have heard of a new password, can give one out.

use brickraft_engine::kv::auth::AuthState;
use brickraft_net_transport::hex;
use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// With one more, the one ends that was not used for the longest time.
const LOGINS_MAX: usize = 1024;
/// A ticket that is not used for so long is void.
const IDLE_MAX: Duration = Duration::from_secs(3600);

/// A user who has shown a password.
#[derive(Clone)]
pub(super) struct Login {
    pub(super) user: String,
    /// The revision that set the password.
    since: u64,
    /// The one that switched authentication on.
    enabled_at: u64,
}

impl Login {
    /// `None`: there is no such user.
    pub(super) fn of(user: String, auth: &AuthState) -> Option<Self> {
        Some(Self { since: auth.user(&user)?.since, enabled_at: auth.enabled_at(), user })
    }

    /// Whether it is still the same user with the same password.
    pub(super) fn holds(&self, auth: &AuthState) -> bool {
        auth.enabled_at() == self.enabled_at && auth.user(&self.user).is_some_and(|user| user.since == self.since)
    }
}

/// By ticket, each with its last use.
#[derive(Default)]
pub(super) struct Logins(Mutex<HashMap<String, (Login, Instant)>>);

impl Logins {
    fn all(&self) -> MutexGuard<'_, HashMap<String, (Login, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A new ticket.
    pub(super) fn begin(&self, login: Login, now: Instant) -> String {
        let mut all = self.all();
        if all.len() >= LOGINS_MAX
            && let Some(idlest) = all.iter().min_by_key(|(_, (_, used))| *used).map(|(ticket, _)| ticket.clone())
        {
            all.remove(&idlest);
        }
        let ticket = hex::encode(&rand::random::<[u8; 32]>());
        all.insert(ticket.clone(), (login, now));
        ticket
    }

    /// Whose ticket it is; this counts as a use.
    pub(super) fn find(&self, ticket: &str, now: Instant) -> Option<Login> {
        let mut all = self.all();
        let (login, used) = all.get_mut(ticket).filter(|(_, used)| now.duration_since(*used) < IDLE_MAX)?;
        *used = now;
        Some(login.clone())
    }

    pub(super) fn end(&self, ticket: &str) {
        self.all().remove(ticket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tickets_end_when_they_are_idle_or_too_many() {
        let (logins, start) = (Logins::default(), Instant::now());
        let begin = |now| logins.begin(Login { user: "ada".into(), since: 1, enabled_at: 2 }, now);
        let (used, idle) = (begin(start), begin(start));
        assert!(logins.find(&used, start + IDLE_MAX / 2).is_some());
        let later = start + IDLE_MAX;
        assert!(logins.find(&used, later).is_some() && logins.find(&idle, later).is_none());
        for _ in 1..LOGINS_MAX {
            begin(later);
        }
        assert_eq!(logins.all().len(), LOGINS_MAX);
        assert!(logins.find(&used, later).is_some(), "the idle one made room");
    }
}
