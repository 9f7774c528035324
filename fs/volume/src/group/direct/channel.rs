//! One connection with many reads in flight. The submitter writes the request. The connection's thread receives each response into its
//! read's buffer, verifies it, and completes the read.

use crate::shared::network::Connection;
use brickraft_driver as driver;
use brickraft_driver::mutation::ChecksumMutation;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::checksum;
use brickraft_vocabulary::fop::Reply;
use brickraft_vocabulary::translator::PendingRead;
use brickraft_vocabulary::wire::{DirectRead, ServerMessage};
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

/// Reads in flight. Their requests fit into a socket's buffer, so a submitter does not block.
const READS_MAX: usize = 256;

struct InFlight {
    request: DirectRead,
    read: Box<dyn PendingRead>,
    since: Instant,
}

#[derive(Default)]
struct State {
    /// `None` while connecting, and after the end.
    sender: Option<Box<dyn Connection>>,
    /// By request id.
    reads: BTreeMap<u64, InFlight>,
    last_id: u64,
    is_closed: bool,
}

/// Decides how long a channel waits, and observes its responses.
pub(super) trait Supervisor {
    /// Whether to go on after `silence`, in which so many `reads` were in flight.
    fn keeps_waiting(&self, silence: Duration, reads: usize) -> bool;

    /// A response has arrived after `latency`. False ends the channel, because the `oldest` read in flight has taken too long.
    fn responded(&self, latency: Duration, oldest: Duration) -> bool;
}

/// See the module's text.
#[derive(Default)]
pub(super) struct Channel(Mutex<State>);

impl std::fmt::Debug for Channel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Channel").finish_non_exhaustive()
    }
}

fn send(sender: &mut dyn Connection, request: &DirectRead) -> io::Result<()> {
    sender.send(&postcard::to_vec(request).expect("plain data"), &[], &mut |_| false)
}

fn is_intact(request: &DirectRead, data: &[u8], sums: &[u8]) -> bool {
    checksum::matches(request.offset, data, &checksum::decode(sums)) || ChecksumMutation::SkipReadVerification.is_on()
}

impl State {
    fn oldest_age(&self) -> Option<Duration> {
        self.reads.values().next().map(|oldest| driver::since(oldest.since))
    }
}

impl Channel {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no panic holds it")
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state().is_closed
    }

    /// False if it has reads in flight.
    pub(super) fn close_if_idle(&self) -> bool {
        let mut state = self.state();
        state.is_closed |= state.reads.is_empty();
        state.reads.is_empty()
    }

    /// Sends the request, or queues it until the connection is open.
    pub(super) fn submit(&self, request: &DirectRead, read: Box<dyn PendingRead>) {
        let mut state = self.state();
        if state.is_closed || state.reads.len() >= READS_MAX {
            drop(state);
            return read.complete(None);
        }
        state.last_id += 1;
        let id = state.last_id;
        state.reads.insert(id, InFlight { request: *request, read, since: driver::now() });
        if state.sender.as_mut().is_some_and(|sender| send(&mut **sender, request).is_err()) {
            drop(state);
            self.close();
        }
    }

    /// Fails the reads in flight and all later ones.
    pub(super) fn close(&self) {
        let old = std::mem::replace(&mut *self.state(), State { is_closed: true, ..State::default() });
        old.reads.into_values().for_each(|in_flight| in_flight.read.complete(None));
    }

    /// Receives responses until the connection ends, which is an error only with reads in flight. The caller then closes the channel.
    pub(super) fn run(&self, mut connection: Box<dyn Connection>, supervisor: &impl Supervisor) -> io::Result<()> {
        let (mut sender, mut state) = (connection.try_clone()?, self.state());
        state.reads.values().try_for_each(|queued| send(&mut *sender, &queued.request))?;
        state.sender = Some(sender);
        drop(state);
        loop {
            match connection.receive_head(&mut |silence| self.keeps_waiting(silence, supervisor)) {
                Ok((id, head, len)) => self.receive(&mut *connection, (id, &head, len), supervisor)?,
                Err(_) if self.close_if_idle() => return Ok(()),
                Err(e) => return Err(e),
            }
        }
    }

    fn keeps_waiting(&self, silence: Duration, supervisor: &impl Supervisor) -> bool {
        let mut state = self.state();
        // The time before the oldest read was idle time.
        let silence = state.oldest_age().map_or(silence, |age| age.min(silence));
        state.is_closed |= !supervisor.keeps_waiting(silence, state.reads.len());
        !state.is_closed
    }

    /// Receives the payload that follows a response's head.
    fn receive(
        &self,
        connection: &mut dyn Connection,
        (id, head, len): (u64, &[u8], usize),
        supervisor: &impl Supervisor,
    ) -> io::Result<()> {
        let invalid = |why| io::Error::new(io::ErrorKind::InvalidData, format!("response {id} {why}"));
        let mut state = self.state();
        let InFlight { request, mut read, since } = state.reads.remove(&id).ok_or_else(|| invalid("has no request"))?;
        let (reads, oldest) = (state.reads.len() + 1, state.oldest_age().unwrap_or_default());
        drop(state);
        let into = read.buffer().get_mut(..len).ok_or_else(|| invalid("is larger than requested"));
        let received = into.and_then(|into| connection.receive_payload(into, &mut |silence| supervisor.keeps_waiting(silence, reads)));
        let goes_on = received.is_ok() && supervisor.responded(driver::since(since), oldest);
        match postcard::from_bytes::<ServerMessage>(head).ok().filter(|_| received.is_ok() && len == request.bytes()) {
            // The refusal of this report completes the read, which then goes to the primary.
            Some(Ok(Reply::Data(sums))) if !is_intact(&request, &read.buffer()[..len], &sums) => {
                self.submit(&DirectRead { mtime: DirectRead::MISMATCH, ..request }, read);
            }
            Some(Ok(Reply::Payload | Reply::Data(_))) => read.complete(Some(len)),
            _ => read.complete(None),
        }
        if goes_on { Ok(()) } else { received.and(Err(io::ErrorKind::TimedOut.into())) }
    }
}
