//! The metadata cache: names, attributes and negative entries, valid under the mount's leases.
//!
//! A reply may arrive after a change that it does not show. So each change stamps its objects with a logical time when it begins and when it
//! ends ([`MetadataCache::touch`]). A reply is cached only for objects that have no change in flight, and no stamp later than its request.

mod leased;
mod misses;
mod pages;
mod requests;
mod shown;
mod tree_order;
mod writes;

use crate::cache::leases::holdings::Holdings;
use crate::cache::leases::holdings::LeaseScope;
use crate::cache::writeback::next_ctime;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use brickraft_vocabulary::fop::{Attr, DirEntry, FileKind, Fop, Gfid, NAME_BYTES_MAX, Reply, TimeSpec};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::leases::Parts;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::stripe::Layout;
use bytes::Bytes;
use shown::Shown;
use std::time::{Duration, Instant};

/// Objects and names that are remembered. Beyond that all is forgotten, and learnt anew.
const OBJECTS_MAX: usize = 200_000;
const NAMES_MAX: usize = 500_000;
/// How long attributes are cached. The servers themselves change only the root's: its owner is an option of the volume. Below format
/// level 5 they may do so without a recall.
const FRESH: Duration = Duration::from_secs(60);
const FRESH_ROOT: Duration = Duration::from_secs(1);
/// What an entry of a listing counts beside its name, in bytes.
const ENTRY_BYTES: usize = 128;

/// See the module's text.
#[derive(Debug, Default)]
pub(crate) struct MetadataCache {
    leases: Holdings,
    /// Counts changes that begin or end.
    time: u64,
    objects: HashMap<Gfid, Object>,
    /// How many requests that change an object are under way.
    changing: HashMap<Gfid, usize>,
    /// How many of those are writes.
    writing: HashMap<Gfid, usize>,
    /// Whose cookies the listings have.
    order: Order,
    /// Scratch entry for results that must not be cached.
    scrap: Object,
    names: usize,
    /// What names stood for, if anything, that were looked up where there is no lease: it changes with them.
    passing: HashMap<(Gfid, Bytes), Gfid>,
    /// The last pointer that this mount has staged for a rename: its name in [`Gfid::FAR`], and what it points to.
    staged: Option<(Bytes, Name)>,
    new_dirs: Option<(u64, u64, u32)>,
    /// It outlives all else: applications remember what they saw.
    shown: Shown,
    /// The volume has sessions, so its servers recall the root before they change it. See [`FRESH`].
    pub(crate) has_session: bool,
}

/// Which of an object's cached attributes match those on the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Accuracy {
    /// Only the mode and the owner. Other mounts may have written it, so the size is a lower bound.
    #[default]
    Permissions,
    /// All but the blocks and the ctime.
    Approximate,
    /// All but the ctime, and the size of a directory.
    Predicted,
    Exact,
}

/// What is known of an object.
#[derive(Debug, Default)]
pub(crate) struct Object {
    /// When it became known.
    born: u64,
    /// The last change that began or ended.
    changed: u64,
    /// The last one that was no write.
    changed_otherwise: u64,
    attr: Option<Attr>,
    accuracy: Accuracy,
    /// The size is current whatever `accuracy` says, because the lease has covered the content past the end since it was learned.
    has_size: bool,
    /// The mtime under which the kernel's pages are valid. All of them are leased.
    page_mtime: Option<TimeSpec>,
    page_epoch: Option<pages::PageEpoch>,
    /// When the servers told them last.
    seen: Option<Instant>,
    /// It has no extended attributes at all.
    is_bare: bool,
    /// It was made here.
    is_new: bool,
    /// It does not have these.
    lacks: Vec<Bytes>,
    /// The target of a symbolic link, or the access ACL of any other object.
    text: Option<Box<[u8]>>,
    /// Nothing but its mtime has changed since an fsync.
    pub(crate) is_synced: bool,
    /// Its name in [`Gfid::FAR`], by which pointers find it. It goes with the object's bucket.
    far: Option<Bytes>,
    dir: Dir,
    /// The directory that it was last listed in, and its index in [`Dir::order`]. Only a hint for prefetching.
    position: Option<(Gfid, usize)>,
    /// The servers were asked for its content.
    pub(crate) was_read: bool,
    /// The servers have answered an open.
    was_opened: bool,
    /// The primary has answered a read, so the next ones may be direct.
    pub(crate) vouched: Option<Vouched>,
    /// A file's layout, with its [`Head::generation`](brickraft_vocabulary::stripe::Head::generation).
    pub(crate) layout: Option<(Layout, u64)>,
    /// The encoded chunk sizes that came with the layout.
    pub(crate) chunk_sizes: Bytes,
    /// No other mount has written the file since then.
    pub(crate) is_head_current: bool,
    /// A change of the label recalls the lease, like any other change.
    pub(crate) project: Option<ProjectId>,
}

