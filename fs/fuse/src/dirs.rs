//! Open directories. One reply of the servers holds more entries than the kernel's buffer, so the rest waits for the next request.
//!
//! - The kernel applies the attributes in a listing even if it may not cache them: it revives the name, and cuts the file's pages to the
//!   size. So entries that have waited keep their attributes only while those are known to be current.
//! - The kernel fills its cache of a directory from all descriptors that use it, and validates it only at offset 0. A listing could then
//!   continue in the pages of an older one. So only one descriptor of a directory uses that cache at a time.

use super::backend::Backend;
use super::export;
use super::filesystem::{File, Open, Res};
use super::kernel_cache::{KernelCache, Ticket};
use super::nodes::Nodes;
use brickraft_vocabulary::caller::{Alone, Caller, ELSEWHERE};
use brickraft_vocabulary::errseq;
use brickraft_vocabulary::fop::{DirEntry, Errno, FileKind, Gfid};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::listing::{Cursor, Order};
use bytes::Bytes;
use fuser::{FileHandle, FopenFlags, INodeNo};
use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The offset after `.`, which is above all of [`Cursor::offset`].
const DOT: u64 = i64::MAX as u64 - 3;
/// The offset after `..` and before the first real name.
const DOTDOT: u64 = i64::MAX as u64 - 2;

/// The kernel sends the position with each request. Only 0.3.0 saves an order, since its offsets are plain cookies. Without one, that
/// release restarts the listing.
const DIRS: Table<u64, (Order, errseq::Cursor)> = Table::new("dir");
/// See [`DirStream::inherited`].
const INHERITED: Table<u64, Order> = Table::new("inherited dir order");
/// The handles that use the kernel's cache, with their node ids.
const CACHING: Table<u64, u64> = Table::new("caching dir");

/// A position in a listing with the entries already fetched behind it.
#[derive(Debug, Default)]
pub(super) struct DirStream {
    /// The offset that the kernel will come back with if it goes on where it stopped.
    position: u64,
    ahead: VecDeque<DirEntry>,
    /// Until when no other mount can change those, and the count of this mount's changes before they were fetched.
    validity: Option<(Instant, u64)>,
    /// From before they were fetched: a recall ends an entry's validity early.
    ticket: Ticket,
    /// The exclusive lease that covered them.
    exclusive: Option<Alone>,
    /// Behind those.
    cursor: Cursor,
    end: bool,
    plus: bool,
    /// The order of the plain cookies that 0.3.0 returned for this handle.
    inherited: Option<Order>,
    /// The size of the entries so far in the kernel's cache.
    cache_bytes: usize,
    /// Which errors of deferred or lost changes it has been told.
    pub(super) errors: errseq::Cursor,
}

impl DirStream {
    fn seek(&mut self, position: u64, order: Order, plus: bool) {
        if !self.cursor.seek_offset(position, order) && self.inherited == Some(order) {
            self.cursor.seek(position);
        }
        self.ahead.clear();
        (self.position, self.end, self.plus) = (position, false, plus);
    }

    /// Drops the attributes of the waiting entries unless they are still current. The kernel then looks up the names that it needs.
    fn revalidate(&mut self, caller: &Caller, changes: u64) {
        match self.validity {
            _ if self.ahead.is_empty() => {}
            Some((until, before)) if before == changes && Instant::now() < until => match self.exclusive {
                Some(lease) => caller.answered_under(Some(Alone { until, ..lease })),
                None => caller.valid_until(until),
            },
            _ => self.ahead.iter_mut().for_each(|entry| entry.attr = None),
        }
    }

    /// Counts a `fuse_dirent`, which never crosses a page of the kernel's cache.
    fn count(&mut self, name: &[u8]) {
        let (bytes, page) = (24 + name.len().next_multiple_of(8), rustix::param::page_size());
        let start = if self.cache_bytes % page + bytes > page { self.cache_bytes.next_multiple_of(page) } else { self.cache_bytes };
        self.cache_bytes = start + bytes;
    }
}

