//! Bounds what mounts have in flight at this server, so that one that floods it, or does not read its responses, does not starve others.
//!
//! A request counts for its session from when it is read until its response is written, over all of the session's connections to
//! one brick. (With one budget for all bricks, a hung disk would block the mount's other groups.) A session
//! is read from only while it has fewer than [`SESSION_REQUESTS_MAX`] in flight, and less than is still free for all. So one
//! busy session gets half of the bytes, two get a third each, and there is always room for the next. An idle session is always admitted.
//!
//! The requests and responses held for mounts therefore stay below [`BYTES_MAX`] plus one request for each connection, over all bricks.

use crate::transport::{Incoming, Message, invalid};
use brickraft_driver::task;
use brickraft_vocabulary::fop::PAYLOAD_BYTES_MAX;
use brickraft_vocabulary::group::BrickId;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

/// Requests of all mounts in flight; half of what one brick accepts, so that a brick need not refuse any.
const REQUESTS_MAX: usize = 2048;
/// Requests of one session in flight; other sessions wait behind these at most. A mount has one for each of its up to 64 threads.
const SESSION_REQUESTS_MAX: usize = 96;
/// Bytes of requests and responses that are held for all mounts.
const BYTES_MAX: usize = 128 << 20;
/// A session that waits for room and gets no response for this long is disconnected: its brick is gone.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A session's number, and the brick that it uses.
type Key = (u64, BrickId);

/// What is in flight.
#[derive(Debug, Default)]
struct Load {
    requests: AtomicUsize,
    bytes: AtomicUsize,
}

impl Load {
    fn get(&self) -> (usize, usize) {
        (self.requests.load(Relaxed), self.bytes.load(Relaxed))
    }
}

/// The traffic of one session, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Account {
    /// Received from it.
    pub read: u64,
    /// Sent to it.
    pub written: u64,
    /// Held in memory for it.
    pub held: u64,
}

#[derive(Debug, Default)]
struct Session {
    load: Load,
    read: AtomicU64,
    written: AtomicU64,
    room: Notify,
}

/// The budget of one server, shared by the threads of its bricks.
#[derive(Debug, Default)]
pub struct FlowControl {
    load: Load,
    /// Each with the number of its connections.
    sessions: Mutex<BTreeMap<Key, (Arc<Session>, usize)>>,
}

impl FlowControl {
    fn sessions(&self) -> MutexGuard<'_, BTreeMap<Key, (Arc<Session>, usize)>> {
        self.sessions.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The window of a new connection of the session `id`.
    pub(crate) fn connect(self: &Arc<Self>, id: Key) -> Window {
        let mut sessions = self.sessions();
        let (session, connections) = sessions.entry(id).or_default();
        *connections += 1;
        Window { server: self.clone(), id, session: session.clone(), in_flight: RefCell::default() }
    }

    /// A session's traffic since it last had no connection.
    #[must_use]
    pub fn account(&self, session: u64) -> Account {
        self.sessions().range((session, 0)..=(session, BrickId::MAX)).fold(Account::default(), |sum, (_, (part, _))| Account {
            read: sum.read + part.read.load(Relaxed),
            written: sum.written + part.written.load(Relaxed),
            held: sum.held + part.load.get().1 as u64,
        })
    }
}

/// One connection's part of its session's budget.
#[derive(Debug)]
pub(crate) struct Window {
    server: Arc<FlowControl>,
    id: Key,
    session: Arc<Session>,
    /// The bytes of each request without a response.
    in_flight: RefCell<BTreeMap<u64, usize>>,
}

impl Window {
    fn has_room(&self) -> bool {
        let ((requests, bytes), (all_requests, all_bytes)) = (self.session.load.get(), self.server.load.get());
        let requests_max = REQUESTS_MAX.saturating_sub(all_requests).min(SESSION_REQUESTS_MAX);
        requests == 0 || (requests < requests_max && bytes < BYTES_MAX.saturating_sub(all_bytes))
    }

    async fn wait_for_room(&self) -> io::Result<()> {
        loop {
            // Created before the check, so that no notification is missed.
            let room = self.session.room.notified();
            if self.has_room() {
                return Ok(());
            }
            let waited = task::timeout(RESPONSE_TIMEOUT, room).await;
            waited.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the mount's pending requests timed out on this brick"))?;
        }
    }

    /// Reads the next request once there is room for it.
    ///
    /// # Errors
    /// The connection's own, `TimedOut` if there is no room for long, `InvalidData` if a number is reused before its response.
    pub(crate) async fn next(&self, incoming: &mut dyn Incoming) -> io::Result<Option<Message>> {
        if !self.has_room() {
            // Boxed to keep the state of every connection small.
            Box::pin(self.wait_for_room()).await?;
        }
        // Many requests may be buffered; other connections get their turn between them.
        consume_budget().await;
        let Some(request) = incoming.next().await? else { return Ok(None) };
        let bytes = request.wire_bytes();
        self.session.read.fetch_add(bytes as u64, Relaxed);
        match self.in_flight.borrow_mut().entry(request.id) {
            Entry::Occupied(_) => return Err(invalid("request", format_args!("id {} is already in use", request.id))),
            Entry::Vacant(new) => new.insert(bytes),
        };
        self.acquire(1, bytes);
        Ok(Some(request))
    }

