//! Node ids, which are the kernel's names for objects, and inode numbers, which applications see. Both stay the same over remounts.
//!
//! A node id is the first 64 bits of the gfid, which suffice to find the object again (`export`); the root's is 1, as FUSE wants it. Should two
//! live objects share those bits, the later one gets the next free id. A live file that goes to another bucket keeps its id.
//! An inode number is the last 64 bits, which never change.

mod acls;
mod resume;

use super::kernel_cache::Validity;
use super::permissions::Ownership;
use super::permissions::SET_GID;
use super::sharded::Sharded;
use brickraft_vocabulary::caller::Alone;
use brickraft_vocabulary::fop::{Attr, Bucket, Errno, FileKind, Gfid, TimeSpec};
use brickraft_vocabulary::journal::Journal;
use brickraft_vocabulary::listing::Order;
use bytes::Bytes;
use fuser::INodeNo;
use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::{Duration, Instant};

#[derive(Debug, Default)]
pub(super) struct Nodes {
    live: Sharded<Node>,
    /// Locked before `live`. Only requests that add or remove a node, or change its name, lock it exclusively.
    index: RwLock<Index>,
    journal: Journal,
}

/// The components of a path.
pub(super) const DEPTH_MAX: usize = 2048;

/// A name in a directory.
pub(super) type Place = (Gfid, Bytes);

/// Other ways to the live nodes.
#[derive(Debug, Default)]
struct Index {
    /// By gfid without its bucket.
    ids: HashMap<Gfid, u64>,
    /// Directories by their places.
    dirs: HashMap<Place, u64>,
    /// Other objects by their labels, while the kernel may have them there.
    files: HashMap<Place, u64>,
    journal: Journal,
}

#[derive(Debug)]
struct Node {
    gfid: Gfid,
    /// `None` after a handover, until the next reply.
    kind: Option<FileKind>,
    /// Of a directory: its attributes as last seen.
    dir: Option<Box<Attr>>,
    lookups: u64,
    content: Content,
    /// Of a directory: where the kernel has it.
    place: Option<Place>,
    /// Of other objects: the name that they were last found under. It may be outdated.
    label: Option<Place>,
    /// When a lookup last replaced that name.
    relabelled: Option<Instant>,
    /// Its group, if it has the set-group-id bit.
    set_gid_group: Option<u32>,
    /// What the kernel has. `None` if that is uncertain: it was told different values, and may have discarded a reply or be using an older one.
    owner: Option<Ownership>,
    /// The mode, owner and group in the last reply.
    access: Option<[u32; 3]>,
    /// The ctime in that reply.
    ctime: Option<TimeSpec>,
    /// Set while the kernel may have cached an ACL.
    acl: Option<acls::CachedAcl>,
    /// Of a directory: since when this mount had been alone as the kernel began to keep its listing, and whose cookies that has.
    listed: Option<(Instant, Order)>,
}

/// For so long after a file's last write the kernel keeps its pages at the price of a question before each read.
const WRITTEN: Duration = Duration::from_secs(10);

/// Of a file: whether the kernel's pages are still right. It drops them all when it is told another mtime, and each write makes
/// one, its own too. So while nobody else writes, who reads through an open file is told the old one; stat(2) never is.
#[derive(Debug, Default)]
struct Content {
    /// The mtime that the kernel was told last, and since when this mount had been alone then.
    told: Option<(TimeSpec, Instant)>,
    /// The attributes since the last write.
    written: Option<Box<(Attr, Alone)>>,
    written_at: Option<Instant>,
    /// The validity of the kernel's pages at the last close. `None`: it has none.
    pages: Option<Box<Validity>>,
    /// The mtime in the last reply of any kind.
    mtime: Option<TimeSpec>,
    /// The size in that reply.
    size: u64,
    /// Changes that began or ended.
    changes: u64,
}

