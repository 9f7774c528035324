//! Decides which reads go directly to a brick (`crate::direct`), and to which. They are safe only while nobody can have changed the file
//! ([`MetadataCache::holds`](super::cache::MetadataCache::holds)).
//!
//! A brick may have been removed from the in-sync set without knowing it, so its own word is not enough. A file's first read goes through
//! the primary's order, and is answered in the present epoch only: every brick that is in sync in that epoch has the file as it is then.
//! From then on, one that still acts in that epoch may answer.
//!
//! The first read also chooses the file's copy: the one at which this mount has the fewest reads in flight. The file stays with it, so that
//! only one disk reads ahead, unless it is striped.
//! If the primary is busy, it is asked for a byte past the end of the file. That proves the same and updates
//! the access time, but reads no data from its disk.

use super::cache::Sure;
use super::queue::count_down;
use super::{Shared, State};
use crate::direct::ReadSources;
use crate::leases::LeaseClient;
use brickraft_driver::buffer::Buffer;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Gfid, Reply, TimeSpec};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::is_chunk;
use brickraft_vocabulary::wire::DirectRead;
use bytes::Bytes;

/// The longest read that shares a request with its file's open. The server copies the data of such a request.
const WITH_OPEN_BYTES_MAX: u32 = 128 << 10;

/// A file, an offset and a length.
type Range = (Gfid, u64, u32);

/// The primary has answered a read of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Vouched {
    epoch: u64,
    /// When the read was sent, in the cache's time.
    asked: u64,
    /// Where the next reads go.
    brick: BrickId,
}

impl State {
    /// This mount's reads in flight at a brick. Those of `file` do not count: read-ahead alone is no reason to leave the primary.
    fn other_reads_at(&self, brick: BrickId, file: Gfid) -> usize {
        self.reads_in_flight.iter().filter(|((at, gfid), _)| *at == brick && *gfid != file).map(|(_, count)| count).sum()
    }

    /// Chooses the copy for a direct read, and counts the read there. It is the file's `usual` one, unless the file is striped.
    fn begin_read(&mut self, sources: &ReadSources, usual: BrickId, file: Gfid) -> BrickId {
        let load = |brick: BrickId| self.other_reads_at(brick, file) + self.reads_in_flight.get(&(brick, file)).unwrap_or(&0);
        let layout = self.cache.object(file).and_then(|object| object.layout.as_ref());
        let is_striped = is_chunk(file) || layout.is_some_and(|(layout, _)| !layout.extents.is_empty());
        let idlest = sources.bricks.iter().copied().filter(|_| is_striped).min_by_key(|brick| load(*brick));
        let brick = idlest.filter(|brick| load(*brick) < load(usual)).unwrap_or(usual);
        *self.reads_in_flight.entry((brick, file)).or_default() += 1;
        brick
    }
}

impl<V: LeaseClient> Shared<V> {
    /// See [`brickraft_vocabulary::volume::Volume::read_direct`].
    pub(super) fn read_direct(&self, caller: &Caller, gfid: Gfid, offset: u64, into: &mut [u8]) -> Option<usize> {
        let range = (gfid, offset, u32::try_from(into.len()).ok().filter(|_| caller.may_wait())?);
        let sources = self.volume.read_sources((self.options)())?;
        let (request, vouched) = self.direct_request(&sources, range)?;
        let brick = self.state().begin_read(&sources, vouched.brick, gfid);
        let read = self.volume.read_from_brick(caller, brick, &request, into);
        count_down(&mut self.state().reads_in_flight, (brick, gfid));
        // Checked again afterwards: it must not show a change that is still on its way, or was made to pages that were.
        let read = read.filter(|_| self.direct_request(&sources, range) == Some((request, vouched)));
        if read.is_none() {
            self.state().cache.vouch(gfid, None);
        }
        read
    }

    /// Reads directly where that is safe, and through the primary's order otherwise.
    pub(super) fn read(&self, caller: &Caller, range @ (gfid, offset, len): Range) -> Outcome {
        caller.waits()?;
        let Some(sources) = self.volume.read_sources((self.options)()) else { return self.read_ordered(caller, range) };
        let brick = {
            let state = self.state();
            sources.bricks.iter().copied().min_by_key(|brick| state.other_reads_at(*brick, gfid)).unwrap_or(sources.primary)
        };
        let is_vouched = || self.direct_request(&sources, range).is_some();
        if (brick != sources.primary || is_chunk(gfid))
            && !is_vouched()
            && let Some(size) = self.size_if_primary_is_busy(&sources, gfid)
        {
            self.in_flight((brick, gfid), || self.first_read(caller, &sources, brick, (gfid, size, 1)))?;
        }
        if is_vouched() {
            let mut data = Buffer::for_overwrite(len as usize);
            if let Some(len) = self.read_direct(caller, gfid, offset, data.as_mut()) {
                return Ok((Reply::Payload, Bytes::from_owner(data).slice(..len)));
            }
        }
        self.in_flight((sources.primary, gfid), || self.first_read(caller, &sources, brick, range))
    }

    /// The request for a direct read, if the primary has vouched for the file as it is now.
    fn direct_request(&self, sources: &ReadSources, (gfid, offset, len): Range) -> Option<(DirectRead, Vouched)> {
        let mut state = self.believed()?;
        self.note_use(&mut state);
        let vouched = state.cache.object(gfid)?.vouched?;
        let holds = vouched.epoch == sources.epoch && sources.bricks.contains(&vouched.brick) && state.cache.holds(gfid, vouched.asked);
        let attr = state.cache.attr(gfid, Sure::Exactly).filter(|_| holds)?;
        Some((DirectRead { epoch: vouched.epoch, gfid, offset, len, size: attr.size, mtime: attr.mtime }, vouched))
    }

    /// The file's size, if it is cached and an extra round trip may be faster than waiting for the primary's disk. A chunk's
    /// first reads come several at once.
    fn size_if_primary_is_busy(&self, sources: &ReadSources, gfid: Gfid) -> Option<u64> {
        let state = self.believed().filter(|state| is_chunk(gfid) || state.other_reads_at(sources.primary, gfid) > 0)?;
        state.cache.attr(gfid, Sure::Exactly).map(|attr| attr.size)
    }

    /// Reads through the primary's order, and lets the next reads go to `brick`.
    fn first_read(&self, caller: &Caller, sources: &ReadSources, brick: BrickId, range: Range) -> Outcome {
        let asked = self.state().cache.now();
        let read = self.read_ordered(caller, range)?;
        let is_same_epoch = self.volume.read_sources((self.options)()).is_some_and(|now| now.epoch == sources.epoch);
        // Of reads that were in flight together the first one counts: another time would make direct ones look overtaken.
        if is_same_epoch && self.direct_request(sources, range).is_none() {
            self.state().cache.vouch(range.0, Some(Vouched { epoch: sources.epoch, asked, brick }));
        }
        Ok(read)
    }

    /// An open makes the bricks compare their copies, so a read must not overtake it. Instead of waiting a round trip for a deferred one,
    /// the read opens the file itself. The deferred one keeps its place until then, ahead of any recall or unlink.
    fn read_ordered(&self, caller: &Caller, (gfid, offset, len): Range) -> Outcome {
        let steps = [Fop::Open { gfid, flags: 0 }, Fop::Read { gfid, offset, len }].map(Step::plain);
        let Some(state) = Some(self.state()).filter(|state| len <= WITH_OPEN_BYTES_MAX && state.queue.has_only_open(gfid)) else {
            return super::last_outcome(self.ask(caller, &steps[1..], &[], &[])?);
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
