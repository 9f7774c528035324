//! Cleans up after the changes that a brick's last process did not finish.
//!
//! Only what has changed since the last checkpoint can be a leftover: the objects in the change log or, without one, all objects of the
//! dirty buckets. A thread searches these and changes nothing. The brick's thread checks each suspect again and puts it away. Meanwhile it
//! serves, and checks each object before it is used. Heals wait, because they create nameless objects themselves.

use super::index::{Index, bucket_path, leaf_path, open_bucket, orphan_path, parse_name, swept_path};
use super::{listing, repair};
use crate::heal::{ChangeSet, HealPlan};
use crate::store::BucketSet;
use crate::store::dir::durability::Durability;
use crate::store::dir::prefetch::Loader;
use crate::store::dir::redo;
use crate::store::dir::sys::{self, At, Res};
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Gfid, RENAME_NOREPLACE};
use bytes::Bytes;
use rustix::fs::Stat;
use std::collections::BTreeSet;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, Weak};

/// Opening a brick waits for the search of this many objects.
const FOREGROUND_MAX: usize = 1024;
/// Suspects that wait for the brick's thread, which also takes no more at a time.
const SUSPECTS_MAX: usize = 256;

/// Holds the nameless objects in `.brickraft/swept` until a heal has decided about them.
pub struct Sweeper {
    /// `None` once it has succeeded.
    search: Option<Search>,
    /// False if that directory is known to be empty.
    may_have_objects: bool,
    /// Objects that went back from there into the index.
    restored: BTreeSet<Gfid>,
}

struct Search {
    /// The thread ends when this is dropped.
    buckets: Arc<BucketSet>,
    /// Other nameless objects in those buckets are not leftovers: an interrupted full heal is going to name them.
    changed: Arc<HealPlan>,
    /// The objects whose names the last process may have been changing, according to its log.
    interrupted: BTreeSet<Gfid>,
    /// The mutex only keeps the store `Sync`.
    reports: Mutex<Receiver<Report>>,
    /// How many objects were put away, and the name of the last one.
    swept: (u64, Vec<u8>),
    /// After it the brick is read-only, until it is opened again.
    error: Option<Errno>,
}

/// A message of the searching thread.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Report {
    Suspect(Gfid),
    /// There are more than [`FOREGROUND_MAX`] objects.
    Long,
    Ended(Res<()>),
}

impl Sweeper {
    /// Idempotent, so an interrupted sweep is simply repeated. `last_record` is that of the change log.
    pub fn start(index: &mut Index, changed: HealPlan, last_record: Option<&Bytes>) -> Res<Self> {
        sweep_tmp(index)?;
        for gfid in index.orphans()? {
            // An orphan that still has a name was about to lose it.
            if sys::stat_at(index.private(), &orphan_path(gfid))?.st_nlink > 1 {
                index.restore_orphan(gfid)?;
            }
        }
        let search = (!changed.is_empty()).then(|| Search::spawn(index, changed, last_record)).transpose()?;
        let mut sweeper = Self { search, may_have_objects: true, restored: BTreeSet::new() };
        // A redo log is replayed with the calls of a heal.
        let has_redo_log = sys::stat_opt(index.private(), redo::PATH)?.is_some();
        while sweeper.step(index, true)?.is_some_and(|report| report != Report::Long || has_redo_log) {}
        Ok(sweeper)
    }

    pub fn is_running(&self) -> bool {
        self.search.as_ref().is_some_and(|search| search.error.is_none())
    }

    /// Must precede any use of objects by their gfids. Returns whether one of them was a leftover.
    pub fn check(&mut self, index: &mut Index, gfids: impl IntoIterator<Item = Gfid>) -> Res<bool> {
        let Some(search) = &mut self.search else { return Ok(false) };
        let before = search.swept.0;
        gfids.into_iter().try_for_each(|gfid| search.sweep(index, gfid))?;
        Ok(search.swept.0 > before)
    }

    /// Handles what the thread has found so far. A failure latches.
    pub fn poll(&mut self, index: &mut Index, durability: &mut Durability) {
        if (0..SUSPECTS_MAX).map_while(|_| self.step(index, false).transpose()).any(|handled| handled.is_err()) {
            durability.latch();
        }
    }

    /// Blocks until the search has ended.
    pub fn finish(&mut self, index: &mut Index) -> Res<()> {
        while self.step(index, true)?.is_some() {}
        Ok(())
    }

    /// Handles the next report, and returns it.
    fn step(&mut self, index: &mut Index, waits: bool) -> Res<Option<Report>> {
        let Some(search) = &mut self.search else { return Ok(None) };
        search.error.map_or(Ok(()), Err)?;
        let reports = search.reports.get_mut().unwrap_or_else(PoisonError::into_inner);
        let report = match if waits { reports.recv().map_err(TryRecvError::from) } else { reports.try_recv() } {
            Err(TryRecvError::Empty) => return Ok(None),
            received => received.unwrap_or(Report::Ended(Err(Errno::EIO))),
        };
        let handled = match report {
            Report::Suspect(gfid) => search.sweep(index, gfid),
            Report::Long => Ok(()),
            Report::Ended(result) => result.and_then(|()| search.conclude(index)),
        };
        search.error = handled.err();
        handled.inspect_err(|error| tracing::error!(path = %index.path().display(), %error, "cannot clean up interrupted changes"))?;
        self.search.take_if(|_| matches!(report, Report::Ended(_)));
        Ok(Some(report))
    }

