//! Reads ahead of a sequential reader by as much as bandwidth and delay need, across the chunks of a striped file.
//!
//! The kernel keeps about 2 MiB in flight, straight into its own pages. That is best while reads are fast, so this starts only once they are
//! slow. The window grows while the reader has to wait, and shrinks when requests only queue up.
//!
//! Blocks are valid under the file's lease: a change by another mount shows in the cache generation of its head, and this mount's own
//! changes drop them.

use crate::stripe::Stripe;
use brickraft_driver::collections::HashMap;
use brickraft_driver::sync::{Condvar, Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Fop, Gfid};
use brickraft_vocabulary::stripe::UNIT;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

/// Blocks of one [`UNIT`] that a mount holds or has in flight, and that one file has ahead of its reader.
const BLOCKS_MAX: usize = 64;
const WINDOW_MAX: u64 = 32;
/// The first window of a striped file. It reaches beyond a head of the default size, so that the other groups start at once.
const STRIPED_WINDOW: u64 = 12;
/// Files whose readers are followed.
const STREAMS_MAX: usize = 256;
/// The kernel's read-ahead makes no shorter requests once it has found a stream.
const STREAM_READ_BYTES_MIN: usize = 128 << 10;
/// Its requests arrive out of order by up to this much.
const REORDER_BYTES: u64 = 2 * UNIT;
/// So many slow reads in a row start the read-ahead.
const SLOW_READS: u32 = 3;
const SLOW: Duration = Duration::from_millis(5);
/// A block that takes longer has waited in a queue.
const CONGESTED: Duration = Duration::from_millis(800);
/// A stream that nobody reads for so long is dropped, and a reader waits no longer for a block.
const IDLE_MAX: Duration = Duration::from_secs(3);

#[derive(Debug)]
struct Block {
    /// The data (`None`: the read failed), and how long it took.
    fetched: OnceLock<(Option<Bytes>, Duration)>,
    _counted: Arc<()>,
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
#[derive(Debug, Default)]
pub(crate) struct ReadAhead {
    streams: Mutex<HashMap<Gfid, Stream>>,
    arrived: Condvar,
    /// Each block holds a reference.
    blocks: Arc<()>,
}

impl ReadAhead {
    fn streams(&self) -> MutexGuard<'_, HashMap<Gfid, Stream>> {
        self.streams.lock().expect("no panic holds it")
    }

    /// To be called when an operation has ended.
    pub(crate) fn invalidate(&self, fop: &Fop) {
        if let Fop::Write { gfid, .. }
        | Fop::Append { gfid }
        | Fop::Fallocate { gfid, .. }
        | Fop::SetAttr { gfid, .. }
        | Fop::Release { gfid } = fop
        {
            self.streams().remove(gfid);
        }
    }

    /// Frees the blocks of readers that have stopped. To be called periodically.
    pub(crate) fn expire(&self) {
        self.streams().retain(|_, stream| driver::since(stream.used) < IDLE_MAX);
    }

    /// See [`Translator::read_direct_as`].
    pub(crate) fn read<V: Translator>(
        self: &Arc<Self>,
        source: &Arc<Stripe<V>>,
        caller: &Caller,
        (file, offset): (Gfid, u64),
        into: &mut [u8],
    ) -> Option<usize> {
        if into.len() < STREAM_READ_BYTES_MIN || !caller.may_wait() || i64::try_from(offset).is_err() {
            return source.read_direct(caller, file, offset, into);
        }
        if self.follow(file, offset, into.len() as u64)
            && let Some(len) = self.read_blocks(source, caller, (file, offset), into)
        {
            return Some(len);
        }
        let began = driver::now();
        let len = source.read_direct(caller, file, offset, into)?;
        if let Some(stream) = self.streams().get_mut(&file) {
            stream.slow_reads = if driver::since(began) >= SLOW { stream.slow_reads.saturating_add(1) } else { 0 };
            stream.window = stream.window.max(u64::from(stream.slow_reads >= SLOW_READS));
        }
        Some(len)
    }

    /// Notes a read; true if its file is being read ahead.
    fn follow(&self, file: Gfid, offset: u64, len: u64) -> bool {
        let mut streams = self.streams();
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

    /// Fills the window, and answers from its blocks if they cover the read.
    fn read_blocks<V: Translator>(
        self: &Arc<Self>,
        source: &Arc<Stripe<V>>,
        caller: &Caller,
        (file, offset): (Gfid, u64),
        into: &mut [u8],
    ) -> Option<usize> {
        let head = source.groups.head(caller, file).ok()?;
        let mut streams = self.streams();
        let stream = streams.get_mut(&file)?;
        if std::mem::replace(&mut stream.generation, head.generation) != head.generation {
            stream.blocks.clear();
            if !head.layout.extents.is_empty() {
                stream.window = STRIPED_WINDOW;
            }
        }
        if head.generation.is_none() {
            stream.window = 0;
            return None;
        }
        let (next, end) = (stream.position.div_ceil(UNIT), head.attr.size.min(offset + into.len() as u64));
        // Frees the blocks that the reader has passed.
        stream.blocks = stream.blocks.split_off(&(stream.position.saturating_sub(REORDER_BYTES) / UNIT));
        for index in next..(next + stream.window).min(head.attr.size.div_ceil(UNIT)) {
            if !stream.blocks.contains_key(&index) && Arc::strong_count(&self.blocks) <= BLOCKS_MAX {
                stream.blocks.insert(index, self.fetch(source, caller, (file, index))?);
            }
        }
        let blocks = (offset / UNIT..end.div_ceil(UNIT)).map(|index| stream.blocks.get(&index).cloned()).collect::<Option<Vec<_>>>()?;
        let is_pending = || blocks.iter().any(|block| block.fetched.get().is_none());
        let had_to_wait = is_pending();
        (streams, _) = self.arrived.wait_timeout_while(streams, IDLE_MAX, |_| is_pending()).expect("no panic holds it");
        let (window, (_, took)) = (&mut streams.get_mut(&file)?.window, blocks.last()?.fetched.get()?);
        *window = if *took >= CONGESTED { window.saturating_sub(1) } else { *window + 2 * u64::from(had_to_wait) }.clamp(1, WINDOW_MAX);
        drop(streams);
        blocks.iter().try_fold(0, |done, block| {
            let at = offset + done as u64;
            let (start, len) = ((at % UNIT) as usize, end.checked_sub(at)?.min(UNIT - at % UNIT) as usize);
            into[done..done + len].copy_from_slice(block.fetched.get()?.0.as_ref()?.get(start..start + len)?);
            Some(done + len)
        })
    }

    fn fetch<V: Translator>(self: &Arc<Self>, source: &Arc<Stripe<V>>, caller: &Caller, (gfid, index): (Gfid, u64)) -> Option<Arc<Block>> {
        let block = Arc::new(Block { fetched: OnceLock::new(), _counted: Arc::clone(&self.blocks) });
        let (this, source, target, caller) = (Arc::clone(self), Arc::clone(source), Arc::clone(&block), Caller::new(0, caller.user()));
        let fetch = move || {
            let (began, read) = (driver::now(), Fop::Read { gfid, offset: index * UNIT, len: UNIT as u32 });
            let data = source.call(&caller, &read, &[], Through::default()).ok().map(|(_, data)| data);
            let _streams = this.streams();
            target.fetched.get_or_init(|| (data, driver::since(began)));
            this.arrived.notify_all();
        };
        thread::spawn("read-ahead", fetch).ok().map(|_| block)
    }
}
