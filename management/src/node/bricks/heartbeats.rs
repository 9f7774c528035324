//! Answers a mount's heartbeats for all bricks of this server, on the management thread.
//!
//! The connection needs no admission of its own. It only extends grants, whose ids are secret, and ends when it extends none.

use super::Bricks;
use crate::node::context::view_without_servers;
use crate::records::ClusterView;
use brickraft_driver::task;
use brickraft_server::{Connection, Message};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::session::{Heartbeat, HeartbeatReply, Tagged};
use brickraft_vocabulary::wire::SILENCE_MAX;
use bytes::Bytes;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Weak;
use std::sync::Arc;

/// The digests of the volumes' views, by name. Each is computed once for each state of the records.
#[derive(Default)]
pub(super) struct ViewDigests(RefCell<(Arc<ClusterView>, BTreeMap<String, Option<u64>>)>);

impl ViewDigests {
    fn of_brick(&self, view: &Arc<ClusterView>, brick: BrickId) -> Option<u64> {
        let ((known, digests), name) = (&mut *self.0.borrow_mut(), &view.bricks.get(&brick)?.volume);
        if !Arc::ptr_eq(known, view) {
            (*known, *digests) = (Arc::clone(view), BTreeMap::new());
        }
        *digests.entry(name.clone()).or_insert_with(|| Some(view_without_servers(view, name).ok()?.digest()))
    }
}

fn answer(bricks: &Bricks, session: u64, Heartbeat(grants): &Heartbeat) -> HeartbeatReply {
    let extend = |&(id, grant): &(BrickId, u64)| {
        bricks.get(id).is_some_and(|brick| brick.shared.heartbeats.extend(&brick.shared.lease, bricks.env.clock.now(), session, grant))
    };
    let extended: Vec<bool> = grants.iter().map(extend).collect();
    let brick = grants.iter().zip(&extended).find_map(|((id, _), is_extended)| is_extended.then_some(*id));
    HeartbeatReply { view: brick.and_then(|id| bricks.view_digests.of_brick(&bricks.view(), id)), extended }
}

/// Returns when the connection is over, for whatever reason.
pub(super) async fn serve(bricks: Weak<Bricks>, session: u64, mut connection: Connection) -> Option<()> {
    loop {
        let request = task::timeout(2 * SILENCE_MAX, connection.incoming.next()).await.ok()?.ok()??;
        let reply = answer(&*bricks.upgrade()?, session, &Heartbeat::decode(&request.head)?);
        connection.outgoing.send(&[Message { id: request.id, head: reply.encode().into(), payload: Bytes::new() }]).await.ok()?;
        reply.extended.contains(&true).then_some(())?;
    }
}
