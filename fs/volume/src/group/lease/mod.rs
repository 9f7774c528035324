//! A mount's leases in one group: their expiry, their renewal and their recall.
//!
//! The group's client ([`LeaseClient`]) tracks their expiry and receives recalls. Write-back ([`LeaseHolder`]) relies on them.

mod exclusive;
mod grant;
mod heartbeats;
mod notices;
mod renewal;

pub(crate) use exclusive::{Answer, ExclusiveLease};
pub(crate) use grant::GroupGrant;
pub(crate) use heartbeats::Heartbeats;
pub(crate) use notices::Listener;
pub(crate) use renewal::{IDLE_AFTER, RENEW_INTERVAL, Renew, Renewal};

use crate::config::client_options::Behind;
use crate::group::direct::ReadSources;
use crate::shared::stats::Stats;
use brickraft_vocabulary::caller::{Alone, Caller};
use brickraft_vocabulary::fop::{Bucket, Errno, Gfid, LockHow};
use brickraft_vocabulary::group::BrickId;
use brickraft_vocabulary::leases::{LeaseReply, LeaseRequest, Recall};
use brickraft_vocabulary::locks::Lock;
use brickraft_vocabulary::steps::{Outcome, Step};
use brickraft_vocabulary::translator::{PendingRead, Translator};
use brickraft_vocabulary::volume::Locked;
use brickraft_vocabulary::wire::{DirectRead, NoAtime};
use std::sync::Weak;
use std::time::Duration;

/// A request for leases, and the place for its reply.
pub(crate) type LeaseExchange<'a> = (&'a LeaseRequest, &'a mut Option<LeaseReply>);

/// The layer that caches and defers under leases.
pub(crate) trait LeaseHolder: Send + Sync {
    /// Gives up buckets, or else rights on objects, and waits a while for their deferred changes. False: some changes are still unconfirmed.
    fn recall(&self, buckets: &[Bucket], objects: &[Recall]) -> bool;

    /// Stops deferring for a snapshot, and waits a while for all deferred changes. False: some are still unconfirmed.
    fn begin_write_through(&self) -> bool;

    /// The snapshot's barrier has ended, if there was one.
    fn end_write_through(&self);

    /// The buckets with deferred changes that no primary has confirmed.
    fn unconfirmed(&self) -> Vec<Bucket>;
}

/// A client whose servers give leases.
pub(crate) trait LeaseClient: Translator {
    /// The time in which leases hold that were given since it began.
    fn leases(&self) -> Option<Alone>;

    /// Whether heartbeats keep the leases. Below format level 5, only requests renew them.
    fn has_session(&self) -> bool {
        false
    }

    /// The leases are in use, although there may be no requests.
    fn note_use(&self) {}

    /// Whether these buckets are in the session's write scope.
    fn may_defer(&self, _buckets: &[Bucket]) -> bool {
        true
    }

    /// Asks for them.
    fn widen_scope(&self, _caller: &Caller, _buckets: &[Bucket]) {}

    /// Whether recalls reach the callers' cache, so that it may keep answers under leases on objects.
    fn has_upper_cache(&self) -> bool {
        false
    }

    /// Whether the primary grants leases on objects. An earlier release grants this mount only the whole group.
    fn has_split_leases(&self) -> bool {
        false
    }

    /// As [`Translator::compound_as`], with a request for leases.
    fn compound_with_leases(&self, caller: &Caller, steps: &[Step], payload: &[u8], _leases: LeaseExchange<'_>) -> Vec<Outcome> {
        self.compound_as(caller, steps, payload)
    }

    /// The mount's counters.
    fn stats(&self) -> &Stats;

    /// Registers the receiver of recalls.
    fn set_holder(&self, lease_holder: Weak<dyn LeaseHolder>);

    /// As [`Translator::lock_as`], on a file that no other mount uses just now.
    fn lock_unshared(&self, caller: &Caller, gfid: Gfid, lock: Lock, how: LockHow) -> Result<Locked, Errno> {
        self.lock_as(caller, gfid, lock, how)
    }

    /// The write verifier: it grows whenever the bricks may have lost changes that they acknowledged but did not sync.
    fn verifier(&self) -> u64 {
        0
    }

    /// The version of the bucket table that the mount knows.
    fn table_version(&self) -> u64 {
        0
    }

    /// Whether the table that the mount knows gives this object to the group.
    fn is_home_of(&self, _: Gfid) -> bool {
        true
    }

    /// Whether the group has been unreachable or has refused service for longer than a failover takes.
    fn is_stalled(&self) -> bool {
        false
    }

    /// Whether a call that has `waited` for an unreachable group should fail.
    fn has_timed_out(&self, _waited: Duration) -> bool {
        false
    }

    /// Whether the group was removed from the volume.
    fn is_removed(&self) -> bool {
        false
    }

    /// Which reads leave access times as they are.
    fn no_atime(&self) -> NoAtime {
        NoAtime::default()
    }

    /// The bricks that may be read directly now, if there are any.
    fn read_sources(&self, _caller: &Caller, _options: Behind) -> Option<ReadSources> {
        None
    }

    /// Starts a read from one of them.
    fn read_from_brick(&self, _brick: BrickId, _request: &DirectRead, read: Box<dyn PendingRead>) {
        read.complete(None);
    }
}
