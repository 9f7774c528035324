//! A brick's disk: a [`SimStore`] that takes time, and can be slow, hang or fail.
//!
//! Calls that a real store makes in place block the calling thread; those that it puts on its ring complete later.

use super::member::Speed;
use crate::os::{self, chance, elapsed, pick, random, random_ms};
use brickraft_brick::heal::{ExactAttr, HealStore, NameEntry, Pass, Place, Reader};
use brickraft_brick::store::extents::Ranges;
use brickraft_brick::store::{Access, BrickMeta, BrickStore, BucketSet, DataDone, DataOp, Limits, OpCtx, SimStore, StoreError};
use brickraft_brick::store::{SumPart, SumSource, SumStore};
use brickraft_management::recovery::Label;
use brickraft_server::{Completions, Files};
use brickraft_vocabulary::fop::{Attr, Bucket, DirEntry, Errno, FileKind, Fop, FopResult, Gfid};
use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use std::cell::Cell;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tokio::sync::{Notify, watch};

/// How often a hung call looks whether the disk works again.
const HUNG_POLL: Duration = os::ms(50);

thread_local! {
    /// The host on which a heal has last changed a brick.
    pub static HEALED: watch::Sender<os::Host> = watch::Sender::new(os::Host(0));
    /// New disks are so small that a target on them has to spread its files.
    pub static ARE_SMALL: Cell<bool> = const { Cell::new(false) };
}

/// What is on a disk, and how it behaves.
#[derive(Clone)]
pub struct State {
    pub store: SimStore,
    pub label: Option<Label>,
    pub policies: Option<String>,
    /// It has noted that its volume has several groups.
    pub distributed: bool,
    pub speed: Speed,
    /// Syncs fail.
    pub failing: bool,
    /// One has failed, and the brick has not been opened again since.
    pub failed: bool,
    /// When the next operations complete.
    due: Option<Duration>,
    waiting: Option<Waker>,
}

/// Cloning gives another handle to the same disk.
#[derive(Clone)]
pub struct BrickDisk {
    state: Arc<Mutex<State>>,
    /// Notified when a change begins.
    writes: Arc<Notify>,
}

fn rng() -> SmallRng {
    SmallRng::seed_from_u64(random(0..u64::MAX))
}

impl BrickDisk {
    pub fn new(meta: BrickMeta, writes: Arc<Notify>) -> Self {
        let mut store = SimStore::new(meta);
        store.set_jitter(Some(random(0..u64::MAX)));
        store.set_cold(*pick(&[0, 0, 5, 30]));
        if ARE_SMALL.get() {
            store.set_blocks(1 << 15);
        }
        let state = State {
            store,
            label: None,
            policies: None,
            distributed: false,
            speed: Speed::Normal,
            failing: false,
            failed: false,
            due: None,
            waiting: None,
        };
        Self { state: Arc::new(Mutex::new(state)), writes }
    }

    /// The guard must not be held while the thread waits.
    pub fn state(&self) -> MutexGuard<'_, State> {
        self.state.try_lock().expect("nobody waits while holding it")
    }

    /// An independent copy, as a snapshot of the file system would make it.
    pub fn backup(&self) -> Self {
        Self { state: Arc::new(Mutex::new(self.state().clone())), writes: self.writes.clone() }
    }

    /// Takes the disk away from a process that has died. What that process still does goes to a copy.
    pub fn detach(&mut self, power_cut: bool) {
        let old = std::mem::replace(self, self.backup());
        old.state().speed = Speed::Normal;
        let store = &mut self.state().store;
        if power_cut { store.cut_power(&mut rng()) } else { store.kill_process(&mut rng()) }
    }

    /// Blocks the calling thread for as long as an access takes beyond the normal.
    pub fn wait(&self) {
        if self.state().speed == Speed::Slow && chance(0.2) {
            brickraft_driver::thread::sleep(random_ms(1, 60));
        }
        while self.state().speed == Speed::Hung {
            brickraft_driver::thread::sleep(HUNG_POLL);
        }
    }

    /// Opens the brick. What an earlier opening had in flight is over.
    pub fn open(&self) -> OpenBrick {
        self.wait();
        let mut state = self.state();
        state.store.kill_process(&mut rng());
        (state.failed, state.due, state.waiting) = (false, None, None);
        OpenBrick { disk: self.clone(), dirty: OnceCell::new() }
    }
}

impl State {
    /// Sets the time of the next completions, if there is something to complete.
    fn schedule(&mut self) {
        if self.due.is_none() && self.store.pending() > 0 {
            let latency = if self.speed == Speed::Normal { Duration::from_micros(random(10..400)) } else { random_ms(5, 100) };
            self.due = Some(elapsed() + latency);
            self.waiting.take().into_iter().for_each(|waker| os::wake_at(elapsed() + latency, waker));
        }
    }
}

