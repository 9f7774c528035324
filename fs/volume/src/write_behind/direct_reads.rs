//! Decides which reads go directly to a brick (`crate::direct`), and to which. They are safe only under a lease, and while this mount
//! does not change their range.
//!
//! A brick may have been removed from the in-sync set without knowing it, so its own word is not enough. A file's first read goes through
//! the primary's order, and is answered in the present epoch only: every brick that is in sync in that epoch has the file as it is then.
//! From then on, one that still acts in that epoch may answer.
//!
//! The first read also chooses the file's copy: the one at which this mount has the fewest reads in flight. The file stays with it, so that
//! only one disk reads ahead, unless it is striped.
//! If the primary is busy, it is asked for a byte past the end of the file. That proves the same and updates
//! the access time, but reads no data from its disk.
//!
//! While other ranges are written, only the primary is read: it may have confirmed a write in a later epoch, without some secondary.
//! When all writes are confirmed, the next read counts as a first read again.

use super::cache::Sure;
use super::queue::{Needs, count_down};
use super::{Shared, State};
use crate::direct::{ReadSources, map_result, wait_for_read};
use crate::leases::LeaseClient;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Gfid, PAYLOAD_BYTES_MAX, Reply, TimeSpec};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::leases::Parts;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::translator::PendingRead;
use brickraft_vocabulary::wire::DirectRead;

/// The longest read that shares a request with its file's open. The server copies the data of such a request.
const WITH_OPEN_BYTES_MAX: u32 = 128 << 10;

/// A file, an offset and a length.
type Range = (Gfid, u64, u32);

const fn bytes_of((_, offset, len): Range) -> std::ops::Range<u64> {
    offset..offset.saturating_add(len as u64)
}

/// The primary has answered a read of a file. The cache drops this with the lease, and at any change that is not deferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Vouched {
    epoch: u64,
    /// When this was recorded, in the cache's time. A direct read is valid only if it ends with the value that it began with.
    since: u64,
    /// When the read was sent, and where the next ones go while the file stays unchanged. `None`: it had unconfirmed changes.
    copy: Option<(u64, BrickId)>,
    /// Another first read is in flight.
    is_renewing: bool,
}

impl State {
    fn vouched(&self, gfid: Gfid, epoch: u64) -> Option<Vouched> {
        self.cache.object(gfid)?.vouched.filter(|vouched| vouched.epoch == epoch)
    }

    /// The file's copy, if the file has not changed since that was chosen.
    fn copy_of(&self, gfid: Gfid, sources: &ReadSources) -> Option<(u64, BrickId)> {
        self.vouched(gfid, sources.epoch)?.copy.filter(|(asked, brick)| sources.bricks.contains(brick) && self.cache.holds(gfid, *asked))
    }

    /// Whether only deferred operations of this mount can change the range.
    fn is_leased(&self, range @ (gfid, ..): Range) -> bool {
        self.cache.holds_for(gfid, &Parts::NONE, self.cache.now()) && self.cache.leases_content(gfid, bytes_of(range))
    }

    /// The brick and the request for a direct read, if one is safe.
    fn plan_read(&self, sources: &ReadSources, range @ (gfid, offset, len): Range) -> Option<(BrickId, DirectRead, Vouched)> {
        let vouched @ Vouched { epoch, .. } = self.vouched(gfid, sources.epoch).filter(|_| self.is_leased(range))?;
        if let (Some((_, usual)), Some(attr)) = (self.copy_of(gfid, sources), self.cache.attr(gfid, Sure::Exactly)) {
            let request = DirectRead { epoch, gfid, offset, len, size: attr.size, mtime: attr.mtime };
            return Some((self.choose_brick(sources, usual, gfid), request, vouched));
        }
        let is_whole = self.cache.holds(gfid, self.cache.now()) && self.cache.attr(gfid, Sure::Exactly).is_some();
        let is_first_read = is_whole && !vouched.is_renewing && !self.queue.has_changes_of(gfid);
        if is_first_read || !sources.reads_beside_writes || self.queue.holds_up(&Needs::range(gfid, bytes_of(range))) {
            return None;
        }
        // The primary refuses if the file reaches this size only by a write that it does not have yet.
        let size = self.cache.attr(gfid, Sure::Permissions)?.size.min(bytes_of(range).end);
        let len = size.saturating_sub(offset) as u32;
        Some((sources.primary, DirectRead { epoch, gfid, offset, len, size, mtime: DirectRead::ANY_MTIME }, vouched))
    }