    /// Deletes the objects. With `keep`, those that have not been created again return to the index instead.
    pub fn release(&mut self, index: &mut Index, durability: &mut Durability, keep: bool) -> Res<()> {
        self.finish(index)?;
        if self.may_have_objects {
            let names = sys::list_all(&sys::open_dir(index.private(), b"swept")?)?;
            names.iter().filter_map(|name| self.release_one(index, durability, name, keep).err()).last().map_or(Ok(()), Err)?;
            self.may_have_objects = false;
        }
        Ok(())
    }

    fn release_one(&mut self, index: &mut Index, durability: &mut Durability, name: &[u8], keep: bool) -> Res<()> {
        let from = swept_path(name);
        if let Some(gfid) = parse_name(name).filter(|_| keep) {
            durability.mark(&[gfid.bucket()])?;
            let restore = |private: &_| sys::rename(private, &from, private, &index_path(gfid.bucket(), name), RENAME_NOREPLACE);
            if sys::except(Errno::EEXIST, index.in_bucket(gfid, restore))?.is_some() {
                self.restored.insert(gfid);
                return Ok(());
            }
        }
        delete_swept(index, name)
    }

    /// The buckets that the next start has to sweep again: those being searched, and those whose restored objects may lack a name.
    pub fn unfinished_buckets(&self) -> impl Iterator<Item = Bucket> {
        self.restored.iter().map(|gfid| gfid.bucket()).chain(self.search.iter().flat_map(|search| search.buckets.iter()))
    }

    /// Deletes the restored objects for which no brick had a name.
    pub fn drop_unclaimed(&mut self, index: &mut Index, durability: &mut Durability) -> Res<()> {
        for gfid in std::mem::take(&mut self.restored) {
            if repair::is_lost(index, gfid, false)? {
                repair::remove(index, durability, gfid)?;
            }
        }
        Ok(())
    }
}

impl Search {
    fn spawn(index: &Index, changed: HealPlan, last_record: Option<&Bytes>) -> Res<Self> {
        let buckets = Arc::new(changed.items.keys().map(|gfid| gfid.bucket()).chain(changed.buckets.iter().copied()).collect());
        let ((sender, reports), loader, owner) = (sync_channel(SUSPECTS_MAX), Loader::new(index.root())?, Arc::downgrade(&buckets));
        let changed = Arc::new(changed);
        let plan = Arc::clone(&changed);
        // Nobody joins it, since it may hang on a dead disk.
        let run = move || sender.send(Report::Ended(find_suspects(loader, &plan, &sender, &owner)));
        std::thread::Builder::new().name("brick-sweep".into()).spawn(run)?;
        let interrupted = last_record.map(|record| objects_of_name_change(record)).unwrap_or_default();
        Ok(Self { buckets, changed, interrupted, reports: Mutex::new(reports), swept: (0, Vec::new()), error: None })
    }

    /// Moves an index entry to `swept` if its object has no name, or if no directory is at its place.
    fn sweep(&mut self, index: &mut Index, gfid: Gfid) -> Res<()> {
        if !self.changed.items.contains_key(&gfid) && self.changed.buckets.binary_search(&gfid.bucket()).is_err() {
            return Ok(());
        }
        // An object that cannot be read is left to the repair.
        let Some(found) = sys::except(Errno::EIO, index.indexed_leaf(gfid))? else { return Ok(()) };
        let name = match found {
            // Its creation was interrupted. A heal would take it for a damaged copy that has lost its name.
            Some(stat) if stat.st_nlink == 1 && is_half_created(index, gfid, &stat) => {
                index.forget(gfid);
                return sys::unlink(index.private(), &leaf_path(gfid));
            }
            Some(stat) if stat.st_nlink == 1 && !sys::is_dir(&stat) => gfid.to_string().into_bytes(),
            None if index.places(gfid).is_ok() && index.place(gfid).and_then(|_| index.dir(gfid)).err() == Some(Errno::ENOENT) => {
                if has_lost_its_gfid(index, gfid) {
                    return Ok(());
                }
                format!("{gfid}.dir").into_bytes()
            }
            _ => return Ok(()),
        };
        sys::rename(index.private(), &index_path(gfid.bucket(), &name), index.private(), &swept_path(&name), 0)?;
        index.forget(gfid);
        self.swept = (self.swept.0 + 1, name);
        Ok(())
    }

