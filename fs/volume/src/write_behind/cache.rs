//! What a mount knows of the volume for as long as nobody else changes it: names, attributes, and what is not there.
//!
//! An answer may arrive after a change that it does not show. So each change, when it begins and when it ends, notes the time at the
//! objects that it touches ([`MetadataCache::touch`]), and of an answer only what was not touched since its question is believed. While a
//! change is under way, no answer about its objects is.

mod leased;
mod requests;
mod tree_order;

use super::clock::next_ctime;
use super::direct_reads::Vouched;
use super::holdings::{Basis, Holdings};
use super::readdir_ahead::Walk;
use super::shown::Shown;
use brickraft_driver as driver;
use brickraft_driver::collections::HashMap;
use brickraft_vocabulary::acl::{XATTR_ACCESS, XATTR_DEFAULT};
use brickraft_vocabulary::fop::{Attr, DirEntry, FileKind, Fop, Gfid, NAME_BYTES_MAX, Reply, TimeSpec};
use brickraft_vocabulary::leases::Parts;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::pointer::parse_far_name;
use brickraft_vocabulary::project::ProjectId;
use brickraft_vocabulary::steps::{LATE_MAX, Outcome, Step};
use brickraft_vocabulary::stripe::Layout;
use bytes::Bytes;
use std::time::{Duration, Instant};

/// Objects and names that are remembered. Beyond that all is forgotten, and learnt anew.
const OBJECTS_MAX: usize = 200_000;
const NAMES_MAX: usize = 500_000;
/// So long attributes are believed. The servers themselves change only the root's: its owner is an option of the volume.
const FRESH: Duration = Duration::from_secs(60);
const FRESH_ROOT: Duration = Duration::from_secs(1);
/// After so many look-ups of unknown names a directory is listed, then page by page after so many more, up to the last number.
const MISSES: u32 = 6;
const MISSES_MORE: u32 = 8;
const MISSES_MAX: u32 = 32 * MISSES_MORE;
/// What an entry of a listing counts beside its name, in bytes.
const ENTRY_BYTES: usize = 128;

/// See the module's text.
#[derive(Debug, Default)]
pub(super) struct MetadataCache {
    leases: Holdings,
    /// Counts changes that begin or end.
    time: u64,
    objects: HashMap<Gfid, Object>,
    /// How many requests that change an object are under way.
    changing: HashMap<Gfid, usize>,
    /// Whose cookies the listings have.
    order: Order,
    /// Scratch entry for results that must not be cached.
    scrap: Object,
    names: usize,
    /// What names stood for, if anything, that were looked up where there is no lease: it changes with them.
    passing: HashMap<(Gfid, Bytes), Gfid>,
    new_dirs: Option<(u64, u64, u32)>,
    /// What was listed last, in order.
    listed: Vec<Gfid>,
    walk: Walk,
    /// It outlives all else: applications remember what they saw.
    shown: Shown,
}

/// How far an object's attributes are as the servers have them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Sure {
    /// Only the mode and the owner. Other mounts may have written it, so the size is a lower bound.
    #[default]
    Permissions,
    /// But for its blocks and the time of the last change (ctime).
    Roughly,
    /// But for that time, and the size of a directory.
    Nearly,
    Exactly,
}

/// What is known of an object.
#[derive(Debug, Default)]
pub(super) struct Object {
    /// When it became known.
    born: u64,
    /// The last change that began or ended.
    changed: u64,
    attr: Option<Attr>,
    sure: Sure,
    /// The size is current whatever `sure` says, because the lease has covered the content past the end since it was learned.
    has_size: bool,
    /// The mtime under which the kernel's pages are valid. All of them are leased.
    page_mtime: Option<TimeSpec>,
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
    pub(super) is_synced: bool,
    /// Its name in [`Gfid::FAR`], by which pointers find it. It goes with the object's bucket.
    far: Option<Bytes>,
    dir: Dir,
    /// The directory that it was last listed in, and its index in [`Dir::order`]. Only a hint for prefetching.
    position: Option<(Gfid, usize)>,
    /// The servers were asked for its content.
    pub(super) was_read: bool,
    /// The servers have answered an open.
    was_opened: bool,
    /// The primary has answered a read, so the next ones may be direct.
    pub(super) vouched: Option<Vouched>,
    /// A file's layout, with its [`Head::generation`](brickraft_vocabulary::stripe::Head::generation).
    pub(super) layout: Option<(Layout, u64)>,
    /// The encoded chunk sizes that came with the layout.
    pub(super) chunk_sizes: Bytes,
    /// No other mount has written the file since then.
    pub(super) is_head_current: bool,
    /// A change of the label recalls the lease, like any other change.
    pub(super) project: Option<ProjectId>,
}

