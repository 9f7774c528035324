//! Unlink and rmdir of names that are pointers.
//!
//! The pointer's group records an intent first. A file's commit point is the removal of the pointer; a directory's is its removal at its
//! home, because only that group knows whether it is empty. The intent goes when both halves are durable. So rmdir waits for no disk:
//! if the home loses its half, the intent has the directory removed again, or gives it its name back if it is not empty any more.

use super::Namespace;
use crate::distribute::CHANGED;
use crate::distribute::pointers::{At, Entry, Pointer};
use crate::distribute::routing::requests::{Fenced, is_unanswered, sync};
use crate::distribute::transactions::pending::Stage;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver as driver;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, FileKind, Fop, Gfid, if_any};
use brickraft_vocabulary::intent::{Intent, Link, Part, Transaction, UNCACHED, token};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::Through;

impl<V: Translator> Namespace<V> {
    /// `Unlink` and `RmDir`.
    pub(crate) fn remove(&self, caller: &Caller, at: At<'_>, fop: &Fop) -> Result<(), Errno> {
        self.transactions.retry(caller, || {
            // The group would refuse a pointer, which the cache may know of.
            let is_pointer =
                caller.may_wait() && matches!(self.pointers.entry(&caller.clone().non_blocking(true), at), Ok(Entry::Elsewhere(_)));
            match if is_pointer { Err(Errno::EREMOTE) } else { self.router.ask(caller, at.parent, fop) } {
                Err(Errno::EREMOTE) => caller.waits()?,
                other => return other.map(drop),
            }
            let Entry::Elsewhere(pointer) = self.pointers.entry(caller, at)? else { return Err(CHANGED) };
            let link = Link { parent: at.parent, name: at.name.clone(), object: pointer.to, kind: pointer.kind };
            let gfid = Transaction(driver::random()).gfid(at.parent.bucket(), 0);
            let intent = Intent { gfid, pointer: pointer.own, part: Part::Remove(link) };
            match (matches!(fop, Fop::RmDir { .. }), pointer.kind == FileKind::Dir) {
                (true, true) => self.remove_dir(caller, at, pointer, &intent),
                (false, false) => self.remove_file(caller, at, pointer, &intent),
                (true, false) => Err(Errno::ENOTDIR),
                (false, true) => Err(Errno::EISDIR),
            }
        })
    }

    /// Removing is what frees a full disk, so it goes ahead without an intent there. Whether it was recorded.
    fn record_removal(&self, caller: &Caller, intent: &Intent) -> Result<bool, Errno> {
        match self.transactions.record(caller, intent, []) {
            Ok(_) => Ok(true),
            Err(Errno::ENOSPC | Errno::EDQUOT | Errno::EBUSY) => Ok(false),
            Err(e) => {
                self.transactions.abandon(caller, intent, e);
                Err(e)
            }
        }
    }

    fn remove_file(&self, caller: &Caller, at: At<'_>, pointer: Pointer, intent: &Intent) -> Result<(), Errno> {
        let (file, mut has_others) = (pointer.to, false);
        let home_is_up = caller.within(OPTIONAL, || {
            has_others = self.router.ask_attr(caller, file, &Fop::GetAttr { gfid: file })?.nlink > 1;
            // The name that remains may be new, and must not be lost with its group's power.
            let sync = |()| self.router.send(caller, file, (Fop::Fsync { gfid: file, data_only: false }, UNCACHED));
            has_others.then(|| self.transactions.settle_for_fsync(caller, file).and_then(sync)).transpose()
        }) != Err(Errno::ENOTCONN);
        // A pointer that a power cut brings back without its link needs the intent, unless the whole file is gone: listings ask only
        // for the file.
        let durable = (self.record_removal(caller, intent)? && has_others).then(|| sync(Gfid::INTENTS));
        let commit: Vec<Fenced> = [(at.leave(pointer.own), UNCACHED)].into_iter().chain(durable).collect();
        if let Err(e) = self.router.send_all(caller, at.parent, &commit) {
            self.transactions.abandon(caller, intent, e);
            return Err(if e == Errno::ENOENT { CHANGED } else { e });
        }
        // The payload tells the home which directory pays for the file while it stays open.
        let (fop, dir) = (Fop::Unlink { parent: Gfid::FAR, name: pointer.stand(at.parent) }, &at.parent.0);
        let unlink = [Step::Do { fop, through: Through { fence: UNCACHED, hold: 0 }, bytes: dir.len() as u32 }];
        match home_is_up.then(|| if_any(caller.within(OPTIONAL, || self.router.in_one_request(caller, file, &unlink, dir)))) {
            Some(Ok(_)) => self.transactions.hand_over(caller, intent, Stage::Applied),
            // The file belongs to another tenant, so a server has to finish the intent.
            Some(Err(Errno::EACCES)) => {}
            _ => self.transactions.hand_over(caller, intent, Stage::InDoubt),
        }
        Ok(())
    }

    /// If one group has both buckets, all steps are one request. What that leaves undone is sent step by step.
    fn remove_dir(&self, caller: &Caller, at: At<'_>, pointer: Pointer, intent: &Intent) -> Result<(), Errno> {
        let remove = Fop::RmDir { parent: Gfid::FAR, name: pointer.stand(at.parent) };
        // If the request times out, the token keeps its steps from running after the intent has been resolved.
        let all = [(intent.record(), UNCACHED), (remove.clone(), token(intent.gfid)), (at.leave(pointer.own), token(intent.gfid))];
        let (done, failure) = self.router.send_together(caller, &[at.parent, pointer.to], &all, &[]).unwrap_or_default();
        let unanswered = failure.filter(|e| is_unanswered(*e));
        let is_recorded = unanswered.is_some() || !done.is_empty() || self.record_removal(caller, intent)?;
        let removed = match unanswered {
            _ if done.len() >= 2 => Ok(()),
            Some(e) => Err(e),
            None if is_recorded => self.router.ask(caller, pointer.to, &remove).map(drop),
            None => self.router.send_all(caller, pointer.to, &[(remove, UNCACHED), sync(Gfid::FAR)]).map(drop),
        };
        if let Err(e) = removed {
            // With `ENOENT` this also removes the name, if it points to nothing.
            self.transactions.abandon(caller, intent, e);
            return Err(if e == Errno::ENOENT { CHANGED } else { e });
        }
        // With the token, a pointer goes only while the intent is there.
        let leave = (at.leave(pointer.own), if is_recorded { token(intent.gfid) } else { UNCACHED });
        match (done.len() < all.len()).then(|| self.router.send(caller, at.parent, leave)).transpose() {
            Ok(_) => self.transactions.hand_over(caller, intent, Stage::Applied),
            Err(e) => self.transactions.abandon(caller, intent, e),
        }
        Ok(())
    }
}
