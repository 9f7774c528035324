//! A member's checks and refills, on the simulated network and disks.

use super::member::{DataDir, config};
use crate::checks::require;
use crate::os::net::{self, Packet, Socket};
use crate::os::trace::event;
use crate::os::{Host, ms};
use brickraft_driver::task::{sleep, spawn};
use brickraft_engine::member::repair::{self, Checks, LogState, Peers, Replies, Schedule};
use brickraft_engine::member::{Clock, MemberCore, MemberHandle, OpenError, Start};
use brickraft_engine::types::NodeId;
use brickraft_net::tcp::SilenceLimit;
use bytes::Bytes;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

const PORT: u16 = 2381;

thread_local! {
    /// Whether members check and refill themselves in this run. Otherwise any damage is a violation.
    pub static ENABLED: Cell<bool> = const { Cell::new(false) };
    /// The refills that have been completed in this run.
    pub static REFILLS: Cell<u32> = const { Cell::new(0) };
}

struct Hosts(BTreeMap<NodeId, Host>);

impl Peers for Hosts {
    type Replies = Socket;

    async fn call(&self, to: NodeId, request: Bytes) -> io::Result<Socket> {
        let socket = net::connect(self.0[&to], PORT, SilenceLimit::LONG).await?;
        socket.send(Packet::of(request)).map(|()| socket)
    }
}

impl Replies for Socket {
    async fn next(&mut self) -> io::Result<Bytes> {
        Ok(self.recv().await.ok_or(io::ErrorKind::UnexpectedEof)?.head)
    }
}

/// Starts the member's checks, and answers those of the others.
pub fn start_checks(member: MemberHandle, peers: &BTreeMap<NodeId, Host>) {
    let mut schedule = Schedule::default();
    (schedule.quick, schedule.full) = (ms(700), ms(2_000));
    let checks = Rc::new(Checks::new(member, Hosts(peers.clone()), schedule));
    let (running, mut port) = (checks.clone(), net::listen(PORT));
    spawn(async move { running.run().await });
    spawn(async move {
        while let Some(socket) = port.recv().await {
            let checks = checks.clone();
            spawn(async move { checks.serve(&socket.recv().await?.head, async |reply| socket.send(Packet::of(reply))).await.ok() });
        }
    });
}

/// Returns once the files can be opened, which may take a refill.
pub async fn make_whole(id: NodeId, start: &Start, peers: &BTreeMap<NodeId, Host>, dir: &RefCell<DataDir>) {
    let (config, log) = (config(id, peers.len()), dir.borrow().log.clone());
    log.set_manual(false);
    let opened = dir.borrow().open_store().and_then(|store| store.scrub().map(|()| store)).map_err(OpenError::from);
    let open = |store| MemberCore::open(config.clone(), start.clone(), log.open(), Arc::new(store), Clock::start().now(), 0);
    let Err(cause) = opened.and_then(open) else { return };
    require!(cause.is_damage(), "member {id} cannot start, and does not take that for damage: {cause}");
    let state = LogState::read(log.open(), config.wal.clone()).expect("the disk works");
    event!("member {id} refills itself, with its log {state:?}: {cause}");
    loop {
        let fresh = DataDir::new();
        let store = Arc::new(fresh.open_store().expect("an empty store opens"));
        if let Ok(refilled) = repair::refill(id, state, &Hosts(peers.clone()), &Vec::from_iter(peers.keys().copied()), &store).await {
            drop(store);
            refilled.replace_log(log.open(), config.wal).expect("the disk works");
            dir.borrow_mut().store = fresh.store;
            return REFILLS.set(REFILLS.get() + 1);
        }
        sleep(ms(300)).await;
    }
}