impl Object {
    /// Whether a reader may rely on the cached size. A lookup shows only the primary's copy, which may have lost its end. An open makes
    /// the bricks compare their copies.
    pub(super) const fn is_compared(&self) -> bool {
        self.is_new || self.was_opened || self.was_read
    }
}

/// What is known of a directory's names.
#[derive(Debug, Default)]
struct Dir {
    names: HashMap<Bytes, Name>,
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
}

/// What a name stands for.
#[derive(Clone, Copy, Debug)]
pub(super) struct Name {
    pub(super) gfid: Gfid,
    pub(super) kind: FileKind,
    stands: Stands,
    /// When it was last known to be right.
    learned: u64,
}

/// How a name stands for its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stands {
    /// It is the object's own.
    Plainly,
    /// It is a pointer: this one, if that is known.
    Pointing(Option<Gfid>),
    /// In either way.
    Somehow,
}

/// The object that a name in [`Gfid::FAR`] tells.
pub(super) fn far_object(name: &[u8]) -> Option<Gfid> {
    parse_far_name(name).map(|(object, _)| object)
}

impl MetadataCache {
    /// From now on this is what counts; what is known from before that may be wrong. It precedes each use, and also empties a full cache.
    pub(super) fn keep(&mut self, basis: Basis, order: Order) {
        let is_full = self.objects.len().max(self.leases.len()) >= OBJECTS_MAX || self.names >= NAMES_MAX;
        if self.leases.set_basis(basis) || self.order != order || is_full {
            self.order = order;
            self.forget();
        }
    }

    pub(super) const fn leases(&self) -> &Holdings {
        &self.leases
    }

    pub(super) const fn walk(&mut self) -> &mut Walk {
        &mut self.walk
    }

    /// Since when what is learnt of an object can be believed; `None`: it cannot.
    fn since(&self, gfid: Gfid) -> Option<u64> {
        self.leases.since(gfid)
    }

    pub(super) fn forget(&mut self) {
        self.objects.clear();
        self.passing.clear();
        self.names = 0;
        self.time += 1;
        self.leases.clear(self.time);
    }

    pub(super) fn object(&self, gfid: Gfid) -> Option<&Object> {
        let since = self.since(gfid)?;
        self.objects.get(&gfid).filter(|object| object.born >= since)
    }

    /// An object's attributes, if they are as sure as that.
    pub(super) fn attr(&self, gfid: Gfid, sure: Sure) -> Option<&Attr> {
        let object = self.object(gfid).filter(|object| object.sure >= sure)?;
        let fresh = if gfid == Gfid::ROOT { FRESH_ROOT } else { FRESH };
        object.attr.as_ref().filter(|_| object.seen.is_some_and(|seen| driver::since(seen) < fresh))
    }

    /// How far the cached attributes are right.
    pub(super) fn sure(&self, gfid: Gfid) -> Sure {
        self.object(gfid).map(|object| object.sure).unwrap_or_default()
    }

