//! Connects each group's write-behind to the other groups, for changes whose buckets moved while they were deferred.

use super::Groups;
use crate::ASK_AGAIN;
use crate::distribute::replay::{Replay, Undelivered};
use crate::distribute::{Distribute, Known};
use crate::view::View;
use brickraft_driver::sync::Mutex;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use std::sync::{Arc, Weak};

fn newest(view: &View, search: Option<u64>) -> Known {
    search.map_or_else(|| view.known(), |version| view.known_after(version))
}

/// The source of the mount's bucket table. It withholds a table that moves a bucket with deferred changes, so that later operations
/// queue up behind those instead of overtaking them at the new group.
pub(super) fn table_source(view: Arc<View>, groups: Weak<Groups>) -> impl Fn(Option<u64>) -> Known + Send + Sync {
    let adopted = Mutex::new(view.known().table);
    move |search| {
        let known = newest(&view, search);
        let strands_changes = |groups: Arc<Groups>| {
            groups
                .router
                .numbered()
                .any(|(number, group)| group.dirty_buckets().into_iter().any(|bucket| known.table.group_of(bucket) != number))
        };
        let mut adopted = adopted.lock().expect("no panic holds it");
        if known.table.version >= adopted.version && known.table != *adopted && !groups.upgrade().is_some_and(strands_changes) {
            adopted.clone_from(&known.table);
        }
        Known { table: adopted.clone(), ..known }
    }
}

/// Replays operations of the group `origin` by the newest table.
pub(super) fn replay(
    view: &Arc<View>,
    groups: &Arc<Groups>,
    origin: usize,
    caller: &Caller,
    all: &[Undelivered<'_>],
) -> Vec<Result<(), Errno>> {
    let should_retry = &|| {
        if groups.router.group(origin).is_ok_and(|group| group.gives_up(view.is_deleted())) {
            return false;
        }
        thread::sleep(ASK_AGAIN);
        view.known_after(view.table_version());
        true
    };
    let (source, shared) = (Arc::clone(view), Arc::clone(groups));
    let unqueued = move |number| Unqueued { groups: Arc::clone(&shared), number };
    Replay { groups: Distribute::new(Box::new(move |search| newest(&source, search)), unqueued), caller, origin, should_retry }.run(all)
}

/// One of the mount's groups without its queue and cache.
struct Unqueued {
    groups: Arc<Groups>,
    number: usize,
}

impl Translator for Unqueued {
    fn call_through_as(&self, caller: &Caller, fop: &Fop, payload: &[u8], through: Through) -> Outcome {
        self.in_order_as(caller, &[Step::Do { fop: fop.clone(), through, bytes: payload.len() as u32 }], payload)
    }

    fn compound_as(&self, caller: &Caller, steps: &[Step], payload: &[u8]) -> Vec<Outcome> {
        self.groups.router.group(self.number).map_or_else(|e| vec![Err(e)], |group| group.send_replayed(caller, steps, payload))
    }

    fn lock_as(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.groups.router.group(self.number)?.client().lock_as(caller, gfid, lock, how)
    }

    fn has_projects(&self) -> bool {
        self.groups.has_projects()
    }
}
