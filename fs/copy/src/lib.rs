//! The copy engine: makes objects at a target equal to those at a source, in the byte ranges that have changed.
//!
//! Heal, takeover, replacement and rebalance all use it. A [`Copier`] copies content, holes, reservations, owners, times and extended
//! attributes, with a window of requests in flight. It does no I/O: it is polled by hand, and puts its [`calls`] on a [`wire::Wire`].
//! A heal executes them on two bricks of one group. A rebalance turns them into file operations on two groups, so that the target
//! replicates them like any other change.
//!
//! The caller provides the names and the list of changes, and copies again what changes meanwhile.

mod allocation;
pub mod calls;
pub mod content;
mod object;
pub mod ranges;
mod verify;
pub mod wire;

pub use object::attr_differs;

use calls::{HealCall, HealResult};
use std::panic::RefUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use wire::{Part, Side, Wire};

/// What the copy is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The target is another replica. A listed range may be equal already, so it is compared first. Each brick has its own access times.
    Heal,
    /// The target will replace the source. Listed ranges are known to differ, so short ones are not compared. Access times are copied.
    Move,
}

/// What a [`Copier`] and its clones have done.
#[derive(Debug, Default)]
pub struct Counts {
    objects: AtomicU64,
    bytes: AtomicU64,
}

impl Counts {
    /// Counts an object that was created or changed.
    pub fn add_object(&self) {
        self.objects.fetch_add(1, Relaxed);
    }

    /// Objects that were created or changed.
    pub fn objects(&self) -> u64 {
        self.objects.load(Relaxed)
    }

    /// Bytes of file data that were sent to the target.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }
}

/// Copies from one side of a wire to the other. Its methods fail with the error of the first call that fails.
#[derive(Clone)]
pub struct Copier {
    wire: Wire,
    source: Side,
    target: Side,
    purpose: Purpose,
    counts: Arc<Counts>,
    /// Collects the ranges that the source cannot read, instead of failing.
    skipped: Option<Arc<Mutex<ranges::RangeSet>>>,
    /// See [`Self::guarded_by`].
    guard: Option<Arc<dyn Fn() -> Part<'static> + Send + Sync + RefUnwindSafe>>,
}

impl Copier {
    /// A copier from `source` to the other side.
    #[must_use]
    pub fn new(wire: Wire, source: Side, purpose: Purpose) -> Self {
        let target = if source == Side::Local { Side::Remote } else { Side::Local };
        Self { wire, source, target, purpose, counts: Arc::default(), skipped: None, guard: None }
    }

    /// A clone that changes the target only while `guard` succeeds. That runs before each change, and so after the reads that led to it.
    #[must_use]
    pub fn guarded_by(&self, guard: impl Fn() -> Part<'static> + Send + Sync + RefUnwindSafe + 'static) -> Self {
        Self { guard: Some(Arc::new(guard)), ..self.clone() }
    }

    /// What it has done so far.
    #[must_use]
    pub const fn counts(&self) -> &Arc<Counts> {
        &self.counts
    }

    async fn ask(&self, call: HealCall) -> HealResult {
        self.wire.call(self.source, call).await
    }

    async fn tell(&self, call: HealCall) -> HealResult {
        if let Some(guard) = self.guard.as_ref().filter(|_| !call.is_query()) {
            guard().await?;
        }
        self.wire.call(self.target, call).await
    }
}