#[derive(Debug, Default)]
struct OpenDirs {
    last_handle: u64,
    streams: HashMap<u64, Arc<Mutex<DirStream>>>,
    /// See [`CACHING`].
    caching: HashMap<u64, u64>,
    /// The values of `caching`.
    cached_nodes: HashSet<u64>,
}

/// The open directories of a mount.
pub(super) struct Dirs {
    backend: Arc<Backend>,
    nodes: Arc<Nodes>,
    cache: Arc<KernelCache>,
    open: Mutex<OpenDirs>,
    journal: Journal,
}

impl Dirs {
    pub(super) fn new(backend: Arc<Backend>, nodes: Arc<Nodes>, cache: Arc<KernelCache>, journal: &Journal) -> Self {
        Self { backend, nodes, cache, open: Mutex::default(), journal: journal.clone() }
    }

    fn lock(&self) -> MutexGuard<'_, OpenDirs> {
        self.open.lock().expect("no panic holds it")
    }

    pub(super) fn save(&self) {
        let open = self.lock();
        for (handle, stream) in &open.streams {
            let DirStream { errors, inherited, .. } = *stream.lock().expect("no panic holds it");
            self.journal.set(INHERITED, *handle, || inherited);
            self.journal.set(DIRS, *handle, || Some((Order::default(), errors)));
        }
        open.caching.iter().for_each(|(handle, node)| self.journal.set(CACHING, *handle, || Some(*node)));
    }

    pub(super) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        let mut open = self.lock();
        open.last_handle = super::handles::unused_number();
        let orders: HashMap<u64, Order> = saved.rows(INHERITED)?.into_iter().collect();
        for (handle, (order, errors)) in saved.rows(DIRS)? {
            let inherited = Some(order).filter(|order| *order != Order::default()).or_else(|| orders.get(&handle).copied());
            open.streams.insert(handle, Arc::new(Mutex::new(DirStream { inherited, errors, ..DirStream::default() })));
        }
        open.caching = saved.rows(CACHING)?.into_iter().filter(|(handle, _)| open.streams.contains_key(handle)).collect();
        open.cached_nodes = open.caching.values().copied().collect();
        Ok(())
    }

    /// Returns the new handle, and whether it gets the kernel's cache of the node `cached`.
    fn open(&self, cached: Option<INodeNo>, errors: errseq::Cursor) -> (u64, bool) {
        let mut open = self.lock();
        open.last_handle += 1;
        let handle = open.last_handle;
        open.streams.insert(handle, Arc::new(Mutex::new(DirStream { errors, ..DirStream::default() })));
        self.journal.set(DIRS, handle, || Some((Order::default(), errors)));
        let Some(INodeNo(node)) = cached.filter(|node| open.cached_nodes.insert(node.0)) else { return (handle, false) };
        open.caching.insert(handle, node);
        self.journal.set(CACHING, handle, || Some(node));
        (handle, true)
    }

    pub(super) fn get(&self, handle: u64) -> Option<Arc<Mutex<DirStream>>> {
        self.lock().streams.get(&handle).cloned()
    }

    pub(super) fn close(&self, handle: u64) {
        let mut open = self.lock();
        open.streams.remove(&handle);
        self.journal.set(DIRS, handle, || None);
        if let Some(node) = open.caching.remove(&handle) {
            open.cached_nodes.remove(&node);
            self.journal.set(CACHING, handle, || None);
        }
    }

    /// A directory whose names are about to change. The kernel would still serve its old listing to a descriptor that seeks into it.
    pub(super) fn dir_to_change(&self, ino: INodeNo) -> Res<Gfid> {
        self.nodes.drop_listing(ino);
        self.nodes.gfid(ino)
    }

    /// While nobody changes a directory the kernel keeps its listing.
    pub(super) fn open_listing(&self, ino: INodeNo) -> Open {
        let state = |dir| (self.backend.volume.undisturbed_in(dir), self.backend.volume.order_of(dir), self.backend.errors(dir));
        let (alone, order, errors) = self.nodes.gfid(ino).map(state).unwrap_or_default();
        let (handle, caches) = self.open(alone.map(|_| ino), errors);
        let mut flags = FopenFlags::empty();
        flags.set(FopenFlags::FOPEN_CACHE_DIR, caches);
        // The cache of another handle is left alone.
        flags.set(FopenFlags::FOPEN_KEEP_CACHE, (alone.is_some() && !caches) || self.nodes.keeps_listing(ino, alone, order));
        Open::new(FileHandle(handle), flags)
    }

    /// The entries `.` and `..`, as far as they come after `offset`.
    fn dots(&self, caller: &Caller, (dir, gfid): (INodeNo, Gfid), offset: u64) -> Res<Vec<DirEntry>> {
        let parent = match matches!(offset, 0 | DOT).then(|| export::parent(&self.backend, &self.nodes, caller, dir, gfid)) {
            None => return Ok(Vec::new()),
            Some(Ok(parent)) => parent,
            Some(Err(e @ (ELSEWHERE | Errno::EINTR | Errno::ENOTCONN))) => return Err(e),
            // The directory was removed.
            Some(Err(_)) => gfid,
        };
        let dot = |(cookie, name, gfid)| DirEntry { cookie, name: Bytes::from_static(name), gfid, kind: FileKind::Dir, attr: None };
        Ok([(DOT, &b"."[..], gfid), (DOTDOT, b"..", parent)].into_iter().map(dot).filter(|dot| dot.cookie > offset).collect())
    }

    /// Feeds entries after `offset` to `add`, each with the offset after it, until `add` says that the kernel's buffer is full.
    ///
    /// One reply has the entries of one page only: those that were added would grow old while the next page is fetched.
    pub(super) fn list(
        &self,
        caller: &Caller,
        ((dir, fh), gfid): (File, Gfid),
        offset: u64,
        plus: bool,
        mut add: impl FnMut(&DirEntry, u64, Ticket) -> bool,
    ) -> Res<()> {
        let stream = self.get(fh.0).ok_or(Errno::EBADF)?;
        let mut stream = stream.lock().expect("no panic holds it");
        if offset == 0 {
            stream.cache_bytes = 0;
        }
        let dots = self.dots(caller, (dir, gfid), offset)?;
        for dot in &dots {
            if add(dot, dot.cookie, stream.ticket) {
                return Ok(());
            }
            stream.count(&dot.name);
        }
        let position = if matches!(offset, DOT | DOTDOT) { 0 } else { offset };
        // A rewind must see the directory anew; going on where the last answer stopped need not ask again.
        if position == 0 || stream.position != position || stream.plus != plus {
            stream.seek(position, self.backend.volume.order_of(gfid), plus);
            if position != 0 {
                // The kernel's cache may now be pieced together from several listings.
                self.nodes.drop_listing(dir);
            }
        }
        let changes = self.backend.changes();
        stream.revalidate(caller, changes);
        if stream.ahead.is_empty() && !stream.end {
            stream.ticket = self.cache.timeouts.ticket();
            let (entries, end) = match stream.cursor.page_as(&*self.backend.volume, caller, gfid, plus) {
                // The kernel asks for the rest.
                Err(ELSEWHERE) if !dots.is_empty() => return Ok(()),
                page => page?,
            };
            (stream.ahead, stream.end, stream.exclusive) = (entries.into(), end, caller.exclusive_lease());
            stream.validity = Some((Instant::now() + caller.cache_timeout(Duration::MAX), changes));
        }
        while let Some(entry) = stream.ahead.pop_front() {
            let next = stream.cursor.offset(entry.cookie);
            if add(&entry, next, stream.ticket) {
                stream.ahead.push_front(entry);
                return Ok(());
            }
            stream.position = next;
            stream.count(&entry.name);
        }
        // If its cache ends exactly with a page, the kernel takes an offset that it does not find there for the end of the directory.
        if stream.end && stream.cache_bytes.is_multiple_of(rustix::param::page_size()) {
            self.nodes.drop_listing(dir);
        }
        Ok(())
    }
}