impl Nodes {
    fn index(&self) -> RwLockReadGuard<'_, Index> {
        self.index.read().expect("no panic holds it")
    }

    fn index_mut(&self) -> RwLockWriteGuard<'_, Index> {
        self.index.write().expect("no panic holds it")
    }

    /// Counts one lookup, as each answer with an entry does.
    pub(super) fn looked_up(&self, attr: &Attr) -> INodeNo {
        let count = |number| {
            let mut live = self.live.of(number);
            let node = live.entry(number).or_insert_with(|| Node::new(attr));
            node.lookups += 1;
            node.note(attr);
            resume::save(&self.journal, number, Some(node));
            INodeNo(number)
        };
        let known = self.index().ids.get(&identity(attr.gfid)).copied().map(count);
        known.unwrap_or_else(|| count(*self.index_mut().ids.entry(identity(attr.gfid)).or_insert_with(|| free_id(&self.live, attr.gfid))))
    }

    /// Remembers what an answer without a lookup told of a live object.
    pub(super) fn seen(&self, attr: &Attr) {
        if attr.gfid == Gfid::ROOT {
            let root = INodeNo::ROOT.0;
            self.live.of(root).entry(root).or_insert_with(|| Node { lookups: 1, owner: None, ..Node::new(attr) }).note(attr);
        } else if let Some(&number) = self.index().ids.get(&identity(attr.gfid))
            && let Some(node) = self.live.of(number).get_mut(&number)
        {
            let before = (node.gfid, node.set_gid_group);
            node.note(attr);
            if before != (node.gfid, node.set_gid_group) {
                resume::save(&self.journal, number, Some(node));
            }
        }
    }

    /// The kernel is told that an object has this name.
    pub(super) fn found_at(&self, ino: INodeNo, parent: Gfid, name: &[u8]) {
        let place = (parent, Bytes::copy_from_slice(name));
        let is_dir = self.live.of(ino.0).get(&ino.0).is_some_and(|node| node.dir.is_some());
        let is_known = |index: &Index| if is_dir { &index.dirs } else { &index.files }.get(&place) == Some(&ino.0);
        if is_known(&self.index()) {
            return;
        }
        if let Some(node) = self.live.of(ino.0).get_mut(&ino.0).filter(|node| node.label.as_ref().is_some_and(|old| *old != place)) {
            node.relabelled = Some(Instant::now());
        }
        if is_dir { self.index_mut().place(&self.live, ino.0, Some(place)) } else { self.index_mut().label(&self.live, ino.0, Some(place)) }
    }

    /// Whether the kernel has last found an object under another name than this, or a file under two names within the time `recent`.
    /// Any thread's lookup changes a file's label, but leaves the kernel's entry for the old name.
    pub(super) fn may_have_other_name(&self, gfid: Gfid, (parent, name): (Gfid, &[u8]), recent: Duration) -> bool {
        let Some(INodeNo(number)) = self.id_of(gfid) else { return false };
        self.live.of(number).get(&number).is_some_and(|node| {
            node.name().is_none_or(|known| (known.0, &known.1[..]) != (parent, name))
                || node.relabelled.is_some_and(|at| at.elapsed() < recent)
        })
    }

    /// Counts another lookup of the node that was last found under this name, and returns what is known of its attributes.
    /// Nothing is mounted on symbolic links, which are left out.
    pub(super) fn look_up_again(&self, parent: Gfid, name: &[u8]) -> Option<(INodeNo, Attr)> {
        let (index, place) = (self.index(), (parent, Bytes::copy_from_slice(name)));
        let number = *index.dirs.get(&place).or_else(|| index.files.get(&place))?;
        let mut live = self.live.of(number);
        let node = live.get_mut(&number)?;
        let attr = node.dir.as_deref().cloned().or_else(|| {
            let (kind, [mode, uid, gid]) = (node.kind.filter(|kind| *kind != FileKind::Symlink)?, node.access?);
            let (gfid, size, mtime, ctime) = (node.gfid, node.content.size, node.content.mtime?, node.ctime?);
            Some(Attr { gfid, kind, mode, nlink: 1, uid, gid, rdev: 0, size, blocks: 0, atime: mtime, mtime, ctime })
        })?;
        node.lookups += 1;
        resume::save(&self.journal, number, Some(node));
        Some((INodeNo(number), attr))
    }

    /// The last known path of an object, from the root of the mount.
    pub(super) fn path_of(&self, mut gfid: Gfid) -> Option<PathBuf> {
        let (index, mut names) = (self.index(), Vec::new());
        while gfid != Gfid::ROOT {
            let number = *index.ids.get(&identity(gfid))?;
            let (parent, name) = self.live.of(number).get(&number)?.name().filter(|_| names.len() < DEPTH_MAX)?;
            names.push(name);
            gfid = parent;
        }
        Some(names.iter().rev().map(|name| OsStr::from_bytes(name)).collect())
    }

    /// A rename through this mount has succeeded.
    pub(super) fn renamed(&self, from: Place, to: Place, exchanged: bool) {
        let mut index = self.index_mut();
        let (file, replaced) = (index.files.remove(&from), index.files.remove(&to));
        for (number, place) in [(replaced.filter(|_| exchanged), &from), (file, &to)] {
            number.into_iter().for_each(|number| index.label(&self.live, number, Some(place.clone())));
        }
        let (source, target) = (index.dirs.get(&from).copied(), index.dirs.get(&to).copied());
        for (number, place) in [(target, exchanged.then_some(from)), (source, Some(to))] {
            number.into_iter().for_each(|number| index.place(&self.live, number, place.clone()));
        }
    }

    /// An rmdir or unlink through this mount has succeeded.
    pub(super) fn removed(&self, place: &Place) {
        let mut index = self.index_mut();
        index.files.remove(place);
        if let Some(number) = index.dirs.get(place).copied() {
            index.place(&self.live, number, None);
        }
    }

    /// What fstat(2) says of a directory that is gone, and that the kernel no longer has under a name: only descriptors lead there.
    pub(super) fn removed_dir(&self, ino: INodeNo) -> Option<Attr> {
        let live = self.live.of(ino.0);
        let attr = live.get(&ino.0).filter(|node| node.place.is_none())?.dir.as_deref()?;
        Some(Attr { nlink: 0, ..attr.clone() })
    }

    /// The directory in which the kernel has a directory.
    pub(super) fn parent(&self, ino: INodeNo) -> Option<Gfid> {
        self.live.of(ino.0).get(&ino.0)?.place.as_ref().map(|(parent, _)| *parent)
    }

    /// The same with its name there.
    pub(super) fn place(&self, ino: INodeNo) -> Option<Place> {
        self.live.of(ino.0).get(&ino.0)?.place.clone()
    }

    /// The node of an object that the kernel has.
    pub(super) fn id_of(&self, gfid: Gfid) -> Option<INodeNo> {
        if identity(gfid) == identity(Gfid::ROOT) {
            Some(INodeNo::ROOT)
        } else {
            self.index().ids.get(&identity(gfid)).copied().map(INodeNo)
        }
    }

    /// Whether the kernel has the object, and would check permissions or read differently with these attributes.
    pub(super) fn is_changed(&self, attr: &Attr) -> bool {
        let Some(ino) = self.id_of(attr.gfid) else { return false };
        self.live.of(ino.0).get(&ino.0).is_none_or(|node| {
            node.access != Some([attr.mode, attr.uid, attr.gid])
                || (node.dir.is_none() && (node.content.mtime, node.content.size) != (Some(attr.mtime), attr.size))
        })
    }

    /// Whether this is the ctime that the kernel was last told.
    pub(super) fn has_ctime(&self, ino: INodeNo, ctime: TimeSpec) -> bool {
        self.live.of(ino.0).get(&ino.0).is_some_and(|node| node.ctime == Some(ctime))
    }

    /// The group of an object that had the set-group-id bit when it was last seen.
    pub(super) fn set_gid_group(&self, ino: INodeNo) -> Option<u32> {
        self.live.of(ino.0).get(&ino.0)?.set_gid_group
    }

    /// What a read through an open file is told without a question to the servers, where that is known.
    pub(super) fn unchanged(&self, ino: INodeNo) -> Option<Attr> {
        let live = self.live.of(ino.0);
        let content = &live.get(&ino.0)?.content;
        let (attr, alone) = content.written.as_deref().filter(|(_, alone)| Instant::now() < alone.until)?;
        content.as_before(attr, *alone)
    }

    /// `attr`, which was asked for when there had been `changes`, with the mtime that the kernel knows: where only this mount
    /// has written since, and not long ago. `lease` is the exclusive lease that covered the answer.
    pub(super) fn as_before(&self, lease: Option<Alone>, ino: INodeNo, changes: u64, attr: &Attr) -> Option<Attr> {
        let alone = lease?;
        let mut live = self.live.of(ino.0);
        let content = &mut live.get_mut(&ino.0)?.content;
        content.written_at.filter(|at| at.elapsed() < WRITTEN)?;
        let before = content.as_before(attr, alone)?;
        if content.changes == changes {
            content.written = Some(Box::new((attr.clone(), alone)));
        }
        Some(before)
    }

    /// Of a closed file: the validity of its pages if the kernel may have any, and the size that it was last told.
    pub(super) fn cached_content(&self, ino: INodeNo) -> (Option<Validity>, u64) {
        let live = self.live.of(ino.0);
        live.get(&ino.0).map_or((None, 0), |node| (node.content.pages.as_deref().copied(), node.content.size))
    }

    /// A file was closed for the last time.
    pub(super) fn keep_pages(&self, ino: INodeNo, validity: Option<Validity>) {
        self.live.of(ino.0).entry(ino.0).and_modify(|node| node.content.pages = validity.map(Box::new));
    }

    /// Whether the kernel's listing of a directory is right still, for who opens it now; from now on it is.
    pub(super) fn keeps_listing(&self, ino: INodeNo, alone: Option<Alone>, order: Order) -> bool {
        let now = alone.map(|alone| (alone.since, order));
        let mut live = self.live.of(ino.0);
        live.get_mut(&ino.0).is_some_and(|node| std::mem::replace(&mut node.listed, now) == now && now.is_some())
    }

    /// The kernel is to drop its listing of a directory at the next open.
    pub(super) fn drop_listing(&self, ino: INodeNo) {
        self.live.of(ino.0).entry(ino.0).and_modify(|node| node.listed = None);
    }

    /// Whether the kernel has certainly checked permissions against this ownership.
    pub(super) fn has_owner(&self, ino: INodeNo, attr: &Attr) -> bool {
        self.live.of(ino.0).get(&ino.0).is_some_and(|node| node.owner == Some(Ownership::of(attr)))
    }

    /// The attributes of a directory, if it was sticky when it was last seen.
    pub(super) fn sticky_dir(&self, ino: INodeNo) -> Option<Attr> {
        let live = self.live.of(ino.0);
        live.get(&ino.0)?.dir.as_deref().filter(|attr| Ownership::of(attr).is_sticky_dir).cloned()
    }

    /// Notes the reply to a SETATTR. The kernel always applies that, under the lock that it also holds for its permission checks.
    pub(super) fn reset_owner(&self, ino: INodeNo, attr: &Attr) {
        self.live.of(ino.0).entry(ino.0).and_modify(|node| node.owner = Some(Ownership::of(attr)));
    }

    /// Whether the kernel already has this mtime for a file.
    pub(super) fn has_mtime(&self, ino: INodeNo, mtime: TimeSpec) -> bool {
        self.live.of(ino.0).get(&ino.0).is_some_and(|node| node.content.mtime == Some(mtime))
    }

    /// Whether this is the size that the kernel was last told for a file.
    pub(super) fn has_size(&self, ino: INodeNo, size: u64) -> bool {
        self.live.of(ino.0).get(&ino.0).is_some_and(|node| node.content.size == size)
    }

    pub(super) fn is_dir(&self, ino: INodeNo) -> bool {
        ino == INodeNo::ROOT || self.live.of(ino.0).get(&ino.0).is_some_and(|n| n.dir.is_some())
    }

    /// Counts changes of a file; goes on with each that begins or ends.
    pub(super) fn changes_of(&self, ino: INodeNo) -> u64 {
        self.live.of(ino.0).get(&ino.0).map_or(0, |node| node.content.changes)
    }

    /// The kernel was told an mtime that was asked for when there had been `changes`.
    pub(super) fn told(&self, lease: Option<Alone>, ino: INodeNo, changes: u64, mtime: TimeSpec) {
        if let Some(node) = self.live.of(ino.0).get_mut(&ino.0)
            && node.content.changes == changes
        {
            node.content.told = lease.map(|alone| (mtime, alone.since));
        }
    }

    /// A write through the kernel's pages begins.
    pub(super) fn writes(&self, ino: INodeNo) -> u64 {
        let mut live = self.live.of(ino.0);
        live.get_mut(&ino.0).map_or(0, |node| node.content.change())
    }

    /// It has ended; `begun` is what [`Nodes::writes`] gave.
    pub(super) fn wrote(&self, lease: Option<Alone>, ino: INodeNo, begun: u64, attr: Attr) {
        let mut live = self.live.of(ino.0);
        let Some(node) = live.get_mut(&ino.0) else { return };
        let undisturbed = node.content.changes == begun;
        node.content.change();
        node.content.written = lease.filter(|_| undisturbed).map(|alone| Box::new((attr, alone)));
        node.content.written_at = Some(Instant::now());
    }

    /// Another change begins or ends: the kernel must look at the file anew.
    pub(super) fn changes(&self, ino: INodeNo) {
        if let Some(node) = self.live.of(ino.0).get_mut(&ino.0) {
            node.content.change();
            node.content.told = None;
        }
    }

    /// The object behind a number.
    ///
    /// # Errors
    /// `ESTALE` when the kernel names what it has forgotten.
    pub(super) fn gfid(&self, ino: INodeNo) -> Result<Gfid, Errno> {
        if ino == INodeNo::ROOT {
            return Ok(Gfid::ROOT);
        }
        let live = self.live.of(ino.0);
        live.get(&ino.0).map(|n| n.gfid).ok_or(Errno::ESTALE)
    }

    /// What the kernel is to hear when an object is not there any more. A file may have been replaced, or have gone to another bucket,
    /// since its name was looked up: on `ESTALE` the kernel looks it up anew.
    pub(super) fn gone(&self, ino: INodeNo) -> Errno {
        if self.is_dir(ino) { Errno::ENOENT } else { Errno::ESTALE }
    }

    /// The kernel drops `lookups` of its references.
    pub(super) fn forget(&self, ino: INodeNo, lookups: u64) {
        let mut index = self.index_mut();
        let count_down = |node: &mut Node| {
            node.lookups = node.lookups.saturating_sub(lookups);
            (node.gfid, node.lookups)
        };
        let Some((gfid, left)) = self.live.of(ino.0).get_mut(&ino.0).map(count_down) else { return };
        if left == 0 {
            index.ids.remove(&identity(gfid));
            index.place(&self.live, ino.0, None);
            index.label(&self.live, ino.0, None);
            self.live.of(ino.0).remove(&ino.0);
        }
        resume::save(&self.journal, ino.0, self.live.of(ino.0).get(&ino.0));
    }
}

