//! Admits the connections of mounts and of other bricks, and hands each to the thread of its brick.

use super::access::Caller;
use super::admin::Admin;
use crate::records::ClusterView;
use brickraft_brick::replica::BrickId;
use brickraft_net::frame::Preface;
use brickraft_net::identity::Guard;
use brickraft_server::{BrickServer, Connection};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::wire::{BrickHello, ClientHello, NoticeHello, SessionHello, greeting_level};
use std::io;
use std::rc::Rc;

/// Finishes a connection on the thread that will serve it.
pub type Adopt = Box<dyn FnOnce() -> io::Result<Connection> + Send>;

fn invalid(what: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what)
}

impl Admin {
    /// Takes a connection that began with `preface` and the greeting `hello`. Returns once the brick's thread has it.
    ///
    /// # Errors
    /// The greeting is invalid, the caller is not admitted, or the brick is not here or hangs. The connection is dropped then.
    pub async fn accept(&self, preface: Preface, hello: &[u8], caller: &Caller, adopt: Adopt) -> io::Result<()> {
        match preface {
            Preface::Client => {
                let level = greeting_level::<ClientHello>(hello);
                let hello = ClientHello::read(hello).map_err(|e| invalid(format!("client's greeting: {e}")))?;
                let (brick, session) = (hello.brick, hello.session);
                tracing::debug!(%caller, brick = format_args!("{brick:016x}"), session = format_args!("{session:016x}"), "a mount connects");
                self.check_responsive(brick)?;
                let admission = self.clients.admit(brick, session, hello.key, level, caller).await?;
                self.hand_over(brick, adopt, async move |server, connection| server.serve_requests(&hello, &admission, connection).await)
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
            Preface::Session => {
                let level = greeting_level::<SessionHello>(hello);
                let hello = postcard::from_bytes(hello).map_err(|e| invalid(format!("client's greeting: {e}")))?;
                self.accept_session(hello, level, caller, adopt).await
            }
            Preface::Brick => self.accept_peer(hello, caller, adopt),
            Preface::Management | Preface::Member | Preface::Members => Err(invalid("members must connect to the peer port".into())),
        }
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

    /// Mounts reconnect again and again, and their connections would pile up in front of a hung thread.
    pub(super) fn check_responsive(&self, brick: BrickId) -> io::Result<()> {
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
    pub(super) fn run_on_brick(&self, id: BrickId, task: impl AsyncFnOnce(Rc<BrickServer>) + Send + 'static) -> io::Result<()> {
        let brick = self.bricks.get(id).ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("brick {id:016x} is not here")))?;
        let is_queued = brick.spawn(move |server| Box::pin(async move { task(server).await }));
        if is_queued { Ok(()) } else { Err(io::Error::other("too many connections wait for the brick")) }
    }
}
