//! Reads ahead of a sequential reader by as much as bandwidth and delay need, across the chunks of a striped file.
//!
//! The kernel keeps about 2 MiB in flight, straight into its own pages. That is best while reads are fast, so this starts only once they are
//! slow, or spend most of their time on the way. The window grows while the reader has to wait, and shrinks when requests only queue up.
//!
//! Blocks are valid under the file's lease: a change by another mount shows in the cache generation of its head, and this mount's own
//! changes drop them.

use crate::group::direct::{map_result, read_into_new};
use crate::shared::stats::Stats;
use crate::stripe::Stripe;
use brickraft_driver::collections::HashMap;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::internal::effects::{Change, Effects};
use brickraft_vocabulary::stripe::{Head, UNIT};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Blocks of one [`UNIT`] that a mount holds or has in flight, and that one file has ahead of its reader.
const BLOCKS_MAX: usize = 64;
const WINDOW_MAX: u64 = 32;
/// The first window of a striped file. It reaches beyond a head of the default size, so that the other groups start at once.
const STRIPED_WINDOW: u64 = 12;
const SHARDS: usize = 16;
/// Files whose readers are followed, in each part of the table.
const STREAMS_MAX: usize = 32;
/// The kernel's read-ahead makes no shorter requests once it has found a stream.
const STREAM_READ_BYTES_MIN: usize = 128 << 10;
/// Its requests arrive out of order by up to this much.
const REORDER_BYTES: u64 = 2 * UNIT;
/// So many slow reads in a row start the read-ahead.
const SLOW_READS: u32 = 3;
const SLOW: Duration = Duration::from_millis(5);
/// With a shorter round trip the kernel's read-ahead covers 2 GiB/s, and the extra copy would cost more than it gains.
const LINK_DELAY_MIN: Duration = Duration::from_millis(1);
/// A stream that nobody reads for so long is dropped, and a blocking request for a block waits no longer. The window shrinks once
/// a block takes a quarter of this.
const IDLE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Block {
    /// The data (`None`: the read failed), and how long it took.
    fetched: OnceLock<(Option<Bytes>, Duration)>,
    waiters: Mutex<Vec<Waiter>>,
    _counted: Arc<()>,
}

/// A read that is answered from blocks.
struct Waiter {
    file: Gfid,
    /// It ends within the file.
    range: Range<u64>,
    blocks: Vec<Arc<Block>>,
    had_to_wait: bool,
    read: Box<dyn PendingRead>,
}

impl std::fmt::Debug for Waiter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Waiter").field("range", &self.range).finish_non_exhaustive()
    }
}

impl Waiter {
    fn copy_blocks(&mut self) -> Option<usize> {
        let into = self.read.buffer();
        self.blocks.iter().try_fold(0, |done, block| {
            let at = self.range.start + done as u64;
            let (start, len) = ((at % UNIT) as usize, self.range.end.checked_sub(at)?.min(UNIT - at % UNIT) as usize);
            into[done..done + len].copy_from_slice(block.fetched.get()?.0.as_ref()?.get(start..start + len)?);
            Some(done + len)
        })
    }
}

#[derive(Debug)]
struct Stream {
    /// The end of the furthest read.
    position: u64,
    used: Instant,
    slow_reads: u32,
    /// In blocks; 0 before the start.
    window: u64,
    generation: Option<u64>,
    blocks: BTreeMap<u64, Arc<Block>>,
}

impl Stream {
    fn at(position: u64) -> Self {
        Self { position, used: driver::now(), slow_reads: 0, window: 0, generation: None, blocks: BTreeMap::new() }
    }
}

/// See the module's text.
#[derive(Debug)]
pub(crate) struct ReadAhead {
    /// In parts by file, so that requests about different files do not contend.
    streams: [Mutex<HashMap<Gfid, Stream>>; SHARDS],
    stats: Arc<Stats>,
    /// Each block holds a reference.
    blocks: Arc<()>,
}

impl ReadAhead {
    pub(crate) fn new(stats: Arc<Stats>) -> Self {
        Self { streams: Default::default(), stats, blocks: Arc::default() }
    }

