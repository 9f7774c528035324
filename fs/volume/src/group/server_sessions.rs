//! A mount's session with each server: one connection and one thread, however many groups have their primary there.
//!
//! Requests and recalls go straight to a brick's thread, so a group in use has connections of its own. An idle group closes them and is
//! *suspended*. The session then keeps the mount registered at the brick, and receives the group's new configurations. When the session
//! breaks or the primary changes, the group reconnects by itself, and is suspended again.
//!
//! No lease, lock or open file depends on this connection.

use crate::group::Client;
use crate::shared::network::Notices;
use crate::shared::view::Route;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::key::SessionKey;
use brickraft_vocabulary::wire::{IDLE_NOTICE, NOTICE, Notice, SILENCE_MAX, SessionHello};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};

#[derive(Debug)]
struct Group {
    client: Weak<Client>,
    route: Route,
    /// The server has accepted a connection that names this group's primary.
    is_registered: bool,
}

/// The groups of one session, by their primaries.
type Groups = BTreeMap<BrickId, Group>;

/// See the module's text.
#[derive(Debug)]
pub(crate) struct ServerSessions {
    pub(crate) key: SessionKey,
    pub(crate) heartbeats: Arc<crate::group::lease::Heartbeats>,
    /// By address. Each entry has a thread, which removes it when it ends.
    servers: Mutex<BTreeMap<String, Groups>>,
}

impl ServerSessions {
    pub(crate) fn new(key: SessionKey) -> Arc<Self> {
        Arc::new(Self { key, heartbeats: Arc::default(), servers: Mutex::default() })
    }

    fn servers(&self) -> MutexGuard<'_, BTreeMap<String, Groups>> {
        self.servers.lock().expect("no panic holds it")
    }

    /// Whether the group is registered with its server's session. If not, it is added in the background.
    pub(crate) fn register(self: &Arc<Self>, client: &Client, route: &Route) -> bool {
        let mut servers = self.servers();
        if !servers.contains_key(&route.address) {
            let (this, address) = (Arc::clone(self), route.address.clone());
            if thread::spawn("session", move || this.run(&address)).is_err() {
                return false;
            }
        }
        let new = || Group { client: client.me.clone(), route: route.clone(), is_registered: false };
        let group = servers.entry(route.address.clone()).or_default().entry(route.primary).or_insert_with(new);
        group.is_registered && group.route.life() == route.life()
    }

    fn with_groups<T>(&self, address: &str, action: impl FnOnce(&mut Groups) -> T) -> T {
        action(self.servers().get_mut(address).expect("its thread runs"))
    }

    fn run(&self, address: &str) {
        // Groups tend to become idle together, and each notices that at its next heartbeat.
        thread::sleep(NOTICE);
        if let Err(e) = self.serve(address) {
            tracing::debug!(%e, address, "the session connection has ended");
        }
        // Back off after a refusal. No group is suspended then, so each still has its own connection.
        if self.with_groups(address, |groups| groups.values().all(|group| !group.is_registered)) {
            let refused = driver::now();
            while driver::since(refused) < IDLE_NOTICE && !self.current_groups(address).is_empty() {
                thread::sleep(NOTICE);
            }
        }
        let groups = self.servers().remove(address).unwrap_or_default();
        groups.into_values().for_each(Group::release);
    }

    /// Returns when the connection breaks, or no group is left.
    fn serve(&self, address: &str) -> io::Result<()> {
        let (mut connection, mut heard) = (None, driver::now());
        loop {
            let clients = self.current_groups(address);
            if clients.is_empty() {
                return Ok(());
            }
            clients.values().filter(|client| client.is_suspended()).for_each(|client| client.session.heard());
            // The old connection closes after the new one is accepted, so the mount stays registered.
            let notices = match &mut connection {
                Some((bricks, notices)) if clients.keys().eq(&*bricks) => notices,
                _ => {
                    heard = driver::now();
                    &mut connection.insert((Vec::from_iter(clients.keys().copied()), self.connect(address, &clients)?)).1
                }
            };
            self.with_groups(address, |groups| {
                groups.iter_mut().for_each(|(brick, group)| group.is_registered = clients.contains_key(brick))
            });
            match notices.next(NOTICE) {
                Ok(head) => {
                    heard = driver::now();
                    answer(&mut **notices, &head, &clients)?;
                }
                Err(e) if e.kind() == io::ErrorKind::TimedOut && driver::since(heard) < IDLE_NOTICE + SILENCE_MAX => {}
                Err(e) => return Err(e),
            }
        }
    }

    /// Releases the groups that were closed or have another primary, and returns the others.
    fn current_groups(&self, address: &str) -> BTreeMap<BrickId, Arc<Client>> {
        let (mut current, mut gone) = (BTreeMap::new(), Vec::new());
        self.with_groups(address, |groups| {
            for (brick, group) in std::mem::take(groups) {
                match group.client.upgrade().filter(|client| !client.is_closed() && client.view.life() == group.route.life()) {
                    Some(client) => drop((current.insert(brick, client), groups.insert(brick, group))),
                    None => gone.push(group),
                }
            }
        });
        gone.into_iter().for_each(Group::release);
        current
    }

    /// Returns once the server has accepted the connection.
    fn connect(&self, address: &str, clients: &BTreeMap<BrickId, Arc<Client>>) -> io::Result<Box<dyn Notices>> {
        let any = clients.values().next().ok_or(io::ErrorKind::InvalidInput)?;
        let bricks = clients.iter().map(|(brick, client)| (*brick, client.view.route().epoch)).collect();
        let mut notices = any.view.network().session(address, &SessionHello { key: self.key, bricks }, any.options.connect_timeout)?;
        let head = notices.next(SILENCE_MAX)?;
        answer(&mut *notices, &head, clients).map(|()| notices)
    }
}

impl Group {
    /// The caller must not hold the lock of the sessions.
    fn release(self) {
        self.client.upgrade().inspect(|client| client.resume_listening(Some(self.route)));
    }
}

fn answer(notices: &mut dyn Notices, head: &[u8], clients: &BTreeMap<BrickId, Arc<Client>>) -> io::Result<()> {
    if let Ok(Notice::Group(config)) = postcard::from_bytes(head)
        && let Some(client) = config.members.iter().find_map(|brick| clients.get(brick))
    {
        client.notice(head);
    }
    notices.answer(&[])
}
