//! Files that do not lie in their directory's bucket, so that no group fills up before the others.
//!
//! - A directory is *wide* when [`XATTR_SPREAD`] says so: its new files go to buckets by their names, so that all groups get their
//!   share. Whoever makes many or large files in a directory weighs it now and then, and makes it wide once its files take up
//!   a good part of their group ([`HEAVY`]). A rebalance does so too, and moves the files that are there.
//! - A group that is nearly full gets no new files while others have room (`cluster.min-free-disk`).
//!
//! Such a file stands in [`Gfid::FAR`] at its home, as one that was moved from another directory, and its name is a pointer. The names
//! themselves stay together: to look one up in a divided directory one has to know into how many parts, at each moment, and a listing,
//! a stat and an rmdir would ask all groups. What fills disks is not names. The price is a second request for each such file.

use super::files::{new_pointer, point};
use super::look::{At, Pointer};
use super::{Distribute, shown};
use brickraft_driver as driver;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Attr, Bucket, DirEntry, Errno, FileKind, Fop, Gfid, Reply, XATTR_CREATE, XATTR_SPREAD};
use brickraft_vocabulary::listing::pages_as;
use brickraft_vocabulary::lru::Lru;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A directory is heavy when its files take up more than this part of what fits into their group.
pub(crate) const HEAVY: u64 = if cfg!(test) { 1 << 16 } else { 16 };
/// It is weighed again after this mount has written so much of its group's room there.
const WEIGH: u64 = 4 * HEAVY;
/// Directories of which a mount knows whether they are wide.
const KNOWN_MAX: usize = 4096;
/// So long it believes that.
const FRESH: Duration = Duration::from_secs(60);
/// Buckets that are tried for a file, so that it finds a group with room.
const BUCKETS_TRIED: u16 = 256;
/// From one to the next: odd, so that all come in turn, and far, since neighbours are mostly in one group.
const STRIDE: u16 = 40_503;

/// What this mount has written to the files of a bucket since their directory was weighed.
#[derive(Clone, Copy, Debug)]
struct Grown {
    /// In which it makes files there.
    dir: Gfid,
    bytes: u64,
}

/// See the module's text.
pub(super) struct Wide {
    known: Mutex<Lru<Gfid, (Instant, bool)>>,
    grown: Mutex<BTreeMap<Bucket, Grown>>,
}

impl Default for Wide {
    fn default() -> Self {
        Self { known: Mutex::new(Lru::new(KNOWN_MAX)), grown: Mutex::default() }
    }
}

impl Wide {
    /// Notes whether a directory is wide.
    pub(super) fn learn(&self, dir: Gfid, is_wide: bool) {
        self.known.lock().expect("no panic holds it").put(dir, (driver::now(), is_wide));
    }

    /// An operation was carried out, with so many bytes.
    pub(super) fn note(&self, fop: &Fop, bytes: usize) {
        match fop {
            Fop::Create { parent, gfid, .. } if *parent != Gfid::FAR => {
                let mut grown = self.grown.lock().expect("no panic holds it");
                grown.entry(gfid.bucket()).or_insert(Grown { dir: *parent, bytes: 0 }).dir = *parent;
            }
            Fop::Write { gfid, .. } | Fop::Append { gfid } => {
                if let Some(grown) = self.grown.lock().expect("no panic holds it").get_mut(&gfid.bucket()) {
                    grown.bytes += bytes as u64;
                }
            }
            // Names that somebody gives this attribute by hand count at once on his mount.
            Fop::SetXattr { gfid, name, value, .. } if name == XATTR_SPREAD => self.learn(*gfid, value == "1"),
            Fop::RemoveXattr { gfid, name } if name == XATTR_SPREAD => self.learn(*gfid, false),
            _ => {}
        }
    }
}

/// A directory's own files by name, page by page: those in its bucket.
pub(crate) fn own_files(home: &impl Translator, caller: &Caller, dir: Gfid) -> impl Iterator<Item = Result<Vec<(Bytes, Attr)>, Errno>> {
    let is_own = move |entry: &DirEntry| entry.kind == FileKind::File && entry.gfid.bucket() == dir.bucket();
    pages_as(home, caller, dir, true)
        .map(move |page| Ok(page?.into_iter().filter(is_own).filter_map(|e| Some((e.name, e.attr?))).collect()))
}

/// What they take up.
pub(crate) fn weight(home: &impl Translator, caller: &Caller, dir: Gfid) -> Result<u64, Errno> {
    let mut bytes = 0;
    for page in own_files(home, caller, dir) {
        bytes += page?.iter().map(|(_, attr)| attr.blocks * 512).sum::<u64>();
    }
    Ok(bytes)
}

impl<V: Translator> Distribute<V> {
    /// Looks at the groups in which this mount makes files, and weighs the directories that have grown. To be called now and then.
    pub(crate) fn tend(&self) {
        let caller = &Caller::process();
        if self.is_plain() {
            return;
        }
        let grown: Vec<(Bucket, Grown)> =
            self.wide.grown.lock().expect("no panic holds it").iter().map(|(bucket, grown)| (*bucket, *grown)).collect();
        let home = |bucket| self.map.known().table.group_of(bucket);
        self.look_for_room(caller, grown.iter().map(|(bucket, _)| home(*bucket)).collect::<BTreeSet<_>>());
        for (bucket, Grown { dir, bytes }) in grown {
            let room = self.rooms.bytes(home(bucket)).unwrap_or(u64::MAX);
            if bytes < room / WEIGH {
                // Who makes no more files there need not be followed.
                let mut all = self.wide.grown.lock().expect("no panic holds it");
                if bytes == 0 && all.get(&bucket).is_some_and(|now| now.bytes == 0) {
                    all.remove(&bucket);
                }
                continue;
            }
            if let Some(grown) = self.wide.grown.lock().expect("no panic holds it").get_mut(&bucket) {
                grown.bytes = 0;
            }
            match self.at_home(caller, dir, |_, home| weight(home, caller, dir)) {
                Ok(weight) if weight >= room / HEAVY => self.widen(caller, dir),
                Ok(_) | Err(Errno::ENOENT) => {}
                Err(e) => tracing::debug!(%dir, %e, "a directory that has grown cannot be weighed"),
            }
        }
    }