impl Object {
    /// Whether a reader may rely on the cached size. A lookup shows only the primary's copy, which may have lost its end. An open makes
    /// the bricks compare their copies.
    pub(crate) const fn is_compared(&self) -> bool {
        self.is_new || self.was_opened || self.was_read
    }
}

/// The primary has answered a read of a file. The cache drops this with the lease, and at any change that is not deferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Vouched {
    pub(crate) epoch: u64,
    /// When this was recorded, in the cache's time. A direct read is valid only if it ends with the value that it began with.
    pub(crate) since: u64,
    /// When the read was sent, and where the next ones go while the file stays unchanged. `None`: it had unconfirmed changes.
    pub(crate) copy: Option<(u64, BrickId)>,
    /// Another first read is in flight.
    pub(crate) is_renewing: bool,
}

/// What is known of a directory's names.
#[derive(Debug, Default)]
struct Dir {
    names: HashMap<Bytes, Name>,
    /// This mount has created it and not synced it, and has had all rights on it since.
    is_private: bool,
    /// There are no others.
    is_whole: bool,
    /// Where a listing goes on that will make them whole.
    next: Option<u64>,
    /// All names with their cookies, in the servers' order, as far as they were listed; some may be gone. Only they know where a new one
    /// stands.
    order: Option<Vec<(u64, Bytes)>>,
    /// New objects inherit nothing but its group, if the mode that it has here says so. (Only mode and group are right.)
    plain: Option<Attr>,
    /// Files that were made there one after the other.
    made: u32,
    /// Names that were looked up and not known.
    misses: u32,
    /// How far it was listed with attributes.
    with_attrs: Progress,
}

/// How far a listing has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Progress {
    #[default]
    Start,
    /// The cookie of its last entry.
    After(u64),
    End,
}

/// What a name stands for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Name {
    pub(crate) gfid: Gfid,
    pub(crate) kind: FileKind,
    link: Link,
    /// When it was last known to be right.
    learned: u64,
}

/// How a name leads to its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    /// It is a hard link to the object.
    Direct,
    /// It is a pointer: this one, if that is known.
    Pointer(Option<Gfid>),
    Unknown,
}

/// The object that a name in [`Gfid::FAR`] tells.
pub(crate) fn far_object(name: &[u8]) -> Option<Gfid> {
    parse_far_name(name).map(|(object, _)| object)
}

impl MetadataCache {
    /// Empties the cache if the lease or the listing order has changed. It precedes each use, and also empties a full cache.
    pub(crate) fn validate(&mut self, scope: LeaseScope, order: Order) {
        let is_full = self.objects.len().max(self.leases.len()) >= OBJECTS_MAX || self.names >= NAMES_MAX;
        if self.leases.set_scope(scope) || self.order != order || is_full {
            self.order = order;
            self.forget();
        }
    }

    pub(crate) const fn leases(&self) -> &Holdings {
        &self.leases
    }

    /// The time since which cached facts about an object are valid. `None`: it cannot be leased.
    fn since(&self, gfid: Gfid) -> Option<u64> {
        self.leases.since(gfid)
    }

