//! The pages and sizes of open files. sendfile(2), splice(2), copy_file_range(2) and mappings use them without revalidation.
//!
//! Files that are open for reading are polled. The client's cache answers, and keeps the lease, so that a change begins with a recall.
//! That drops the pages, and the next poll brings the new size. A poll recalls the writer's lease in turn, so polls back off while the
//! file keeps changing.
//!
//! Dropping pages voids the GETATTR of a read(2) that has just begun, which then uses the pages and the size that the kernel has. So such
//! a reply waits until the pages are gone, and until the kernel has the new size from a stat(2).

use super::notifier::Notifier;
use super::{KernelCache, MARGIN};
use crate::edge::attr_of;
use crate::filesystem::Res;
use crate::nodes::Nodes;
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::fop::{Attr, Bucket, Fop, TimeSpec};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::wire::LEASE;
use fuser::INodeNo;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The time between two polls of an unchanged file, which keeps its lease from expiring.
const POLL: Duration = LEASE.checked_div(2).expect("not zero");
/// See [`OpenFile::delay`].
const BACKOFF_MAX: u32 = 7;

struct OpenFile {
    handles: usize,
    /// The user who last opened it for reading.
    reader: Option<User>,
    /// It may have dirty mapped pages.
    may_map: bool,
    /// The mtime and size that the kernel's pages and size are known to match.
    version: Option<(TimeSpec, u64)>,
    /// Until then only this mount can have changed that version.
    leased: Option<Instant>,
    /// The same for as long as the exclusive lease lasts that began then.
    exclusive: Option<Instant>,
    /// A recall has come since the last poll began.
    is_recalled: bool,
    /// A recall could not drop the pages. The mtime cannot stand in for that, since the writer may restore it.
    must_drop: bool,
    /// The last poll failed. Such files come last, so that a hung group does not delay the others.
    has_failed: bool,
    due: Instant,
    backoff: u32,
    /// READs, WRITEs and GETATTRs that are being served. Dropping pages would wait for the first two, and void the third.
    requests: usize,
    /// When the kernel has applied the reply to the last GETATTR.
    settled: Instant,
    /// Until then a GETATTR may arrive that began before pages were dropped.
    voids_until: Instant,
}

impl OpenFile {
    /// The time from a recall to the next poll: at most four times [`POLL`].
    fn delay(&self) -> Duration {
        POLL * 4 / (1 << (BACKOFF_MAX - self.backoff))
    }

    /// Returns whether the next poll has moved.
    fn recall(&mut self, now: Instant) -> bool {
        (self.leased, self.exclusive) = (None, None);
        let is_first = !std::mem::replace(&mut self.is_recalled, true);
        if is_first {
            self.due = now + self.delay();
            self.backoff = BACKOFF_MAX.min(self.backoff + 1);
        }
        is_first && self.reader.is_some()
    }

    fn is_leased(&self, now: Instant) -> bool {
        self.leased.is_some_and(|until| now < until)
    }

    /// The kernel matches `attr`, which `caller` was told.
    fn confirm(&mut self, caller: &Caller, attr: &Attr, now: Instant) {
        self.version = Some((attr.mtime, attr.size));
        if !self.is_recalled {
            self.leased = Some(now + caller.cache_timeout(LEASE));
            self.exclusive = caller.exclusive_lease().map(|lease| lease.since);
        }
    }

    /// The offset from which the kernel's pages may differ from a file with these attributes.
    fn stale_from(&self, attr: &Attr, now: Instant) -> Option<u64> {
        match self.version {
            _ if self.must_drop => Some(0),
            _ if self.is_leased(now) => None,
            Some((mtime, size)) if mtime == attr.mtime => (size != attr.size).then_some(size.min(attr.size)),
            _ => Some(0),
        }
    }
}

/// See the module's text.
pub(crate) struct OpenFiles {
    files: Mutex<HashMap<INodeNo, OpenFile>>,
    volume: Arc<dyn Translator>,
    nodes: Arc<Nodes>,
    notifier: Arc<Notifier>,
}

/// A request for an open file is being served while this lives.
pub(crate) struct Serving<'a> {
    files: &'a OpenFiles,
    ino: INodeNo,
    is_getattr: bool,
}

impl Drop for Serving<'_> {
    fn drop(&mut self) {
        self.files.update(self.ino, |file| {
            file.requests = file.requests.saturating_sub(1);
            if self.is_getattr {
                file.settled = Instant::now() + MARGIN;
            }
        });
    }
}

/// A submitted READ, which is being served until it completes.
struct CountedRead {
    cache: Arc<KernelCache>,
    ino: INodeNo,
    read: Box<dyn PendingRead>,
}

