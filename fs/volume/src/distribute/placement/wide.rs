//! Files that do not lie in their directory's bucket, so that no group fills up before the others.
//!
//! - A directory is *wide* when [`XATTR_SPREAD`] says so: its new files go to buckets by their names, so that all groups get their
//!   share. Whoever makes many or large files in a directory weighs its bucket now and then, and makes it wide once that takes up
//!   a good part of its group ([`HEAVY`]), or is a [data set](super::data_sets). A rebalance
//!   makes heavy directories wide too, and moves the files that are there.
//! - A group that is nearly full gets no new files and directories while others have room (`cluster.min-free-disk`).
//!
//! Such a file stands in [`Gfid::FAR`] at its home, as one that was moved from another directory, and its name is a pointer. The names
//! themselves stay together: to look one up in a divided directory one has to know into how many parts, at each moment, and a listing,
//! a stat and an rmdir would ask all groups. What fills disks is not names. The price is a second request for each such file.

use super::Placement;
use super::capacity::FRESH;
use super::data_sets::Run;
use crate::support::shards::Shards;
use brickraft_driver as driver;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::caller::{Caller, ELSEWHERE};
use brickraft_vocabulary::fop::{Bucket, Errno, FileKind, Fop, Gfid, Reply, XATTR_CREATE, XATTR_SPREAD};
use brickraft_vocabulary::intent::UNCACHED;
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// A bucket is heavy when its files take up more than this part of what fits into their group.
pub(crate) const HEAVY: u64 = if cfg!(test) { 1 << 16 } else { 16 };
/// It is weighed again after this mount has written so much of its group's room there.
const WEIGH: u64 = 4 * HEAVY;
/// Directories of which a mount knows whether they are wide.
const KNOWN_MAX: usize = 4096;
/// Directories of one bucket that are made wide at a time.
const DIRS_MAX: usize = 256;
/// What this mount has written to the files of a bucket since their directory was weighed.
#[derive(Clone, Debug, Default)]
struct Grown {
    /// In which it makes files there; at most [`DIRS_MAX`].
    dirs: BTreeSet<Gfid>,
    bytes: u64,
    /// `bytes` at the last check. A bucket that has not changed since costs no request, or its group would never become idle.
    checked: Option<u64>,
    run: Option<Run>,
    /// The directory that waits to be weighed as a data set.
    data_set: Option<Gfid>,
}

/// See the module's text.
pub(crate) struct Wide {
    known: Mutex<Lru<Gfid, (Instant, Option<bool>)>>,
    grown: Shards<BTreeMap<Bucket, Grown>>,
}

impl Default for Wide {
    fn default() -> Self {
        Self { known: Mutex::new(Lru::new(KNOWN_MAX)), grown: Shards::new(BTreeMap::new) }
    }
}

impl Wide {
    /// Notes whether a directory is wide; `None`: nobody has decided it.
    pub(crate) fn learn(&self, dir: Gfid, is_wide: Option<bool>) {
        self.known.lock().expect("no panic holds it").put(dir, (driver::now(), is_wide));
    }

    /// The buckets that have changed since the last call. One that was only written to waits for its next new file.
    fn take_changed(&self) -> Vec<(Bucket, Grown)> {
        let changed = |(bucket, grown): (&Bucket, &mut Grown)| {
            (grown.checked.replace(grown.bytes) != Some(grown.bytes)).then(|| (*bucket, grown.clone()))
        };
        let shards = self.grown.shards();
        shards.flat_map(|mut all| Vec::from_iter(all.iter_mut().filter(|(_, grown)| !grown.dirs.is_empty()).filter_map(changed))).collect()
    }

    /// The directories that may have become data sets since the last call.
    pub(super) fn take_data_sets(&self) -> Vec<Gfid> {
        self.grown.shards().flat_map(|mut all| Vec::from_iter(all.values_mut().filter_map(|grown| grown.data_set.take()))).collect()
    }

