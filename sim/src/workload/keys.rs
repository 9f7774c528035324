//! A client of the key-value store. It runs in a server's process, where the gRPC service would call the member.

use crate::checks::keys_are_linearizable::History;
use crate::os::trace::note;
use crate::os::{chance, random, random_ms};
use brickraft_driver::task::sleep;
use brickraft_engine::kv::types::{Command, Keyspace, PutRequest, RangeRequest};
use brickraft_engine::member::MemberHandle;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::rc::Rc;

const KEYS: u32 = 3;

/// What the clients of all servers share.
#[derive(Default)]
pub struct KeyClients {
    pub history: RefCell<History>,
    stopped: Cell<bool>,
}

impl KeyClients {
    /// No further request begins.
    pub fn stop(&self) {
        self.stopped.set(true);
    }
}

/// Puts and gets, one at a time.
pub async fn run(member: MemberHandle, clients: Rc<KeyClients>) {
    let history = &clients.history;
    while !clients.stopped.get() {
        let (key, floor) = (Bytes::from(format!("k{}", random(0..KEYS))), history.borrow().floor);
        if chance(0.5) {
            let value = Bytes::from(format!("v{}{}", history.borrow().attempted.len(), "x".repeat(random(0..300))));
            history.borrow_mut().attempted.insert(value.clone(), key.clone());
            let put = PutRequest { key, value: value.clone(), ..PutRequest::default() };
            if let Ok(applied) = member.propose(Command::Put(Keyspace::User, put)).await {
                assert!(applied.result.is_ok(), "a put was refused: {:?}", applied.result);
                note!("put at revision {}", applied.revision.0);
                history.borrow_mut().put(floor, value, applied.revision.0);
            }
        } else {
            let range = RangeRequest { key: key.clone(), ..RangeRequest::default() };
            if let Ok((found, revision)) = member.range(Keyspace::User, &range, false).await {
                note!("get at revision {}", revision.0);
                history.borrow_mut().got(floor, key, found.kvs.first().map(|kv| kv.value.clone()), revision.0);
            }
        }
        sleep(random_ms(0, 600)).await;
    }
}
