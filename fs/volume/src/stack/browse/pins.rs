//! Asks a geo-replication target to keep the rounds from which this mount has files open. One thread runs while there are any.

use super::aliases::Aliases;
use super::lock;
use crate::stack::Groups;
use brickraft_driver::sync::Mutex;
use brickraft_driver::{now, since, thread};
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::snapshot::query::{PIN_DURATION, Query};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// A file that nobody has read for so long no longer counts, or one forgotten descriptor would keep its space for ever.
const IDLE_MAX: Duration = Duration::from_secs(3600);

#[derive(Default)]
struct State {
    /// When each file was last opened or read, by its alias.
    used: BTreeMap<Gfid, Instant>,
    has_thread: bool,
}

#[derive(Default)]
pub(super) struct Pins(Arc<Mutex<State>>);

impl Pins {
    /// Notes that a file was opened or read.
    pub fn touch(&self, alias: Gfid, aliases: &Arc<Aliases>, groups: &Arc<Groups>) {
        let mut state = lock(&self.0);
        state.used.insert(alias, now());
        if !state.has_thread {
            let (shared, aliases, groups) = (Arc::downgrade(&self.0), Arc::downgrade(aliases), Arc::downgrade(groups));
            let run = move || {
                while renew(&shared, &aliases, &groups).is_some() {
                    thread::sleep(PIN_DURATION / 20);
                }
            };
            state.has_thread = thread::spawn("pins", run).is_ok();
        }
    }
}

/// `None`: the thread has to end.
fn renew(state: &Weak<Mutex<State>>, aliases: &Weak<Aliases>, groups: &Weak<Groups>) -> Option<()> {
    let (shared, aliases) = (state.upgrade()?, aliases.upgrade()?);
    let mut state = lock(&shared);
    let mut cuts = BTreeSet::new();
    state.used.retain(|alias, at| since(*at) < IDLE_MAX && aliases.cut_if_open(*alias).map(|cut| cuts.insert(cut)).is_some());
    state.has_thread = !state.used.is_empty();
    let (queries, caller) = (Vec::from_iter(cuts.into_iter().map(Query::Pin)), Caller::process());
    drop(state);
    let groups = groups.upgrade().filter(|_| !queries.is_empty())?;
    // Servers of 0.4.0 refuse it. Then, as after any other error, a reader may get ESTALE.
    let _ = caller.within(PIN_DURATION, || groups.router.query_snapshots(&caller, &queries));
    Some(())
}