    /// This mount's reads in flight at a brick. Those of `file` do not count: read-ahead alone is no reason to leave the primary.
    fn other_reads_at(&self, brick: BrickId, file: Gfid) -> usize {
        self.reads_in_flight.iter().filter(|((at, gfid), _)| *at == brick && *gfid != file).map(|(_, count)| count).sum()
    }

    /// Chooses the copy for a direct read. It is the file's `usual` one, unless the file is striped.
    fn choose_brick(&self, sources: &ReadSources, usual: BrickId, file: Gfid) -> BrickId {
        let load = |brick: BrickId| self.other_reads_at(brick, file) + self.reads_in_flight.get(&(brick, file)).unwrap_or(&0);
        let layout = self.cache.object(file).and_then(|object| object.layout.as_ref());
        let is_striped = is_chunk(file) || layout.is_some_and(|(layout, _)| !layout.extents.is_empty());
        let idlest = sources.bricks.iter().copied().filter(|_| is_striped).min_by_key(|brick| load(*brick));
        idlest.filter(|brick| load(*brick) < load(usual)).unwrap_or(usual)
    }
}

impl<V: LeaseClient> Shared<V> {
    /// See [`brickraft_vocabulary::translator::Translator::submit_read`].
    pub(super) fn submit_read(&self, caller: &Caller, gfid: Gfid, offset: u64, mut read: Box<dyn PendingRead>) {
        let len = read.buffer().len();
        match (len <= PAYLOAD_BYTES_MAX).then(|| self.begin_read(caller, (gfid, offset, len as u32))).flatten() {
            Some((brick, request, end)) => self.volume.read_from_brick(brick, &request, map_result(read, end)),
            None => read.complete(None),
        }
    }

    /// Registers a direct read. The returned function ends it, and discards data that may show a change: spliced pages can be
    /// overwritten until they are received.
    fn begin_read(
        &self,
        caller: &Caller,
        range @ (gfid, ..): Range,
    ) -> Option<(BrickId, DirectRead, impl FnOnce(Option<usize>) -> Option<usize> + use<V>)> {
        let (sources, this) = (self.volume.read_sources(caller, (self.options)())?, self.me.upgrade()?);
        let mut state = self.believed()?;
        self.note_use(&mut state);
        let (brick, request, began) = state.plan_read(&sources, range)?;
        *state.reads_in_flight.entry((brick, gfid)).or_default() += 1;
        let watch = state.queue.ranges.watch(gfid, bytes_of(range));
        Some((brick, request, move |len: Option<usize>| {
            let (is_believed, mut state) = this.believed().map_or_else(|| (false, this.state()), |state| (true, state));
            count_down(&mut state.reads_in_flight, (brick, gfid));
            let is_unchanged = state.queue.ranges.unwatch(watch);
            let vouched = state.vouched(gfid, began.epoch).filter(|now| now.since == began.since)?;
            if len.is_none() {
                // A copy also refuses when a write has overtaken the read. That does not affect the reads at the primary.
                state.cache.vouch(gfid, (request.mtime != DirectRead::ANY_MTIME).then_some(Vouched { copy: None, ..vouched }));
            }
            len.filter(|_| is_believed && is_unchanged && state.is_leased(range))
        }))
    }

