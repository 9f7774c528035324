//! Which changes may be deferred, beyond having their leases.
//!
//! - A *claim* tells its caller that it has won: `mkdir`, `O_EXCL`, `symlink` and `rename`. Were it deferred and its mount revoked, a
//!   second host could win too. So it is deferred only by a group's only mount, or in a directory that no other mount knows.
//! - The change must be in the session's write scope, so that the next primary waits for it.
//! - The mount needs a recent measurement of the free space.

use super::predict::single;
use super::{State, WriteBack};
use crate::group::lease::LeaseClient;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Bucket, Fop, Gfid};
use brickraft_vocabulary::steps::Step;
use brickraft_vocabulary::volume::Through;

/// The change that `steps` consist of.
pub(super) fn change_of(steps: &[Step]) -> Option<&Fop> {
    single(steps).filter(|(fop, through, _)| fop.effects().is_change() && *through == Through::default()).map(|(fop, ..)| fop)
}

impl State {
    /// Whether `fop` is a claim that another mount may compete for.
    pub(super) fn is_open_claim(&self, caller: &Caller, fop: &Fop) -> bool {
        let is_claim = match fop {
            Fop::Create { .. } => caller.is_exclusive(),
            _ => matches!(fop, Fop::MkDir { .. } | Fop::Symlink { .. } | Fop::Rename { .. }),
        };
        is_claim && !self.cache.leases().is_exclusive() && !fop.names().all(|(dir, _)| self.cache.is_private(dir))
    }

    /// The buckets of the existing objects that `fop` changes.
    pub(super) fn buckets_of(&self, fop: &Fop) -> Vec<Bucket> {
        let named = fop.names().flat_map(|(dir, name)| [Some(dir), self.cache.target(dir, name)]).flatten();
        named.chain(fop.effects().object()).filter(|gfid| !gfid.is_per_group()).map(Gfid::bucket).collect()
    }
}

impl<V: LeaseClient> WriteBack<V> {
    /// Gets the write scope and the measurement for a change that could be deferred otherwise. True if either was missing.
    pub(super) fn prepare_deferral(&self, caller: &Caller, steps: &[Step], len: usize) -> bool {
        let Some(fop) = change_of(steps).filter(|_| caller.may_wait() && self.volume.has_session()) else { return false };
        let is_leased = |state: &State| !state.is_open_claim(caller, fop) && state.cache.missing_rights(caller, fop, len).is_empty();
        let Some(buckets) = self.leased_state().filter(|state| is_leased(state)).map(|state| state.buckets_of(fop)) else { return false };
        let lacks_scope = !self.volume.may_defer(&buckets);
        if lacks_scope {
            self.volume.widen_scope(caller, &buckets);
        }
        let lacks_room = self.room.is_outdated() && !matches!(fop, Fop::Unlink { .. } | Fop::RmDir { .. });
        if lacks_room {
            caller.within(crate::support::timeouts::OPTIONAL, || self.measure_room(caller));
        }
        lacks_scope || lacks_room
    }
}
