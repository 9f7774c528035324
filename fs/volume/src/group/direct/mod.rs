//! Direct reads: past the primary's order, on connections of their own, and from the socket straight to where the data is wanted. They go
//! to a copy on this host (`cluster.choose-local`), or else to any copy that is in sync (`performance.direct-read`).
//!
//! When that is right is decided in `cache/direct_reads.rs`. Whatever goes wrong here, the primary is asked in the usual way instead.
//!
//! Reads share two [channels](channel) to each brick, so that a small read does not wait behind a stream.
//!
//! No thread waits for such a read. Without TLS, a large one is spliced to the socket and received into FUSE's buffer. Read-ahead costs one
//! copy. Any other read blocks a thread, and is ordered by the primary.

mod channel;
mod completion;

use crate::config::client_options::Behind;
use crate::group::Client;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::translator::PendingRead;
use brickraft_vocabulary::wire::{DIRECT_READS, DirectRead, NoticeHello, READS_BESIDE_WRITES};
use channel::{Channel, Supervisor};
pub(crate) use completion::{map_result, read_into_new, read_into_part, wait_for_read};
use std::io;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A server that does not answer, or does not know such reads, is left alone for so long. An unused channel closes after the same time.
const PAUSE: Duration = Duration::from_secs(10);
/// Reads of this size use the second channel.
const BULK_BYTES_MIN: usize = 128 << 10;
/// A read may wait behind this mount's others at the same brick. It gets the usual patience for each, up to so many.
const QUEUED_MAX: usize = 5;

/// The bricks of a group that may be read directly.
#[derive(Clone, Debug)]
pub(crate) struct ReadSources {
    /// They are in sync in this epoch.
    pub(crate) epoch: u64,
    pub(crate) primary: BrickId,
    /// Never empty. The primary comes first, if it is among them.
    pub(crate) bricks: Vec<BrickId>,
    /// The primary can be read with [`DirectRead::ANY_MTIME`].
    pub(crate) reads_beside_writes: bool,
}

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct Direct(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    epoch: u64,
    /// The bricks that are in sync in that epoch, the primary first.
    replicas: Vec<Arc<Replica>>,
}

/// A brick in one epoch.
#[derive(Debug)]
struct Replica {
    client: Weak<Client>,
    epoch: u64,
    brick: BrickId,
    address: String,
    is_local: bool,
    /// For small reads and for large ones. Each lives as long as its thread.
    channels: Mutex<[Weak<Channel>; 2]>,
    health: Mutex<Health>,
}

#[derive(Debug, Default)]
struct Health {
    failed: Option<Instant>,
    /// When it last answered a read.
    served: Option<Instant>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic holds it")
}

impl Direct {
    pub(crate) fn close_idle_connections(&self) {
        let channels: Vec<_> = lock(&self.0).replicas.iter().flat_map(|replica| lock(&replica.channels).clone()).collect();
        channels.iter().filter_map(Weak::upgrade).for_each(|channel| _ = channel.close_if_idle());
    }
}

impl Replica {
    fn is_usable(&self) -> bool {
        lock(&self.health).failed.is_none_or(|at| driver::since(at) >= PAUSE)
    }

    /// The channel for a read of this size. A new one connects in the background.
    fn channel(self: Arc<Self>, bytes: usize) -> Option<Arc<Channel>> {
        let slot = &mut lock(&self.channels)[usize::from(bytes >= BULK_BYTES_MIN)];
        slot.upgrade().filter(|channel| !channel.is_closed()).or_else(|| {
            let channel = Arc::<Channel>::default();
            let (this, own) = (Arc::clone(&self), Arc::clone(&channel));
            thread::spawn("direct-read", move || {
                this.run(&own);
                own.close();
            })
            .ok()?;
            *slot = Arc::downgrade(&channel);
            Some(channel)
        })
    }

