//! Decides which reads go directly to a brick (`crate::group::direct`), and to which. They are safe only under a lease, and while this mount
//! does not change their range.
//!
//! A brick may have been removed from the in-sync set without knowing it, so its own word is not enough. A file's first read goes through
//! the primary's order, and is answered in the present epoch only: every brick that is in sync in that epoch has the file as it is then.
//! From then on, one that still acts in that epoch may answer.
//!
//! The first read also chooses the file's copy: the one at which this mount has the fewest reads in flight. Among equal ones a group's
//! only mount takes the primary, and several mounts choose differently, so that they use all copies. The file stays with its copy, so that only one disk
//! reads ahead, unless it is striped.
//! If the copy is another, and the read is large or the primary busy, the primary is only asked for a byte past the end of the file. That
//! proves the same and updates the access time, but reads no data from its disk.
//!
//! While other ranges are written, only the primary is read: it may have confirmed a write in a later epoch, without some secondary.
//! When all writes are confirmed, the next read counts as a first read again.

use crate::cache::metadata::{Accuracy, MetadataCache, Vouched};
use crate::cache::writeback::{Needs, State, WriteBack, last_outcome};
use crate::group::direct::{ReadSources, map_result, wait_for_read};
use crate::group::lease::LeaseClient;
use crate::support::counts::count_down;
use brickraft_driver::collections::HashMap;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Gfid, PAYLOAD_BYTES_MAX, Reply};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::leases::Parts;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::PendingRead;
use brickraft_vocabulary::wire::DirectRead;
use std::sync::Arc;

/// The longest read that shares a request with its file's open. The server copies the data of such a request.
const WITH_OPEN_BYTES_MAX: u32 = 128 << 10;

/// A file, an offset and a length.
type Range = (Gfid, u64, u32);

const fn bytes_of((_, offset, len): Range) -> std::ops::Range<u64> {
    offset..offset.saturating_add(len as u64)
}

fn last_vouched(cache: &MetadataCache, gfid: Gfid, epoch: u64) -> Option<Vouched> {
    cache.object(gfid)?.vouched.filter(|vouched| vouched.epoch == epoch)
}

/// The file's copy, if the file has not changed since that was chosen.
fn copy_of(cache: &MetadataCache, gfid: Gfid, sources: &ReadSources) -> Option<(u64, BrickId)> {
    last_vouched(cache, gfid, sources.epoch)?.copy.filter(|(asked, brick)| sources.bricks.contains(brick) && cache.holds(gfid, *asked))
}

/// Whether only deferred operations of this mount can change the range.
fn is_leased(cache: &MetadataCache, range @ (gfid, ..): Range) -> bool {
    cache.holds_for(gfid, &Parts::NONE, cache.now()) && cache.leases_content(gfid, bytes_of(range))
}

/// The reads in flight, by brick and file.
#[derive(Default)]
struct Load(HashMap<(BrickId, Gfid), usize>);

impl Load {
    /// This mount's reads in flight at a brick. Those of `file` do not count: read-ahead alone is no reason to leave its copy.
    fn other_reads_at(&self, brick: BrickId, file: Gfid) -> usize {
        self.0.iter().filter(|((at, gfid), _)| *at == brick && *gfid != file).map(|(_, count)| count).sum()
    }

    /// Chooses the copy for a direct read. It is the file's `usual` one, unless the file is striped.
    fn choose_brick(&self, cache: &MetadataCache, sources: &ReadSources, usual: BrickId, file: Gfid) -> BrickId {
        let load = |brick: BrickId| self.other_reads_at(brick, file) + self.0.get(&(brick, file)).unwrap_or(&0);
        let layout = cache.object(file).and_then(|object| object.layout.as_ref());
        let is_striped = is_chunk(file) || layout.is_some_and(|(layout, _)| !layout.extents.is_empty());
        let idlest = sources.bricks.iter().copied().filter(|_| is_striped).min_by_key(|brick| load(*brick));
        idlest.filter(|brick| load(*brick) < load(usual)).unwrap_or(usual)
    }
}

/// Routes the reads of one replica group.
pub(super) struct Reader<V> {
    writeback: Arc<WriteBack<V>>,
    load: Mutex<Load>,
    /// Decides among copies with the same load.
    seed: usize,
}

impl<V: LeaseClient> Reader<V> {
    pub(super) fn new(writeback: Arc<WriteBack<V>>) -> Arc<Self> {
        Arc::new(Self { writeback, load: Mutex::default(), seed: brickraft_driver::random::<u16>().into() })
    }

