//! Admits the connections of mounts and of other bricks, and hands each to the thread of its brick.
//!
//! A mount's session connection stays on the management thread, so that a hung brick cannot keep it from learning of a failover.

use super::Bricks;
use crate::node::context::Cluster;
use crate::node::security::{Caller, Clients, Keys};
use crate::records::ClusterView;
use brickraft_driver::{LocalFuture, now, task};
use brickraft_net::frame::Preface;
use brickraft_net::identity::Guard;
use brickraft_server::{BrickServer, Connection, Message};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::session::{HeartbeatHello, Tagged};
use brickraft_vocabulary::wire::{BrickHello, ClientHello, IDLE_NOTICE, Notice, NoticeHello, SILENCE_MAX, SessionHello, greeting_level};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

/// Finishes a connection on the thread that will serve it.
pub type Adopt = Box<dyn FnOnce() -> io::Result<Connection> + Send>;

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

pub struct Acceptor {
    pub cluster: Cluster,
    pub keys: Keys,
    pub bricks: Rc<Bricks>,
    pub clients: Rc<Clients>,
}

impl Acceptor {
    pub fn accept<'a>(&'a self, preface: Preface, hello: &'a [u8], caller: &'a Caller, adopt: Adopt) -> LocalFuture<'a, io::Result<()>> {
        Box::pin(async move {
            match preface {
                Preface::Client => {
                    let level = greeting_level::<ClientHello>(hello);
                    let hello = ClientHello::read(hello).map_err(|e| invalid(format!("client's greeting: {e}")))?;
                    let (brick, session) = (hello.brick, hello.session);
                    tracing::debug!(%caller, brick = format_args!("{brick:016x}"), session = format_args!("{session:016x}"), "a mount connects");
                    self.check_responsive(brick)?;
                    let admission = self.clients.admit(brick, session, hello.key, level, caller).await?;
                    self.hand_over(brick, adopt, async move |server, connection| {
                        server.serve_requests(&hello, &admission, connection).await
                    })
                }
                Preface::Notices | Preface::Direct => {
                    let NoticeHello { brick, session, key } =
                        NoticeHello::read(hello).map_err(|e| invalid(format!("client's greeting: {e}")))?;
                    self.check_responsive(brick)?;
                    let admission = self.clients.admit(brick, session, key, greeting_level::<NoticeHello>(hello), caller).await?;
                    self.hand_over(brick, adopt, async move |server, connection| match preface {
                        Preface::Notices => server.serve_notices(session, &admission, connection).await,
                        _ => server.serve_direct_reads(session, &admission, connection).await,
                    })
                }
                Preface::Session => match HeartbeatHello::decode(hello) {
                    Some(HeartbeatHello(key)) => {
                        task::spawn(super::heartbeats::serve(Rc::downgrade(&self.bricks), key.session(), adopt()?));
                        Ok(())
                    }
                    None => self.accept_session(hello, caller, adopt).await,
                },
                Preface::Brick => self.accept_peer(hello, caller, adopt),
                Preface::Management | Preface::Member | Preface::Members => Err(invalid("members must connect to the peer port".into())),
            }
        })
    }

    fn accept_peer(&self, hello: &[u8], caller: &Caller, adopt: Adopt) -> io::Result<()> {
        let BrickHello { from, to } = postcard::from_bytes(hello).map_err(|e| invalid(format!("brick's greeting: {e}")))?;
        let level = greeting_level::<BrickHello>(hello);
        let is_stranger = self.keys.guard() == Guard::Closed && caller.shown.is_none();
        let (caller, keys, records) = (caller.clone(), self.keys.clone(), self.cluster.changes());
        let authorize = move || {
            let view: &ClusterView = &records.borrow();
            let group = |id| view.bricks.get(&id).map(|b| (b.volume.as_str(), b.group));
            if !view.bricks.get(&from).is_some_and(|b| caller.is_server(b.node, view, &keys)) {
                return Err(invalid(format!("the peer is not authenticated as the server of brick {from:016x}")));
            }
            if group(from) != group(to) {
                return Err(invalid(format!("brick {from:016x} is not in the same replica group as brick {to:016x}")));
            }
            let needed = || view.volumes.get(group(to)?.0)?.recorded_level();
            if level < FormatLevel::NEWEST && needed() > Some(level) {
                return Err(invalid(format!("the server of brick {from:016x} is too old for the volume's format level")));
            }
            Ok(())
        };
        // Others are checked with their first message, since they may know of a brick before this server does.
        if is_stranger {
            authorize()?;
        }
        self.hand_over(to, adopt, async move |server, connection| server.serve_peer(from, connection, &authorize).await)
    }

    /// Registers the session at each of its bricks, and serves the connection in a task of its own.
    async fn accept_session(&self, hello: &[u8], caller: &Caller, adopt: Adopt) -> io::Result<()> {
        let level = greeting_level::<SessionHello>(hello);
        let SessionHello { key, bricks } = postcard::from_bytes(hello).map_err(|e| invalid(format!("client's greeting: {e}")))?;
        let (session, (dropped, mut any_dropped)) = (key.session(), mpsc::channel(1));
        for &id in bricks.keys() {
            self.check_responsive(id)?;
            let (admission, dropped) = (self.clients.admit(id, session, Some(key), level, caller).await?, dropped.clone());
            // A mount that is refused must not see the group's configuration.
            if admission.is_denied() {
                return Err(io::ErrorKind::PermissionDenied.into());
            }
            self.run_on_brick(id, async move |server| {
                server.register_session(session, &admission, dropped.closed()).await;
                let _ = dropped.try_send(());
            })?;
        }
        let (connection, records) = (adopt()?, self.cluster.changes());
        task::spawn(async move {
            tokio::select! {
                biased;
                _ = any_dropped.recv() => {}
                _ = send_notices(connection, bricks, records) => {}
            }
        });
        Ok(())
    }

    /// Mounts reconnect again and again, and their connections would pile up in front of a hung thread.
    fn check_responsive(&self, brick: BrickId) -> io::Result<()> {
        match self.bricks.get(brick) {
            Some(brick) if brick.is_hung() => Err(io::Error::new(io::ErrorKind::TimedOut, "the brick's disk does not respond")),
            _ => Ok(()),
        }
    }

    fn hand_over(
        &self,
        id: BrickId,
        adopt: Adopt,
        serve: impl AsyncFnOnce(Rc<BrickServer>, Connection) -> io::Result<()> + Send + 'static,
    ) -> io::Result<()> {
        self.run_on_brick(id, async move |server| {
            if let Err(e) = async { serve(server, adopt()?).await }.await {
                tracing::debug!(brick = format_args!("{id:016x}"), %e, "connection ended");
            }
        })
    }

    /// Queues a task for the brick's thread.
    fn run_on_brick(&self, id: BrickId, task: impl AsyncFnOnce(Rc<BrickServer>) + Send + 'static) -> io::Result<()> {
        let brick =
            self.bricks.get(id).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("brick {id:016x} is not on this server")))?;
        let is_queued = brick.spawn(move |server| Box::pin(async move { task(server).await }));
        if is_queued { Ok(()) } else { Err(io::Error::other("too many connections are waiting for the brick")) }
    }
}

