//! Waits for a failover with requests that servers hold open. Thousands of mounts that polled instead would overload the servers that
//! have to carry it out.

use super::{ASK_TIMEOUT, View};
use crate::shared::network::WATCH;
use brickraft_driver::thread;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// More than one, because a server may be cut off from the majority.
const SERVERS_MAX: usize = 2;

/// The requests that wait for a route newer than `version`. Each holds a strong reference until it ends.
#[derive(Debug, Default)]
pub(super) struct Watch {
    version: u64,
    requests: Weak<()>,
}

impl Watch {
    fn covers(&self, version: u64) -> bool {
        self.version == version && self.requests.strong_count() > 0
    }
}

impl View {
    /// Whether a route that is newer than `version` will arrive without a poll.
    pub(super) fn is_watched(&self, version: u64) -> bool {
        self.watch.lock().expect("no panic holds it").covers(version)
    }

    /// To be called after a poll. The primary's server is not asked: it may be the last to learn that it was replaced.
    pub(super) fn start_watch(&self, version: u64) {
        let (mut watch, route) = (self.watch.lock().expect("no panic holds it"), self.route());
        if route.version != version || watch.covers(version) || !self.is_in_service() {
            return;
        }
        let (running, servers) = (Arc::new(()), self.shared.state.read().expect("no panic holds it").answered.clone());
        *watch = Watch { version, requests: Arc::downgrade(&running) };
        for server in servers.into_iter().filter(|server| *server != route.address).take(SERVERS_MAX) {
            let (shared, running, known) = (Arc::clone(&self.shared), Arc::clone(&running), (self.group, route.epoch));
            let started = thread::spawn("watch", move || {
                if let Some(view) = shared.network.watch(&server, &shared.name, known, WATCH + ASK_TIMEOUT) {
                    shared.take(view);
                }
                drop((running, shared.watched.0.lock()));
                shared.watched.1.notify_all();
            });
            if let Err(e) = started {
                tracing::warn!(%e, "cannot start a thread to wait for a failover; polling instead");
            }
        }
    }

    /// Waits for a route that is newer than `version`: for `pause`, and up to `longer` while servers are watching for one.
    pub(crate) fn wait_for_route(&self, version: u64, pause: Duration, longer: Duration) {
        let (time, (lock, answered)) = (if self.is_watched(version) { longer.max(pause) } else { pause }, &self.shared.watched);
        drop(answered.wait_timeout_while(lock.lock().expect("no panic holds it"), time, |()| self.route().version == version));
    }
}
