//! Direct reads: past the primary's order, on connections of their own, and from the socket straight to where the data is wanted. They go
//! to a copy on this host (`cluster.choose-local`), or else to any copy that is in sync (`performance.direct-read`).
//!
//! When that is right is decided in `write_behind/direct_reads.rs`. Whatever goes wrong here, the primary is asked in the usual way instead.

use crate::Client;
use crate::network::Connection;
use crate::write_behind::Behind;
use brickraft_driver as driver;
use brickraft_driver::mutation::Mutation;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Reply;
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::wire::{DIRECT_READS, DirectRead, NoticeHello, ServerMessage};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A server that does not answer, or does not know such reads, is left alone for so long.
const PAUSE: Duration = Duration::from_secs(10);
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
}

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Direct(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    epoch: u64,
    /// The bricks that are in sync in that epoch, the primary first.
    replicas: Vec<Replica>,
}

#[derive(Debug)]
struct Replica {
    brick: BrickId,
    address: String,
    is_local: bool,
    idle: Vec<Box<dyn Connection>>,
    failed: Option<Instant>,
    /// When it last answered a read.
    served: Option<Instant>,
    /// Each read in flight holds a reference.
    reads: Arc<()>,
}

impl Direct {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    pub(super) fn close_idle_connections(&self) {
        self.state().replicas.iter_mut().for_each(|replica| replica.idle.clear());
    }

    /// Runs `action` on a replica, unless the epoch has passed.
    fn with_replica<T>(&self, epoch: u64, brick: BrickId, action: impl FnOnce(&mut Replica) -> T) -> Option<T> {
        let mut state = Some(self.state()).filter(|state| state.epoch == epoch)?;
        state.replicas.iter_mut().find(|replica| replica.brick == brick).map(action)
    }
}

impl Client {
    /// See [`crate::leases::LeaseClient::read_sources`].
    pub(super) fn read_sources(&self, options: Behind) -> Option<ReadSources> {
        let mut state = self.direct.state();
        let route = self.view.route();
        if state.epoch != route.epoch && (state.replicas.is_empty() || !Mutation::ReadInOldEpoch.is_on()) {
            let secondaries = self.view.in_sync().into_iter().filter(|(brick, _)| *brick != route.primary);
            let replicas = std::iter::once((route.primary, route.address.clone())).chain(secondaries).map(|(brick, address)| Replica {
                brick,
                is_local: self.view.network().is_here(&address),
                address,
                idle: Vec::new(),
                failed: None,
                served: None,
                reads: Arc::default(),
            });
            *state = State { epoch: route.epoch, replicas: replicas.collect() };
        }
        let local = state.replicas.iter().find(|replica| options.nearby && replica.is_local).map(|replica| replica.brick);
        let is_direct = options.direct && self.session.features(route.life()).is_some_and(|features| features & DIRECT_READS != 0);
        let is_wanted = |replica: &&Replica| match local {
            Some(local) => replica.brick == local && (is_direct || local != route.primary),
            None => is_direct,
        };
        let usable = state.replicas.iter().filter(is_wanted).filter(|replica| replica.failed.is_none_or(|at| driver::since(at) >= PAUSE));
        let bricks: Vec<_> = usable.map(|replica| replica.brick).collect();
        (!bricks.is_empty()).then_some(ReadSources { epoch: state.epoch, primary: route.primary, bricks })
    }

    /// See [`crate::leases::LeaseClient::read_from_brick`].
    pub(super) fn read_from_brick(&self, caller: &Caller, brick: BrickId, read: &DirectRead, into: &mut [u8]) -> Option<usize> {
        let (address, idle, reads) = self
            .direct
            .with_replica(read.epoch, brick, |replica| (replica.address.clone(), replica.idle.pop(), Arc::clone(&replica.reads)))?;
        let patience = self.options.patience * (Arc::strong_count(&reads) - 1).clamp(1, QUEUED_MAX) as u32;
        let mut go_on = |waited| waited < patience && !caller.is_killed() && self.view.route().epoch == read.epoch;
        let hello = NoticeHello { brick, session: self.session.id, key: Some(self.session.key) };
        let connection = idle.map_or_else(|| self.view.network().connect_to_read(&address, &hello, self.options.connect_timeout), Ok);
        let answer = connection.and_then(|mut connection| {
            let head = postcard::to_allocvec(read).expect("plain data");
            Ok((connection.call_into(&head, into, &mut go_on)?, connection))
        });
        let (head, len) = self.direct.with_replica(read.epoch, brick, |replica| match answer {
            Ok((response, connection)) => {
                if replica.idle.len() < self.options.idle_max {
                    replica.idle.push(connection);
                }
                replica.served = Some(driver::now());
                Some(response)
            }
            Err(e) => {
                tracing::debug!(%e, %address, "a direct read failed");
                // A full link loses packets of single connections. That is no reason to put its load on the other copies.
                let is_busy =
                    e.kind() == io::ErrorKind::TimedOut && replica.served.is_some_and(|at| driver::since(at) < self.options.patience);
                if !is_busy {
                    (replica.failed, replica.idle) = (Some(driver::now()), Vec::new());
                }
                None
            }
        })??;
        (len == read.bytes() && matches!(postcard::from_bytes::<ServerMessage>(&head), Ok(Ok(Reply::Payload)))).then_some(len)
    }
}