    fn entry(&mut self, gfid: Gfid) -> &mut Object {
        let Some(since) = self.since(gfid) else {
            self.scrap = Object::default();
            return &mut self.scrap;
        };
        let new = || Object { born: self.time, changed: since, ..Object::default() };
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
    pub(super) fn touch(&mut self, gfid: Gfid) -> u64 {
        self.time += 1;
        let time = self.time;
        self.shown.changes(gfid);
        let object = self.entry(gfid);
        (object.changed, object.attr, object.is_synced) = (time, None, false);
        time
    }

    /// The same for a change whose outcome is certain.
    pub(super) fn foresee(&mut self, attr: Attr, sure: Sure) -> u64 {
        let (gfid, time) = (attr.gfid, self.touch(attr.gfid));
        self.shown.predict(&attr);
        let object = self.entry(gfid);
        if let Some(plain) = &mut object.dir.plain {
            (plain.mode, plain.gid) = (attr.mode, attr.gid);
        }
        (object.attr, object.sure) = (Some(attr), sure);
        time
    }

    /// Names in a directory come and go, `dirs` of them those of directories.
    pub(super) fn foresee_names(&mut self, dir: Gfid, time: TimeSpec, dirs: i32) {
        match self.attr(dir, Sure::Permissions).cloned() {
            Some(attr) => {
                // Not every file system counts them.
                let nlink = if attr.nlink > 1 { attr.nlink.saturating_add_signed(dirs) } else { attr.nlink };
                self.foresee(Attr { mtime: time, ctime: next_ctime(&attr, time), nlink, ..attr }, self.sure(dir).min(Sure::Nearly))
            }
            None => self.touch(dir),
        };
    }

    /// Whether an answer to a question that was asked at `asked` still holds for an object.
    pub(super) fn holds(&self, gfid: Gfid, asked: u64) -> bool {
        self.holds_for(gfid, &Parts::STAT.with(&Parts::CONTENT), asked)
    }

    /// The same for some of its parts.
    pub(super) fn holds_for(&self, gfid: Gfid, parts: &Parts, asked: u64) -> bool {
        self.leases.covers(gfid, parts, asked)
            && !self.changing.contains_key(&gfid)
            && self.since(gfid).is_some_and(|since| self.object(gfid).map_or(since, |object| object.changed) <= asked)
    }

    /// The time of a question that is asked now.
    pub(super) const fn now(&self) -> u64 {
        self.time
    }

    /// See [`Object::vouched`].
    pub(super) fn vouch(&mut self, gfid: Gfid, vouched: Option<Vouched>) {
        self.entry(gfid).vouched = vouched;
    }

    /// The servers told an object's attributes.
    pub(super) fn learn_attr(&mut self, attr: &Attr, asked: u64) {
        if !self.holds_for(attr.gfid, &Parts::PERMISSIONS, asked) {
            return;
        }
        self.shown.confirm(attr);
        let sure = if self.leases.reads(attr.gfid, &Parts::ATTRIBUTES) { Sure::Exactly } else { Sure::Permissions };
        let has_size = [Parts::CONTENT, Parts::bytes(attr.size..u64::MAX)].iter().any(|tail| self.leases.reads(attr.gfid, tail));
        let object = self.entry(attr.gfid);
        // Its chunk sizes would lack the growth by other mounts.
        object.layout.take_if(|_| !object.is_head_current && object.attr.as_ref().is_some_and(|known| known.size != attr.size));
        (object.attr, object.sure, object.has_size, object.seen) = (Some(attr.clone()), sure, has_size, Some(driver::now()));
    }

    /// The target of an object that `is_link`, or else its access ACL.
    pub(super) fn text(&self, gfid: Gfid, is_link: bool) -> Option<Bytes> {
        self.attr(gfid, Sure::Permissions).filter(|attr| (attr.kind == FileKind::Symlink) == is_link)?;
        self.object(gfid)?.text.as_deref().map(Bytes::copy_from_slice)
    }

    pub(super) fn forget_text(&mut self, gfid: Gfid) {
        self.entry(gfid).text = None;
    }

    /// The object was durable as it was at `asked`.
    pub(super) fn learn_synced(&mut self, gfid: Gfid, asked: u64) {
        if self.holds(gfid, asked) {
            self.entry(gfid).is_synced = true;
        }
    }

    pub(super) fn learn_project(&mut self, gfid: Gfid, project: ProjectId) {
        if let Some(object) = self.leased_entry(gfid, &Parts::PERMISSIONS) {
            object.project = Some(project);
        }
    }

    pub(super) fn learn_chunk_sizes(&mut self, gfid: Gfid, sizes: &[u8]) {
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
    pub(super) fn shown(&self, attr: &Attr) -> Attr {
        let mut attr = attr.clone();
        self.shown.apply(&mut attr);
        attr
    }

    /// The same for all in answers of the servers.
    pub(super) fn show_all(&mut self, outcomes: &mut [Outcome]) {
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
    pub(super) fn is_recent_dir(&self, gfid: Gfid) -> bool {
        let told = |object: &Object| object.seen.is_some_and(|seen| driver::since(seen) < FRESH_ROOT);
        self.object(gfid).is_some_and(|object| told(object) && object.attr.as_ref().is_some_and(|attr| attr.kind == FileKind::Dir))
    }

    // ---- names ----

    pub(super) fn name(&self, dir: Gfid, name: &Bytes) -> Option<Name> {
        self.object(dir)?.dir.names.get(name).copied().filter(|name| self.is_valid(dir, name))
    }

    fn is_valid(&self, dir: Gfid, name: &Name) -> bool {
        self.leases.keeps_name(dir, name.gfid, name.learned)
    }

    /// Whether it is certain that there is no such name. (Of some only the servers know what they stand for.)
    pub(super) fn lacks_name(&self, dir: Gfid, name: &Bytes) -> bool {
        let is_ordinary = !name.starts_with(b".") || !matches!(&name[..], b"." | b".." | b".brickraft");
        let is_ordinary = is_ordinary && !name.is_empty() && name.len() <= NAME_BYTES_MAX && !dir.is_per_group();
        is_ordinary && self.whole(dir).is_some() && self.name(dir, name).is_none()
    }

    /// A directory of which all names are known. Those that a request is changing are not.
    fn whole(&self, dir: Gfid) -> Option<&Dir> {
        Some(&self.object(dir)?.dir).filter(|known| known.is_whole && !self.changing.contains_key(&dir))
    }

    /// A directory's mode and group, if they are all that new files in it inherit.
    pub(super) fn plain_dir(&self, dir: Gfid) -> Option<&Attr> {
        self.object(dir)?.dir.plain.as_ref()
    }

    /// Another file is made in a directory: whether it is worth to get to know that.
    pub(super) fn is_busy(&mut self, dir: Gfid) -> bool {
        // Under shared leases the first change has earned the lease.
        let threshold = 1 + u32::from(self.leases.is_exclusive());
        let dir = &mut self.entry(dir).dir;
        dir.made = dir.made.saturating_add(1);
        dir.made == threshold && !(dir.is_whole && dir.plain.is_some())
    }

    /// The name must be right at this moment.
    pub(super) fn add_name(&mut self, dir: Gfid, name: &Bytes, mut to: Name) {
        if self.since(dir).is_none() {
            return;
        }
        let known = self.name(dir, name);
        if let Some(known) = known.filter(|known| known.gfid == to.gfid && matches!(to.stands, Stands::Somehow | Stands::Pointing(None))) {
            to.stands = known.stands;
        }
        to.learned = self.time;
        let dir = &mut self.entry(dir).dir;
        dir.order.take_if(|_| known.is_none());
        self.names += usize::from(dir.names.insert(name.clone(), to).is_none());
    }

    pub(super) fn take_name(&mut self, dir: Gfid, name: &Bytes) -> Option<Name> {
        self.object(dir)?;
        let taken = self.objects.get_mut(&dir)?.dir.names.remove(name);
        self.names -= usize::from(taken.is_some());
        taken.filter(|name| self.is_valid(dir, name))
    }

    fn doubt(&mut self, dir: Gfid) {
        let dir = &mut self.entry(dir).dir;
        // A listing that continued from a known position would make the names whole again, without those in doubt.
        (dir.is_whole, dir.next, dir.order) = (false, None, None);
    }

    /// Whether a directory's attributes and listing are cached.
    pub(super) fn is_listed(&self, dir: Gfid) -> bool {
        self.attr(dir, Sure::Exactly).is_some() && self.whole(dir).is_some_and(|dir| dir.order.is_some() && dir.next.is_none())
    }

    /// A page of a directory that was listed to its end, if `certain` tells the attributes of all that it shows.
    pub(super) fn page(&self, dir: Gfid, (cookie, bytes): (u64, u32), plus: bool, certain: impl Fn(Gfid) -> Option<Attr>) -> Option<Reply> {
        let dir = self.whole(dir)?;
        let order = dir.order.as_ref().filter(|_| dir.next.is_none())?;
        let start = if cookie == 0 { 0 } else { order.iter().position(|(known, _)| *known == cookie)? + 1 };
        let (mut entries, mut used) = (Vec::new(), 0);
        for (cookie, name) in &order[start..] {
            let Some(&Name { gfid, kind, stands, .. }) = dir.names.get(name) else { continue };
            used += name.len() + ENTRY_BYTES;
            if !entries.is_empty() && used > bytes as usize {
                return Some(Reply::Entries { entries, end: false });
            }
            let attr = match stands {
                Stands::Plainly if plus => Some(certain(gfid)?),
                Stands::Somehow if plus => return None,
                _ => None,
            };
            entries.push(DirEntry { cookie: *cookie, name: name.clone(), gfid, kind, attr });
        }
        Some(Reply::Entries { entries, end: true })
    }

    // ---- what the servers are asked for ----

    /// The object that a name in [`Gfid::FAR`] stands for.
    pub(super) fn far(&self, name: &Bytes) -> Option<Gfid> {
        far_object(name).filter(|gfid| self.object(*gfid).is_some_and(|object| object.far.as_ref() == Some(name)))
    }

    /// The object loses its name in [`Gfid::FAR`].
    pub(super) fn forget_far(&mut self, gfid: Gfid) {
        self.entry(gfid).far = None;
    }

    /// Who looks at an extended attribute of one object that was listed will look at it in the next ones too.
    pub(super) fn questions_ahead(&self, gfid: Gfid, name: &Bytes) -> Vec<Step> {
        // Without a lease the answers could not be remembered, and would be asked for again and again.
        let listed = self.listed.iter().position(|listed| *listed == gfid).filter(|_| self.leases.reads(gfid, &Parts::PERMISSIONS));
        let Some(at) = listed else { return Vec::new() };
        let unknown =
            |gfid: &&Gfid| self.leases.reads(**gfid, &Parts::PERMISSIONS) && !self.object(**gfid).is_some_and(|object| object.lacks(name));
        let ask = |gfid: &Gfid| Step::Late { fop: Fop::GetXattr { gfid: *gfid, name: name.clone() }, bytes: 0, time: TimeSpec::default() };
        self.listed[at..].iter().filter(unknown).take(LATE_MAX).map(ask).collect()
    }

    pub(super) fn listed(&self) -> &[Gfid] {
        &self.listed
    }

    pub(super) fn forget_listing(&mut self) {
        self.listed.clear();
    }

    /// What must be known of a directory in which files are made. The last one is refused if it hands nothing down.
    pub(super) fn questions(dir: Gfid, bytes: u32) -> [Step; 3] {
        [
            Step::plain(Fop::GetAttr { gfid: dir }),
            Step::plain(Fop::ReadDir { gfid: dir, cookie: 0, bytes, plus: false }),
            Step::plain(Fop::GetXattr { gfid: dir, name: Bytes::from_static(XATTR_DEFAULT) }),
        ]
    }

    /// An object was made here, in a directory that hands nothing down.
    pub(super) fn is_new(&mut self, attr: &Attr) {
        self.learn_layout(attr.gfid, Layout::default());
        let Some(object) = self.leased_entry(attr.gfid, &Parts::ALL) else { return };
        (object.is_bare, object.is_new, object.has_size, object.seen) = (true, true, true, Some(driver::now()));
        if attr.kind == FileKind::Dir {
            (object.dir.is_whole, object.dir.order, object.dir.plain) = (true, Some(Vec::new()), Some(attr.clone()));
        }
    }

    /// Size, blocks and links of a directory without names, as the bricks' file systems have them.
    pub(super) const fn size_of_new_dirs(&self) -> Option<(u64, u64, u32)> {
        self.new_dirs
    }

    pub(super) fn is_empty_dir(&self, dir: Gfid) -> bool {
        self.whole(dir).is_some_and(|known| !known.names.values().any(|name| self.is_valid(dir, name)))
    }

    /// A name was looked up that is not cached: where to go on with a listing, if that is worth it by now.
    pub(super) fn next_page(&mut self, dir: Gfid) -> Option<u64> {
        let dir = &mut self.leased_entry(dir, &Parts::CONTENT)?.dir;
        dir.misses = dir.misses.saturating_add(1);
        let is_time = dir.misses == MISSES || dir.misses.is_multiple_of(MISSES_MORE);
        (is_time && !dir.is_whole && dir.misses < MISSES_MAX).then(|| dir.next.unwrap_or(0))
    }
}

impl Object {
    /// Whether it is certain that the object does not have this extended attribute.
    pub(super) fn lacks(&self, name: &Bytes) -> bool {
        self.lacks.contains(name) || self.is_bare && (name.starts_with(b"security.") || name == XATTR_ACCESS || name == XATTR_DEFAULT)
    }
}

impl Name {
    pub(super) const fn of(gfid: Gfid, kind: FileKind) -> Self {
        Self { gfid, kind, stands: Stands::Plainly, learned: 0 }
    }

    pub(super) const fn is_plain(&self) -> bool {
        matches!(self.stands, Stands::Plainly)
    }

    /// What a look-up tells of a pointer.
    pub(super) const fn pointer(&self) -> Option<Reply> {
        match self.stands {
            Stands::Pointing(Some(pointer)) => Some(Reply::Pointer { pointer, to: self.gfid, kind: self.kind }),
            _ => None,
        }
    }
}
