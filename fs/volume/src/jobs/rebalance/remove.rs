//! Removes a group's copy of some buckets.

use super::each::{Batch, try_all};
use super::listing::{Key, root_of};
use super::scan::{Found, Scan};
use super::tree::leave;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid};
use brickraft_vocabulary::gate::Span;
use brickraft_vocabulary::steps::LATE_MAX;
use brickraft_vocabulary::translator::Translator;

/// Durably removes the names `tops` with all below them, and the root directory's names if it is in `span`.
pub(super) fn remove<V: Translator>(group: &V, span: Span, tops: impl IntoIterator<Item = Key>) -> Result<(), Errno> {
    let (mut scan, mut batch) = (Scan::of(root_of(span)), Batch::new(group));
    scan.add_names(tops);
    // The removals of directories, each after that of its parent.
    let mut dirs = Vec::new();
    let mut left = 0;
    while let Some(page) = scan.page(group)? {
        for Found { key, entry, .. } in page {
            if entry.is_dir() && span.has(entry.gfid.bucket()) {
                scan.descend(entry.gfid);
                dirs.push(leave(key, entry.gfid));
            } else {
                batch.push(leave(key, entry.gfid))?;
            }
        }
        batch.send()?;
        // Waiting until their number has doubled keeps the failed attempts linear.
        if dirs.len() > LATE_MAX.max(2 * left) || scan.is_done() {
            remove_empty(group, &mut dirs)?;
            left = dirs.len();
        }
    }
    if left > 0 {
        return Err(Errno::ENOTEMPTY);
    }
    // The record is about to forget that these were here.
    match group.call_as(&Caller::process(), &Fop::Fsync { gfid: Gfid::FAR, data_only: true }, &[]) {
        // A group below its quorum has synced the copies that it has.
        Ok(_) | Err(Errno::EROFS) => Ok(()),
        Err(e) => Err(e),
    }
}

/// Keeps the removals of directories that are not empty yet.
fn remove_empty<V: Translator>(group: &V, dirs: &mut Vec<Fop>) -> Result<(), Errno> {
    let results = try_all(group, dirs.iter().rev().cloned());
    for (fop, result) in std::mem::take(dirs).into_iter().zip(results.into_iter().rev()) {
        match result {
            Err(Errno::ENOTEMPTY) => dirs.push(fop),
            // A directory can be listed twice after a failover.
            Ok(_) | Err(Errno::ENOENT) => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
