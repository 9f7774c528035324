//! Directories that another mount has moved. The kernel answers getcwd(2) and `..` from its own tree, and moves a directory there only
//! when a lookup finds it under another name. So the mount finds the new path, and walks it.
//!
//! The kernel does not say which directories are working directories. The most recently used ones are polled, with their ancestors, and
//! ever more rarely while the mount is idle.

use super::notifier::Notifier;
use super::recent_dirs::RecentDirs;
use crate::filesystem::Res;
use crate::nodes::{DEPTH_MAX, Nodes};
use brickraft_vocabulary::caller::{Caller, ELSEWHERE, User};
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, Reply};
use brickraft_vocabulary::listing::Cursor;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::wire::LEASE;
use bytes::Bytes;
use fuser::INodeNo;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Instant;

/// The pages of a listing that are searched for a directory's new name.
const PAGES_MAX: usize = 256;

/// See the module's text.
pub(crate) struct MovedDirs {
    recent: RecentDirs,
    polled: Mutex<Instant>,
    volume: Arc<dyn Translator>,
    nodes: Arc<Nodes>,
    notifier: Arc<Notifier>,
}

impl MovedDirs {
    pub(super) fn new(volume: &Arc<dyn Translator>, nodes: &Arc<Nodes>, notifier: &Arc<Notifier>) -> Self {
        let (recent, polled) = (RecentDirs::new(), Mutex::new(Instant::now()));
        Self { recent, polled, volume: Arc::clone(volume), nodes: Arc::clone(nodes), notifier: Arc::clone(notifier) }
    }

    /// The kernel has asked for a directory.
    pub(crate) fn used(&self, ino: INodeNo, user: User) {
        self.recent.note(ino, Some(user));
    }

    /// A directory may be about to move.
    pub(super) fn recalled(&self, ino: INodeNo) {
        self.recent.note(ino, None);
    }

    pub(super) fn poll(&self) {
        let (dirs, now, mut seen) = (self.recent.latest_first(), Instant::now(), HashSet::new());
        let mut polled = self.polled.lock().expect("no panic holds it");
        if dirs.first().is_none_or(|(_, _, used)| now < *polled + (LEASE * 2).max((now - *used) / 4)) {
            return;
        }
        *polled = now;
        drop(polled);
        for (dir, user, _) in dirs {
            let ancestors = std::iter::successors(Some(dir), |ino| self.nodes.id_of(self.nodes.parent(*ino)?));
            let mut unseen = ancestors.take_while(|ino| seen.insert(*ino) && now.elapsed() < LEASE);
            if unseen.try_for_each(|ino| self.relocate(&Caller::new(0, user), ino)) == Err(Errno::ENOENT) {
                self.recent.remove(dir);
            }
        }
    }

    /// Moves a directory in the kernel's tree if it has moved in the volume, before the kernel resolves its `..`.
    ///
    /// # Errors
    /// Only [`ELSEWHERE`]. After other failures the next poll tries again.
    pub(crate) fn follow(&self, caller: &Caller, ino: INodeNo) -> Res<()> {
        self.relocate(caller, ino).or_else(|e| if e == ELSEWHERE { Err(e) } else { Ok(()) })
    }

    fn relocate(&self, caller: &Caller, ino: INodeNo) -> Res<()> {
        let (Ok(dir), Some(_)) = (self.nodes.gfid(ino), self.nodes.parent(ino)) else { return Ok(()) };
        let caller = &caller.clone().walking_a_path();
        caller.within(LEASE * 2, || {
            if self.known_place(caller, dir)?.is_none() {
                caller.waits()?;
                let path = self.path_of(caller, dir)?;
                self.notifier.start(ino, move |kernel| {
                    kernel.walk(&path).unwrap_or_else(|e| tracing::debug!(%e, ?path, "cannot look up a moved directory"));
                });
                self.notifier.wait(ino, Instant::now() + LEASE);
            }
            Ok(())
        })
    }

    /// The parent and name that the kernel has for a directory, if they are still right.
    fn known_place(&self, caller: &Caller, dir: Gfid) -> Res<Option<(Gfid, Bytes)>> {
        let Some((parent, name)) = self.nodes.id_of(dir).and_then(|ino| self.nodes.place(ino)) else { return Ok(None) };
        match self.volume.call_as(caller, &Fop::Lookup { parent, name: name.clone() }, &[]) {
            Ok((Reply::Attr(attr), _)) if attr.gfid == dir => Ok(Some((parent, name))),
            Ok(_) | Err(Errno::ENOENT | Errno::ESTALE) => Ok(None),
            Err(e) => Err(e),
        }
    }

    fn search(&self, caller: &Caller, dir: Gfid) -> Res<(Gfid, Bytes)> {
        let up = Fop::Lookup { parent: dir, name: Bytes::from_static(b"..") };
        let (Reply::Pointer { to: parent, .. }, _) = self.volume.call_as(caller, &up, &[])? else { return Err(Errno::ENOENT) };
        let mut cursor = Cursor::new(self.volume.order_of(parent));
        for _ in 0..PAGES_MAX {
            let (entries, is_last) = cursor.page_as(&*self.volume, caller, parent, false)?;
            match entries.into_iter().find(|entry| entry.gfid == dir) {
                Some(entry) => return Ok((parent, entry.name)),
                None if is_last => break,
                None => {}
            }
        }
        Err(Errno::ENOENT)
    }

    /// A directory's current path from the root of the mount.
    fn path_of(&self, caller: &Caller, mut dir: Gfid) -> Res<PathBuf> {
        let mut names = Vec::new();
        while dir != Gfid::ROOT {
            if names.len() == DEPTH_MAX {
                return Err(Errno::ENOENT);
            }
            let (parent, name) = self.known_place(caller, dir)?.map_or_else(|| self.search(caller, dir), Ok)?;
            names.push(name);
            dir = parent;
        }
        Ok(names.iter().rev().map(|name| OsStr::from_bytes(name)).collect())
    }
}