impl Completions for BrickDisk {
    fn poll_completed(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state();
        match state.due {
            Some(due) if due <= elapsed() => return Poll::Ready(()),
            Some(due) => os::wake_at(due, cx.waker().clone()),
            None => state.waiting = Some(cx.waker().clone()),
        }
        Poll::Pending
    }
}

/// The store that a replication core gets.
pub struct OpenBrick {
    disk: BrickDisk,
    /// A copy, since [`BrickStore::dirty`] returns a reference.
    dirty: OnceCell<BucketSet>,
}

impl OpenBrick {
    fn in_memory<T>(&mut self, work: impl FnOnce(&mut SimStore) -> T) -> T {
        self.dirty.take();
        let mut state = self.disk.state();
        let result = work(&mut state.store);
        state.schedule();
        result
    }

    fn on_disk<T>(&mut self, work: impl FnOnce(&mut SimStore) -> T) -> T {
        self.disk.wait();
        self.in_memory(work)
    }

    fn healing<T>(&mut self, work: impl FnOnce(&mut SimStore) -> T) -> T {
        HEALED.with(|healed| healed.send_replace(os::current_process().host()));
        self.on_disk(work)
    }
}

/// Passes methods on through one of the three above.
macro_rules! forward {
    ($how:ident: $(fn $name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&mut self, $($arg: $type),*) -> $result {
            self.$how(|store| store.$name($($arg),*))
        })*
    };
}

type Res<T> = Result<T, Errno>;

impl Files for OpenBrick {}