impl Index {
    fn label(&mut self, live: &Sharded<Node>, number: u64, label: Option<Place>) {
        let mut live = live.of(number);
        let Some(node) = live.get_mut(&number) else { return };
        if let Some(old) = std::mem::replace(&mut node.label, label.clone()).filter(|old| self.files.get(old) == Some(&number)) {
            self.files.remove(&old);
        }
        self.files.extend(label.map(|label| (label, number)));
    }

    fn place(&mut self, live: &Sharded<Node>, number: u64, place: Option<Place>) {
        let mut live = live.of(number);
        let Some(node) = live.get_mut(&number).filter(|node| node.place != place) else { return };
        if let Some(old) = std::mem::replace(&mut node.place, place.clone())
            && self.dirs.get(&old) == Some(&number)
        {
            self.dirs.remove(&old);
        }
        self.dirs.extend(place.map(|place| (place, number)));
        // The kernel's listing has the old `..`.
        node.listed = None;
        resume::save(&self.journal, number, Some(node));
    }
}

impl Content {
    fn change(&mut self) -> u64 {
        self.written = None;
        self.changes += 1;
        self.changes
    }

    fn as_before(&self, attr: &Attr, alone: Alone) -> Option<Attr> {
        let (mtime, _) = self.told.filter(|(_, since)| *since == alone.since)?;
        Some(Attr { mtime, ..attr.clone() })
    }
}

