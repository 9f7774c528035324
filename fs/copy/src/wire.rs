//! Lets straight-line `async` code work without sockets, clock or threads. It is polled by hand, and each `await` waits for a call to
//! one of two sides or for another part of the same work.
//!
//! A [`Wire`] holds the calls that wait to be sent and the answers that have arrived. There is no waker: after each answer all parts
//! are polled in a fixed order, which makes the work deterministic. The number of parts is bounded, so that costs little.

use crate::calls::{HealCall, HealResult, HealReturn, NameEntry, ObjectInfo, Place, Signature};
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

/// Most calls of a heal in flight to both bricks.
pub const WINDOW_MAX: usize = 32;
/// How far the numbers of calls under way are apart at most: a brick that answers repeated calls from memory needs no more of it.
pub const SPREAD_MAX: u64 = 128;

/// One of the two ends of a [`Wire`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// Where the work runs.
    Local,
    /// At the other end of the messages.
    Remote,
}

#[derive(Default)]
struct Queues {
    next_id: u64,
    local: VecDeque<(u64, HealCall)>,
    remote: VecDeque<(u64, HealCall)>,
    /// Calls without an answer.
    open: BTreeSet<u64>,
    returned: BTreeMap<u64, HealResult>,
    /// Encoded messages that are no `HealCall`. `None`: nobody delivers them.
    messages: Option<VecDeque<(u64, Side, Bytes)>>,
    answers: BTreeMap<u64, Bytes>,
    locked: bool,
    progress: bool,
}

/// The calls to both sides, and their answers. A clone shares them.
#[derive(Clone)]
pub struct Wire {
    queues: Arc<Mutex<Queues>>,
    window: usize,
}

impl Default for Wire {
    fn default() -> Self {
        Self::with_window(WINDOW_MAX)
    }
}

impl Wire {
    /// A wire with up to `window` calls in flight. [`SPREAD_MAX`] grows in proportion.
    #[must_use]
    pub fn with_window(window: usize) -> Self {
        Self { queues: Arc::default(), window }
    }

    /// Polls `work` until it has ended, or waits for answers.
    pub fn run<T>(&self, mut work: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
        loop {
            self.queues().progress = false;
            let polled = work.as_mut().poll(&mut Context::from_waker(Waker::noop()));
            if polled.is_ready() || !self.queues().progress {
                return polled;
            }
        }
    }

    /// Forgets all calls and answers, after the work that made them was dropped.
    pub fn clear(&self) {
        *self.queues() = Queues::default();
    }