    pub(crate) fn forget(&mut self) {
        self.objects.clear();
        self.passing.clear();
        self.names = 0;
        self.time += 1;
        self.leases.clear(self.time);
    }

    pub(crate) fn object(&self, gfid: Gfid) -> Option<&Object> {
        let since = self.since(gfid)?;
        self.objects.get(&gfid).filter(|object| object.born >= since)
    }

    /// An object's attributes, if they have at least this accuracy.
    pub(crate) fn attr(&self, gfid: Gfid, accuracy: Accuracy) -> Option<&Attr> {
        let object = self.object(gfid).filter(|object| object.accuracy >= accuracy)?;
        let fresh = if gfid == Gfid::ROOT && !self.has_session { FRESH_ROOT } else { FRESH };
        object.attr.as_ref().filter(|_| object.seen.is_some_and(|seen| driver::since(seen) < fresh))
    }

    /// How far the cached attributes are right.
    pub(crate) fn accuracy(&self, gfid: Gfid) -> Accuracy {
        self.object(gfid).map(|object| object.accuracy).unwrap_or_default()
    }

    fn entry(&mut self, gfid: Gfid) -> &mut Object {
        let Some(since) = self.since(gfid) else {
            self.scrap = Object::default();
            return &mut self.scrap;
        };
        let new = || Object { born: self.time, changed: since, changed_otherwise: since, ..Object::default() };
        let object = self.objects.entry(gfid).or_insert_with(new);
        if object.born < since {
            self.names -= object.dir.names.len();
            *object = new();
        }
        object
    }

    /// The entry, if these parts of it may be cached.
    fn leased_entry(&mut self, gfid: Gfid, parts: &Parts) -> Option<&mut Object> {
        self.leases.reads(gfid, parts).then(|| self.entry(gfid))
    }

    /// A change of an object begins or ends. Its number.
    pub(crate) fn touch(&mut self, gfid: Gfid) -> u64 {
        self.time += 1;
        let time = self.time;
        self.shown.changes(gfid);
        let object = self.entry(gfid);
        (object.changed, object.changed_otherwise, object.attr, object.is_synced) = (time, time, None, false);
        time
    }

    /// The same for a change whose outcome is certain.
    pub(crate) fn predict(&mut self, attr: Attr, accuracy: Accuracy) -> u64 {
        let (gfid, time) = (attr.gfid, self.touch(attr.gfid));
        self.shown.predict(&attr);
        let object = self.entry(gfid);
        if let Some(plain) = &mut object.dir.plain {
            (plain.mode, plain.gid) = (attr.mode, attr.gid);
        }
        (object.attr, object.accuracy) = (Some(attr), accuracy);
        time
    }

    /// Names in a directory come and go, `dirs` of them those of directories.
    pub(crate) fn predict_names(&mut self, dir: Gfid, time: TimeSpec, dirs: i32) {
        match self.attr(dir, Accuracy::Permissions).cloned() {
            Some(attr) => {
                // Not every file system counts them.
                let nlink = if attr.nlink > 1 { attr.nlink.saturating_add_signed(dirs) } else { attr.nlink };
                self.predict(
                    Attr { mtime: time, ctime: next_ctime(&attr, time), nlink, ..attr },
                    self.accuracy(dir).min(Accuracy::Predicted),
                )
            }
            None => self.touch(dir),
        };
    }

    /// Whether an answer to a question that was asked at `asked` still holds for an object.
    pub(crate) fn holds(&self, gfid: Gfid, asked: u64) -> bool {
        self.holds_for(gfid, &Parts::STAT.with(&Parts::CONTENT), asked)
    }

    /// The same for some of its parts.
    pub(crate) fn holds_for(&self, gfid: Gfid, parts: &Parts, asked: u64) -> bool {
        self.leases.covers(gfid, parts, asked)
            && !self.changing.contains_key(&gfid)
            && self.since(gfid).is_some_and(|since| self.object(gfid).map_or(since, |object| object.changed) <= asked)
    }

    /// The time of a question that is asked now.
    pub(crate) const fn now(&self) -> u64 {
        self.time
    }

