//! Marks a copy as unfinished while a repair writes it. Its brick is in sync, so after an interruption it would pass for a good copy.
//!
//! The target of an ordinary heal stays out of sync until the heal has ended. It needs the mark only for what the next heal would not
//! repeat: a damaged copy, whose seal is broken last, and a lost end of a file.

use super::cx::Cx;
use super::loss::{has_missed_write, may_lack_names};
use super::proof::mark_unreadable;
use super::seals::{call, inspect};
use super::wire::Side;
use crate::store::seals::{Evidence, SealCall};
use brickraft_vocabulary::fop::{Errno, FileKind, Gfid};

/// One side's copy is about to be created or rewritten from the other side's.
pub(super) async fn begin(cx: &Cx, side: Side, gfid: Gfid) -> Result<(), Errno> {
    let version = inspect(cx, if side == cx.source { cx.target } else { cx.source }, gfid, false).await?.recorded().version;
    call(cx, side, SealCall::BeginRewrite { gfid, version }).await.map(drop)
}

/// The copy is complete.
pub(super) async fn finish(cx: &Cx, side: Side, gfid: Gfid) -> Result<(), Errno> {
    call(cx, side, SealCall::FinishRewrite { gfid }).await.map(drop)
}

/// Runs a `restore` of the source's copy from the target's. If that fails, the mark stays.
pub(super) async fn of_source<T>(cx: &Cx, gfid: Gfid, restore: impl Future<Output = Result<T, Errno>>) -> Result<T, Errno> {
    begin(cx, cx.source, gfid).await?;
    let result = restore.await?;
    finish(cx, cx.source, gfid).await.map(|()| result)
}

/// The target is about to get an empty object, which is filled later.
pub(super) async fn before_creation(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    cx.note_unfilled(gfid);
    // Each of a file's names may get here, and any of them may create it.
    if cx.is_repair { begin(cx, cx.target, gfid).await } else { Ok(()) }
}

/// The target's object has been healed.
pub(super) async fn after_healing(cx: &Cx, gfid: Gfid) -> Result<(), Errno> {
    let was_unfilled = cx.state().unfilled.remove(&gfid);
    if was_unfilled && cx.is_repair { finish(cx, cx.target, gfid).await } else { Ok(()) }
}

/// The source's copy is `unfinished`. Returns whether the target has a copy, which then stays for the repair between bricks in sync.
/// Users cannot change an unfinished copy, but the target may have left before their last change. Its copy must not win then.
pub(super) async fn spare_target(cx: &Cx, gfid: Gfid, unfinished: &Evidence) -> Result<bool, Errno> {
    let is_new = cx.state().unfilled.contains(&gfid);
    let Some(copy) = cx.stat(cx.target, gfid).await?.filter(|_| !is_new) else { return Ok(false) };
    let is_incomplete = has_missed_write(cx, gfid) || (copy.attr.kind == FileKind::Dir && may_lack_names(cx, gfid));
    let is_older = inspect(cx, cx.target, gfid, false).await?.recorded().version < unfinished.recorded().version;
    if cx.peers.is_target_stale && !cx.absence.is_restart && (is_older || is_incomplete) {
        mark_unreadable(cx, cx.target, gfid).await?;
    }
    Ok(true)
}
