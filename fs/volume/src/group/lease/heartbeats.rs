//! Sends one heartbeat to each server, for all groups that have a [grant](super::grant) from a primary there.

use crate::group::Client;
use crate::shared::network::Connection;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::session::{Heartbeat, HeartbeatHello, HeartbeatReply, Tagged};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

/// The clients of the groups, by the address of their primary. Each entry has a thread, which removes it when it ends.
#[derive(Debug, Default)]
pub(crate) struct Heartbeats(Mutex<BTreeMap<String, Vec<Weak<Client>>>>);

impl Heartbeats {
    fn servers(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Weak<Client>>>> {
        self.0.lock().expect("no panic holds it")
    }

    pub(super) fn register(self: &Arc<Self>, client: &Client, address: &str) {
        let mut servers = self.servers();
        if !servers.contains_key(address) {
            let (this, address) = (Arc::clone(self), address.to_owned());
            if let Err(e) = thread::spawn("heartbeats", move || this.run(&address)) {
                return tracing::warn!(%e, "cannot start the thread that sends heartbeats");
            }
        }
        let clients = servers.entry(address.to_owned()).or_default();
        if !clients.iter().any(|known| known.ptr_eq(&client.me)) {
            clients.push(client.me.clone());
        }
    }

    /// The groups that still need heartbeats. `None` ends the thread.
    fn clients(&self, address: &str) -> Option<Vec<Arc<Client>>> {
        let mut servers = self.servers();
        let all = servers.remove(address)?.into_iter().filter_map(|client| client.upgrade());
        let enrolled = all.filter(|client| !client.is_closed() && client.grant.is_enrolled());
        let (here, moved): (Vec<_>, Vec<_>) = enrolled.partition(|client| client.view.route().address == address);
        moved.iter().for_each(|client| client.renew_soon());
        here.first()?;
        servers.insert(address.to_owned(), here.iter().map(Arc::downgrade).collect());
        Some(here)
    }

    fn run(&self, address: &str) -> Option<()> {
        let (mut connection, mut sent) = (None, driver::now());
        loop {
            let period = self.clients(address)?.iter().map(|client| client.grant.timeout().heartbeat()).min()?;
            thread::sleep(period.saturating_sub(driver::since(sent)));
            let due = self.clients(address)?.into_iter().filter_map(|client| Some((client.next_heartbeat()?, client)));
            let (grants, clients): (Vec<_>, Vec<_>) = due.unzip();
            sent = driver::now();
            let reply = clients.first().and_then(|any| send(any, address, &mut connection, &Heartbeat(grants.clone()))).unwrap_or_default();
            connection.take_if(|_| !reply.extended.contains(&true));
            clients.first().zip(reply.view).inspect(|(any, digest)| any.view.confirm(*digest, sent));
            for (index, (client, (_, id))) in clients.iter().zip(grants).enumerate() {
                client.heartbeat_ended(id, sent, reply.extended.get(index) == Some(&true));
            }
        }
    }
}

/// Waits for the reply until the leases would have run out.
fn send(any: &Client, address: &str, connection: &mut Option<Box<dyn Connection>>, heartbeat: &Heartbeat) -> Option<HeartbeatReply> {
    if connection.is_none() {
        *connection = any.view.network().heartbeats(address, &HeartbeatHello(any.session.key), any.options.connect_timeout).ok();
    }
    let (timeout, sent) = (any.grant.timeout(), driver::now());
    let (head, _) =
        connection.as_mut()?.call(&heartbeat.encode(), &[], &mut |waited| waited + timeout.heartbeat() < timeout.lease()).ok()?;
    any.view.stats().round_trip(driver::since(sent));
    HeartbeatReply::decode(&head)
}
