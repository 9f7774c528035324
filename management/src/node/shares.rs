//! What mounts may have under way at this server, so that one that asks without end, or that does not read its answers, takes
//! nothing from the others.
//!
//! A request counts for its session from when it is read until its answer is written, over all of the session's connections. A
//! session is read from only while it has fewer than [`REQUESTS_OF_ONE_MAX`] under way, and less than is still free for all: one alone
//! gets half of the bytes, two that never stop get a third each, and there is always room for the next who comes. Who has nothing
//! under way may always ask.
//!
//! So the requests and answers that are held for mounts stay below [`BYTES_MAX`] and one request for each connection besides.
//! Who takes no answer for [`brickraft_net::server::PATIENCE`], or gets none for [`UNANSWERED`], is hung up on.

use super::port::invalid;
use brickraft_net::frame::{Frame, FrameReader, HEADER_BYTES};
use brickraft_vocabulary::fop::{Fop, PAYLOAD_BYTES_MAX};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::rc::{Rc, Weak};
use std::time::Duration;
use tokio::io::AsyncRead;
use tokio::sync::Notify;
use tokio::task::coop::consume_budget;

/// Requests of all mounts that are under way; half of what one brick takes, so that a brick need not refuse any.
const REQUESTS_MAX: usize = 2048;
/// Requests of one session that are under way: the others wait behind these at most. A mount has one for each of its
/// threads, of which there are 64 at most.
const REQUESTS_OF_ONE_MAX: usize = 96;
/// Bytes of requests and answers that are held for all mounts.
const BYTES_MAX: usize = 128 << 20;
/// A session that waits for room gets an answer at least so often, or its brick is gone.
const UNANSWERED: Duration = Duration::from_secs(60);

/// What is under way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Load {
    requests: usize,
    bytes: usize,
}

/// What one session has sent, has got, and has under way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Account {
    /// Bytes that it has sent.
    pub(super) read: u64,
    /// Bytes that were sent to it.
    pub(super) written: u64,
    /// Bytes that are held for it.
    pub(super) held: u64,
}

/// The shares of all sessions.
#[derive(Debug, Default)]
pub(super) struct Shares {
    taken: Cell<Load>,
    sessions: RefCell<BTreeMap<u64, Weak<Share>>>,
}

#[derive(Debug, Default)]
struct Share {
    load: Cell<Load>,
    read: Cell<u64>,
    written: Cell<u64>,
    room: Notify,
}

/// One connection of a session.
#[derive(Debug)]
pub(super) struct Line {
    shares: Rc<Shares>,
    session: u64,
    share: Rc<Share>,
    /// The bytes that each unanswered request takes.
    under_way: RefCell<BTreeMap<u64, usize>>,
}

fn add(load: &Cell<Load>, requests: usize, bytes: usize) {
    let l = load.get();
    load.set(Load { requests: l.requests + requests, bytes: l.bytes + bytes });
}

fn subtract(load: &Cell<Load>, requests: usize, bytes: usize) {
    let l = load.get();
    load.set(Load { requests: l.requests - requests, bytes: l.bytes - bytes });
}

impl Shares {
    /// A connection of `session` begins.
    pub(super) fn connect(self: &Rc<Self>, session: u64) -> Rc<Line> {
        let mut sessions = self.sessions.borrow_mut();
        let known = sessions.get(&session).and_then(Weak::upgrade);
        let share = known.unwrap_or_else(|| {
            let share = Rc::<Share>::default();
            sessions.insert(session, Rc::downgrade(&share));
            share
        });
        Rc::new(Line { shares: self.clone(), session, share, under_way: RefCell::default() })
    }

    /// What a session has used since it was last without a connection.
    pub(super) fn account(&self, session: u64) -> Account {
        let share = self.sessions.borrow().get(&session).and_then(Weak::upgrade);
        share.map_or_else(Account::default, |s| Account { read: s.read.get(), written: s.written.get(), held: s.load.get().bytes as u64 })
    }
}

impl Line {
    fn has_room(&self) -> bool {
        let (own, all) = (self.share.load.get(), self.shares.taken.get());
        let free = Load { requests: REQUESTS_MAX.saturating_sub(all.requests), bytes: BYTES_MAX.saturating_sub(all.bytes) };
        own.requests == 0 || (own.requests < free.requests.min(REQUESTS_OF_ONE_MAX) && own.bytes < free.bytes)
    }

