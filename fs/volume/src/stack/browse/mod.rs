//! Shows snapshots read-only, and decides for each operation whether a snapshot or the live volume answers it.
//!
//! | what | gfids | cut |
//! |---|---|---|
//! | a mount of a snapshot | the objects' own | fixed |
//! | `.snaps` in a directory that has no such entry | [`aliases`] | that of the name in `.snaps` |
//! | the directories of a geo-replication target | their own | the last complete round |
//! | its other objects | aliases | that of their lookup, and later ones while they are unchanged; open files keep theirs by [`pins`] |
//!
//! Snapshots never change, so they need no leases, and every lock is granted. A target's servers refuse to read live objects, with
//! `EROFS`. So a mount that has not heard of a demotion yet cannot see a round in progress.

mod aliases;
mod ancestors;
mod files;
mod listings;
mod pins;
mod reader;
mod source;
mod striped;
mod tree;

pub(crate) use source::open_source;
pub use source::split_snapshot_source;

use crate::shared::polling::FAILOVER;
use crate::shared::view::View;
use crate::stack::Groups;
use crate::support::timeouts::ASK_AGAIN;
use aliases::{Aliases, Node, Origin, complete_alias, is_alias};
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::journal::{Saved, Table};
use brickraft_vocabulary::level::FormatLevel;
use brickraft_vocabulary::listing::Order;
use brickraft_vocabulary::snapshot::{Cut, NO_SNAPSHOT};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use reader::Reader;
use rustix::fs::OFlags;
use std::sync::Arc;
use std::time::Duration;
use tree::Tree;

/// The snapshot that is mounted.
const MOUNTED: Table<(), Cut> = Table::new("snapshot");

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no panic holds it")
}

/// The existing objects that an operation names.
fn subjects(fop: &Fop) -> impl Iterator<Item = Gfid> {
    let object = match fop {
        Fop::ReadDir { gfid, .. } | Fop::Release { gfid } | Fop::Fsync { gfid, .. } | Fop::Link { gfid, .. } => Some(*gfid),
        _ => fop.effects().object(),
    };
    fop.names().map(|(dir, _)| dir).chain(object)
}

fn writes(fop: &Fop) -> bool {
    fop.effects().is_change() || matches!(fop, Fop::Open { flags, .. } if flags & (OFlags::RWMODE | OFlags::TRUNC).bits() != 0)
}

/// See the module's text.
pub(crate) struct Browser {
    view: Arc<View>,
    groups: Arc<Groups>,
    tree: Tree,
    /// The snapshot that is mounted.
    pub(crate) mounted: Option<Cut>,
    /// Directories have no `.snaps`.
    pub(crate) hides_index: bool,
}

impl std::fmt::Debug for Browser {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Browser").field("mounted", &self.mounted).finish_non_exhaustive()
    }
}

impl Browser {
    pub(crate) fn new(view: Arc<View>, groups: Arc<Groups>) -> Self {
        let aliases = Arc::new(Aliases::new(view.journal().clone()));
        let tree = Tree {
            view: view.clone(),
            aliases,
            files: files::Files::new(),
            listings: listings::Listings::new(),
            pins: pins::Pins::default(),
        };
        Self { view, groups, tree, mounted: None, hides_index: false }
    }

    fn reader(&self, caller: &Caller, cut: Cut) -> Reader {
        Reader { groups: Arc::clone(&self.groups), caller: caller.clone(), cut }
    }

    /// Finds the directory to mount, in the `snapshot` if one is named.
    pub(crate) fn mount(&mut self, snapshot: Option<&str>, start: Gfid, path: &str) -> Result<Gfid, Errno> {
        let (caller, received) = (&Caller::process(), self.view.received_cut());
        if snapshot.is_none() && received.is_none() {
            return self.groups.walk_path(caller, start, path).map(|dirs| dirs[dirs.len() - 1]);
        }
        if self.view.format_level() < FormatLevel::V4 {
            return Err(Errno::ENOENT);
        }
        let (cut, dir) = source::walk(self.reader(caller, received.unwrap_or(Cut::LIVE)), snapshot, start, path)?;
        self.mounted = snapshot.map(|_| cut);
        Ok(dir)
    }