impl PendingRead for CountedRead {
    fn buffer(&mut self) -> &mut [u8] {
        self.read.buffer()
    }

    fn complete(self: Box<Self>, len: Option<usize>) {
        drop(Serving { files: &self.cache.files, ino: self.ino, is_getattr: false });
        self.read.complete(len);
    }
}

impl KernelCache {
    /// [`OpenFiles::transfer`] for a submitted READ.
    pub(crate) fn counted(self: &Arc<Self>, ino: INodeNo, read: Box<dyn PendingRead>) -> Box<dyn PendingRead> {
        match self.files.update(ino, |file| file.requests += 1) {
            Some(()) => Box::new(CountedRead { cache: Arc::clone(self), ino, read }),
            None => read,
        }
    }
}

impl OpenFiles {
    pub(super) fn new(volume: &Arc<dyn Translator>, nodes: &Arc<Nodes>, notifier: &Arc<Notifier>) -> Self {
        Self { files: Mutex::default(), volume: Arc::clone(volume), nodes: Arc::clone(nodes), notifier: Arc::clone(notifier) }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<INodeNo, OpenFile>> {
        self.files.lock().expect("no panic holds it")
    }

    fn update<T>(&self, ino: INodeNo, change: impl FnOnce(&mut OpenFile) -> T) -> Option<T> {
        self.lock().get_mut(&ino).map(change)
    }

    /// Counts a handle. `reader` is its user, unless it is write-only.
    pub(crate) fn opened(&self, ino: INodeNo, reader: Option<User>, may_map: bool) {
        let (mut files, now) = (self.lock(), Instant::now());
        let file = files.entry(ino).or_insert(OpenFile {
            handles: 0,
            reader,
            may_map,
            version: None,
            leased: None,
            exclusive: None,
            is_recalled: false,
            must_drop: false,
            has_failed: false,
            due: now + POLL / 2,
            backoff: 0,
            requests: 0,
            settled: now,
            voids_until: now,
        });
        (file.handles, file.reader) = (file.handles + 1, reader.or(file.reader));
        file.may_map |= may_map;
    }

    /// The kernel's pages and size of a file that is being opened match `attr`, which `caller` was told.
    pub(crate) fn confirm(&self, ino: INodeNo, caller: &Caller, attr: &Attr) {
        self.update(ino, |file| file.confirm(caller, attr, Instant::now()));
    }

    pub(crate) fn closed(&self, ino: INodeNo) {
        let mut files = self.lock();
        let Some(file) = files.get_mut(&ino) else { return };
        file.handles -= 1;
        if file.handles == 0 {
            files.remove(&ino);
        }
    }

    /// A READ or WRITE begins. A write raises the kernel's size to `size`.
    pub(crate) fn transfer(&self, ino: INodeNo, size: u64) -> Option<Serving<'_>> {
        self.update(ino, |file| {
            file.requests += 1;
            file.version = file.version.map(|(mtime, known)| (mtime, known.max(size)));
        })?;
        Some(Serving { files: self, ino, is_getattr: false })
    }

