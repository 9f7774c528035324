//! Follows the change log of some buckets, and applies it to another group while clients go on.
//!
//! A listing plus the changes that were logged since before it began is a snapshot of the names. The target is taken from one such
//! snapshot to the next, so it always holds a tree. The copy engine fills the objects, and again the ranges that the log names.

use super::content::{Content, Copied, Round, SMALL_BYTES, Target};
use super::each::{Batch, attributes, each};
use super::listing::{Key, Listing, is_stray};
use super::tail::Tail;
use crate::distribute::intents_directory;
use brickraft_copy::ranges::RangeSet;
use brickraft_driver::mutation::Mutation;
use brickraft_vocabulary::changes::{Change, Entry, InUse};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::pointer::far_name;
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};

/// The target had nothing of the buckets before.
pub(super) struct Mirror<'a, V> {
    from: &'a V,
    to: &'a V,
    tail: Tail<'a, V>,
    /// Of no buckets: it only tells whether the target has users.
    target_tail: Tail<'a, V>,
    /// Whether mounts have used either group lately.
    pub(super) has_users: bool,
    /// The target's primary as a process. Another one may lack what was copied and not synced.
    life: Order,
    /// The names that the target has.
    pub(super) names: BTreeMap<Key, Entry>,
    /// How many of them each object has.
    links: BTreeMap<Gfid, u32>,
    /// Names that may differ at the source, with what they stand for there.
    due: BTreeMap<Key, Option<Entry>>,
    /// The objects for the next round.
    dirty: Round,
    /// Blank for the first round only, and not if the root directory moves: otherwise new objects may inherit a default ACL.
    target: Target,
    /// Objects that were created, other than directories and pointers.
    files: u64,
    content: Content<'a, V>,
    /// What was in use when the log was last read.
    pub(super) in_use: InUse,
    /// Whether the target was changed since this was last reset.
    pub(super) is_unsynced: bool,
}

/// The name in `FAR` that an object has while it is between two others.
fn parking(gfid: Gfid) -> Key {
    (Gfid::FAR, far_name(gfid, Gfid::FAR))
}

/// The name in `FAR` that an open file without names has at the target, until the mover has opened it there.
pub(super) fn stand_in(gfid: Gfid) -> Key {
    (Gfid::FAR, far_name(gfid, Gfid::INTENTS))
}

fn rename((parent, name): Key, (new_parent, new_name): Key) -> Fop {
    Fop::Rename { parent, name, new_parent, new_name, flags: 0 }
}

fn leave((parent, name): Key, gfid: Gfid) -> Fop {
    Fop::Leave { parent, name, gfid }
}

impl<'a, V: Translator> Mirror<'a, V> {
    /// Starts the source's log. [`Mirror::learn`] must follow.
    pub(super) fn start(from: &'a V, to: &'a V, span: Span) -> Result<Self, Errno> {
        let has_root = span.has(Gfid::ROOT.bucket());
        let (tail, content) = (Tail::start(from, span)?, Content::new(from, to, BTreeMap::new()));
        let dirty = has_root.then(|| (Gfid::ROOT, RangeSet::default())).into_iter().collect();
        let (names, links, due) = (BTreeMap::new(), has_root.then_some((Gfid::ROOT, 1)).into_iter().collect(), BTreeMap::new());
        let target_tail = Tail::start(to, Span::EMPTY)?;
        Ok(Self {
            from,
            to,
            tail,
            target_tail,
            has_users: true,
            life: to.order_of(Gfid::ROOT),
            names,
            links,
            due,
            dirty,
            target: if has_root { Target::Unknown } else { Target::Blank },
            files: 0,
            content,
            in_use: InUse::default(),
            is_unsynced: false,
        })
    }

    /// Takes the listing, which was made after the start.
    pub(super) fn learn(&mut self, listing: Listing) {
        self.due = listing.names.into_iter().map(|(key, entry)| (key, Some(entry))).collect();
    }

    pub(super) fn links(&self, gfid: Gfid) -> u32 {
        self.links.get(&gfid).copied().unwrap_or(0)
    }

