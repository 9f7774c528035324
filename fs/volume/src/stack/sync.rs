//! syncfs and the unmount. All groups deliver before any syncs or closes, because a replay takes changes from one group to another.

use super::Groups;
use crate::group::lease::LeaseClient;
use crate::support::parallel::in_parallel;
use crate::support::timeouts::ASK_AGAIN;
use crate::support::timeouts::OPTIONAL;
use brickraft_driver::sync::mpsc;
use brickraft_driver::{self as driver, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Errno;
use brickraft_vocabulary::translator::Translator;
use std::sync::Arc;

/// Makes all changes durable that the mount has acknowledged.
pub(super) fn sync(groups: &Arc<Groups>, caller: &Caller) -> Result<(), Errno> {
    caller.waits()?;
    groups.router.clients().try_for_each(|group| group.flush_all(caller))?;
    sync_confirmed(Arc::clone(groups), caller)
}

fn sync_confirmed(groups: Arc<Groups>, caller: &Caller) -> Result<(), Errno> {
    let dirty = groups.router.numbered().filter(|(_, group)| !group.unsynced().is_empty()).map(|(number, _)| number).collect();
    in_parallel(caller, dirty, move |caller, number| groups.router.group(*number)?.sync_confirmed(caller)).into_iter().collect()
}

/// Delivers the deferred changes, syncs, and ends the sessions. The sync waits for slow disks, but not for groups that have stalled:
/// the mount keeps no copy of confirmed changes that it could send again, and the bricks sync them by themselves.
pub(super) fn close(groups: &Arc<Groups>) -> Result<(), Errno> {
    groups.router.clients().for_each(|group| group.drain());
    let ((done, result), shared, began) = (mpsc::channel(), Arc::clone(groups), driver::now());
    let is_stalled = || {
        let mut dirty = groups.router.clients().filter(|group| !group.unsynced().is_empty());
        driver::since(began) >= OPTIONAL && dirty.all(|group| group.client().is_stalled())
    };
    let synced = match thread::spawn("sync", move || _ = done.send(sync_confirmed(shared, &Caller::process()))) {
        Ok(_) => loop {
            match result.recv_timeout(ASK_AGAIN) {
                Ok(synced) => break synced,
                Err(mpsc::RecvTimeoutError::Timeout) if !is_stalled() => {}
                Err(_) => break Err(Errno::ENOTCONN),
            }
        },
        Err(_) => sync_confirmed(Arc::clone(groups), &Caller::process()),
    };
    groups.close();
    synced
}