impl Node {
    fn new(attr: &Attr) -> Self {
        Self {
            gfid: attr.gfid,
            kind: None,
            dir: None,
            lookups: 0,
            relabelled: None,
            content: Content::default(),
            place: None,
            set_gid_group: None,
            owner: Some(Ownership::of(attr)),
            access: None,
            ctime: None,
            acl: None,
            label: None,
            listed: None,
        }
    }

    fn name(&self) -> Option<Place> {
        self.place.as_ref().or(self.label.as_ref()).cloned()
    }

    fn note(&mut self, attr: &Attr) {
        (self.gfid, self.access, self.ctime) = (attr.gfid, Some([attr.mode, attr.uid, attr.gid]), Some(attr.ctime));
        self.kind = Some(attr.kind);
        self.owner.take_if(|owner| *owner != Ownership::of(attr));
        self.set_gid_group = (attr.mode & SET_GID != 0).then_some(attr.gid);
        if attr.kind == FileKind::Dir {
            self.dir = Some(Box::new(attr.clone()));
        } else {
            (self.content.told, self.content.mtime, self.content.size) = (None, Some(attr.mtime), attr.size);
        }
    }
}

/// What stays of a gfid when its file goes to another bucket.
pub(super) const fn identity(gfid: Gfid) -> Gfid {
    gfid.moved_to(Bucket(0))
}

