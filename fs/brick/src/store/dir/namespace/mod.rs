//! Names and attributes. The [`index`] finds objects by gfid, and the other modules are the operations on them.

pub mod attributes;
pub mod create;
mod entry;
pub mod far;
pub mod foreign;
pub mod index;
pub mod listing;
pub mod pointer;
pub mod query;
pub mod remove;
pub mod repair;
mod sorted;
pub mod sweep;

use super::sys::At;
use brickraft_vocabulary::fop::{Gfid, TimeSpec};
use std::fs::File;

/// A directory, and a name in it.
type Name<'a> = (Gfid, &'a [u8]);
/// A directory, its descriptor, and the [path](far) of a name in it.
pub type Entry<'a> = (Gfid, &'a File, &'a [u8]);

/// Sets the mtime of a directory whose entries have changed.
fn touch(dir: &File, time: TimeSpec) {
    // Only a failing disk refuses this, and the next change notices that too.
    if let Err(error) = At::Fd(dir).set_times(None, Some(time)) {
        tracing::warn!(%error, "cannot set a directory's mtime; check the brick's disk");
    }
}
