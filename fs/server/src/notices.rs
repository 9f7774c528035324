//! The connection on which the server speaks to a mount: new configurations of the group, lease recalls and heartbeats. A server that
//! stops waits until its mounts have heard which brick is the next primary. While a session sends heartbeats to the server, none are
//! needed here.
//!
//! During a snapshot's barrier, a recall of no buckets takes the place of the heartbeat. The mount keeps its leases, delivers its deferred
//! changes, and writes through until the next heartbeat.

use crate::admission::Admission;
use crate::brick::{BrickServer, wall};
use crate::transport::{Connection, Message};
use brickraft_brick::replica::ReplicaEvent;
use brickraft_driver::mutation::SnapshotMutation;
use brickraft_driver::task;
use brickraft_vocabulary::leases::Recall;
use brickraft_vocabulary::session::{SessionNotice, Tagged};
use brickraft_vocabulary::wire::{IDLE, NOT_YET, NOTICE, Notice, SILENCE_MAX};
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
        admission.until_disconnected(self.send_notices(session, admission, connection)).await
    }

    async fn send_notices(&self, session: u64, admission: &Admission, mut connection: Connection) -> io::Result<()> {
        let (mut config, mut stopping) = (self.config.subscribe(), self.stopping.subscribe());
        let (recalls, channel) = (self.leases.open_recall_channel(session, admission.host()), self.roster.open_channel(session, admission));
        let (mut barriers, writer) = (self.snapshots.barrier.subscribe(), self.snapshots.writers.listen(session));
        let current_barrier = || self.barrier().map(|barrier| barrier.id).filter(|_| !SnapshotMutation::SkipLeaseRecall.is_on());
        // `told` is the barrier that the mount has last heard of.
        let (mut known_epoch, mut told) = (0, None);
        for id in 1.. {
            let is_last = *stopping.borrow_and_update();
            let newer = (config.borrow().epoch > known_epoch).then(|| config.borrow().clone());
            let barrier = current_barrier();
            // Recalls and a flush take turns, since either may wait for the other.
            let is_barrier_due = told != barrier || (writer.flushed.get() != barrier && id % 2 == 0);
            let must_renew = !is_last && newer.is_none() && told == barrier && channel.must_renew.take();
            let recalled = if is_last || must_renew || newer.is_some() || is_barrier_due { None } else { recalls.pending() };
            let is_heartbeat = newer.is_none() && recalled.is_none() && !must_renew;
            if is_heartbeat && std::mem::replace(&mut told, barrier) != barrier {
                writer.flushed.set(None);
            }
            known_epoch = newer.as_ref().map_or(known_epoch, |config| config.epoch);
            let encode = |notice| Message::encode(id, &notice, Bytes::new());
            let notice = match (newer, &recalled) {
                (Some(config), _) => encode(Notice::Group(config)),
                _ if must_renew => Message { id, head: SessionNotice::Renew.encode().into(), payload: Bytes::new() },
                (None, None) if barrier.is_some() => encode(Notice::GiveBack(Vec::new())),
                (None, None) => encode(Notice::Alive),
                (None, Some(recalled)) if recalled.objects.is_empty() => encode(Notice::GiveBack(recalled.buckets.clone())),
                (None, Some(recalled)) => Message { id, head: Recall::encode(&recalled.objects).into(), payload: Bytes::new() },
            };
            connection.outgoing.send(&[notice]).await?;
            let Some(answer) = task::timeout(SILENCE_MAX, connection.incoming.next()).await?? else { break };
            if let Some(recalled) = recalled.filter(|_| answer.head != NOT_YET) {
                recalls.answered(&recalled, &Recall::decode_answer(&answer.head));
            }
            if is_heartbeat && answer.head != NOT_YET {
                writer.flushed.set(barrier);
            }
            if answer.head == IDLE {
                recalls.suspend();
                break;
            }
            if is_last {
                break;
            }
            self.deliver(ReplicaEvent::SessionAlive(session));
            let seen = self.barrier().map(|barrier| barrier.id);
            if recalls.pending().is_none() && [told, writer.flushed.get()] == [current_barrier(); 2] {
                let heartbeat = async {
                    task::sleep(until_heartbeat()).await;
                    while seen.is_none() && recalls.is_current() && self.roster.has_heartbeats(session) {
                        task::sleep(until_heartbeat()).await;
                    }
                };
                tokio::select! {
                    biased;
                    _ = config.wait_for(|config| config.epoch > known_epoch) => {}
                    () = recalls.changed() => {}
                    _ = barriers.wait_for(|now| now.map(|now| now.id) != seen) => {}
                    _ = stopping.changed() => {}
                    () = channel.wake.notified() => {}
                    // The mount sends nothing unasked, so this is the end of the connection.
                    _ = connection.incoming.next() => break,
                    () = heartbeat => {}
                }
            }
        }
        Ok(())
    }
}