    /// Reads directly where that is safe, and through the primary's order otherwise.
    pub(super) fn read(&self, caller: &Caller, range @ (gfid, offset, len): Range) -> Outcome {
        caller.waits()?;
        let Some(sources) = self.volume.read_sources(caller, (self.options)()) else { return self.read_ordered(caller, range) };
        let brick = {
            let state = self.state();
            sources.bricks.iter().copied().min_by_key(|brick| state.other_reads_at(*brick, gfid)).unwrap_or(sources.primary)
        };
        let is_vouched = || self.believed().is_some_and(|state| state.plan_read(&sources, range).is_some());
        if (brick != sources.primary || is_chunk(gfid))
            && !is_vouched()
            && let Some(size) = self.size_if_primary_is_busy(&sources, gfid)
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

    /// The file's size, if it is cached and an extra round trip may be faster than waiting for the primary's disk. A chunk's
    /// first reads come several at once.
    fn size_if_primary_is_busy(&self, sources: &ReadSources, gfid: Gfid) -> Option<u64> {
        let state = self.believed().filter(|state| is_chunk(gfid) || state.other_reads_at(sources.primary, gfid) > 0)?;
        state.cache.attr(gfid, Sure::Exactly).map(|attr| attr.size)
    }

    /// Reads through the primary's order, and lets the next reads go to `brick`.
    fn first_read(&self, caller: &Caller, sources: &ReadSources, brick: BrickId, range @ (gfid, ..): Range) -> Outcome {
        let (mut state, epoch) = (self.state(), sources.epoch);
        let copy = (!state.queue.has_changes_of(gfid)).then_some((state.cache.now(), brick));
        if let Some(vouched) = state.vouched(gfid, epoch) {
            state.cache.vouch(gfid, Some(Vouched { is_renewing: true, ..vouched }));
        }
        drop(state);
        let read = self.read_ordered(caller, range);
        if self.volume.read_sources(caller, (self.options)()).is_some_and(|now| now.epoch == epoch) {
            let mut state = self.state();
            // Of reads that were in flight together the first one counts.
            let since = state.vouched(gfid, epoch).map_or(state.cache.now(), |vouched| vouched.since);
            let vouched = Vouched { epoch, since, copy: state.copy_of(gfid, sources).or(copy), is_renewing: false };
            state.cache.vouch(gfid, read.is_ok().then_some(vouched));
        }
        read
    }

    /// Waits only for the deferred operations on the range. A short result may lack a write that extends the file, so the read is then
    /// repeated after all of them.
    fn read_after_writes(&self, caller: &Caller, range @ (gfid, offset, len): Range) -> Outcome {
        let steps = [Step::plain(Fop::Read { gfid, offset, len })];
        let state = self.settled(caller, &Needs::range(gfid, bytes_of(range)), None)?;
        let may_grow = state.queue.has_changes_of(gfid);
        match super::last_outcome(self.ask_now(caller, state, &steps, &[], &[])?)? {
            (_, data) if may_grow && data.len() < len as usize => super::last_outcome(self.ask(caller, &steps, &[], &[])?),
            read => Ok(read),
        }
    }

    /// An open makes the bricks compare their copies, so a read must not overtake it. Instead of waiting a round trip for a deferred one,
    /// the read opens the file itself. The deferred one keeps its place until then, ahead of any recall or unlink.
    fn read_ordered(&self, caller: &Caller, (gfid, offset, len): Range) -> Outcome {
        let steps = [Fop::Open { gfid, flags: 0 }, Fop::Read { gfid, offset, len }].map(Step::plain);
        let Some(state) = Some(self.state()).filter(|state| len <= WITH_OPEN_BYTES_MAX && state.queue.has_only_open(gfid)) else {
            return self.read_after_writes(caller, (gfid, offset, len));
        };
        let outcomes = self.ask_now(caller, state, &steps, &[], &[])?;
        if matches!(outcomes.first(), Some(Ok(_))) {
            self.cancel_open(caller, gfid);
        }
        super::last_outcome(outcomes)
    }

    /// A file was opened once too often.
    fn cancel_open(&self, caller: &Caller, gfid: Gfid) {
        let mut state = self.state();
        if !state.queue.take_back_open(gfid) {
            state.defer(caller, Fop::Release { gfid }, &[], TimeSpec::default(), 0);
            self.wake_sender(&mut state);
        } else if state.waiting > 0 {
            self.done.notify_all();
        }
    }

    /// Counts a read towards the load of a brick while it runs.
    fn in_flight<T>(&self, key: (BrickId, Gfid), read: impl FnOnce() -> T) -> T {
        *self.state().reads_in_flight.entry(key).or_default() += 1;
        let result = read();
        count_down(&mut self.state().reads_in_flight, key);
        result
    }
}
