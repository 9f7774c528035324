//! A snapshot always reads as it did the first time, and so does whatever is restored, cloned or replicated from it.

use super::require;
use crate::promises::Promise::NoErrors;
use crate::promises::Since;
use crate::snapshots::tree::Tree;
use brickraft_vocabulary::fop::Errno;

pub fn check(what: &str, found: &Tree, expected: &Tree) {
    let difference = found.compare(expected);
    require!(difference.is_none(), "in {what}, {}", difference.unwrap_or_default());
}

/// Only a disk that fails during the read is an excuse.
pub fn check_error(what: &str, (path, errno): &(String, Errno), since: Since) {
    require!(*errno == Errno::EIO && !since.kept(&[NoErrors]), "cannot read {path} in {what}: {errno}");
}
