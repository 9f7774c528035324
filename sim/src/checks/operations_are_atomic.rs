//! Other mounts see all of an operation or none of it, and of two mounts that race for a name, one wins.

use super::require;
use crate::promises::Promise::{Delivery, NoErrors, Retention};
use crate::promises::Since;
use brickraft_vocabulary::fop::DirEntry;
use std::ops::Range;

/// One read returned the `versions` of a file's blocks. The newest of them came from one write to `blocks`, which began at `since`.
pub fn check_write(path: &str, versions: &[u64], blocks: Range<usize>, since: Since) {
    let whole = versions[blocks.clone()].iter().all(|version| *version == versions[blocks.start]);
    require!(whole || !since.kept(&[Retention, NoErrors]), "one read of {path} returned {versions:?}: a part of the write to {blocks:?}");
}

/// A sector is written whole even in a power cut.
pub fn check_sector(path: &str, whole: bool) {
    require!(whole, "{path} has a sector that nobody wrote there");
}

/// A file that was synced and then renamed over another has its content.
pub fn check_replacement(path: &str, has_content: bool) {
    require!(has_content, "{path} was replaced by a file with synced content, but is empty");
}

/// A second exclusive create of `name` has succeeded. The earlier of both began at `since`.
pub fn check_second_winner(name: &str, since: Since) {
    require!(!since.kept(&[Delivery, Retention, NoErrors]), "two exclusive creates of {name} succeeded");
}

/// Mounts have raced to rename one file.
pub fn check_one_name(names: &[DirEntry]) {
    require!(names.len() == 1, "after racing renames one file has the names {names:?}");
}