    /// Whether the live volume has no part in an object: not even its opens and locks.
    pub(crate) fn owns(&self, gfid: Gfid) -> bool {
        self.mounted.is_some() || is_alias(gfid)
    }

    /// Whether an object is read from a snapshot.
    pub(crate) fn shows(&self, gfid: Gfid) -> bool {
        self.owns(gfid) || self.view.received_cut().is_some()
    }

    /// Whether a step must go through [`Self::call`].
    pub(crate) fn needs(&self, step: &Step) -> bool {
        match step {
            Step::DropSetId { gfid, .. } => self.shows(*gfid),
            _ => step.fop().is_some_and(|fop| subjects(fop).any(|gfid| self.shows(gfid))),
        }
    }

    /// See [`Translator::order_of`]; `None` for a live directory.
    pub(crate) fn order_of(&self, dir: Gfid) -> Option<Order> {
        if self.owns(dir) { Some(Order::default()) } else { self.view.received_cut().map(|cut| (0, cut.0.into())) }
    }

    /// Answers an operation. `live` executes it on the live volume.
    pub(crate) fn call(&self, caller: &Caller, fop: &Fop, live: impl Fn() -> Outcome) -> Outcome {
        match *fop {
            Fop::Lookup { parent, ref name } => match self.route(caller, fop, live) {
                Err(Errno::ENOENT) if self.is_index(parent, name) => self.look_up_index(caller, parent),
                outcome => outcome,
            },
            Fop::RmDir { .. } | Fop::Rename { .. } => {
                for (parent, name) in fop.names().filter(|(parent, name)| self.is_index(*parent, name)) {
                    caller.waits()?;
                    let stored = self.groups.call_as(caller, &Fop::Lookup { parent, name: name.clone() }, &[]);
                    if stored == Err(Errno::ENOENT) && self.look_up_index(caller, parent).is_ok() {
                        return Err(Errno::EROFS);
                    }
                }
                self.route(caller, fop, live)
            }
            Fop::Release { gfid } if self.owns(gfid) => {
                self.tree.files.release(self.tree.aliases.resolve(gfid).map_or(gfid, |node| node.gfid));
                self.tree.aliases.count_open(gfid, -1);
                Ok((Reply::Done, Bytes::new()))
            }
            Fop::Release { gfid } | Fop::Fsync { gfid, .. } if !self.owns(gfid) => live(),
            Fop::Objects { after: Some(half), .. } if half.is_placeholder() => self.find_handle(caller, half, live),
            _ => self.route(caller, fop, live),
        }
    }

    fn is_index(&self, dir: Gfid, name: &[u8]) -> bool {
        name.starts_with(b".") && !self.hides_index && !self.owns(dir) && self.view.is_snapshot_directory(name)
    }

    fn look_up_index(&self, caller: &Caller, dir: Gfid) -> Outcome {
        caller.answered_under(None);
        Ok((Reply::Attr(self.tree.index_attr(&self.reader(caller, Cut::LIVE), dir)?), Bytes::new()))
    }

    /// Finds the object of a file handle, which has the first `half` of its gfid.
    fn find_handle(&self, caller: &Caller, half: Gfid, live: impl Fn() -> Outcome) -> Outcome {
        let node = match self.tree.aliases.resolve(complete_alias(half)) {
            Ok(node) => node,
            Err(_) => {
                let outcome = live()?;
                let is_live = matches!(&outcome.0, Reply::Objects(next) if next.iter().any(|(gfid, ..)| gfid.0[..8] == half.0[..8]));
                let Some(cut) = self.mounted.filter(|_| !is_live) else { return Ok(outcome) };
                Node { cut, gfid: self.reader(caller, cut).find_changed(half)?.ok_or(Errno::ESTALE)?, origin: Origin::Mounted }
            }
        };
        Ok((Reply::Objects(vec![(node.id(), self.reader(caller, node.cut).attr(node.gfid)?.kind, false)]), Bytes::new()))
    }