    fn widen(&self, caller: &Caller, dir: Gfid) {
        let (name, value) = (Bytes::from_static(XATTR_SPREAD), Bytes::from_static(b"1"));
        match self.ask(caller, dir, &Fop::SetXattr { gfid: dir, name, value, flags: XATTR_CREATE }) {
            Ok(_) => {
                tracing::info!(%dir, "the new files of a large directory are spread over all groups from now on");
                self.wide.learn(dir, true);
            }
            // Somebody has decided it already.
            Err(Errno::EEXIST | Errno::ENOENT) => {}
            Err(e) => tracing::warn!(%dir, %e, "the new files of a large directory are not spread"),
        }
    }

    fn is_wide(&self, caller: &Caller, dir: Gfid) -> bool {
        let known = self.wide.known.lock().expect("no panic holds it").get(dir);
        if let Some((_, is_wide)) = known.filter(|(seen, _)| driver::since(*seen) < FRESH) {
            return is_wide;
        }
        let asked = self.ask(caller, dir, &Fop::GetXattr { gfid: dir, name: Bytes::from_static(XATTR_SPREAD) });
        let is_wide = matches!(asked, Ok(Reply::Data(value)) if value == "1");
        self.wide.learn(dir, is_wide);
        is_wide
    }

    /// The bucket of a new file, if that is another than its directory's.
    fn place(&self, caller: &Caller, dir: Gfid, name: &Bytes) -> Option<Bucket> {
        let is_full = self.is_full(self.home(dir));
        if !is_full && !self.is_wide(caller, dir) {
            return None;
        }
        let first = Gfid::directory_bucket(dir, name);
        let mut buckets = (0..BUCKETS_TRIED).map(|n| Bucket(first.0.wrapping_add(n.wrapping_mul(STRIDE))));
        let with_room = buckets.find(|bucket| !self.is_full(self.map.known().table.group_of(*bucket)));
        with_room.or((!is_full).then_some(first)).filter(|bucket| *bucket != dir.bucket())
    }

    /// Whether a step makes a file that is not to lie with its directory.
    pub(super) fn goes_elsewhere(&self, caller: &Caller, step: &Step) -> bool {
        match step {
            Step::Do { fop: Fop::Create { parent, name, .. }, .. } | Step::Make { fop: Fop::Create { parent, name, .. }, .. } => {
                self.place(caller, *parent, name).is_some()
            }
            _ => false,
        }
    }

    /// After a refusal: the bucket of another group that may take what was to be made.
    pub(super) fn find_room(&self, caller: &Caller, fop: &Fop, e: Errno) -> Option<Bucket> {
        let Fop::Create { parent, name, .. } = fop else { return None };
        if !matches!(e, Errno::ENOSPC | Errno::EDQUOT) || *parent == Gfid::FAR {
            return None;
        }
        let home = self.home(*parent);
        self.rooms.is_out(home);
        self.look_for_room(caller, BTreeSet::from([home]));
        self.place(caller, *parent, name)
    }

    pub(super) fn create(&self, caller: &Caller, at: At<'_>, fop: &Fop, handle: Through) -> Result<(Reply, Bytes), Errno> {
        let bucket = match self.place(caller, at.parent, at.name) {
            Some(bucket) => bucket,
            None => match self.at_home(caller, at.parent, |number, group| self.carry_out(caller, (number, group), fop, &[], handle)) {
                Err(e) => self.find_room(caller, fop, e).ok_or(e)?,
                made => return shown(made),
            },
        };
        self.create_in(caller, bucket, at, fop).map(|attr| (Reply::Attr(attr), Bytes::new()))
    }

    fn create_in(&self, caller: &Caller, bucket: Bucket, at: At<'_>, fop: &Fop) -> Result<Attr, Errno> {
        let &Fop::Create { gfid, mode, uid, gid, open, .. } = fop else { return Err(Errno::EINVAL) };
        let (gfid, own) = (gfid.moved_to(bucket), new_pointer(at.parent));
        let acls = self.inherited(caller, at.parent, mode)?;
        let mode = acls.as_ref().map_or(mode, |acls| acls.mode);
        let make = Fop::Create { parent: Gfid::FAR, name: far_name(gfid, own), gfid, mode, uid, gid, open };
        let made = self.at_home(caller, gfid, |number, group| self.carry_out(caller, (number, group), &make, &[], Through::default()))?;
        let pointer = Pointer { own, to: gfid, kind: FileKind::File };
        let named = acls
            .map_or(Ok(()), |acls| self.give(caller, gfid, acls.of_file()))
            .and_then(|()| self.ask(caller, at.parent, &point(at, pointer)));
        if let Err(e) = named {
            self.drop_link(caller, gfid, own);
            if open {
                let _ = self.release(caller, gfid, &Fop::Release { gfid });
            }
            return Err(e);
        }
        self.owe(caller, at.parent, gfid);
        match made.0 {
            Reply::Attr(attr) => Ok(attr),
            other => Err(super::unexpected(&make, &other)),
        }
    }
}
