//! Reads the names of a group's directories, a page at a time.

use super::each::each;
use super::listing::Key;
use brickraft_vocabulary::changes::Entry;
use brickraft_vocabulary::fop::{Attr, DirEntry, Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::listing::{Order, PAGE_BYTES};
use brickraft_vocabulary::steps::STEPS_MAX;
use brickraft_vocabulary::translator::Translator;
use std::collections::VecDeque;

/// The first pages of many directories are read at once, so each is small.
const FIRST_PAGE_BYTES: u32 = if cfg!(test) { 400 } else { 16 << 10 };
const LATER_PAGE_BYTES: u32 = if cfg!(test) { 1600 } else { PAGE_BYTES };

/// A name, and what it stood for when it was read.
pub(super) struct Found {
    pub(super) key: Key,
    pub(super) entry: Entry,
    /// `None` for a pointer.
    pub(super) attr: Option<Attr>,
}

/// What remains to be read. A name that does not change meanwhile is returned at least once.
#[derive(Default)]
pub(super) struct Scan {
    /// Single names, which need not exist.
    names: Vec<Key>,
    /// Directories with their cookies.
    dirs: VecDeque<(Gfid, u64)>,
    /// The primary that the cookies belong to.
    order: Order,
}

impl Scan {
    pub(super) fn of(dirs: impl IntoIterator<Item = Gfid>) -> Self {
        Self { dirs: dirs.into_iter().map(|dir| (dir, 0)).collect(), ..Self::default() }
    }

    pub(super) fn add_names(&mut self, names: impl IntoIterator<Item = Key>) {
        self.names.extend(names);
    }

    /// Reads this directory next. Going depth first keeps the queue short.
    pub(super) fn descend(&mut self, dir: Gfid) {
        self.dirs.push_front((dir, 0));
    }

    /// Reads this directory after the others.
    pub(super) fn append(&mut self, dir: Gfid) {
        self.dirs.push_back((dir, 0));
    }

    pub(super) fn is_done(&self) -> bool {
        self.names.is_empty() && self.dirs.is_empty()
    }

    /// The next names, which may be none. `None` at the end.
    pub(super) fn page<V: Translator>(&mut self, group: &V) -> Result<Option<Vec<Found>>, Errno> {
        if self.is_done() {
            return Ok(None);
        }
        let (mut found, mut unknown) = (Vec::new(), Vec::new());
        if self.dirs.is_empty() {
            unknown = self.names.split_off(self.names.len().saturating_sub(STEPS_MAX));
        }
        for (dir, DirEntry { name, gfid, kind, attr, .. }) in self.read_dirs(group)? {
            match attr {
                Some(_) => found.push(Found { key: (dir, name), entry: Entry { gfid, kind, to: None }, attr }),
                // A listing lacks a pointer's own gfid.
                None => unknown.push((dir, name)),
            }
        }
        let outcomes = each(group, &unknown.iter().map(lookup).collect::<Vec<_>>());
        for (key, outcome) in unknown.into_iter().zip(outcomes).filter(|(_, outcome)| *outcome != Err(Errno::ENOENT)) {
            found.push(Found::new(key, outcome?.0)?);
        }
        Ok(Some(found))
    }

    fn read_dirs<V: Translator>(&mut self, group: &V) -> Result<Vec<(Gfid, DirEntry)>, Errno> {
        self.has_restarted(group);
        let unread = self.dirs.iter().take(STEPS_MAX).take_while(|(_, cookie)| *cookie == 0).count();
        let (count, bytes) = if unread > 0 { (unread, FIRST_PAGE_BYTES) } else { (self.dirs.len().min(1), LATER_PAGE_BYTES) };
        let reads: Vec<Fop> = self.dirs.range(..count).map(|&(gfid, cookie)| Fop::ReadDir { gfid, cookie, bytes, plus: true }).collect();
        let (pages, mut all) = (each(group, &reads), Vec::new());
        if self.has_restarted(group) {
            return Ok(all);
        }
        for ((dir, _), page) in self.dirs.drain(..count).collect::<Vec<_>>().into_iter().zip(pages) {
            match page {
                Ok((Reply::Entries { entries, end }, _)) => {
                    entries.last().filter(|_| !end).into_iter().for_each(|last| self.dirs.push_front((dir, last.cookie)));
                    all.extend(entries.into_iter().map(|entry| (dir, entry)));
                }
                Err(Errno::ENOENT) => {}
                other => return other.and(Err(Errno::EIO)),
            }
        }
        Ok(all)
    }

    /// Restarts the unfinished directories if the primary has changed.
    fn has_restarted<V: Translator>(&mut self, group: &V) -> bool {
        let has_changed = std::mem::replace(&mut self.order, group.order_of(Gfid::ROOT)) != self.order;
        if has_changed {
            self.dirs.iter_mut().for_each(|(_, cookie)| *cookie = 0);
        }
        has_changed
    }
}

impl Found {
    /// From the answer to a lookup.
    pub(super) fn new(key: Key, reply: Reply) -> Result<Self, Errno> {
        Ok(Self { key, entry: Entry::of(&reply).ok_or(Errno::EIO)?, attr: if let Reply::Attr(attr) = reply { Some(attr) } else { None } })
    }
}

pub(super) fn lookup((parent, name): &Key) -> Fop {
    Fop::Lookup { parent: *parent, name: name.clone() }
}
