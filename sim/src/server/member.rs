//! Hosts a real member of the coordination store: its disks, and the transport to its peers.

use super::link::Link;
use super::store_disk::StoreFile;
use crate::os::net::{self, Packet};
use crate::os::{self, Host, random, random_ms};
use brickraft_driver::task::{sleep, spawn};
use brickraft_engine::io::sim::SimDisk;
use brickraft_engine::kv::{Store, StoreError};
use brickraft_engine::member::driver::{DriverError, Transport, run_notified};
use brickraft_engine::member::{Clock, MemberConfig, MemberCore, MemberHandle, PeerMessage, Start};
use brickraft_engine::types::NodeId;
use brickraft_engine::wal::WalConfig;
use brickraft_net::link::LinkEvent;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};

/// The port for peers.
const PORT: u16 = 2380;
/// Messages in each channel of the transport.
const MESSAGES_MAX: usize = 1024;

thread_local! {
    /// The messages that members have sent to each other in this run, and their bytes.
    pub static TRAFFIC: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// How a disk responds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Speed {
    #[default]
    Normal,
    Slow,
    Hung,
}

/// A member's log and store.
pub struct DataDir {
    pub(super) log: SimDisk,
    pub(super) store: [StoreFile; 3],
}

impl DataDir {
    pub fn new() -> Self {
        Self { log: SimDisk::new(random(0..u64::MAX)), store: Default::default() }
    }

    /// A copy as of this moment, as a snapshot of the file system would make it.
    pub fn backup(&self) -> Self {
        Self { log: self.log.fork(random(0..u64::MAX)), store: self.store.each_ref().map(StoreFile::fork) }
    }

    pub(super) fn open_store(&self) -> Result<Store, StoreError> {
        let [tables, checksums, history] = self.store.clone();
        Store::with_backends(tables, checksums, history, 1 << 20)
    }

    /// Flips so many bits in each file of the store.
    pub fn rot_store(&self, bits: usize) {
        self.store.iter().for_each(|file| (0..bits).for_each(|_| file.rot()));
    }

    /// Removes the log's segments, or damages their headers.
    pub fn spoil_log(&self, removes: bool) {
        drop(self.log.open());
        for name in self.log.names() {
            match self.log.content(&name) {
                Some(content) if !removes && !content.is_empty() => self.log.flip_bit(&name, random(0..16), 0),
                _ => self.log.remove_file(&name),
            }
        }
    }

    /// Takes the files away from a process that has died.
    pub fn detach(&mut self, power_cut: bool) {
        self.store = self.store.each_ref().map(StoreFile::fork);
        if power_cut {
            self.store.iter().for_each(StoreFile::power_cut);
            self.log.power_cut(random(0..u64::MAX));
        }
    }
}

/// Small bounds, so that a short run has checkpoints, new segments and snapshots.
pub(super) fn config(id: NodeId, members: usize) -> MemberConfig {
    // A large pool is there to measure the defaults, and its volume is created by one large entry.
    if members > super::SERVERS {
        let wal = WalConfig { segment_bytes: 2 << 20, log_id: 7, ..WalConfig::default() };
        return MemberConfig { id, cluster_id: 1, wal, ..MemberConfig::default() };
    }
    MemberConfig {
        id,
        cluster_id: 1,
        checkpoint_bytes: 16 << 10,
        checkpoint_interval: Duration::from_secs(10),
        tail_entries: 20,
        snapshot_window_max: 2,
        wal: WalConfig { segment_bytes: 64 << 10, log_id: 7, ..WalConfig::default() },
        ..MemberConfig::default()
    }
}

/// Opens member `id` on the running event loop. The future runs it until it stops.
pub fn open(
    id: NodeId,
    start: Start,
    peers: &BTreeMap<NodeId, Host>,
    (dir, speed): (&DataDir, Rc<Cell<Speed>>),
) -> (MemberHandle, impl Future<Output = Result<(), DriverError>> + use<>) {
    let (clock, log) = (Clock::start(), dir.log.clone());
    let store = Arc::new(dir.open_store().expect("the store opens after every fault"));
    log.set_manual(false);
    let core = MemberCore::open(config(id, peers.len()), start, log.open(), store.clone(), clock.now(), brickraft_driver::random());
    let core = core.expect("the member opens after every fault");
    log.set_manual(true);
    let (handle, inbox) = MemberHandle::new(store, core.status(), clock);
    let (submitted, completed) = (Rc::new(Notify::new()), Arc::new(Notify::new()));
    spawn(complete_writes(log.clone(), speed, submitted.clone(), completed.clone()));
    let mut run = Box::pin(run_notified(core, inbox, transport(id, peers), completed));
    let run = poll_fn(move |cx| {
        let result = run.as_mut().poll(cx);
        if log.in_flight() > 0 {
            submitted.notify_one();
        }
        result
    });
    (handle, run)
}

/// Lets the log's writes complete, some at a time.
async fn complete_writes(log: SimDisk, speed: Rc<Cell<Speed>>, submitted: Rc<Notify>, completed: Arc<Notify>) {
    loop {
        submitted.notified().await;
        sleep(if speed.get() == Speed::Normal { Duration::from_micros(random(40..1_500)) } else { random_ms(5, 300) }).await;
        while speed.get() == Speed::Hung {
            sleep(os::ms(100)).await;
        }
        if let flying @ 1.. = log.in_flight() {
            log.complete(random(1..=flying));
            completed.notify_one();
        }
    }
}

fn transport(id: NodeId, peers: &BTreeMap<NodeId, Host>) -> Transport {
    let (outgoing, mut to_send) = mpsc::channel::<(NodeId, PeerMessage)>(MESSAGES_MAX);
    let (received, incoming) = mpsc::channel(MESSAGES_MAX);
    let (lost, unreachable) = mpsc::channel(MESSAGES_MAX);
    let link = |(&peer, &host): (&NodeId, &Host)| {
        let lost = lost.clone();
        let on_event = move |event| _ = (event != LinkEvent::Up).then(|| lost.try_send(peer));
        (peer, Link::start(host, PORT, Packet { id: id.0, ..Packet::default() }, on_event))
    };
    let links: BTreeMap<NodeId, Link> = peers.iter().filter(|(peer, _)| **peer != id).map(link).collect();
    spawn(async move {
        while let Some((to, message)) = to_send.recv().await {
            let packet = Packet::of(message.encode().expect("plain data"));
            TRAFFIC.set((TRAFFIC.get().0 + 1, TRAFFIC.get().1 + packet.head.len() as u64));
            links[&to].send(packet);
        }
    });
    let mut port = net::listen(PORT);
    spawn(async move {
        while let Some(socket) = port.recv().await {
            let received = received.clone();
            spawn(async move {
                let from = NodeId(socket.recv().await?.id);
                loop {
                    let message = PeerMessage::decode(&socket.recv().await?.head).expect("a member's message");
                    if received.send((from, message)).await.is_err() {
                        return Some(());
                    }
                }
            });
        }
    });
    Transport { outgoing, incoming, unreachable }
}
