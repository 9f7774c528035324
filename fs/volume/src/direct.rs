//! Direct reads: past the primary's order, on connections of their own, and from the socket straight to where the data is wanted. They go
//! to a copy on this host (`cluster.choose-local`), or else to the primary (`performance.direct-read`).
//!
//! When that is right is decided in `write_behind/reads.rs`. Whatever goes wrong here, the primary is asked in the usual way instead.

use crate::Client;
use crate::network::Connection;
use crate::write_behind::Behind;
use brickraft_driver as driver;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Reply;
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::wire::{DIRECT_READS, DirectRead, NoticeHello, ServerMessage};
use std::time::{Duration, Instant};

/// A server that does not answer, or does not know such reads, is left alone for so long.
const PAUSE: Duration = Duration::from_secs(10);

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct Direct(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// What the rest is of: the group's epoch, and `cluster.choose-local`.
    of: (u64, bool),
    /// The brick, and its address.
    source: (BrickId, String),
    idle: Vec<Box<dyn Connection>>,
    failed: Option<Instant>,
}

impl Direct {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }
}

impl Client {
    /// See [`crate::leases::LeaseClient::direct_epoch`].
    pub(super) fn direct_epoch(&self, options: Behind) -> Option<u64> {
        let mut state = self.direct.state();
        let route = self.view.route();
        let of = (route.epoch, options.nearby);
        if state.of != of {
            let is_here = |address: &str| self.view.network().is_here(address);
            let copies = if options.nearby && !is_here(&route.address) { self.view.in_sync() } else { Vec::new() };
            let source = copies.into_iter().find(|(_, address)| is_here(address)).unwrap_or((route.primary, route.address.clone()));
            *state = State { of, source, ..State::default() };
        }
        let takes_them = || self.session.features(route.life()).is_some_and(|features| features & DIRECT_READS != 0);
        let is_wanted = state.source.0 != route.primary || (options.direct && takes_them());
        (is_wanted && state.failed.is_none_or(|at| driver::since(at) >= PAUSE)).then_some(route.epoch)
    }

    /// See [`crate::leases::LeaseClient::read_from_brick`].
    pub(super) fn read_from_brick(&self, caller: &Caller, read: &DirectRead, into: &mut [u8]) -> Option<usize> {
        let (of, (brick, address), idle) = {
            let mut state = Some(self.direct.state()).filter(|state| state.of.0 == read.epoch)?;
            (state.of, state.source.clone(), state.idle.pop())
        };
        let hello = NoticeHello { brick, session: self.session.id, key: Some(self.session.key) };
        let connection = idle.map_or_else(|| self.view.network().connect_to_read(&address, &hello, self.options.connect_timeout), Ok);
        let answer = connection.and_then(|mut connection| {
            let head = postcard::to_allocvec(read).expect("plain data");
            Ok((connection.call_into(&head, into, &mut |waited| waited < self.options.patience && !caller.is_killed())?, connection))
        });
        let mut state = Some(self.direct.state()).filter(|state| state.of == of)?;
        let ((head, len), connection) = answer
            .inspect_err(|e| {
                tracing::debug!(%e, %address, "no direct read");
                (state.failed, state.idle) = (Some(driver::now()), Vec::new());
            })
            .ok()?;
        if state.idle.len() < self.options.idle_max {
            state.idle.push(connection);
        }
        (len == read.bytes() && matches!(postcard::from_bytes::<ServerMessage>(&head), Ok(Ok(Reply::Payload)))).then_some(len)
    }
}