    /// See [`Object::vouched`].
    pub(crate) fn vouch(&mut self, gfid: Gfid, vouched: Option<Vouched>) {
        self.entry(gfid).vouched = vouched;
    }

    /// The servers told an object's attributes.
    pub(crate) fn learn_attr(&mut self, attr: &Attr, asked: u64) {
        if !self.holds_for(attr.gfid, &Parts::PERMISSIONS, asked) {
            return;
        }
        self.shown.confirm(attr);
        let accuracy = if self.leases.reads(attr.gfid, &Parts::ATTRIBUTES) { Accuracy::Exact } else { Accuracy::Permissions };
        let has_size = [Parts::CONTENT, Parts::bytes(attr.size..u64::MAX)].iter().any(|tail| self.leases.reads(attr.gfid, tail));
        let object = self.entry(attr.gfid);
        // Its chunk sizes would lack the growth by other mounts.
        object.layout.take_if(|_| !object.is_head_current && object.attr.as_ref().is_some_and(|known| known.size != attr.size));
        (object.attr, object.accuracy, object.has_size, object.seen) = (Some(attr.clone()), accuracy, has_size, Some(driver::now()));
    }

    /// The target of an object that `is_link`, or else its access ACL.
    pub(crate) fn text(&self, gfid: Gfid, is_link: bool) -> Option<Bytes> {
        self.attr(gfid, Accuracy::Permissions).filter(|attr| (attr.kind == FileKind::Symlink) == is_link)?;
        self.object(gfid)?.text.as_deref().map(Bytes::copy_from_slice)
    }

    pub(crate) fn forget_text(&mut self, gfid: Gfid) {
        self.entry(gfid).text = None;
    }

    /// The object was durable as it was at `asked`.
    pub(crate) fn learn_synced(&mut self, gfid: Gfid, asked: u64) {
        if self.holds(gfid, asked) {
            self.entry(gfid).is_synced = true;
        }
    }

    pub(crate) fn learn_project(&mut self, gfid: Gfid, project: ProjectId) {
        if let Some(object) = self.leased_entry(gfid, &Parts::PERMISSIONS) {
            object.project = Some(project);
        }
    }

    pub(crate) fn learn_chunk_sizes(&mut self, gfid: Gfid, sizes: &[u8]) {
        self.entry(gfid).chunk_sizes = Bytes::copy_from_slice(sizes);
    }

    fn learn_layout(&mut self, gfid: Gfid, layout: Layout) {
        self.time += 1;
        // The file may come from another group, whose cache counts its own time.
        let generation = self.time.wrapping_add(self.order.0);
        let is_current = self.leases.reads(gfid, &Parts::ATTRIBUTES);
        if let Some(object) = self.leased_entry(gfid, &Parts::LAYOUT) {
            (object.layout, object.is_head_current) = (Some((layout, generation)), is_current);
        }
    }

    /// Attributes as applications see them ([`Shown`]).
    pub(crate) fn shown(&self, attr: &Attr) -> Attr {
        let mut attr = attr.clone();
        self.shown.apply(&mut attr);
        attr
    }

    /// The same for all in answers of the servers.
    pub(crate) fn show_all(&mut self, outcomes: &mut [Outcome]) {
        let mut show = |attr: &mut Attr| {
            self.shown.confirm(attr);
            self.shown.apply(attr);
        };
        for (reply, _) in outcomes.iter_mut().flatten() {
            match reply {
                Reply::Attr(attr) | Reply::Written { attr, .. } => show(attr),
                Reply::Entries { entries, .. } => entries.iter_mut().filter_map(|e| e.attr.as_mut()).for_each(&mut show),
                _ => {}
            }
        }
    }