    fn load(&self) -> MutexGuard<'_, Load> {
        self.load.lock().expect("no panic holds it")
    }

    /// The brick and the request for a direct read, if one is safe.
    fn plan_read(
        &self,
        state: &State,
        sources: &ReadSources,
        range @ (gfid, offset, len): Range,
    ) -> Option<(BrickId, DirectRead, Vouched)> {
        let vouched @ Vouched { epoch, .. } =
            last_vouched(state.cache(), gfid, sources.epoch).filter(|_| is_leased(state.cache(), range))?;
        if let (Some((_, usual)), Some(attr)) = (copy_of(state.cache(), gfid, sources), state.cache().attr(gfid, Accuracy::Exact)) {
            let request = DirectRead { epoch, gfid, offset, len, size: attr.size, mtime: attr.mtime };
            return Some((self.load().choose_brick(state.cache(), sources, usual, gfid), request, vouched));
        }
        let is_whole = state.cache().holds(gfid, state.cache().now()) && state.cache().attr(gfid, Accuracy::Exact).is_some();
        let is_first_read = is_whole && !vouched.is_renewing && !state.queue().has_changes_of(gfid);
        if is_first_read || !sources.reads_beside_writes || state.queue().blocks(&Needs::range(gfid, bytes_of(range))) {
            return None;
        }
        // The primary refuses if the file reaches this size only by a write that it does not have yet.
        let size = state.cache().attr(gfid, Accuracy::Permissions)?.size.min(bytes_of(range).end);
        let len = size.saturating_sub(offset) as u32;
        Some((sources.primary, DirectRead { epoch, gfid, offset, len, size, mtime: DirectRead::ANY_MTIME }, vouched))
    }

    /// See [`brickraft_vocabulary::translator::Translator::submit_read`].
    pub(super) fn submit_read(self: &Arc<Self>, caller: &Caller, gfid: Gfid, offset: u64, mut read: Box<dyn PendingRead>) {
        let len = read.buffer().len();
        match (len <= PAYLOAD_BYTES_MAX).then(|| self.begin_read(caller, (gfid, offset, len as u32))).flatten() {
            Some((brick, request, end)) => self.writeback.client().read_from_brick(brick, &request, map_result(read, end)),
            None => read.complete(None),
        }
    }

    /// Registers a direct read. The returned function ends it, and discards data that may show a change: spliced pages can be
    /// overwritten until they are received.
    fn begin_read(
        self: &Arc<Self>,
        caller: &Caller,
        range @ (gfid, ..): Range,
    ) -> Option<(BrickId, DirectRead, impl FnOnce(Option<usize>) -> Option<usize> + use<V>)> {
        let (sources, this) = (self.writeback.client().read_sources(caller, self.writeback.options())?, Arc::clone(self));
        let mut state = self.writeback.leased_state()?;
        self.writeback.note_use(&mut state);
        let (brick, request, began) = self.plan_read(&state, &sources, range)?;
        *self.load().0.entry((brick, gfid)).or_default() += 1;
        let watch = state.dirty_ranges().watch(gfid, bytes_of(range));
        Some((brick, request, move |len: Option<usize>| {
            let (has_lease, mut state) =
                this.writeback.leased_state().map_or_else(|| (false, this.writeback.state()), |state| (true, state));
            count_down(&mut this.load().0, (brick, gfid));
            let is_unchanged = state.dirty_ranges().unwatch(watch);
            let vouched = last_vouched(state.cache(), gfid, began.epoch).filter(|now| now.since == began.since)?;
            if len.is_none() {
                // A copy also refuses when a write has overtaken the read. That does not affect the reads at the primary.
                state.cache_mut().vouch(gfid, (request.mtime != DirectRead::ANY_MTIME).then_some(Vouched { copy: None, ..vouched }));
            }
            len.filter(|_| has_lease && is_unchanged && is_leased(state.cache(), range))
        }))
    }

    /// Reads directly where that is safe, and through the primary's order otherwise.
    pub(super) fn read(self: &Arc<Self>, caller: &Caller, range @ (gfid, offset, len): Range) -> Outcome {
        caller.waits()?;
        let Some(sources) = self.writeback.client().read_sources(caller, self.writeback.options()) else {
            return self.read_ordered(caller, range);
        };
        let brick = {
            let is_only_mount = self.writeback.client().undisturbed().is_some();
            let first = if is_only_mount { 0 } else { (self.seed + usize::from(gfid.0[15])) % sources.bricks.len() };
            let load = self.load();
            let bricks = sources.bricks.iter().copied().cycle().skip(first).take(sources.bricks.len());
            bricks.min_by_key(|brick| load.other_reads_at(*brick, gfid)).unwrap_or(sources.primary)
        };
        let is_vouched = || self.writeback.leased_state().is_some_and(|state| self.plan_read(&state, &sources, range).is_some());
        if (brick != sources.primary || is_chunk(gfid))
            && !is_vouched()
            && let Some(size) = self.size_to_probe(&sources, range)
        {
            self.in_flight((brick, gfid), || self.first_read(caller, &sources, brick, (gfid, size, 1)))?;
        }
        if is_vouched()
            && len as usize <= PAYLOAD_BYTES_MAX
            && let Some(data) = wait_for_read(caller, len as usize, |read| self.submit_read(caller, gfid, offset, read))
        {
            return Ok((Reply::Payload, data));
        }
        self.in_flight((sources.primary, gfid), || self.first_read(caller, &sources, brick, range))
    }

    /// The file's size, if it is cached and the primary is to be spared the data. A large read would wait a round trip for the file's open
    /// anyway, and a chunk's first reads come several at once. Otherwise that pays only if the primary's disk is busy.
    fn size_to_probe(&self, sources: &ReadSources, (gfid, _, len): Range) -> Option<u64> {
        let pays = || len > WITH_OPEN_BYTES_MAX || is_chunk(gfid) || self.load().other_reads_at(sources.primary, gfid) > 0;
        let state = self.writeback.leased_state().filter(|_| pays())?;
        state.cache().attr(gfid, Accuracy::Exact).map(|attr| attr.size)
    }

    /// Reads through the primary's order, and lets the next reads go to `brick`.
    fn first_read(&self, caller: &Caller, sources: &ReadSources, brick: BrickId, range @ (gfid, ..): Range) -> Outcome {
        let (mut state, epoch) = (self.writeback.state(), sources.epoch);
        let copy = (!state.queue().has_changes_of(gfid)).then_some((state.cache().now(), brick));
        if let Some(vouched) = last_vouched(state.cache(), gfid, epoch) {
            state.cache_mut().vouch(gfid, Some(Vouched { is_renewing: true, ..vouched }));
        }
        drop(state);
        let read = self.read_ordered(caller, range);
        if self.writeback.client().read_sources(caller, self.writeback.options()).is_some_and(|now| now.epoch == epoch) {
            let mut state = self.writeback.state();
            // Of reads that were in flight together the first one counts.
            let since = last_vouched(state.cache(), gfid, epoch).map_or(state.cache().now(), |vouched| vouched.since);
            let vouched = Vouched { epoch, since, copy: copy_of(state.cache(), gfid, sources).or(copy), is_renewing: false };
            state.cache_mut().vouch(gfid, read.is_ok().then_some(vouched));
        }
        read
    }

    /// Waits only for the deferred operations on the range. A short result may lack a write that extends the file, so the read is then
    /// repeated after all of them.
    fn read_after_writes(&self, caller: &Caller, range @ (gfid, offset, len): Range) -> Outcome {
        let steps = [Step::plain(Fop::Read { gfid, offset, len })];
        let state = self.writeback.settled(caller, &Needs::range(gfid, bytes_of(range)), None)?;
        let may_grow = state.queue().has_changes_of(gfid);
        match last_outcome(self.writeback.ask_now(caller, state, &steps, &[], &[])?)? {
            (_, data) if may_grow && data.len() < len as usize => last_outcome(self.writeback.ask(caller, &steps, &[], &[])?),
            read => Ok(read),
        }
    }

    /// An open makes the bricks compare their copies, so a read must not overtake it. Instead of waiting a round trip for a deferred one,
    /// the read opens the file itself. The deferred one keeps its place until then, ahead of any recall or unlink.
    fn read_ordered(&self, caller: &Caller, (gfid, offset, len): Range) -> Outcome {
        let steps = [Fop::Open { gfid, flags: 0 }, Fop::Read { gfid, offset, len }].map(Step::plain);
        let Some(state) = Some(self.writeback.state()).filter(|state| len <= WITH_OPEN_BYTES_MAX && state.queue().has_only_open(gfid))
        else {
            return self.read_after_writes(caller, (gfid, offset, len));
        };
        let outcomes = self.writeback.ask_now(caller, state, &steps, &[], &[])?;
        if matches!(outcomes.first(), Some(Ok(_))) {
            self.writeback.cancel_open(caller, gfid);
        }
        last_outcome(outcomes)
    }

    /// Counts a read towards the load of a brick while it runs.
    fn in_flight<T>(&self, key: (BrickId, Gfid), read: impl FnOnce() -> T) -> T {
        *self.load().0.entry(key).or_default() += 1;
        let result = read();
        count_down(&mut self.load().0, key);
        result
    }
}
