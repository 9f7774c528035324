//! Waits for a failover with requests that servers hold open. Thousands of mounts that polled instead would overload the servers that
//! have to carry it out.
//!
//! A mount asks one server, which answers at once if the failover is over. It asks a second one if that takes long, since the first may be
//! down or cut off from the majority. It polls only when a request has failed, or there is no server to watch at.

use super::{ASK_TIMEOUT, Route, View};
use crate::shared::network::WATCH;
use brickraft_driver::{self as driver, thread};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

const REQUESTS_MAX: usize = 2;

/// The requests that wait for a route newer than `version`.
#[derive(Debug, Default)]
pub(super) struct Watch {
    version: u64,
    /// Their servers, the latest last. Each holds a strong reference until it ends.
    requests: Vec<Weak<String>>,
    /// The server of the latest one, and when it began.
    latest: Option<(String, Instant)>,
    /// One has got no answer since the last poll.
    has_failed: Arc<AtomicBool>,
}

impl Watch {
    fn running(&self, version: u64) -> usize {
        self.requests.iter().filter(|request| self.version == version && request.strong_count() > 0).count()
    }

    fn needs_request(&self, version: u64) -> bool {
        let is_slow = self.latest.as_ref().is_none_or(|(_, began)| driver::since(*began) >= ASK_TIMEOUT);
        self.running(version) < if is_slow { REQUESTS_MAX } else { 1 }
    }

    /// One of `servers` that is not being asked, and if possible was not asked last.
    fn choose(&self, servers: impl Iterator<Item = String>) -> Option<String> {
        let is_running = |server: &String| self.requests.iter().filter_map(Weak::upgrade).any(|asked| *asked == *server);
        servers.filter(|server| !is_running(server)).min_by_key(|server| self.latest.as_ref().is_some_and(|(last, _)| last == server))
    }
}

impl View {
    fn is_watched(&self, version: u64) -> bool {
        self.watch.lock().expect("no panic holds it").running(version) > 0
    }

    /// Ensures that the servers tell of a route that is newer than `version`. It backs off while the group is down.
    pub(crate) fn refresh(&self, version: u64) {
        let poll = || self.ask_unless(|| self.route().version != version);
        // Calls on a stopped volume fail without waiting, so they must see its start at once.
        if !self.is_in_service() {
            return poll();
        }
        let (mut watch, route) = (self.watch.lock().expect("no panic holds it"), self.route());
        if route.version != version || !watch.needs_request(version) {
            return;
        }
        if self.backoff.lock().expect("no panic holds it").is_due(driver::now(), version) {
            let has_failed = watch.version == version && watch.has_failed.swap(false, Ordering::Relaxed);
            self.start_request(&mut watch, &route);
            let needs_poll = has_failed || watch.running(version) == 0;
            drop(watch);
            needs_poll.then(poll);
        }
    }

    /// The primary's server is not asked: it may be the last to learn that it was replaced.
    fn start_request(&self, watch: &mut Watch, route: &Route) {
        if watch.version != route.version {
            *watch = Watch { version: route.version, ..Watch::default() };
        }
        let servers = self.shared.sample_servers();
        let Some(server) = watch.choose(servers.into_iter().filter(|server| *server != route.address)).map(Arc::new) else { return };
        watch.requests.retain(|request| request.strong_count() > 0);
        watch.requests.push(Arc::downgrade(&server));
        watch.latest = Some(((*server).clone(), driver::now()));
        let (shared, has_failed, known) = (Arc::clone(&self.shared), Arc::clone(&watch.has_failed), (self.group, route.epoch));
        let started = thread::spawn("watch", move || {
            match shared.network.watch(&server, &shared.name, known, WATCH + ASK_TIMEOUT) {
                Some(view) => {
                    shared.take(view);
                    shared.state.write().expect("no panic holds it").confirmed = Some(driver::now());
                }
                None => has_failed.store(true, Ordering::Relaxed),
            }
            drop((server, shared.watched.0.lock()));
            shared.watched.1.notify_all();
        });
        if let Err(e) = started {
            tracing::warn!(%e, "cannot start a thread to wait for a failover; polling instead");
        }
    }

    /// Waits for a route that is newer than `version`: for `pause`, and up to `longer` while servers are watching for one.
    pub(crate) fn wait_for_route(&self, version: u64, pause: Duration, longer: Duration) {
        let (time, (lock, answered)) = (if self.is_watched(version) { longer.max(pause) } else { pause }, &self.shared.watched);
        drop(answered.wait_timeout_while(lock.lock().expect("no panic holds it"), time, |()| self.route().version == version));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_server_is_asked_only_when_the_first_is_slow_and_they_take_turns() {
        let (mut watch, servers) = (Watch { version: 1, ..Watch::default() }, || ["a", "b"].map(String::from).into_iter());
        let ask = |watch: &mut Watch, began| {
            let server = Arc::new(watch.choose(servers()).unwrap());
            watch.requests.push(Arc::downgrade(&server));
            watch.latest = Some(((*server).clone(), began));
            server
        };
        let long_ago = driver::now() - ASK_TIMEOUT;
        // A time in the future stays recent however slow this test is.
        let first = ask(&mut watch, driver::now() + Duration::from_secs(3600));
        assert_eq!([1, 2].map(|version| watch.needs_request(version)), [false, true]);
        drop(first);
        let second = ask(&mut watch, long_ago);
        assert!(*second == "b" && watch.needs_request(1));
        let third = ask(&mut watch, long_ago);
        assert!(*third == "a" && !watch.needs_request(1) && watch.choose(servers()).is_none());
    }
}