    /// An operation was carried out, with so many bytes.
    pub(crate) fn note(&self, fop: &Fop, bytes: usize) {
        match fop {
            Fop::Create { parent, gfid, .. } if *parent != Gfid::FAR => {
                let mut grown = self.grown.of(gfid.bucket());
                let Grown { dirs, checked, run, .. } = grown.entry(gfid.bucket()).or_default();
                (*checked, *run) = (None, Some(Run::with_file(*run, *parent)));
                if dirs.insert(*parent) && dirs.len() > DIRS_MAX {
                    dirs.pop_first();
                }
            }
            // Asking would make the directory's first file wait for all deferred changes.
            Fop::MkDir { gfid, .. } => self.learn(*gfid, None),
            Fop::Write { gfid, .. } | Fop::Append { gfid } => {
                let mut all = self.grown.of(gfid.bucket());
                let grown = all.entry(gfid.bucket()).or_default();
                grown.bytes += bytes as u64;
                grown.data_set = Run::note_write(&mut grown.run, bytes as u64).or(grown.data_set);
            }
            // Names that somebody gives this attribute by hand count at once on his mount.
            Fop::SetXattr { gfid, name, value, .. } if name == XATTR_SPREAD => self.learn(*gfid, Some(value == "1")),
            Fop::RemoveXattr { gfid, name } if name == XATTR_SPREAD => self.learn(*gfid, None),
            _ => {}
        }
    }
}

impl<V: Translator> Placement<V> {
    /// Looks at the groups in which this mount makes files, and weighs the directories that have grown. To be called now and then.
    pub(crate) fn tend(&self) {
        let caller = &Caller::process();
        if self.router.is_plain() {
            return;
        }
        self.spread_data_sets(caller);
        let grown = self.history.wide.take_changed();
        let home = |bucket| self.router.known().table.group_of(bucket);
        for group in grown.iter().map(|(bucket, _)| home(*bucket)).collect::<BTreeSet<_>>() {
            let _ = self.capacity.measure(caller, group);
        }
        for (bucket, Grown { dirs, bytes, .. }) in grown {
            let room = self.capacity.bytes(home(bucket)).unwrap_or(u64::MAX);
            if bytes < room / WEIGH {
                // Who makes no more files there need not be followed.
                let mut all = self.history.wide.grown.of(bucket);
                if bytes == 0 && all.get(&bucket).is_some_and(|now| now.bytes == 0) {
                    all.remove(&bucket);
                }
                continue;
            }
            if let Some(grown) = self.history.wide.grown.of(bucket).get_mut(&bucket) {
                (grown.bytes, grown.checked) = (0, None);
            }
            match self.router.objects_of(caller, bucket).map(|objects| self.disk_usage(caller, &objects)) {
                Ok(weight) if weight >= room / HEAVY => dirs.into_iter().for_each(|dir| self.widen(caller, dir)),
                Ok(_) => {}
                Err(e) => tracing::debug!(?bucket, %e, "cannot measure the disk usage of a bucket"),
            }
        }
    }

    /// The bytes that the files among `objects` take up.
    pub(super) fn disk_usage(&self, caller: &Caller, objects: &[(Gfid, FileKind, bool)]) -> u64 {
        let files = objects.iter().filter(|(_, kind, _)| *kind == FileKind::File);
        let answers = self.router.send_each(caller, files.map(|&(gfid, ..)| (gfid, (Fop::GetAttr { gfid }, UNCACHED))).collect());
        answers.into_iter().map(|answer| if let Ok(Reply::Attr(attr)) = answer { attr.blocks * 512 } else { 0 }).sum()
    }

    pub(super) fn widen(&self, caller: &Caller, dir: Gfid) {
        let (name, value) = (Bytes::from_static(XATTR_SPREAD), Bytes::from_static(b"1"));
        match self.router.ask(caller, dir, &Fop::SetXattr { gfid: dir, name, value, flags: XATTR_CREATE }) {
            Ok(_) => {
                tracing::info!(%dir, "the new files of a large directory are spread over all groups from now on");
                self.history.wide.learn(dir, Some(true));
            }
            // Somebody has decided it already.
            Err(Errno::EEXIST | Errno::ENOENT) => {}
            Err(e) => tracing::warn!(%dir, %e, "cannot enable spreading for the new files of a large directory"),
        }
    }

    pub(super) fn is_wide(&self, caller: &Caller, dir: Gfid) -> Result<Option<bool>, Errno> {
        let known = self.history.wide.known.lock().expect("no panic holds it").get(dir);
        if let Some((_, is_wide)) = known.filter(|(seen, _)| driver::since(*seen) < FRESH) {
            return Ok(is_wide);
        }
        let asked = self.router.ask(caller, dir, &Fop::GetXattr { gfid: dir, name: Bytes::from_static(XATTR_SPREAD) });
        if asked == Err(ELSEWHERE) {
            return Err(ELSEWHERE);
        }
        let is_wide = if let Ok(Reply::Data(value)) = asked { Some(value == "1") } else { None };
        self.history.wide.learn(dir, is_wide);
        Ok(is_wide)
    }
}
