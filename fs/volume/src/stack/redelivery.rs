//! Connects each group's write-behind to the other groups, for changes whose buckets moved while they were deferred.

use super::Groups;
use crate::cache::writeback::undelivered::Undelivered;
use crate::config::known::Known;
use crate::distribute::Distribute;
use crate::distribute::put_aside::manifest;
use crate::distribute::replay::Replay;
use crate::shared::view::View;
use crate::stack::incidents;
use crate::support::timeouts::ASK_AGAIN;
use brickraft_driver::sync::Mutex;
use brickraft_driver::thread;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, LockHow};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::session::{CONFLICT, IncidentKind};
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::Translator;
use brickraft_vocabulary::volume::{Locked, Through};
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// Paths that a report names.
const NAMED_MAX: usize = 5;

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

/// Replays operations of the group `origin` by the newest table. Changes that can no longer be made are put aside, and fail with `EIO`.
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
    let (fence, newest) = (view.lock_fence(), Distribute::new(Box::new(move |search| newest(&source, search)), unqueued));
    let replay =
        Replay { groups: newest, caller: &caller.replaying(origin), origin, should_retry: &|| !fence.is_lost(caller) && should_retry() };
    let (mut results, mut refused) = (replay.run(all), Vec::new());
    for (op, result) in all.iter().zip(&mut results).filter(|(op, _)| op.fop.effects().is_change()) {
        let is_overtaken = match *result {
            Err(Errno::ENOTCONN) => fence.is_lost(caller),
            Err(Errno::ENOENT) => !matches!(op.fop, Fop::Leave { .. }),
            result => matches!(result, Err(CONFLICT | Errno::EEXIST)),
        };
        if is_overtaken {
            *result = Err(Errno::EIO);
            refused.push(op);
        }
    }
    if !refused.is_empty() {
        fence.note_failure(caller);
        let top = view.top().get().copied().unwrap_or(Gfid::ROOT);
        let replay = Replay { caller: &Caller::new(0, caller.user()), should_retry, ..replay };
        // The holder of a lost lock gets errors anyway.
        let unreported = refused.iter().filter(|_| !fence.is_lost(caller)).map(|op| op.fop);
        view.disputes().add(unreported, |dir, name| replay.look_up(dir, name));
        put_aside(&replay, groups, top, &refused);
    }
    results
}

fn put_aside(replay: &Replay<'_, Unqueued>, groups: &Groups, top: Gfid, changes: &[&Undelivered<'_>]) {
    let objects = changes.iter().flat_map(|change| change.fop.names().map(|(dir, _)| dir).chain(change.fop.effects().object()));
    let manifest = manifest(changes, incidents::paths(groups, objects));
    let paths: BTreeSet<&str> = manifest.iter().flat_map(|line| [&line["path"], &line["to"]]).filter_map(|path| path.as_str()).collect();
    let place = match replay.put_aside(top, changes, &manifest) {
        Ok(name) => format!("They are in lost+found/{name} at the top of the mount"),
        Err(e) => format!("They are lost, because they could not be saved in lost+found: {e}"),
    };
    let text = format!(
        "{} deferred changes were not applied, because other mounts may have made newer ones while this one was out of contact. \
         {place}. Affected: {:?}{}",
        changes.len(),
        paths.iter().take(NAMED_MAX).collect::<Vec<_>>(),
        if paths.len() > NAMED_MAX { " and more" } else { "" },
    );
    incidents::report(groups, top, IncidentKind::Conflict, text);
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