    fn route(&self, caller: &Caller, fop: &Fop, live: impl Fn() -> Outcome) -> Outcome {
        let mut refused_at = None;
        loop {
            if let Some(gfid) = subjects(fop).find(|gfid| self.shows(*gfid))
                && let Some(node) = self.resolve(caller, gfid, fop)?
            {
                return if writes(fop) { Err(self.refusal(node, fop)) } else { self.read(caller, node, fop) };
            }
            let outcome = live();
            if !matches!(outcome, Err(Errno::EROFS)) || writes(fop) || driver::since(*refused_at.get_or_insert_with(driver::now)) > FAILOVER
            {
                return outcome;
            }
            // The volume has just become a target, or this server has not heard of its promotion yet.
            self.view.renew(caller, Duration::ZERO)?;
            if self.view.received_cut().is_none() {
                thread::sleep(ASK_AGAIN);
            }
        }
    }

    /// `None`: the object is live.
    fn resolve(&self, caller: &Caller, gfid: Gfid, fop: &Fop) -> Result<Option<Node>, Errno> {
        caller.waits()?;
        if let Some(cut) = self.mounted {
            return Ok(Some(Node { cut, gfid, origin: Origin::Mounted }));
        }
        if self.view.received_cut().is_some() {
            // The first change after a promotion must succeed.
            self.view.renew(caller, if writes(fop) { Duration::ZERO } else { LEASE })?;
        }
        if is_alias(gfid) {
            return self.tree.aliases.resolve(gfid).map(Some);
        }
        Ok(self.view.received_cut().map(|cut| Node { cut, gfid, origin: Origin::Target }))
    }

    fn refusal(&self, node: Node, fop: &Fop) -> Errno {
        match (node.origin, fop) {
            // After a promotion a new lookup finds the live file.
            (Origin::Received(_), _) if self.view.received_cut().is_none() => Errno::ESTALE,
            (_, Fop::Link { parent, .. }) if !self.shows(*parent) => Errno::EXDEV,
            _ => Errno::EROFS,
        }
    }

    fn read(&self, caller: &Caller, node: Node, fop: &Fop) -> Outcome {
        // Snapshots are created and deleted without a recall. The servers check the rights of squashed users at each lookup.
        let is_cached = node.origin != Origin::Index && !self.view.squashes();
        caller.valid_until(driver::now() + if is_cached { LEASE } else { Duration::ZERO });
        let outcome = self.tree.answer(&self.reader(caller, node.cut), node, fop);
        if let (Ok(_), Origin::Received(_), Fop::Open { .. } | Fop::Read { .. }) = (&outcome, node.origin, fop) {
            self.tree.pins.touch(node.id(), &self.tree.aliases, &self.groups);
        }
        if !matches!((&outcome, node.origin), (Err(NO_SNAPSHOT), Origin::Target | Origin::Received(_))) {
            return outcome;
        }
        self.view.renew(caller, Duration::ZERO)?;
        let newer = Node { cut: self.view.received_cut().filter(|cut| *cut > node.cut).ok_or(NO_SNAPSHOT)?, ..node };
        if node.origin != Origin::Target {
            match self.reader(caller, newer.cut).attr(node.gfid) {
                Ok(attr) if Origin::received(&attr) == node.origin => self.tree.aliases.register(newer)?,
                Ok(_) | Err(Errno::ENOENT) => return outcome,
                Err(e) => return Err(e),
            };
        }
        self.read(caller, newer, fop)
    }

    pub(crate) fn save(&self) {
        self.view.journal().set(MOUNTED, (), || self.mounted);
        self.tree.aliases.save();
    }

    /// Returns those of the `open` files that are live.
    pub(crate) fn restore(&mut self, saved: &Saved, open: &[Gfid]) -> std::io::Result<Vec<Gfid>> {
        self.mounted = saved.single(MOUNTED)?;
        self.tree.aliases.restore(saved, open)?;
        Ok(open.iter().copied().filter(|gfid| !self.owns(*gfid)).collect())
    }
}
