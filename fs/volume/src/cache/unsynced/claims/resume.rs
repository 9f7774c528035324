//! Unsynced changes and the mount's next process. A handover passes all claims on. After a crash it is only known that there were some, so
//! a restart of all bricks before the next sync counts as a loss.

use super::{Claim, Claims, Part};
use crate::cache::unsynced::Unsynced;
use brickraft_vocabulary::fop::Gfid;
use brickraft_vocabulary::journal::{Journal, Saved, Table};

/// The lowest write verifier of any claim.
const OLDEST: Table<(), u64> = Table::new("unsynced");
/// Only during a handover: [`Claims::all`], [`Claims::last`] and [`Claims::untracked`].
const CLAIMS: Table<(), (Vec<((Gfid, Part), Claim)>, u64, Option<(u64, u64)>)> = Table::new("claims");

impl Claims {
    pub(super) fn set_oldest(&mut self, oldest: Option<u64>) {
        if std::mem::replace(&mut self.oldest, oldest) != oldest {
            self.journal.set(OLDEST, (), || oldest);
        }
    }
}

impl Unsynced {
    /// `with_claims` is for a handover, after which nothing may change.
    pub(crate) fn save(&self, journal: &Journal, with_claims: bool) {
        let mut claims = self.claims();
        claims.journal = journal.clone();
        journal.set(OLDEST, (), || claims.oldest);
        let all = || claims.all.iter().map(|(key, claim)| (key.clone(), claim.clone())).collect();
        journal.set(CLAIMS, (), || with_claims.then(|| (all(), claims.last, claims.untracked)));
    }

    pub(crate) fn restore(&self, saved: &Saved) -> std::io::Result<()> {
        let claims = &mut *self.claims();
        match saved.single(CLAIMS)? {
            Some((all, last, untracked)) => (claims.all, claims.last, claims.untracked) = (all.into_iter().collect(), last, untracked),
            None => claims.untracked = saved.single(OLDEST)?.map(|verifier| (verifier, 0)),
        }
        claims.find_oldest();
        claims.is_inherited = claims.oldest.is_some();
        Ok(())
    }
}
