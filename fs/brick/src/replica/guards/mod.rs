//! The rules that a primary enforces on requests. Each is a [`Guard`] with its own state.
//!
//! To add a rule, implement the trait and list the guard in [`Guards::each`]. A new primary starts with new guards, so whatever must
//! survive a failover belongs in the file system, where replication and heal treat it like any other data.

pub mod fence;
pub mod hold_records;
mod intents;
mod limits;
mod links;
pub mod locks;
pub mod migration;
pub mod projects;
pub mod quorum;
pub mod snapshots;
pub mod stripes;

use super::protocol::{flight::Flight, pipeline::Pipeline};
use super::{ClientRequest, Cx, ReplicaError};
use brickraft_vocabulary::fop::{Attr, Errno, Fop, FopResult, Gfid, LockHow};
use brickraft_vocabulary::gate::Gate;
use fence::Fence;
use intents::Intents;
use limits::FileSystemLimits;
use locks::Locks;
use migration::{Migration, Mover, changes_gate};
use projects::Relabel;
use projects::accounts::Accounts;
use quorum::Quorum;
use snapshots::Snapshots;
use stripes::Stripes;

/// A rule for clients' requests. It is asked when a request has its turn, so no conflicting operation is running on this disk.
pub trait Guard {
    /// Accepts, rewrites or refuses a change; `Busy` makes the client retry. `behind`: the objects that lose or change a name.
    /// [`Pipeline::replicate`] makes a preparatory change, which stays even if the request is then refused.
    fn admit(&mut self, _cx: &mut Cx, _pipeline: &mut Pipeline, _r: &mut ClientRequest, _behind: &[Attr]) -> Admission {
        Ok(())
    }

    /// Answers a query in place of the store.
    fn answer(&mut self, _cx: &mut Cx, _r: &ClientRequest) -> Option<FopResult> {
        None
    }

    /// Updates the guard's state.
    fn observe(&mut self, _cx: &mut Cx, _pipeline: &mut Pipeline, _event: Event<'_>) {}
}

pub type Admission = Result<(), ReplicaError>;

/// What guards observe.
#[derive(Clone, Copy)]
pub enum Event<'a> {
    /// This disk has applied a client's change ahead of the secondaries. The files in `keep` stay as orphans.
    Applied { request: &'a ClientRequest, behind: &'a [Attr], keep: &'a [Gfid] },
    /// A change is about to be sent to the secondaries.
    Started(&'a Flight),
    /// An operation has its final result, which may be an error.
    Completed(&'a Flight),
    /// The gate has replaced this one.
    GateChanged(&'a Gate),
    /// A heal has changed this disk, so state that was derived from it is stale.
    Healed,
    /// The takeover has ended.
    Serving,
    /// A session has sent a heartbeat.
    SessionAlive(u64),
    /// A session has ended.
    SessionGone(u64),
    /// The replica's timer has fired.
    Tick,
}

/// The guards that have state.
#[derive(Default)]
pub struct Guards {
    pub migration: Migration,
    pub intents: Intents,
    pub locks: Locks,
    pub accounts: Accounts,
    pub stripes: Stripes,
    pub snapshots: Snapshots,
}

impl Guards {
    /// Calls the guards in order until one returns something. Each sees the request as the earlier ones have rewritten it.
    fn each<T>(&mut self, mut call: impl FnMut(&mut dyn Guard) -> Option<T>) -> Option<T> {
        call(&mut self.migration)
            .or_else(|| call(&mut Quorum))
            .or_else(|| call(&mut self.intents))
            .or_else(|| call(&mut Mover { migration: &mut self.migration, locks: &self.locks }))
            .or_else(|| call(&mut self.locks))
            .or_else(|| call(&mut Fence))
            .or_else(|| call(&mut links::ExclusiveLinks))
            .or_else(|| call(&mut self.accounts))
            .or_else(|| call(&mut self.stripes))
            .or_else(|| call(&mut Relabel))
            .or_else(|| call(&mut self.snapshots))
            .or_else(|| call(&mut FileSystemLimits))
    }

    pub fn admit(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, r: &mut ClientRequest, behind: &[Attr]) -> Admission {
        self.each(|guard| guard.admit(cx, pipeline, r, behind).err()).map_or(Ok(()), Err)
    }

    pub fn answer(&mut self, cx: &mut Cx, r: &ClientRequest) -> Option<FopResult> {
        self.each(|guard| guard.answer(cx, r))
    }

    pub fn observe(&mut self, cx: &mut Cx, pipeline: &mut Pipeline, event: Event<'_>) {
        if matches!(event, Event::Applied { request, .. } if changes_gate(&request.fop)) {
            let old = cx.invalidate_gate();
            self.observe(cx, pipeline, Event::GateChanged(&old));
        }
        self.each(|guard| {
            guard.observe(cx, pipeline, event);
            None::<()>
        });
    }

    /// The gate, intents and retirement also apply to queries and lock requests.
    pub fn check_access(&mut self, cx: &mut Cx, r: &ClientRequest) -> Admission {
        self.migration.check(cx, r, &[]).and_then(|()| self.intents.check(cx, r, &[]))?;
        if self.snapshots.names_retired(cx, r) { Err(ReplicaError::Errno(Errno::ENOENT)) } else { Ok(()) }
    }

    pub fn request_lock(&mut self, cx: &mut Cx, r: ClientRequest) {
        // These give nobody a new lock, so they are safe while the file moves and afterwards.
        let passes_gate = matches!(r.fop, Fop::Lock { how: LockHow::Again | LockHow::GiveUp, .. });
        let access = if passes_gate { Ok(()) } else { self.check_access(cx, &r) };
        self.locks.request(cx, r, access);
    }
}
