//! The files that are open in this mount: a group that gets one must hear of it, or it would go with its last name.

use super::Router;
use super::requests::is_unanswered;
use brickraft_driver::sync::{Mutex, MutexGuard};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::translator::Translator;
use rustix::fs::OFlags;
use std::collections::BTreeMap;

/// How often each file is open at each group.
#[derive(Debug, Default)]
pub(crate) struct Opened {
    files: Mutex<BTreeMap<(Gfid, usize), u32>>,
    /// Held by the one thread that tells groups of files.
    following: Mutex<()>,
}

impl Opened {
    fn files(&self) -> MutexGuard<'_, BTreeMap<(Gfid, usize), u32>> {
        self.files.lock().expect("no panic holds it")
    }

    /// An operation was carried out by a group.
    pub(crate) fn note(&self, fop: &Fop, group: usize) {
        if let Fop::Open { gfid, .. } | Fop::Create { gfid, open: true, .. } = fop {
            *self.files().entry((*gfid, group)).or_default() += 1;
        }
    }

    /// It is closed once: the group to tell of it.
    pub(crate) fn close(&self, gfid: Gfid) -> Option<usize> {
        let group = self.files().range((gfid, 0)..=(gfid, usize::MAX)).next()?.0.1;
        self.take(gfid, group).then_some(group)
    }

    /// Strikes it off once at a group; false if it is not open there.
    fn take(&self, gfid: Gfid, group: usize) -> bool {
        let mut files = self.files();
        let Some(times) = files.get_mut(&(gfid, group)) else { return false };
        *times -= 1;
        if *times == 0 {
            files.remove(&(gfid, group));
        }
        true
    }
}

impl<V: Translator> Router<V> {
    /// Counts an open of the mount's previous process.
    pub(crate) fn inherit_open(&self, gfid: Gfid, group: usize) {
        self.opened.note(&Fop::Open { gfid, flags: 0 }, group);
    }

    /// How often a file is open, and a group where it is open, or else its home.
    pub(crate) fn opens_of(&self, gfid: Gfid) -> (u32, usize) {
        let none = (0, self.home(gfid));
        self.opened.files().range((gfid, 0)..=(gfid, usize::MAX)).fold(none, |(sum, _), ((_, group), times)| (sum + times, *group))
    }

    /// Opens at their homes what is open at other groups, and closes it there.
    pub(super) fn follow_files(&self, caller: &Caller) {
        let Ok(_following) = self.opened.following.try_lock() else { return };
        let all: Vec<_> = self.opened.files().iter().map(|(key, times)| (*key, *times)).collect();
        for ((gfid, old), times) in all.into_iter().filter(|((gfid, old), _)| self.home(*gfid) != *old) {
            let open = Fop::Open { gfid, flags: OFlags::PATH.bits() };
            for _ in 0..times {
                let new = self.home(gfid);
                match self.group(new).and_then(|group| group.call_as(caller, &open, &[])) {
                    Ok(_) => self.opened.note(&open, new),
                    // The table changes a moment before the new group's gate does. The next look tries again.
                    Err(e) if e == Errno::EREMCHG || is_unanswered(e) || !caller.may_wait() => return,
                    Err(e) => tracing::warn!(%gfid, %e, "cannot reopen an open file in the group that it has moved to"),
                }
                // It may have been closed meanwhile: then it is open once too often there.
                let spare = if self.opened.take(gfid, old) { Some(old) } else { self.opened.take(gfid, new).then_some(new) };
                if let Some(spare) = spare {
                    let _ = self.group(spare).and_then(|group| group.call_as(caller, &Fop::Release { gfid }, &[]));
                }
            }
        }
    }
}