    fn run(&self, channel: &Channel) {
        let Some(client) = self.client.upgrade() else { return };
        let (options, hello) =
            (client.options, NoticeHello { brick: self.brick, session: client.session.id, key: Some(client.session.key) });
        let connection = client.view.network().connect_to_read(&self.address, &hello, options.connect_timeout);
        drop(client);
        if let Err(e) = connection.and_then(|connection| channel.run(connection, self)) {
            tracing::debug!(%e, address = %self.address, "a direct read failed");
            let mut health = lock(&self.health);
            // A full link loses packets of single connections. That is no reason to put its load on the other copies.
            let is_busy = e.kind() == io::ErrorKind::TimedOut && health.served.is_some_and(|at| driver::since(at) < options.patience);
            if !is_busy {
                health.failed = Some(driver::now());
            }
        }
    }
}

impl Supervisor for Replica {
    fn keeps_waiting(&self, silence: Duration, reads: usize) -> bool {
        self.client.upgrade().is_some_and(|client| {
            let limit = if reads == 0 { PAUSE } else { client.options.patience * reads.min(QUEUED_MAX) as u32 };
            silence < limit && !client.is_closed() && client.view.route().epoch == self.epoch
        })
    }

    fn responded(&self, latency: Duration, oldest: Duration) -> bool {
        let Some(client) = self.client.upgrade() else { return false };
        client.view.stats().round_trip(latency);
        lock(&self.health).served = Some(driver::now());
        oldest < client.options.op_timeout.min(PAUSE) && !client.is_closed()
    }
}

impl Client {
    /// See [`crate::group::lease::LeaseClient::read_sources`].
    pub(crate) fn read_sources(&self, caller: &Caller, options: Behind) -> Option<ReadSources> {
        let mut state = lock(&self.direct.0);
        let route = self.view.route();
        if state.epoch != route.epoch && (state.replicas.is_empty() || !Mutation::ReadInOldEpoch.is_on()) {
            // Resolving the addresses may block.
            drop(state);
            caller.waits().ok()?;
            let secondaries = self.view.in_sync().into_iter().filter(|(brick, _)| *brick != route.primary);
            let replicas = std::iter::once((route.primary, route.address.clone())).chain(secondaries).map(|(brick, address)| Replica {
                client: self.me.clone(),
                epoch: route.epoch,
                brick,
                is_local: self.view.network().is_here(&address),
                address,
                channels: Mutex::default(),
                health: Mutex::default(),
            });
            let new = State { epoch: route.epoch, replicas: replicas.map(Arc::new).collect() };
            state = lock(&self.direct.0);
            if state.epoch != new.epoch {
                *state = new;
            }
        }
        let local = state.replicas.iter().find(|replica| options.nearby && replica.is_local).map(|replica| replica.brick);
        let features = self.session.features(route.life()).filter(|_| options.direct).unwrap_or(0);
        let is_direct = features & DIRECT_READS != 0;
        let mut bricks: Vec<_> = state.replicas.iter().filter(|replica| replica.is_usable()).map(|replica| replica.brick).collect();
        let reads_beside_writes = features & READS_BESIDE_WRITES != 0 && bricks.contains(&route.primary);
        bricks.retain(|brick| local.map_or(is_direct, |local| *brick == local && (is_direct || local != route.primary)));
        (!bricks.is_empty()).then_some(ReadSources { epoch: state.epoch, primary: route.primary, bricks, reads_beside_writes })
    }

    /// See [`crate::group::lease::LeaseClient::read_from_brick`].
    pub(crate) fn read_from_brick(&self, brick: BrickId, request: &DirectRead, read: Box<dyn PendingRead>) {
        let replica =
            lock(&self.direct.0).replicas.iter().find(|replica| (replica.brick, replica.epoch) == (brick, request.epoch)).cloned();
        match replica.and_then(|replica| replica.channel(request.bytes())) {
            Some(channel) => channel.submit(request, read),
            None => read.complete(None),
        }
    }
}
