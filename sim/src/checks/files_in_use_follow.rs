//! Locks and open files without a name stay usable while groups are added and removed. Whatever fails, two locks never hold at once.

use super::require;
use crate::promises::Promise::Continuity;
use crate::promises::Since;
use brickraft_vocabulary::fop::{Errno, Gfid};

/// A write under an exclusive lock has ended. `was_granted_again`: somebody else had got that lock before it began.
pub fn check_exclusive(gfid: Gfid, was_granted_again: bool, written: Result<(), Errno>) {
    require!(!was_granted_again || written.is_err(), "{gfid} was written under a lock that somebody else had got since");
}

/// A call depends on what the mount has had open or locked `since` then.
pub fn check_kept(what: &str, result: Result<(), Errno>, since: Since) {
    require!(result.is_ok() || !since.kept(&[Continuity]), "{what} failed without a cause: {result:?}");
}
