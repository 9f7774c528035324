//! The server's end of a mount's session connection ([`SessionHello`]). It runs on the management thread and reads the records, so a
//! hung brick does not keep the mount from learning of its successor.

use super::access::Caller;
use super::admin::Admin;
use super::connections::Adopt;
use crate::records::ClusterView;
use brickraft_driver::{now, task};
use brickraft_server::{Connection, Message};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::wire::{IDLE_NOTICE, Notice, SILENCE_MAX, SessionHello};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use tokio::sync::{mpsc, watch};

impl Admin {
    /// Registers the session at each of its bricks, and serves the connection in a task of its own.
    pub(super) async fn accept_session(
        &self,
        SessionHello { key, bricks }: SessionHello,
        level: FormatLevel,
        caller: &Caller,
        adopt: Adopt,
    ) -> io::Result<()> {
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
