//! The kernel's second try. Another mount may replace a file between its look-up and its use. On `ESTALE` the kernel begins the call anew,
//! but only once; so what it finds then is held open at the servers for a moment, and stays even if it is replaced again.
//! The servers keep only regular files, so the text of a symbolic link is remembered here instead.

use super::sharded::Sharded;
use brickraft_vocabulary::caller::{Caller, User};
use brickraft_vocabulary::fop::{Attr, Errno, FileKind, Fop, Gfid, Reply};
use brickraft_vocabulary::translator::Translator;
use bytes::Bytes;
use rustix::fs::OFlags;
use std::collections::HashMap;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

/// A second try is over by then.
pub(super) const LASTS: Duration = Duration::from_secs(2);
/// Files and links that it may find: each on its path is looked up twice.
const FINDS_MAX: u32 = 8;
/// How often a name is looked up whose file is gone before it can be held.
const LOOKS_MAX: usize = 256;
/// Threads in their second try, in each part of a [`Sharded`] table.
pub(super) const THREADS_MAX: usize = 256;
/// Files that are held.
const HELD_MAX: usize = 4096;

/// See the module's text.
pub(super) struct Retries {
    volume: Arc<dyn Translator>,
    /// Until when each thread may be in its second try, and how many files it may find yet.
    threads: Sharded<(Instant, u32)>,
    /// The texts of the links that they have found, and until when they are needed.
    links: Mutex<HashMap<Gfid, (Instant, Bytes)>>,
    /// Who closes files when their time has come.
    closer: OnceLock<SyncSender<(Instant, Gfid, User)>>,
}

impl Retries {
    pub(super) fn new(volume: Arc<dyn Translator>) -> Self {
        Self { volume, threads: Sharded::default(), links: Mutex::default(), closer: OnceLock::new() }
    }

    /// `thread` is told `ESTALE`.
    pub(super) fn expect(&self, thread: u32) {
        let (mut threads, now) = (self.threads.of(thread.into()), Instant::now());
        threads.retain(|_, (until, _)| now < *until);
        if threads.len() < THREADS_MAX {
            threads.insert(thread.into(), (now + LASTS, FINDS_MAX));
        }
    }

    /// Looks a name up for `caller`.
    pub(super) fn look_up(&self, caller: &Caller, look: impl Fn() -> Result<Attr, Errno>) -> Result<Attr, Errno> {
        let thread = caller.thread().into();
        if !self.threads.of(thread).get(&thread).is_some_and(|(until, finds)| *finds > 0 && Instant::now() < *until) {
            return look();
        }
        caller.waits()?;
        for _ in 0..LOOKS_MAX {
            let found = look()?;
            if found.kind == FileKind::Dir {
                return Ok(found);
            }
            let kept = if found.kind == FileKind::Symlink { self.keep_link(caller, found.gfid) } else { self.hold(caller, found.gfid) };
            if kept != Err(Errno::ENOENT) {
                self.threads.of(thread).entry(thread).and_modify(|try_| *try_ = (Instant::now() + LASTS, try_.1.saturating_sub(1)));
                return Ok(found);
            }
        }
        look()
    }

    /// The text of a link that a second try has found. It never changes.
    pub(super) fn link(&self, gfid: Gfid) -> Option<Bytes> {
        self.links.lock().expect("no panic holds it").get(&gfid).map(|(_, text)| text.clone())
    }

    fn keep_link(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        let (Reply::Data(text), _) = self.volume.call_as(caller, &Fop::ReadLink { gfid }, &[])? else { return Err(Errno::EIO) };
        let (mut links, now) = (self.links.lock().expect("no panic holds it"), Instant::now());
        links.retain(|_, (until, _)| now < *until);
        if links.len() < HELD_MAX {
            links.insert(gfid, (now + LASTS, text));
        }
        Ok(())
    }

    fn hold(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        // That gives no right to anything.
        self.volume.call_as(caller, &Fop::Open { gfid, flags: OFlags::PATH.bits() }, &[])?;
        if self.closer.get_or_init(|| self.start_closer()).try_send((Instant::now() + LASTS, gfid, caller.user())).is_err() {
            self.volume.call_as(caller, &Fop::Release { gfid }, &[])?;
        }
        Ok(())
    }

    fn start_closer(&self) -> SyncSender<(Instant, Gfid, User)> {
        let ((closer, held), volume) = (sync_channel::<(Instant, Gfid, User)>(HELD_MAX), Arc::downgrade(&self.volume));
        let close = move || {
            for (until, gfid, user) in held {
                std::thread::sleep(until.saturating_duration_since(Instant::now()));
                let Some(volume) = volume.upgrade() else { return };
                let caller = &Caller::new(0, user);
                // Servers that do not hear of it close it with the session.
                let _ = volume.call_as(caller, &Fop::Release { gfid }, &[]);
            }
        };
        if let Err(e) = brickraft_vocabulary::roam::spawn("retries", close) {
            tracing::warn!(%e, "cannot start the thread that keeps files open; opening a frequently replaced file may fail with ESTALE");
        }
        closer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use brickraft_vocabulary::steps::Outcome;
    use brickraft_vocabulary::volume::Through;
    use std::cell::Cell;

    /// Its links 1 and 2 have been replaced by the time they are read.
    struct Links;

    impl Translator for Links {
        fn call_through_as(&self, _: &Caller, fop: &Fop, _: &[u8], _: Through) -> Outcome {
            match fop {
                Fop::ReadLink { gfid } if gfid.0[0] <= 2 => Err(Errno::ENOENT),
                _ => Ok((Reply::Data("target".into()), Bytes::new())),
            }
        }
    }

    #[test]
    fn a_second_try_finds_a_link_that_it_can_follow() {
        let (retries, lookups) = (Retries::new(Arc::new(Links)), Cell::new(0));
        retries.expect(7);
        let look = || {
            lookups.set(lookups.get() + 1);
            let (gfid, (atime, mtime, ctime)) = (Gfid([lookups.get(); 16]), Default::default());
            Ok(Attr {
                gfid,
                kind: FileKind::Symlink,
                mode: 0o777,
                nlink: 1,
                uid: 0,
                gid: 0,
                rdev: 0,
                size: 6,
                blocks: 0,
                atime,
                mtime,
                ctime,
            })
        };
        let found = retries.look_up(&Caller::new(7, User::default()), look).unwrap().gfid;
        assert_eq!((found, retries.link(found)), (Gfid([3; 16]), Some("target".into())));
    }
}
