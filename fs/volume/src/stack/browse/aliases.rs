//! Gfids for objects that a mount shows at several cuts.
//!
//! An *alias* is a hash, so inode numbers are the same in every mount. A bounded table maps it back. An alias that was evicted gives
//! `ESTALE`, on which the kernel looks its path up again. Open files stay in the table, and so do the ancestors of directories in use.

use super::lock;
use brickraft_driver::sync::Mutex;
use brickraft_vocabulary::fop::{Attr, Errno, Gfid};
use brickraft_vocabulary::journal::{Journal, Saved, Table};
use brickraft_vocabulary::snapshot::Cut;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// An alias lasts until at least this many others of its class (directories, or the rest) have been used, and at most twice as many.
const GENERATION_MAX: usize = if cfg!(test) { 8 } else { 1 << 16 };
/// The XOR of the halves of an alias. Unlike a fixed prefix it leaves both random, as node ids and inode numbers need.
const MARK: u64 = u64::from_be_bytes(*b"snapshot");
/// Directories and open files.
const ALIASES: Table<Gfid, Node> = Table::new("snapshot alias");

/// How an object was reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Origin {
    /// It is in the mounted snapshot, and has its own gfid.
    Mounted,
    /// It is in a geo-replication target, and has its own gfid. Its cut is always the newest.
    Target,
    /// A file of such a target. It keeps its alias in newer snapshots while this hash of its size and times is the same.
    Received(u64),
    /// It is the `.snaps` of the directory.
    Index,
    /// It is below a `.snaps`. A directory has its parent here, because the kernel allows only one path to it.
    Saved(Option<Gfid>),
}

impl Origin {
    pub fn received(attr: &Attr) -> Self {
        Self::Received(hash(&(attr.size, attr.mtime, attr.ctime)))
    }

    const fn is_dir(self) -> bool {
        matches!(self, Self::Index | Self::Saved(Some(_)))
    }
}

/// An object at a cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Node {
    pub cut: Cut,
    pub gfid: Gfid,
    pub origin: Origin,
}

impl Node {
    /// The gfid that users see.
    pub fn id(self) -> Gfid {
        match self.origin {
            Origin::Mounted | Origin::Target => self.gfid,
            _ => alias_from(hash(&self.identity())),
        }
    }

    const fn identity(self) -> Self {
        if let Origin::Received(_) = self.origin { Self { cut: Cut::LIVE, ..self } } else { self }
    }
}

fn hash(value: &impl Serialize) -> u64 {
    xxhash_rust::xxh3::xxh3_64(&postcard::to_vec(value).expect("plain data"))
}

const fn alias_from(high: u64) -> Gfid {
    Gfid((((high as u128) << 64) | (high ^ MARK) as u128).to_be_bytes())
}

/// The alias that has the same first half.
pub(super) const fn complete_alias(gfid: Gfid) -> Gfid {
    alias_from((u128::from_be_bytes(gfid.0) >> 64) as u64)
}

pub(super) fn is_alias(gfid: Gfid) -> bool {
    complete_alias(gfid) == gfid
}

struct Entry {
    node: Node,
    opens: u32,
    /// It was used in the current generation.
    is_recent: bool,
}

impl Entry {
    fn row(&self) -> Option<Node> {
        (self.opens > 0 || self.node.origin.is_dir()).then_some(self.node)
    }
}

#[derive(Default)]
struct State {
    entries: BTreeMap<Gfid, Entry>,
    /// The number of recent entries, by whether they are directories.
    recent: [usize; 2],
}

/// See the module's text.
pub(super) struct Aliases {
    state: Mutex<State>,
    journal: Journal,
}

impl Aliases {
    pub fn new(journal: Journal) -> Self {
        Self { state: Mutex::default(), journal }
    }

    /// Returns [`Node::id`], and remembers what it stands for.
    pub fn register(&self, node: Node) -> Result<Gfid, Errno> {
        let id = node.id();
        if id == node.gfid {
            return Ok(id);
        }
        let mut state = lock(&self.state);
        let entry = state.entries.entry(id).or_insert(Entry { node, opens: 0, is_recent: false });
        if entry.node.identity() != node.identity() {
            tracing::error!(?node, other = ?entry.node, "two objects in snapshots have the same inode number");
            return Err(Errno::EIO);
        }
        entry.node.cut = entry.node.cut.max(node.cut);
        if entry.row().is_some() {
            self.journal.set(ALIASES, id, || entry.row());
        }
        self.touch(&mut state, id);
        Ok(id)
    }

    pub fn resolve(&self, id: Gfid) -> Result<Node, Errno> {
        let mut state = lock(&self.state);
        self.touch(&mut state, id);
        state.entries.get(&id).map(|entry| entry.node).ok_or(Errno::ESTALE)
    }

    /// Marks an entry and its ancestors as recent. If that fills a generation, the previous one is evicted.
    fn touch(&self, State { entries, recent }: &mut State, mut id: Gfid) {
        while let Some(entry) = entries.get_mut(&id).filter(|entry| !entry.is_recent) {
            entry.is_recent = true;
            recent[usize::from(entry.node.origin.is_dir())] += 1;
            let Origin::Saved(Some(parent)) = entry.node.origin else { break };
            id = parent;
        }
        let Some(class) = recent.iter().position(|count| *count >= GENERATION_MAX) else { return };
        recent[class] = 0;
        entries.retain(|id, entry| {
            let stays = usize::from(entry.node.origin.is_dir()) != class || std::mem::take(&mut entry.is_recent) || entry.opens > 0;
            if !stays && entry.row().is_some() {
                self.journal.set(ALIASES, *id, || None);
            }
            stays
        });
    }

    /// Counts an open (1) or a release (-1). Other gfids than aliases are ignored.
    pub fn count_open(&self, id: Gfid, change: i32) {
        if let Some(entry) = lock(&self.state).entries.get_mut(&id) {
            entry.opens = entry.opens.saturating_add_signed(change);
            self.journal.set(ALIASES, id, || entry.row());
        }
    }

    pub fn cut_if_open(&self, id: Gfid) -> Option<Cut> {
        lock(&self.state).entries.get(&id).filter(|entry| entry.opens > 0).map(|entry| entry.node.cut)
    }

    pub fn save(&self) {
        lock(&self.state).entries.iter().for_each(|(id, entry)| self.journal.set(ALIASES, *id, || entry.row()));
    }

    pub fn restore(&self, saved: &Saved, open: &[Gfid]) -> std::io::Result<()> {
        lock(&self.state)
            .entries
            .extend(saved.rows(ALIASES)?.into_iter().map(|(id, node)| (id, Entry { node, opens: 0, is_recent: false })));
        open.iter().for_each(|id| self.count_open(*id, 1));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_bounded_and_keeps_open_files_and_ancestors() {
        let aliases = Aliases::new(Journal::default());
        let add = |cut, parent| aliases.register(Node { cut: Cut(cut), gfid: Gfid::ROOT, origin: Origin::Saved(parent) }).unwrap();
        let (open, closed, top) = (add(1, None), add(2, None), add(1, Some(Gfid::ROOT)));
        let (parent, idle) = (add(1, Some(top)), add(2, Some(top)));
        aliases.count_open(open, 1);
        for cut in 3..200 {
            assert!(is_alias(add(cut, None)) && is_alias(add(cut, Some(parent))));
            assert!(lock(&aliases.state).entries.len() <= 4 * GENERATION_MAX + 1);
        }
        assert_eq!([open, top, parent, closed, idle].map(|id| aliases.resolve(id).is_ok()), [true, true, true, false, false]);
        assert_eq!(add(2, None), closed);
    }
}
