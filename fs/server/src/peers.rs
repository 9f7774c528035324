//! What a brick hears from the other bricks of its group.

use crate::brick::BrickServer;
use crate::transport::Connection;
use brickraft_brick::replica::{BrickId, ConfigProposal, ReplicaEvent};
use std::io;
use std::pin::pin;

impl BrickServer {
    /// Serves the connection of the brick `from` until its end. `authorize` is asked before each message, since the records may change.
    ///
    /// # Errors
    /// The connection's own, that of `authorize`, or `NotFound` if this brick is closed.
    pub async fn serve_peer(&self, from: BrickId, connection: Connection, authorize: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        self.batching(pin!(self.receive_from_peer(from, connection, authorize))).await
    }

    async fn receive_from_peer(&self, from: BrickId, mut connection: Connection, authorize: &dyn Fn() -> io::Result<()>) -> io::Result<()> {
        while let Some(message) = connection.incoming.next().await? {
            authorize()?;
            let message = self.verify(message)?;
            if !self.deliver(ReplicaEvent::Peer { from, msg: message.decode("peer message")?, payload: message.payload }) {
                return Err(io::Error::new(io::ErrorKind::NotFound, "the brick is not running on this server"));
            }
        }
        Ok(())
    }

    /// The host of `peer` refuses connections, so its process is gone and holds no lease. The group can go on without it at once. The
    /// incarnations ensure that the configuration means that process and this one.
    pub fn peer_refused(&self, peer: BrickId) {
        let Some((ours, theirs)) = self.core(|core| (core.incarnation(), core.peer_incarnation(peer))) else { return };
        self.deliver(ReplicaEvent::PeerDead(peer));
        let config = self.config.borrow().clone();
        if theirs.is_some_and(|theirs| config.holds(peer, theirs))
            && config.holds(self.id, ours)
            && let (Some(new), Some(host)) = (config.without(&[peer]), self.host())
        {
            host.propose(ConfigProposal { expect_epoch: config.epoch, new });
        }
    }
}