    pub(super) fn copied(&self) -> Copied {
        Copied { files: self.files, bytes: self.content.bytes_sent() }
    }

    /// Whether all that the target has acknowledged is still there.
    pub(super) fn is_intact(&self) -> bool {
        self.to.order_of(Gfid::ROOT) == self.life
    }

    /// Reads the log to its end, and gives the target the names of that moment.
    ///
    /// # Errors
    /// `ESTALE`: the copy has to start again. `EXDEV`: a name must become a pointer first.
    pub(super) fn catch_up(&mut self) -> Result<(), Errno> {
        let (due, dirty) = (&mut self.due, &mut self.dirty);
        let last = self.tail.read(|change| match change {
            Change::Name(parent, name, entry) => {
                dirty.entry(parent).or_default();
                due.insert((parent, name), entry);
            }
            Change::Object(gfid, range) => {
                let ranges = dirty.entry(gfid).or_default();
                range.into_iter().filter(|_| !Mutation::LoseRange.is_on()).for_each(|range| ranges.add(range));
            }
        })?;
        self.due.extend(self.in_use.unlinked.iter().map(|entry| (stand_in(entry.gfid), None)));
        self.due.extend(last.in_use.unlinked.iter().map(|entry| (stand_in(entry.gfid), Some(*entry))));
        (self.in_use, self.has_users) = (last.in_use, last.has_users || self.target_tail.read(drop)?.has_users);
        let mut due = std::mem::take(&mut self.due);
        due.retain(|key, entry| self.names.get(key) != entry.as_ref());
        if due.iter().any(|(key, entry)| entry.is_some_and(|entry| is_stray(key, entry))) {
            return Err(Errno::EXDEV);
        }
        if !due.is_empty() {
            self.is_unsynced = true;
            self.drain();
        }
        let mut batch = Batch::new(self.to);
        let mut parked = self.detach(&due, &mut batch)?;
        self.attach(due.into_iter().filter_map(|(key, entry)| Some((key, entry?))).collect(), &mut parked, &mut batch)?;
        // These are gone at the source, and a directory's names with it.
        for gfid in parked {
            batch.push(leave(parking(gfid), gfid))?;
            self.forget(gfid);
        }
        batch.send()?;
        self.dirty.retain(|gfid, _| self.links.contains_key(gfid));
        Ok(())
    }

    /// Removes the names that change. An object that would lose its last one is parked instead.
    fn detach(&mut self, due: &BTreeMap<Key, Option<Entry>>, batch: &mut Batch<'_, V>) -> Result<BTreeSet<Gfid>, Errno> {
        let mut parked = BTreeSet::new();
        for key in due.keys() {
            let Some(Entry { gfid, to, .. }) = self.names.remove(key) else { continue };
            let links = self.links.entry(gfid).or_insert(1);
            *links -= 1;
            if *links == 0 && to.is_none() {
                parked.insert(gfid);
                batch.push(rename(key.clone(), parking(gfid)))?;
            } else {
                batch.push(leave(key.clone(), gfid))?;
                to.inspect(|_| self.forget(gfid));
            }
        }
        Ok(parked)
    }