    /// Changes run one at a time, so a crash of the process leaves at most one object, which is held. More of them mean a power cut or
    /// manual changes. They stay in `swept`, so that a heal can tell what was lost from what users removed.
    ///
    /// The count says nothing if only the logged objects of a bucket were searched. There the log's last record must explain the leftover.
    fn conclude(&self, index: &mut Index) -> Res<()> {
        let is_leftover = |gfid: Gfid| self.interrupted.contains(&gfid) || self.changed.buckets.contains(&gfid.bucket());
        // An interrupted release leaves the others of an earlier sweep.
        let is_alone = sys::entries(&sys::open_dir(index.private(), b"swept")?, 0, 0).nth(1).is_none();
        match &self.swept {
            (0, _) => {}
            (1, name) if is_alone && parse_name(name).is_none_or(is_leftover) => delete_swept(index, name)?,
            (count, _) => tracing::warn!(path = %index.path().display(), count, "moved files without a name to .brickraft/swept"),
        }
        Ok(())
    }
}

/// Whether an index entry has neither data nor a gfid yet.
fn is_half_created(index: &Index, gfid: Gfid, stat: &Stat) -> bool {
    let has_content = sys::is_dir(stat) || (sys::kind(stat) == FileKind::File && stat.st_size > 0);
    !has_content && At::Path(index.private(), &leaf_path(gfid)).gfid() == Ok(None)
}

/// The objects in a record of the change log, if it changes a name.
fn objects_of_name_change(record: &[u8]) -> BTreeSet<Gfid> {
    let mut changes = ChangeSet::default();
    let decoded = changes.note_encoded(record).then(|| changes.take_with_names());
    decoded.into_iter().filter(|(_, names)| !names.is_empty()).flat_map(|(plan, _)| plan.items.into_keys()).collect()
}

/// Runs while the brick changes, so it may also report objects that are just being created, moved or removed.
fn find_suspects(loader: Loader, changed: &HealPlan, reports: &SyncSender<Report>, owner: &Weak<BucketSet>) -> Res<()> {
    let mut count = 0;
    let mut visit = |gfid| {
        count += 1;
        let news = [(count == FOREGROUND_MAX + 1).then_some(Report::Long), loader.may_be_nameless(gfid).then_some(Report::Suspect(gfid))];
        let is_open = owner.strong_count() > 0 && news.into_iter().flatten().all(|report| reports.send(report).is_ok());
        if is_open { Ok(()) } else { Err(Errno::EINTR) }
    };
    changed.items.keys().try_for_each(|gfid| visit(*gfid))?;
    for bucket in &changed.buckets {
        open_bucket(loader.private(), *bucket)?.iter().flat_map(listing::unsorted).try_for_each(|gfid| visit(gfid?))?;
    }
    Ok(())
}

/// The index may have a new object with the same gfid by now.
fn delete_swept(index: &mut Index, name: &[u8]) -> Res<()> {
    if let Some(gfid) = parse_name(name).filter(|gfid| index.leaf(*gfid).err() == Some(Errno::ENOENT)) {
        index.companions.remove(gfid)?;
    }
    let has_data = sys::stat_at(index.private(), &swept_path(name)).is_ok_and(|stat| stat.st_size > 0 && stat.st_nlink == 1);
    match parse_name(name).filter(|gfid| (has_data || index.held.is_pending(*gfid)) && !name.ends_with(b".dir")) {
        Some(gfid) => index.held.take(gfid, &swept_path(name)),
        None => sys::unlink(index.private(), &swept_path(name)),
    }
}

/// What is in `tmp` never got its name: empty files and directories, and links to places. The change log goes too; the redo log stays.
fn sweep_tmp(index: &Index) -> Res<()> {
    let tmp = sys::open_dir(index.private(), b"tmp")?;
    for name in sys::list_all(&tmp)?.into_iter().filter(|name| redo::PATH.strip_prefix(b"tmp/") != Some(name)) {
        match sys::unlink(&tmp, &name) {
            Err(Errno::EISDIR) => sys::rmdir(&tmp, &name)?,
            other => other?,
        }
    }
    Ok(())
}

/// Whether the place of `gfid` has a directory that the index knows by no other gfid. No interrupted change leaves that, so it is left to the
/// repair. But an interrupted mkdir leaves an empty one without a gfid, which is removed.
fn has_lost_its_gfid(index: &mut Index, gfid: Gfid) -> bool {
    let Ok((dir, path)) = index.place(gfid).and_then(|place| repair::resolve(index, gfid, &place)) else { return false };
    match At::Path(&dir, &path).gfid() {
        Ok(None) => sys::rmdir(&dir, &path) == Err(Errno::ENOTEMPTY),
        Ok(Some(other)) => sys::open_dir(&dir, &path).is_ok() && index.places(other) == Err(Errno::ENOENT),
        Err(_) => false,
    }
}

/// `index/ab/cd/<name>`.
fn index_path(bucket: Bucket, name: &[u8]) -> Vec<u8> {
    [bucket_path(bucket).as_bytes(), b"/", name].concat()
}