    /// The next request, read once there is room for it.
    ///
    /// # Errors
    /// The connection's own, `TimedOut` when there is no room for long, `InvalidData` when a number comes again before its answer.
    pub(super) async fn next<R: AsyncRead + Unpin>(&self, incoming: &mut FrameReader<R>) -> io::Result<Option<Frame>> {
        loop {
            // Made before the look, it misses nothing.
            let room = self.share.room.notified();
            if self.has_room() {
                break;
            }
            let waits = tokio::time::timeout(UNANSWERED, room).await;
            waits.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "none of the mount's pending requests was answered"))?;
        }
        // Many requests may lie in the buffer: the others have their turn between them.
        consume_budget().await;
        let Some(frame) = incoming.next().await? else { return Ok(None) };
        let bytes = HEADER_BYTES + frame.head.len() + frame.payload.len();
        self.share.read.set(self.share.read.get() + bytes as u64);
        match self.under_way.borrow_mut().entry(frame.id) {
            Entry::Occupied(_) => return Err(invalid(format!("request {} was repeated before its reply", frame.id))),
            Entry::Vacant(new) => new.insert(bytes),
        };
        self.take(1, bytes);
        Ok(Some(frame))
    }

    fn take(&self, requests: usize, bytes: usize) {
        add(&self.share.load, requests, bytes);
        add(&self.shares.taken, requests, bytes);
    }

    fn give_back(&self, requests: usize, bytes: usize) {
        subtract(&self.share.load, requests, bytes);
        subtract(&self.shares.taken, requests, bytes);
        self.share.room.notify_waiters();
    }

    /// The answer to request `id` will have the data that `fop` asks for.
    pub(super) fn expect(&self, id: u64, fop: &Fop) {
        let more = match fop {
            Fop::Read { len, .. } => *len as usize,
            Fop::ReadDir { bytes, .. } => *bytes as usize,
            _ => return,
        };
        let more = more.min(PAYLOAD_BYTES_MAX);
        if let Some(bytes) = self.under_way.borrow_mut().get_mut(&id) {
            *bytes += more;
            self.take(0, more);
        }
    }

    /// The answer to request `id` has gone out, and had so many bytes.
    pub(super) fn answered(&self, id: u64, bytes: usize) {
        self.share.written.set(self.share.written.get() + bytes as u64);
        let held = self.under_way.borrow_mut().remove(&id);
        if let Some(held) = held {
            self.give_back(1, held);
        }
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let left = std::mem::take(self.under_way.get_mut());
        self.give_back(left.len(), left.values().sum());
        if Rc::strong_count(&self.share) == 1 {
            self.shares.sessions.borrow_mut().remove(&self.session);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_net::frame::encode;
    use brickraft_vocabulary::fop::Gfid;
    use bytes::Bytes;
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::Poll;

    /// Requests without end, each with so many bytes.
    fn flood(count: u64, payload: usize) -> Vec<u8> {
        (1..=count).flat_map(|id| [encode(id, &[], payload), Bytes::from(vec![0; payload])]).collect::<Vec<_>>().concat()
    }

    /// How many requests are read before the line waits.
    async fn read_all(line: &Line, incoming: &mut FrameReader<&[u8]>, fop: &Fop) -> u64 {
        let mut read = 0;
        loop {
            let mut next = pin!(line.next(incoming));
            // It waits for room only: the bytes are there. A budget that is used up comes back with the next poll of the test.
            let mut tries = 0;
            let frame = poll_fn(|cx| match next.as_mut().poll(cx) {
                Poll::Ready(frame) => Poll::Ready(Some(frame)),
                Poll::Pending if line.has_room() && tries < 2 => {
                    tries += 1;
                    Poll::Pending
                }
                Poll::Pending => Poll::Ready(None),
            });
            match frame.await {
                Some(frame) => line.expect(frame.expect("a request").expect("one more").id, fop),
                None => return read,
            }
            read += 1;
        }
    }

    #[tokio::test]
    async fn who_asks_without_end_leaves_room_for_the_others() {
        let shares = Rc::<Shares>::default();
        let bytes = flood(3000, 0);
        let first = shares.connect(1);
        assert_eq!(read_all(&first, &mut FrameReader::new(&bytes[..]), &Fop::StatFs).await, 96);
        let again = shares.connect(1);
        assert_eq!(read_all(&again, &mut FrameReader::new(&bytes[..]), &Fop::StatFs).await, 0, "another connection brings nothing");
        let lines: Vec<_> = (2..3000).map(|session| shares.connect(session)).collect();
        for (line, expected) in lines.iter().zip(std::iter::repeat_n(96, 19).chain([64, 32, 16])) {
            assert_eq!(read_all(line, &mut FrameReader::new(&bytes[..]), &Fop::StatFs).await, expected, "less than is free");
        }
        let lines = (3000..6000).map(|session| shares.connect(session)).chain(lines).collect::<Vec<_>>();
        for line in &lines[..3000] {
            assert!(read_all(line, &mut FrameReader::new(&bytes[..]), &Fop::StatFs).await > 0, "whoever has nothing under way may ask");
        }
        drop((first, again, lines));
        assert_eq!(shares.taken.get(), Load::default());
        assert!(shares.sessions.borrow().is_empty());
    }

    #[tokio::test]
    async fn what_is_held_for_one_has_a_bound() {
        let shares = Rc::<Shares>::default();
        let (writes, reads) = (flood(100, 1 << 20), flood(1000, 0));
        let (writer, reader) = (shares.connect(1), shares.connect(2));
        let count = read_all(&writer, &mut FrameReader::new(&writes[..]), &Fop::StatFs).await;
        assert!((63..=65).contains(&count), "{count} writes of a MiB");
        assert!(shares.account(1).held <= 65 << 20 && shares.account(1).read == shares.account(1).held);
        let read = Fop::Read { gfid: Gfid::ROOT, offset: 0, len: u32::MAX };
        let count = read_all(&reader, &mut FrameReader::new(&reads[..]), &read).await;
        assert!((31..=33).contains(&count), "{count} answers of a MiB that nobody takes");
        for id in 1..=count {
            reader.answered(id, 1 << 20);
        }
        assert_eq!((shares.account(2).held, shares.account(2).written), (0, count << 20));
        assert!(reader.has_room());
    }
}