    fn acquire(&self, requests: usize, bytes: usize) {
        for load in [&self.session.load, &self.server.load] {
            load.requests.fetch_add(requests, Relaxed);
            load.bytes.fetch_add(bytes, Relaxed);
        }
    }

    fn release(&self, requests: usize, bytes: usize) {
        for load in [&self.session.load, &self.server.load] {
            load.requests.fetch_sub(requests, Relaxed);
            load.bytes.fetch_sub(bytes, Relaxed);
        }
        self.session.room.notify_waiters();
    }

    /// Reserves room for the data that the response to request `id` will carry.
    pub(crate) fn reserve(&self, id: u64, answer_bytes: usize) {
        let more = answer_bytes.min(PAYLOAD_BYTES_MAX);
        if more == 0 {
            return;
        }
        if let Some(bytes) = self.in_flight.borrow_mut().get_mut(&id) {
            *bytes += more;
            self.acquire(0, more);
        }
    }

    /// The response to request `id` was sent, and had this many bytes.
    pub(crate) fn responded(&self, id: u64, bytes: usize) {
        self.session.written.fetch_add(bytes as u64, Relaxed);
        let mut in_flight = self.in_flight.borrow_mut();
        if let Some(held) = in_flight.remove(&id) {
            self.release(1, held);
        }
        if in_flight.is_empty() {
            // Frees the map's last node for the next request of any connection (see `requests`).
            in_flight.clear();
        }
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        let left = std::mem::take(self.in_flight.get_mut());
        self.release(left.len(), left.values().sum());
        if let Entry::Occupied(mut session) = self.server.sessions().entry(self.id) {
            session.get_mut().1 -= 1;
            if session.get().1 == 0 {
                session.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_driver::LocalFuture;
    use brickraft_vocabulary::fop::{Fop, Gfid};
    use bytes::Bytes;

    /// Requests without end, each with the same payload.
    struct Flood(u64, Bytes);

    impl Incoming for Flood {
        fn next(&mut self) -> LocalFuture<'_, io::Result<Option<Message>>> {
            self.0 += 1;
            Box::pin(std::future::ready(Ok(Some(Message { id: self.0, head: Bytes::new(), payload: self.1.clone() }))))
        }
    }

    /// How many requests are read before the window is full.
    async fn fill(window: &Window, payload_bytes: usize, fop: &Fop) -> u64 {
        let mut flood = Flood(0, vec![0; payload_bytes].into());
        while window.has_room() {
            window.reserve(window.next(&mut flood).await.expect("a request").expect("one more").id, fop.answer_bytes());
        }
        flood.0
    }

    #[tokio::test]
    async fn a_flooding_session_leaves_room_for_the_others() {
        let server = Arc::<FlowControl>::default();
        let first = server.connect((1, 1));
        assert_eq!(fill(&first, 0, &Fop::StatFs).await, 96);
        let again = server.connect((1, 1));
        let waited = task::timeout(Duration::ZERO, again.next(&mut Flood(0, Bytes::new()))).await;
        assert!(waited.is_err(), "another connection of the session gets no more room");
        let windows: Vec<_> = (2..3000).map(|session| server.connect((session, 1))).collect();
        for (window, expected) in windows.iter().zip(std::iter::repeat_n(96, 19).chain([64, 32, 16])) {
            assert_eq!(fill(window, 0, &Fop::StatFs).await, expected, "less than is free");
        }
        let windows = (3000..6000).map(|session| server.connect((session, 1))).chain(windows).collect::<Vec<_>>();
        for window in &windows[..3000] {
            assert!(fill(window, 0, &Fop::StatFs).await > 0, "an idle session is always admitted");
        }
        drop((first, again, windows));
        assert_eq!(server.load.get(), (0, 0));
        assert!(server.sessions().is_empty());
    }

    #[tokio::test]
    async fn the_bytes_held_for_one_session_are_bounded() {
        let server = Arc::<FlowControl>::default();
        let (writer, reader) = (server.connect((1, 1)), server.connect((2, 1)));
        let count = fill(&writer, 1 << 20, &Fop::StatFs).await;
        assert!((63..=65).contains(&count), "{count} writes of a MiB");
        assert!(server.account(1).held <= 65 << 20 && server.account(1).read == server.account(1).held);
        let count = fill(&reader, 0, &Fop::Read { gfid: Gfid::ROOT, offset: 0, len: u32::MAX }).await;
        assert!((31..=33).contains(&count), "{count} unread responses of a MiB");
        for id in 1..=count {
            reader.responded(id, 1 << 20);
        }
        assert_eq!((server.account(2).held, server.account(2).written), (0, count << 20));
        assert!(reader.has_room());
    }
}