    /// Whether it is a directory whose attributes the servers have told just now. What has changed since is known, but for its size.
    pub(crate) fn is_recent_dir(&self, gfid: Gfid) -> bool {
        let told = |object: &Object| object.seen.is_some_and(|seen| driver::since(seen) < FRESH_ROOT);
        self.object(gfid).is_some_and(|object| told(object) && object.attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Dir))
    }

    // ---- names ----

    pub(crate) fn name(&self, dir: Gfid, name: &Bytes) -> Option<Name> {
        self.object(dir)?.dir.names.get(name).copied().filter(|name| self.is_valid(dir, name))
    }

    fn is_valid(&self, dir: Gfid, name: &Name) -> bool {
        self.leases.keeps_name(dir, name.gfid, name.learned)
    }

    /// Whether it is certain that there is no such name. (Of some only the servers know what they stand for.)
    pub(crate) fn lacks_name(&self, dir: Gfid, name: &Bytes) -> bool {
        let is_ordinary = !name.starts_with(b".") || !matches!(&name[..], b"." | b".." | b".brickraft");
        let is_ordinary = is_ordinary && !name.is_empty() && name.len() <= NAME_BYTES_MAX && !dir.is_per_group();
        is_ordinary && self.whole(dir).is_some() && self.name(dir, name).is_none()
    }

    /// A directory of which all names are known. Those that a request is changing are not.
    fn whole(&self, dir: Gfid) -> Option<&Dir> {
        Some(&self.object(dir)?.dir).filter(|known| known.is_whole && !self.changing.contains_key(&dir))
    }

    /// A directory's mode and group, if they are all that new files in it inherit.
    pub(crate) fn plain_dir(&self, dir: Gfid) -> Option<&Attr> {
        self.object(dir)?.dir.plain.as_ref()
    }

    /// Another file is made in a directory: whether it is worth to get to know that.
    pub(crate) fn is_busy(&mut self, dir: Gfid) -> bool {
        // Under shared leases the first change has earned the lease.
        let threshold = 1 + u32::from(self.leases.is_exclusive());
        let dir = &mut self.entry(dir).dir;
        dir.made = dir.made.saturating_add(1);
        dir.made == threshold && !(dir.is_whole && dir.plain.is_some())
    }

    /// The name must be right at this moment.
    pub(crate) fn add_name(&mut self, dir: Gfid, name: &Bytes, mut to: Name) {
        if self.since(dir).is_none() {
            return;
        }
        let known = self.name(dir, name);
        if let Some(known) = known.filter(|known| known.gfid == to.gfid && matches!(to.link, Link::Unknown | Link::Pointer(None))) {
            to.link = known.link;
        }
        to.learned = self.time;
        let dir = &mut self.entry(dir).dir;
        dir.order.take_if(|_| known.is_none());
        self.names += usize::from(dir.names.insert(name.clone(), to).is_none());
    }

    pub(crate) fn take_name(&mut self, dir: Gfid, name: &Bytes) -> Option<Name> {
        self.object(dir)?;
        let taken = self.objects.get_mut(&dir)?.dir.names.remove(name);
        self.names -= usize::from(taken.is_some());
        taken.filter(|name| self.is_valid(dir, name))
    }

    fn mark_incomplete(&mut self, dir: Gfid) {
        let dir = &mut self.entry(dir).dir;
        // A listing that continued from a known position would make the names whole again, without those in doubt.
        (dir.is_whole, dir.next, dir.order) = (false, None, None);
    }

    /// Whether a directory's attributes and listing are cached.
    pub(crate) fn is_listed(&self, dir: Gfid) -> bool {
        self.attr(dir, Accuracy::Exact).is_some() && self.whole(dir).is_some_and(|dir| dir.order.is_some() && dir.next.is_none())
    }

    /// A page of a directory that was listed to its end, if `current_attr` tells the attributes of all that it shows.
    pub(crate) fn page(
        &self,
        dir: Gfid,
        (cookie, bytes): (u64, u32),
        plus: bool,
        current_attr: impl Fn(Gfid) -> Option<Attr>,
    ) -> Option<Reply> {
        let dir = self.whole(dir)?;
        let order = dir.order.as_ref().filter(|_| dir.next.is_none())?;
        let start = if cookie == 0 { 0 } else { order.iter().position(|(known, _)| *known == cookie)? + 1 };
        let (mut entries, mut used) = (Vec::new(), 0);
        for (cookie, name) in &order[start..] {
            let Some(&Name { gfid, kind, link, .. }) = dir.names.get(name) else { continue };
            used += name.len() + ENTRY_BYTES;
            if !entries.is_empty() && used > bytes as usize {
                return Some(Reply::Entries { entries, end: false });
            }
            let attr = match link {
                Link::Direct if plus => Some(current_attr(gfid)?),
                Link::Unknown if plus => return None,
                _ => None,
            };
            entries.push(DirEntry { cookie: *cookie, name: name.clone(), gfid, kind, attr });
        }
        Some(Reply::Entries { entries, end: true })
    }

    // ---- what the servers are asked for ----

    /// The object that a name in [`Gfid::FAR`] stands for.
    pub(crate) fn far(&self, name: &Bytes) -> Option<Gfid> {
        far_object(name).filter(|gfid| self.object(*gfid).is_some_and(|object| object.far.as_ref() == Some(name)))
    }

    /// The object loses its name in [`Gfid::FAR`].
    pub(crate) fn forget_far(&mut self, gfid: Gfid) {
        self.entry(gfid).far = None;
    }

    /// What must be known of a directory in which files are made. The last one is refused if it hands nothing down.
    pub(crate) fn questions(dir: Gfid, bytes: u32) -> [Step; 3] {
        [
            Step::plain(Fop::GetAttr { gfid: dir }),
            Step::plain(Fop::ReadDir { gfid: dir, cookie: 0, bytes, plus: false }),
            Step::plain(Fop::GetXattr { gfid: dir, name: Bytes::from_static(XATTR_DEFAULT) }),
        ]
    }

    /// An object was made here, in a directory that hands nothing down.
    pub(crate) fn is_new(&mut self, attr: &Attr) {
        self.learn_layout(attr.gfid, Layout::default());
        let Some(object) = self.leased_entry(attr.gfid, &Parts::ALL) else { return };
        (object.is_bare, object.is_new, object.has_size, object.seen) = (true, true, true, Some(driver::now()));
        if attr.kind == FileKind::Dir {
            object.dir.is_private = true;
            (object.dir.is_whole, object.dir.order, object.dir.plain) = (true, Some(Vec::new()), Some(attr.clone()));
        }
    }

    /// Size, blocks and links of a directory without names, as the bricks' file systems have them.
    pub(crate) const fn size_of_new_dirs(&self) -> Option<(u64, u64, u32)> {
        self.new_dirs
    }

    /// Whether no other mount has used a directory, or been told that it can rely on it.
    pub(crate) fn is_private(&self, dir: Gfid) -> bool {
        self.object(dir).is_some_and(|object| object.dir.is_private)
    }

    pub(crate) fn publish(&mut self, dir: Gfid) {
        self.objects.entry(dir).and_modify(|object| object.dir.is_private = false);
    }

    pub(crate) fn is_empty_dir(&self, dir: Gfid) -> bool {
        self.whole(dir).is_some_and(|known| !known.names.values().any(|name| self.is_valid(dir, name)))
    }
}

impl Object {
    /// Whether it is certain that the object does not have this extended attribute.
    pub(crate) fn lacks(&self, name: &Bytes) -> bool {
        self.lacks.contains(name) || self.is_bare && (name.starts_with(b"security.") || name == XATTR_ACCESS || name == XATTR_DEFAULT)
    }
}

impl Name {
    pub(crate) const fn of(gfid: Gfid, kind: FileKind) -> Self {
        Self { gfid, kind, link: Link::Direct, learned: 0 }
    }

    pub(crate) const fn is_plain(&self) -> bool {
        matches!(self.link, Link::Direct)
    }

    /// What a look-up tells of a pointer.
    pub(crate) const fn pointer(&self) -> Option<Reply> {
        match self.link {
            Link::Pointer(Some(pointer)) => Some(Reply::Pointer { pointer, to: self.gfid, kind: self.kind }),
            _ => None,
        }
    }
}