impl BrickStore for OpenBrick {
    forward! { on_disk:
        fn set_meta(meta: BrickMeta) -> Result<(), StoreError>;
        fn intact() -> bool;
        fn mark_dirty(bucket: Bucket) -> Res<()>;
        fn reset_dirty(keep: &BucketSet) -> Res<()>;
        fn save_changes(record: &[u8], keep: &BucketSet) -> Res<()>;
        fn saved_changes() -> Res<Option<Bytes>>;
        fn member_limits() -> BTreeMap<u64, Limits>;
        fn set_member_limits(limits: &BTreeMap<u64, Limits>) -> Res<()>;
        fn save_usage(record: &[u8]) -> Res<()>;
        fn saved_usage() -> Option<Bytes>;
        fn set_history(record: &[u8]) -> Res<()>;
        fn history_went_back() -> bool;
        fn query(fop: &Fop) -> FopResult;
        fn bare_entries(dir: Gfid, entries: &[DirEntry]) -> Bytes;
        fn keep_orphan(gfid: Gfid, keep: bool) -> Res<()>;
        fn orphans() -> Res<Vec<Gfid>>;
    }
    forward! { in_memory:
        fn submit_history(token: u64, record: &[u8]) -> Res<()>;
        fn start_change_log(record: &[u8]) -> ();
        fn append_change_log(record: &[u8]) -> ();
        fn take_change_log() -> Vec<Bytes>;
        fn prefetch(token: u64, access: Access<'_>) -> bool;
    }

    fn meta(&self) -> BrickMeta {
        self.disk.state().store.meta()
    }

    fn dirty(&self) -> &BucketSet {
        self.dirty.get_or_init(|| self.disk.state().store.dirty().clone())
    }

    fn sums(&mut self) -> Option<&mut dyn SumStore> {
        Some(self)
    }

    fn limits(&self) -> Option<Limits> {
        self.disk.state().store.limits()
    }

    fn history(&self) -> Bytes {
        self.disk.state().store.history()
    }

    fn pending(&self) -> usize {
        self.disk.state().store.pending()
    }

    fn apply(&mut self, fop: &Fop, ctx: &OpCtx) -> FopResult {
        self.apply_labelled(fop, ctx, &[])
    }

    fn was_repeated(&self) -> bool {
        self.disk.state().store.was_repeated()
    }

    fn apply_labelled(&mut self, fop: &Fop, ctx: &OpCtx, label: &[u8]) -> FopResult {
        self.disk.writes.notify_waiters();
        self.on_disk(|store| store.apply_labelled(fop, ctx, label))
    }

    fn submit(&mut self, token: u64, op: DataOp) {
        if matches!(op, DataOp::Write { .. }) {
            self.disk.writes.notify_waiters();
        } else if matches!(op, DataOp::Fsync { .. } | DataOp::SyncAll) {
            let mut state = self.disk.state();
            if state.failing && !std::mem::replace(&mut state.failed, true) {
                state.store.fail_next_sync();
            }
        }
        self.in_memory(|store| store.submit(token, op));
    }

    fn reap(&mut self, out: &mut Vec<(u64, DataDone)>) {
        let mut state = self.disk.state();
        let completes = state.due.take_if(|due| *due <= elapsed()).is_some() && state.speed != Speed::Hung;
        drop(state);
        self.in_memory(|store| completes.then(|| store.reap(out)));
    }
}

impl SumSource for OpenBrick {
    forward! { in_memory:
        fn generations() -> Bytes;
        fn header(gfid: Gfid) -> Res<(u64, Option<Bytes>)>;
        fn next_in_content(gfid: Gfid, offset: u64) -> Res<Option<u64>>;
        fn read_companion(gfid: Gfid, offset: u64, len: usize) -> Res<Bytes>;
        fn next_in_companion(gfid: Gfid, offset: u64) -> Res<Option<u64>>;
    }
    forward! { on_disk:
        fn read_content(gfid: Gfid, offset: u64, len: usize) -> Res<Bytes>;
    }
}

impl SumStore for OpenBrick {
    forward! { in_memory:
        fn set_header(gfid: Gfid, header: Option<&[u8]>) -> Res<()>;
        fn write_companion(gfid: Gfid, offset: u64, bytes: &[u8]) -> Res<()>;
        fn clear_companion(gfid: Gfid, range: std::ops::Range<u64>) -> Res<()>;
        fn remove_companion(gfid: Gfid) -> Res<()>;
        fn submit_sync_part(token: u64, gfid: Gfid, part: SumPart) -> ();
    }
    forward! { on_disk:
        fn set_generations(record: &[u8]) -> Res<()>;
        fn sync_part(gfid: Gfid, part: SumPart) -> Res<()>;
    }
}

impl HealStore for OpenBrick {
    forward! { on_disk:
        fn heal_objects(bucket: Bucket, after: Option<Gfid>, max: usize) -> Res<Vec<Gfid>>;
        fn heal_stat(gfid: Gfid) -> Res<(Attr, Option<Place>)>;
        fn heal_orphans() -> Res<Vec<Gfid>>;
        fn heal_cursor(pass: Pass) -> Bytes;
        fn heal_set_cursor(pass: Pass, record: &[u8]) -> ();
        fn heal_readlink(gfid: Gfid) -> Res<Bytes>;
        fn heal_entries(dir: Gfid, cookie: u64, max: usize) -> Res<(Vec<NameEntry>, u64)>;
        fn heal_lookup(parent: Gfid, name: &[u8]) -> Res<Option<NameEntry>>;
        fn heal_xattrs(gfid: Gfid) -> Res<Vec<(Bytes, Bytes)>>;
        fn heal_next_data(gfid: Gfid, offset: u64) -> Res<Option<(u64, u64)>>;
        fn heal_read(gfid: Gfid, offset: u64, len: usize) -> Res<Bytes>;
        fn heal_lost(gfid: Gfid, named: bool) -> Res<bool>;
        fn heal_swept(keep: bool) -> Res<()>;
        fn heal_limbo() -> Res<Vec<Gfid>>;
        fn heal_make(gfid: Gfid, kind: FileKind, rdev: u64, target: Option<&[u8]>) -> Res<()>;
        fn heal_place_dir(gfid: Gfid, parent: Gfid, name: &[u8]) -> Res<Option<Place>>;
        fn heal_to_limbo(gfid: Gfid) -> Res<Option<Place>>;
        fn heal_set_attr(gfid: Gfid, attr: &ExactAttr) -> Res<()>;
        fn heal_set_xattr(gfid: Gfid, name: &[u8], value: Option<&[u8]>) -> Res<()>;
        fn heal_punch(gfid: Gfid, offset: u64, len: u64) -> Res<()>;
        fn heal_allocated(gfid: Gfid, offset: u64, end: u64) -> Res<(Ranges, Option<u64>)>;
        fn heal_reserve(gfid: Gfid, offset: u64, len: u64) -> Res<()>;
        fn heal_truncate(gfid: Gfid, size: u64) -> Res<()>;
        fn heal_flush(gfid: Gfid) -> Res<()>;
        fn heal_orphan(gfid: Gfid) -> Res<()>;
        fn heal_signature(gfid: Gfid) -> Res<Option<Bytes>>;
        fn heal_set_signature(gfid: Gfid, value: Option<&[u8]>) -> Res<()>;
    }
    forward! { healing:
        fn heal_link(parent: Gfid, name: &[u8], gfid: Gfid) -> Res<()>;
        fn heal_unlink(parent: Gfid, name: &[u8]) -> Res<()>;
        fn heal_write(gfid: Gfid, offset: u64, data: &Bytes) -> Res<()>;
        fn heal_remove(gfid: Gfid) -> Res<()>;
    }
    forward! { in_memory:
        fn heal_filled(part: u8) -> Res<Vec<Bucket>>;
        fn heal_watch(gfid: Gfid, reader: Reader) -> ();
        fn heal_unchanged(gfid: Gfid, reader: Reader) -> bool;
    }
}