    /// Creates names, each after its directory.
    fn attach(&mut self, new: Vec<(Key, Entry)>, parked: &mut BTreeSet<Gfid>, batch: &mut Batch<'_, V>) -> Result<(), Errno> {
        let special = self.special_files(&new)?;
        let mut by_parent: BTreeMap<Gfid, Vec<(Bytes, Entry)>> = BTreeMap::new();
        new.into_iter().for_each(|((parent, name), entry)| by_parent.entry(parent).or_default().push((name, entry)));
        if by_parent.contains_key(&Gfid::INTENTS) {
            batch.push(intents_directory())?;
        }
        let mut ready: Vec<Gfid> = by_parent.keys().copied().filter(|dir| dir.is_per_group() || self.links.contains_key(dir)).collect();
        while let Some(parent) = ready.pop() {
            for (name, entry @ Entry { gfid, kind, to }) in by_parent.remove(&parent).unwrap_or_default() {
                let (key, is_new, (mode, uid, gid)) = ((parent, name.clone()), !self.links.contains_key(&gfid), (0o700, 0, 0));
                batch.push(match (to, kind, special.get(&gfid)) {
                    (Some(to), ..) => Fop::Point { parent, name, gfid, to, kind },
                    _ if parked.remove(&gfid) => rename(parking(gfid), key.clone()),
                    _ if !is_new => Fop::Link { gfid, parent, name },
                    (_, FileKind::Dir, _) => Fop::MkDir { parent, name, gfid, mode, uid, gid },
                    (_, FileKind::File, _) => Fop::Create { parent, name, gfid, mode, uid, gid, open: false },
                    (_, FileKind::Symlink, Some((_, target))) => Fop::Symlink { parent, name, gfid, target: target.clone(), uid, gid },
                    (.., Some((attr, _))) => Fop::MkNod { parent, name, gfid, kind, mode, rdev: attr.rdev, uid, gid },
                    // It is gone by now, so the log has the removal of this name.
                    (.., None) => continue,
                })?;
                *self.links.entry(gfid).or_default() += 1;
                self.names.insert(key, entry);
                if is_new && to.is_none() {
                    self.dirty.insert(gfid, RangeSet::whole());
                    self.files += u64::from(kind != FileKind::Dir);
                    ready.extend(entry.is_dir().then_some(gfid));
                }
            }
        }
        // A directory whose own name was not found.
        if by_parent.is_empty() { Ok(()) } else { Err(Errno::ESTALE) }
    }

    /// The attributes and texts of new symbolic links and special files, which cannot be set after their creation.
    fn special_files(&self, new: &[(Key, Entry)]) -> Result<BTreeMap<Gfid, (Attr, Bytes)>, Errno> {
        let is_special = |entry: &&Entry| entry.to.is_none() && !matches!(entry.kind, FileKind::File | FileKind::Dir);
        let questions: Vec<Fop> =
            new.iter().map(|(_, entry)| entry).filter(is_special).map(|entry| Fop::GetAttr { gfid: entry.gfid }).collect();
        let (links, others): (Vec<Attr>, _) =
            attributes(self.from, &questions)?.into_iter().flatten().partition(|a| a.kind == FileKind::Symlink);
        let mut all: BTreeMap<_, _> = others.into_iter().map(|attr| (attr.gfid, (attr, Bytes::new()))).collect();
        let questions: Vec<Fop> = links.iter().map(|attr| Fop::ReadLink { gfid: attr.gfid }).collect();
        for (attr, outcome) in links.into_iter().zip(each(self.from, &questions)) {
            match outcome {
                Ok((Reply::Data(text), _)) => drop(all.insert(attr.gfid, (attr, text))),
                Err(Errno::ENOENT) => {}
                other => return other.and(Err(Errno::EIO)),
            }
        }
        Ok(all)
    }

    fn forget(&mut self, gfid: Gfid) {
        self.links.remove(&gfid);
        self.content.transport.forget(gfid);
    }

    /// The objects that wait for the next round, and the bytes that are known to have changed in them.
    pub(super) fn backlog(&self) -> (usize, u64) {
        (self.dirty.len(), self.dirty.values().map(|ranges| ranges.bytes(SMALL_BYTES)).fold(0, u64::saturating_add))
    }

    /// Begins a round with the objects that have changed, unless the last one is unfinished. False: there is nothing to do.
    pub(super) fn begin_round(&mut self) -> bool {
        if self.content.is_idle() {
            self.content.begin(std::mem::take(&mut self.dirty), std::mem::replace(&mut self.target, Target::Unknown));
        }
        !self.content.is_idle()
    }

    /// Waits for the requests in flight.
    pub(super) fn drain(&mut self) {
        self.content.transport.drain();
    }

    /// Copies a small part of the round. False: it is over.
    pub(super) fn step(&mut self) -> Result<bool, Errno> {
        self.is_unsynced |= !self.content.is_idle();
        self.content.step()
    }
}