    /// A GETATTR begins. If pages are being dropped, the kernel may discard the reply and read what is left, so a reader waits.
    pub(crate) fn getattr(&self, caller: &Caller, ino: INodeNo) -> Res<Option<Serving<'_>>> {
        let serving = self.update(ino, |file| file.requests += 1).map(|()| Serving { files: self, ino, is_getattr: true });
        if serving.is_some() && caller.is_reading() && self.notifier.has_job(ino) {
            caller.waits()?;
            self.notifier.wait(ino, Instant::now() + LEASE);
        }
        Ok(serving)
    }

    /// A reader's GETATTR is about to be answered with `attr`. Makes sure that the kernel gets the size.
    pub(crate) fn deliver_size(&self, caller: &Caller, ino: INodeNo, attr: &Attr) -> Res<()> {
        let now = Instant::now();
        let may_be_lost = self.update(ino, |file| now < file.voids_until) == Some(true) && !self.nodes.has_size(ino, attr.size);
        if let Some(path) = may_be_lost.then(|| self.nodes.path_of(attr.gfid)).flatten() {
            caller.waits()?;
            self.notifier.wait(ino, now + LEASE);
            self.notifier.start(ino, move |kernel| _ = kernel.stat(&path));
            self.notifier.wait(ino, now + LEASE);
        }
        Ok(())
    }

    /// Starts [`Notifier::drop_pages`]. Returns false if that is not possible now.
    fn drop_pages(&self, file: &mut OpenFile, ino: INodeNo, start: u64, last: Option<(u64, u8)>) -> bool {
        file.voids_until = Instant::now() + LEASE;
        self.notifier.start(ino, move |kernel| _ = kernel.drop_pages(ino, start, last))
    }

    /// Handles a recall, waiting no longer than `deadline`. Returns whether the next poll has moved.
    pub(super) fn recalled(&self, ino: INodeNo, content: bool, deadline: Instant) -> bool {
        let recall = |file: &mut OpenFile| {
            let now = Instant::now();
            let drops = content && file.reader.is_some() && file.is_leased(now) && file.requests == 0;
            let is_dropping = drops && self.drop_pages(file, ino, 0, None);
            file.must_drop |= content && !is_dropping;
            (is_dropping, file.recall(now))
        };
        let (is_dropping, has_moved) = self.update(ino, recall).unwrap_or_default();
        if is_dropping {
            self.notifier.wait(ino, deadline);
        }
        has_moved
    }

    /// Few files of a recalled bucket change, so their pages stay until a poll shows which.
    pub(super) fn buckets_recalled(&self, buckets: &HashSet<Bucket>) {
        let (now, is_affected) = (Instant::now(), |ino| self.nodes.gfid(ino).is_ok_and(|gfid| buckets.contains(&gfid.bucket())));
        self.lock().iter_mut().filter(|(ino, _)| is_affected(**ino)).for_each(|(_, file)| _ = file.recall(now));
    }

    /// Polls the files that are due, the most overdue first, for at most a fifth of the time. Returns when to call it again.
    pub(super) fn poll(&self) -> Duration {
        let began = Instant::now();
        // Files that are nearly due come along, which bounds the number of rounds.
        let is_due = |file: &OpenFile| file.due <= if file.is_recalled { began } else { began + POLL / 4 };
        let mut due: Vec<_> = self
            .lock()
            .iter()
            .filter(|(_, file)| is_due(file))
            .filter_map(|(ino, file)| Some(((file.has_failed, file.due), *ino, file.reader?)))
            .collect();
        due.sort_unstable_by_key(|(due, ..)| *due);
        for (_, ino, user) in due {
            let has_failed = self.revalidate(ino, user).is_none();
            self.update(ino, |file| file.has_failed = has_failed);
            if began.elapsed() > POLL / 4 {
                return POLL;
            }
        }
        let next = self.lock().values().filter(|file| file.reader.is_some()).map(|file| file.due).fold(began + POLL, Instant::min);
        next.saturating_duration_since(Instant::now()).max(began.elapsed() * 4)
    }

    fn revalidate(&self, ino: INodeNo, user: User) -> Option<()> {
        let (exclusive, was_recalled) = self.update(ino, |file| {
            // This stands if the poll fails or brings no lease.
            file.due = Instant::now() + POLL * 4;
            (file.exclusive, std::mem::take(&mut file.is_recalled))
        })?;
        let gfid = self.nodes.gfid(ino).ok()?;
        if exclusive.is_some() && exclusive == self.volume.undisturbed_in(gfid).map(|lease| lease.since) {
            return Some(());
        }
        let (caller, fop, changes) = (&Caller::new(0, user).reading(), Fop::GetAttr { gfid }, self.nodes.changes_of(ino));
        let ask = |caller: &Caller, fop: &Fop| caller.within(LEASE * 2, || self.volume.call_as(caller, fop, &[])).ok();
        let attr = attr_of(&fop, ask(caller, &fop)?.0).ok()?;
        let is_alone = exclusive.is_some() && exclusive == caller.exclusive_lease().map(|lease| lease.since);
        let (stale_from, may_map) =
            self.update(ino, |file| (file.stale_from(&attr, Instant::now()).filter(|_| !is_alone), file.may_map))?;
        let last = match attr.size.checked_sub(1).filter(|_| stale_from.is_some() && !may_map) {
            Some(offset) => Some((offset, *ask(&Caller::new(0, user), &Fop::Read { gfid, offset, len: 1 })?.1.first()?)),
            None => None,
        };
        self.update(ino, |file| {
            let now = Instant::now();
            if let Some(start) = stale_from {
                // The stored byte could replace a newer one in a dirty page.
                let last = last.filter(|_| !file.may_map);
                // A change through this mount may have outdated the last byte.
                let is_quiet = file.requests == 0 && file.settled <= now && changes == self.nodes.changes_of(ino);
                if !(is_quiet && self.drop_pages(file, ino, start, last)) {
                    file.due = now + file.delay().max(MARGIN);
                    file.backoff = BACKOFF_MAX.min(file.backoff + 1);
                    return;
                }
                file.must_drop &= start != 0;
            } else if !was_recalled && !file.is_recalled {
                file.backoff /= 2;
            }
            file.confirm(caller, &attr, now);
            if file.is_leased(now) {
                file.due = now + POLL;
            }
        })
    }
}
