//! The connection on which the server speaks to a mount: new configurations of the group, lease recalls and heartbeats. A server that
//! stops waits until its mounts have heard which brick is the next primary.

use crate::admission::Admission;
use crate::brick::{BrickServer, wall};
use crate::transport::{Connection, Message};
use brickraft_brick::replica::ReplicaEvent;
use brickraft_driver::task;
use brickraft_vocabulary::wire::{IDLE, NOT_YET, NOTICE, Notice, SILENCE_MAX, STILL_CACHED};
use bytes::Bytes;
use std::io;
use std::time::Duration;

/// Heartbeats are aligned to multiples of this many milliseconds, because many at once cost less than each by itself.
const HEARTBEAT_ALIGN_MS: u32 = 10;

/// The time until the last aligned moment before [`NOTICE`] is over.
fn until_heartbeat() -> Duration {
    NOTICE - Duration::from_millis((wall().nsec / 1_000_000 % HEARTBEAT_ALIGN_MS).into())
}

impl BrickServer {
    /// Sends notices to a session until it is gone or stays silent for too long.
    ///
    /// # Errors
    /// The connection's own, or `TimedOut`.
    pub async fn serve_notices(&self, session: u64, admission: &Admission, connection: Connection) -> io::Result<()> {
        if admission.is_denied() {
            return Ok(());
        }
        admission.until_disconnected(self.send_notices(session, connection)).await
    }

    async fn send_notices(&self, session: u64, mut connection: Connection) -> io::Result<()> {
        let (mut config, mut stopping) = (self.config.subscribe(), self.stopping.subscribe());
        let recalls = self.leases.open_recall_channel(session);
        let mut known_epoch = 0;
        for id in 1.. {
            let is_last = *stopping.borrow_and_update();
            let newer = (config.borrow().epoch > known_epoch).then(|| config.borrow().clone());
            let recalled = if is_last || newer.is_some() { Vec::new() } else { recalls.pending() };
            known_epoch = newer.as_ref().map_or(known_epoch, |config| config.epoch);
            let notice = match newer {
                Some(config) => Notice::Group(config),
                None if recalled.is_empty() => Notice::Alive,
                None => Notice::GiveBack(recalled.clone()),
            };
            connection.outgoing.send(&[Message::encode(id, &notice, Bytes::new())]).await?;
            let Some(answer) = task::timeout(SILENCE_MAX, connection.incoming.next()).await?? else { break };
            if let [STILL_CACHED, ms] = answer.head[..] {
                recalls.still_cached(&recalled, Duration::from_millis(ms.into()));
            }
            if answer.head != NOT_YET {
                recalls.returned(&recalled);
            }
            if answer.head == IDLE {
                recalls.suspend();
                break;
            }
            if is_last {
                break;
            }
            self.deliver(ReplicaEvent::SessionAlive(session));
            if recalls.pending().is_empty() {
                tokio::select! {
                    biased;
                    _ = config.wait_for(|config| config.epoch > known_epoch) => {}
                    () = recalls.changed() => {}
                    _ = stopping.changed() => {}
                    () = task::sleep(until_heartbeat()) => {}
                }
            }
        }
        Ok(())
    }
}