/// The configurations that are newer than `known`, which is updated. `None`: one of the bricks has left its group.
fn changed_groups(view: &ClusterView, known: &mut BTreeMap<BrickId, u64>) -> Option<Vec<Notice>> {
    let mut notices = Vec::new();
    for (id, epoch) in known {
        let brick = view.bricks.get(id)?;
        let config = view.group(&brick.volume, brick.group).filter(|config| config.members.contains(id))?;
        if config.epoch > *epoch {
            *epoch = config.epoch;
            notices.push(Notice::Group(config.clone()));
        }
    }
    Some(notices)
}

/// Returns when the session is over, for whatever reason. The mount then reconnects to each group.
async fn send_notices(
    mut connection: Connection,
    mut known: BTreeMap<BrickId, u64>,
    mut records: watch::Receiver<Arc<ClusterView>>,
) -> Option<()> {
    let (mut id, mut heartbeat) = (0, now());
    loop {
        let mut notices = changed_groups(&records.borrow_and_update(), &mut known)?;
        if now() >= heartbeat {
            heartbeat = now() + IDLE_NOTICE;
            notices.push(Notice::Alive);
        }
        for notice in notices {
            id += 1;
            connection.outgoing.send(&[Message::encode(id, &notice, Bytes::new())]).await.ok()?;
            task::timeout(SILENCE_MAX, connection.incoming.next()).await.ok()?.ok()??;
        }
        tokio::select! {
            biased;
            changed = records.changed() => changed.ok()?,
            // The mount sends nothing unasked, so this is the end of the connection.
            _ = connection.incoming.next() => return None,
            () = task::sleep_until(heartbeat) => {}
        }
    }
}
