//! Answers a mount's heartbeats for all bricks of this server, on the management thread.
//!
//! The connection needs no admission of its own. It only extends grants, whose ids are secret, and ends when it extends none.

use super::Bricks;
use brickraft_driver::task;
use brickraft_server::{Connection, Message};
use brickraft_vocabulary::session::{Heartbeat, HeartbeatReply, Tagged};
use brickraft_vocabulary::wire::SILENCE_MAX;
use bytes::Bytes;
use std::rc::Weak;

/// Returns when the connection is over, for whatever reason.
pub(super) async fn serve(bricks: Weak<Bricks>, session: u64, mut connection: Connection) -> Option<()> {
    loop {
        let request = task::timeout(2 * SILENCE_MAX, connection.incoming.next()).await.ok()?.ok()??;
        let extend = |(id, grant)| {
            let bricks = bricks.upgrade()?;
            let shared = &bricks.get(id)?.shared;
            Some(shared.heartbeats.extend(&shared.lease, bricks.env.clock.now(), session, grant))
        };
        let reply = HeartbeatReply(Heartbeat::decode(&request.head)?.0.into_iter().map(|grant| extend(grant) == Some(true)).collect());
        connection.outgoing.send(&[Message { id: request.id, head: reply.encode().into(), payload: Bytes::new() }]).await.ok()?;
        reply.0.contains(&true).then_some(())?;
    }
}