    fn streams(&self, file: Gfid) -> MutexGuard<'_, HashMap<Gfid, Stream>> {
        self.streams[usize::from(file.0[15]) % SHARDS].lock().expect("no panic holds it")
    }

    fn is_slow(&self, took: Duration) -> bool {
        took >= SLOW || (LINK_DELAY_MIN.max(took / 2)..=took).contains(&self.stats.link_delay())
    }

    /// To be called when an operation has ended.
    pub(crate) fn invalidate(&self, fop: &Fop) {
        match fop.effects() {
            Effects::Change(_, Change::Xattr(..) | Change::Layout(_) | Change::Project) => {}
            Effects::Change(gfid, _) | Effects::Close(gfid) => drop(self.streams(gfid).remove(&gfid)),
            _ => {}
        }
    }

    /// Frees the blocks of readers that have stopped. To be called periodically.
    pub(crate) fn expire(&self) {
        for streams in &self.streams {
            streams.lock().expect("no panic holds it").retain(|_, stream| driver::since(stream.used) < IDLE_MAX);
        }
    }

    /// See [`Translator::submit_read`]. The caller is non-blocking.
    pub(crate) fn submit<V: Translator>(
        self: &Arc<Self>,
        source: &Arc<Stripe<V>>,
        caller: &Caller,
        (file, offset): (Gfid, u64),
        mut read: Box<dyn PendingRead>,
    ) {
        let len = read.buffer().len();
        if len < STREAM_READ_BYTES_MIN || i64::try_from(offset).is_err() {
            return source.submit_read(caller, file, offset, read);
        }
        let head =
            self.follow(file, offset, len as u64).then(|| self.cached_head(source, caller, file, offset..offset + len as u64)).flatten();
        let range = offset..head.as_ref().map_or(offset, |head| head.attr.size.min(offset + len as u64));
        let missing = head.and_then(|head| self.fill_window(file, &head)).unwrap_or_default();
        // The reader's own request goes first, ahead of the window on the same connection.
        match self.blocks_of(file, &range) {
            Some(blocks) => self.serve(Waiter { file, range, blocks, had_to_wait: false, read }),
            None => source.submit_read(caller, file, offset, self.timed(file, read)),
        }
        missing.into_iter().for_each(|(index, block)| self.fetch(source, caller, (file, index), block));
    }

    /// Makes a read count towards the start of the read-ahead.
    fn timed(self: &Arc<Self>, file: Gfid, read: Box<dyn PendingRead>) -> Box<dyn PendingRead> {
        let (this, began) = (Arc::clone(self), driver::now());
        map_result(read, move |len| {
            if let (Some(_), Some(stream)) = (len, this.streams(file).get_mut(&file)) {
                stream.slow_reads = if this.is_slow(driver::since(began)) { stream.slow_reads.saturating_add(1) } else { 0 };
                stream.window = stream.window.max(u64::from(stream.slow_reads >= SLOW_READS));
            }
            len
        })
    }

    /// Notes a read; true if its file is being read ahead.
    fn follow(&self, file: Gfid, offset: u64, len: u64) -> bool {
        let mut streams = self.streams(file);
        if streams.len() >= STREAMS_MAX && !streams.contains_key(&file) {
            return false;
        }
        let stream = streams.entry(file).or_insert_with(|| Stream::at(offset));
        if offset.abs_diff(stream.position) > REORDER_BYTES {
            *stream = Stream::at(offset);
        }
        (stream.position, stream.used) = (stream.position.max(offset + len), driver::now());
        stream.window > 0
    }

    /// The head, if it is cached and no other mount writes the file. Otherwise the read-ahead stops until the next slow read, and a missing
    /// head is fetched in the background. Naming the `range` keeps that from recalling the leases on other ranges.
    fn cached_head<V: Translator>(&self, source: &Arc<Stripe<V>>, caller: &Caller, file: Gfid, range: Range<u64>) -> Option<Box<Head>> {
        let is_missing = match source.groups.chunks.head(&caller.clone().using_range(range.clone()), file) {
            Ok(head) if head.generation.is_some() => return Some(head),
            other => other.is_err(),
        };
        let window = self.streams(file).get_mut(&file).map(|stream| {
            stream.generation = None;
            std::mem::take(&mut stream.window)
        })?;
        if is_missing && window > 0 {
            let (source, caller) = (Arc::clone(source), Caller::new(0, caller.user()).using_range(range));
            thread::spawn("read-ahead", move || caller.within(IDLE_MAX, || source.groups.chunks.head(&caller, file))).ok()?;
        }
        None
    }

    /// Adds the blocks that the window lacks. The caller must fetch them.
    fn fill_window(&self, file: Gfid, head: &Head) -> Option<Vec<(u64, Arc<Block>)>> {
        let mut streams = self.streams(file);
        let stream = streams.get_mut(&file)?;
        if std::mem::replace(&mut stream.generation, head.generation) != head.generation {
            stream.blocks.clear();
            if !head.layout.extents.is_empty() {
                stream.window = STRIPED_WINDOW;
            }
        }
        // Frees the blocks that the reader has passed.
        stream.blocks = stream.blocks.split_off(&(stream.position.saturating_sub(REORDER_BYTES) / UNIT));
        let (next, mut missing) = (stream.position.div_ceil(UNIT), Vec::new());
        for index in next..(next + stream.window).min(head.attr.size.div_ceil(UNIT)) {
            if !stream.blocks.contains_key(&index) && Arc::strong_count(&self.blocks) <= BLOCKS_MAX {
                let block = Arc::new(Block { fetched: OnceLock::new(), waiters: Mutex::default(), _counted: Arc::clone(&self.blocks) });
                stream.blocks.insert(index, Arc::clone(&block));
                missing.push((index, block));
            }
        }
        Some(missing)
    }

    /// The blocks of a range, if the stream has all of them.
    fn blocks_of(&self, file: Gfid, range: &Range<u64>) -> Option<Vec<Arc<Block>>> {
        let streams = (!range.is_empty()).then(|| self.streams(file))?;
        let blocks = &streams.get(&file)?.blocks;
        (range.start / UNIT..range.end.div_ceil(UNIT)).map(|index| blocks.get(&index).cloned()).collect()
    }

    /// Completes a read, or leaves it with the first of its blocks that has not arrived.
    fn serve(&self, mut waiter: Waiter) {
        let mut took = Duration::ZERO;
        for block in waiter.blocks.clone() {
            let mut waiters = block.waiters.lock().expect("no panic holds it");
            match block.fetched.get() {
                Some((_, time)) => took = *time,
                None => return waiters.push(Waiter { had_to_wait: true, ..waiter }),
            }
        }
        let is_followed = self.streams(waiter.file).get_mut(&waiter.file).map(|Stream { window, .. }| {
            let wanted = if took >= IDLE_MAX / 4 { window.saturating_sub(1) } else { *window + 2 * u64::from(waiter.had_to_wait) };
            *window = wanted.clamp(1, WINDOW_MAX);
        });
        let len = is_followed.and_then(|()| waiter.copy_blocks());
        waiter.read.complete(len);
    }

    /// Only a block that cannot be read directly takes a thread, such as the first one of a chunk.
    fn fetch<V: Translator>(self: &Arc<Self>, source: &Arc<Stripe<V>>, caller: &Caller, (gfid, index): (Gfid, u64), block: Arc<Block>) {
        let (this, began, offset) = (Arc::clone(self), driver::now(), index * UNIT);
        let arrive = move |data| {
            block.fetched.get_or_init(|| (data, driver::since(began)));
            let waiters = std::mem::take(&mut *block.waiters.lock().expect("no panic holds it"));
            waiters.into_iter().for_each(|waiter| this.serve(waiter));
        };
        let (stripe, background, arrive_later) = (Arc::clone(source), Caller::new(0, caller.user()), arrive.clone());
        let read_blocking = move || {
            let read = || stripe.call(&background, &Fop::Read { gfid, offset, len: UNIT as u32 }, &[], Through::default());
            arrive_later(background.within(IDLE_MAX, read).ok().map(|(_, data)| data));
        };
        let read = read_into_new(UNIT as usize, move |data| {
            if data.is_some() || thread::spawn("read-ahead", read_blocking).is_err() {
                arrive(data);
            }
        });
        source.submit_read(caller, gfid, offset, read);
    }
}