    // One thread uses it; the lock is only there so that the heal may move between threads.
    fn queues(&self) -> MutexGuard<'_, Queues> {
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for room in the window, and returns the id of a new call.
    async fn begin_call(&self) -> u64 {
        std::future::poll_fn(|_| {
            let q = self.queues();
            let close = q.open.first().is_none_or(|oldest| q.next_id - oldest < SPREAD_MAX * self.window as u64 / WINDOW_MAX as u64);
            if q.open.len() < self.window && close { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        let mut q = self.queues();
        q.next_id += 1;
        q.progress = true;
        let id = q.next_id;
        q.open.insert(id);
        id
    }

    /// An id that no call will get.
    #[doc(hidden)]
    #[must_use]
    pub fn reserve_id(&self) -> u64 {
        let mut q = self.queues();
        q.next_id += 1;
        q.next_id
    }

    /// Sends an encoded message and waits for its answer. `None` unless [`Self::allow_messages`] was called.
    #[doc(hidden)]
    pub async fn exchange(&self, side: Side, message: Bytes) -> Option<Bytes> {
        self.queues().messages.as_ref()?;
        let id = self.begin_call().await;
        self.queues().messages.as_mut()?.push_back((id, side, message));
        let answer = std::future::poll_fn(|_| self.queues().answers.remove(&id).map_or(Poll::Pending, Poll::Ready)).await;
        self.queues().progress = true;
        Some(answer)
    }

    /// The caller delivers the messages of [`Self::exchange`] from now on.
    #[doc(hidden)]
    pub fn allow_messages(&self) {
        self.queues().messages.get_or_insert_default();
    }

    /// The next of those, with the id of its answer.
    #[doc(hidden)]
    pub fn pop_message(&self) -> Option<(u64, Side, Bytes)> {
        self.queues().messages.as_mut()?.pop_front()
    }

    /// Delivers the answer to one.
    #[doc(hidden)]
    pub fn put_answer(&self, id: u64, answer: Bytes) {
        let mut q = self.queues();
        q.open.remove(&id);
        q.answers.insert(id, answer);
        q.progress = true;
    }

    /// Asks a brick and waits for its answer.
    pub async fn call(&self, side: Side, call: HealCall) -> HealResult {
        let id = self.begin_call().await;
        match side {
            Side::Local => self.queues().local.push_back((id, call)),
            Side::Remote => self.queues().remote.push_back((id, call)),
        }
        std::future::poll_fn(|_| {
            let mut q = self.queues();
            let Some(result) = q.returned.remove(&id) else { return Poll::Pending };
            q.progress = true;
            Poll::Ready(result)
        })
        .await
    }

    /// Runs `work` while no other part of the heal runs under this lock.
    pub async fn exclusively<T>(&self, work: impl Future<Output = T>) -> T {
        std::future::poll_fn(|_| {
            let mut q = self.queues();
            if q.locked {
                return Poll::Pending;
            }
            q.locked = true;
            Poll::Ready(())
        })
        .await;
        let result = work.await;
        let mut q = self.queues();
        q.locked = false;
        q.progress = true;
        result
    }

    /// The next call for a side, with the id of its answer.
    pub fn pop(&self, side: Side) -> Option<(u64, HealCall)> {
        let mut q = self.queues();
        match side {
            Side::Local => q.local.pop_front(),
            Side::Remote => q.remote.pop_front(),
        }
    }

    /// Puts a local call back that was popped and not answered.
    pub fn push_local(&self, id: u64, call: HealCall) {
        self.queues().local.push_back((id, call));
    }

    /// Whether a local call waits to be popped.
    pub fn has_local(&self) -> bool {
        !self.queues().local.is_empty()
    }

    /// Delivers the answer to a call.
    pub fn put_return(&self, id: u64, result: HealResult) {
        let mut q = self.queues();
        // From now on it holds up nobody, also if the part that asked is not polled, or is gone.
        q.open.remove(&id);
        q.returned.insert(id, result);
        q.progress = true;
    }
}

/// A part of the work.
pub type Part<'a> = Pin<Box<dyn Future<Output = Result<(), Errno>> + Send + 'a>>;

/// Parts that run concurrently, at most `max` of them.
pub struct Window<'a> {
    parts: Vec<Part<'a>>,
    max: usize,
}

impl<'a> Window<'a> {
    /// An empty window.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self { parts: Vec::new(), max }
    }

    /// Runs all `parts`, up to `max` at a time, until one fails. They start in groups, so their calls can share requests.
    pub async fn run_all<F>(max: usize, mut parts: impl Iterator<Item = F>) -> Result<(), Errno>
    where
        F: Future<Output = Result<(), Errno>> + Send + 'a,
    {
        let mut window = Self::new(max);
        loop {
            let room = max - window.parts.len();
            window.parts.extend(parts.by_ref().take(room).map(|part| Box::pin(part) as Part<'a>));
            if window.parts.len() < max {
                return window.drain().await;
            }
            window.until(max - 1).await?;
        }
    }

    /// Adds a part once there is room.
    pub async fn push(&mut self, part: impl Future<Output = Result<(), Errno>> + Send + 'a) -> Result<(), Errno> {
        self.until(self.max - 1).await?;
        self.parts.push(Box::pin(part));
        Ok(())
    }

    /// Waits until all parts have ended.
    pub async fn drain(&mut self) -> Result<(), Errno> {
        self.until(0).await
    }

    async fn until(&mut self, left: usize) -> Result<(), Errno> {
        std::future::poll_fn(|cx: &mut Context<'_>| {
            let mut at = 0;
            while at < self.parts.len() {
                match self.parts[at].as_mut().poll(cx) {
                    Poll::Pending => at += 1,
                    Poll::Ready(Ok(())) => drop(self.parts.remove(at)),
                    Poll::Ready(Err(e)) => return Poll::Ready(Err(e)),
                }
            }
            if self.parts.len() <= left { Poll::Ready(Ok(())) } else { Poll::Pending }
        })
        .await
    }
}

/// The error for an answer of the wrong kind.
pub const PROTOCOL: Errno = Errno::EIO;

type Objects = (Vec<(Gfid, Option<ObjectInfo>)>, Option<Gfid>);

macro_rules! expect {
    ($name:ident, $pattern:pat => $value:expr, $type:ty) => {
        /// Unpacks an answer of this kind. Any other is [`PROTOCOL`].
        pub fn $name(r: HealReturn) -> Result<$type, Errno> {
            match r {
                $pattern => Ok($value),
                _ => Err(PROTOCOL),
            }
        }
    };
}

expect!(done, HealReturn::Done => (), ());
expect!(objects, HealReturn::Objects { objects, after } => (objects, after), Objects);
expect!(stats, HealReturn::Stats(s) => s, Vec<Option<ObjectInfo>>);
expect!(entries, HealReturn::Entries { entries, next } => (entries, next), (Vec<NameEntry>, u64));
expect!(entry, HealReturn::Entry(e) => e, Option<NameEntry>);
expect!(moved, HealReturn::Moved(p) => p, Option<Place>);
expect!(xattrs, HealReturn::Xattrs(x) => x, Vec<(Bytes, Bytes)>);
expect!(sums, HealReturn::Sums { chunks, next } => (chunks, next), (Vec<(u64, u128)>, Option<u64>));
expect!(data, HealReturn::Data { extents } => extents, Vec<(u64, Bytes)>);
expect!(gfids, HealReturn::Gfids(g) => g, Vec<Gfid>);
expect!(buckets, HealReturn::Buckets(b) => b, Vec<Bucket>);
expect!(allocated, HealReturn::Allocated { ranges, next } => (ranges, next), (Vec<(u64, u64)>, Option<u64>));
expect!(signature, HealReturn::Signature(s) => s, Option<Signature>);