/// The id for an object that has none.
fn free_id(live: &Sharded<Node>, gfid: Gfid) -> u64 {
    if gfid == Gfid::ROOT {
        return INodeNo::ROOT.0;
    }
    let mut number = (u128::from_be_bytes(gfid.0) >> 64) as u64;
    // 0 is no node and 1 is the root's.
    while number <= 1 || live.of(number).contains_key(&number) {
        number = number.wrapping_add(1);
    }
    number
}

/// An object's `st_ino`; `small`: folded into 32 bits.
pub(super) fn inode_number(gfid: Gfid, small: bool) -> u64 {
    let number = u128::from_be_bytes(gfid.0) as u64;
    let number = if small { (number ^ (number >> 32)) & u64::from(u32::MAX) } else { number };
    if gfid == Gfid::ROOT { 1 } else { number.max(2) }
}

/// Goes into file handles with the node id, and tells objects apart that share that.
pub(super) fn generation(gfid: Gfid) -> u64 {
    if gfid == Gfid::ROOT { 0 } else { u64::from(u128::from_be_bytes(gfid.0) as u32) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attr(gfid: Gfid) -> Attr {
        let now = brickraft_vocabulary::fop::TimeSpec::default();
        Attr {
            gfid,
            kind: FileKind::Dir,
            mode: 0o2755,
            nlink: 2,
            uid: 0,
            gid: 5,
            rdev: 0,
            size: 0,
            blocks: 0,
            atime: now,
            mtime: now,
            ctime: now,
        }
    }

    #[test]
    fn a_name_leads_to_the_file_that_has_it_now() {
        let (nodes, place) = (Nodes::default(), |name: &'static str| (Gfid::ROOT, Bytes::from(name)));
        let [old, new] = [7, 8].map(|n| nodes.looked_up(&Attr { kind: FileKind::File, ..attr(Gfid([n; 16])) }));
        let found = || ["tmp", "f"].map(|name| nodes.look_up_again(Gfid::ROOT, name.as_bytes()).map(|(ino, _)| ino));
        nodes.found_at(old, Gfid::ROOT, b"tmp");
        nodes.renamed(place("tmp"), place("f"), false);
        assert_eq!(found(), [None, Some(old)]);
        nodes.found_at(new, Gfid::ROOT, b"tmp");
        nodes.renamed(place("tmp"), place("f"), true);
        assert_eq!(found(), [Some(old), Some(new)]);
        nodes.removed(&place("tmp"));
        nodes.forget(new, u64::MAX);
        assert_eq!(found(), [None, None]);
    }

    #[test]
    fn numbers_are_stable_and_distinct() {
        let nodes = Nodes::default();
        assert_eq!(nodes.looked_up(&attr(Gfid::ROOT)), INodeNo::ROOT);
        let mut twin = [7; 16];
        let a = Gfid(twin);
        twin[12] = 8;
        let b = Gfid(twin);
        let (ino_a, ino_b) = (nodes.looked_up(&attr(a)), nodes.looked_up(&attr(b)));
        assert_ne!(ino_a, ino_b);
        assert_eq!(nodes.gfid(ino_a), Ok(a));
        assert_eq!(nodes.gfid(ino_b), Ok(b));
        assert_eq!(nodes.looked_up(&attr(a)), ino_a);
        assert_eq!([false, true].map(|small| inode_number(Gfid::ROOT, small)), [1, 1]);
        assert!(inode_number(a, true) > 1 && inode_number(b, true) <= u32::MAX.into() && inode_number(a, false) != inode_number(b, false));
    }

    #[test]
    fn a_listing_is_kept_while_nobody_else_is_there() {
        let (nodes, now) = (Nodes::default(), Instant::now());
        let dir = nodes.looked_up(&attr(Gfid([9; 16])));
        let opened = |since: Option<u64>| {
            nodes.keeps_listing(
                dir,
                since.map(|s| Alone { since: now + Duration::from_secs(s), until: now + Duration::from_secs(600) }),
                (1, 1),
            )
        };
        assert_eq!([None, Some(1), Some(1), None, Some(1), Some(2), Some(2)].map(opened), [false, false, true, false, false, false, true]);
        assert!(!nodes.keeps_listing(dir, Some(Alone { since: now + Duration::from_secs(2), until: now }), (2, 1)), "another brick's");
    }

    #[test]
    fn a_file_keeps_its_number_in_another_bucket() {
        let nodes = Nodes::default();
        let file = |gfid| Attr { kind: FileKind::File, ..attr(gfid) };
        let old = Gfid([7; 16]);
        let ino = nodes.looked_up(&file(old));
        let new = old.moved_to(brickraft_vocabulary::fop::Bucket(1));
        assert_eq!((nodes.gone(ino), nodes.looked_up(&file(new)), nodes.gfid(ino)), (Errno::ESTALE, ino, Ok(new)));
        let dir = nodes.looked_up(&attr(Gfid([8; 16])));
        assert_eq!((nodes.gone(dir), nodes.gone(INodeNo::ROOT)), (Errno::ENOENT, Errno::ENOENT));
    }

    #[test]
    fn who_reads_an_open_file_is_told_the_old_mtime_only_while_nobody_else_can_write() {
        let nodes = Nodes::default();
        let file = |nsec| Attr { kind: FileKind::File, mtime: TimeSpec { sec: 1, nsec }, ..attr(Gfid([9; 16])) };
        let now = Instant::now();
        let alone = |since| Some(Alone { since, until: now + Duration::from_secs(600) });
        let lease = std::cell::Cell::new(alone(now));
        let ino = nodes.looked_up(&file(1));
        let as_before = |nsec| nodes.as_before(lease.get(), ino, nodes.changes_of(ino), &file(nsec));
        assert_eq!(as_before(1), None, "the kernel's pages may be older");
        nodes.told(lease.get(), ino, nodes.changes_of(ino), file(1).mtime);
        let begun = nodes.writes(ino);
        assert_eq!(nodes.unchanged(ino), None);
        nodes.wrote(lease.get(), ino, begun, file(2));
        assert_eq!(nodes.unchanged(ino), Some(file(1)));
        let (first, second) = (nodes.writes(ino), nodes.writes(ino));
        nodes.wrote(lease.get(), ino, second, file(3));
        nodes.wrote(lease.get(), ino, first, file(4));
        assert_eq!(nodes.unchanged(ino), None, "it is not known which of them came last");
        assert_eq!((as_before(4), nodes.unchanged(ino)), (Some(file(1)), Some(file(1))));
        lease.set(alone(now + Duration::from_secs(1)));
        assert_eq!(as_before(5), None, "somebody else was there");
        lease.set(alone(now));
        nodes.changes(ino);
        assert_eq!(as_before(5), None, "it was changed past the pages");
    }

    #[test]
    fn forgotten_when_all_lookups_are() {
        let nodes = Nodes::default();
        let a = Gfid([9; 16]);
        let ino = nodes.looked_up(&attr(a));
        nodes.looked_up(&attr(a));
        nodes.forget(ino, 1);
        assert_eq!(nodes.gfid(ino), Ok(a));
        nodes.forget(ino, 1);
        assert_eq!(nodes.gfid(ino), Err(Errno::ESTALE));
    }
}
