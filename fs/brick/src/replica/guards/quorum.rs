//! `cluster.quorum-count`: a group with too few bricks in sync begins no change, and no fsync succeeds.
//!
//! What has begun is completed on the remaining bricks. Refusing it would lose changes that a mount has acknowledged, or leave names and
//! buckets locked against readers. Deferred changes soon end, because such a group grants no leases.

use super::snapshots::names_hidden;
use super::{Admission, Guard};
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{ClientRequest, Cx, ReplicaError};
use brickraft_vocabulary::fop::{Attr, Errno, Fop};
use brickraft_vocabulary::gate::GATE;
use brickraft_vocabulary::intent::UNCACHED;

pub const NO_QUORUM: Errno = Errno::EROFS;

pub struct Quorum;

impl Guard for Quorum {
    fn admit(&mut self, cx: &mut Cx, _: &mut Pipeline, r: &mut ClientRequest, _: &[Attr]) -> Admission {
        if cx.has_quorum() || has_begun(cx, r) { Ok(()) } else { Err(ReplicaError::Errno(NO_QUORUM)) }
    }
}

fn has_begun(cx: &mut Cx, r: &ClientRequest) -> bool {
    // A rebalance may clean up and move data out. It removes nothing before the target has synced.
    if cx.is_mover(r) {
        return !matches!(r.fop, Fop::Write { .. });
    }
    // Versions are saved for what has begun.
    if names_hidden(&r.fop) {
        return true;
    }
    let is_deferred = r.time.is_some();
    let is_under_intent = r.fence != 0 && r.fence != UNCACHED;
    let is_bookkeeping = r.fop.names().all(|(dir, name)| dir.is_per_group() && (r.fop.creates().is_none() || name.starts_with(GATE)));
    is_deferred || matches!(r.fop, Fop::Fsync { .. }) || (r.fop.names().next().is_some() && (is_under_intent || is_bookkeeping))
}

/// Whether a completed operation is an fsync with too few copies. It is judged at its end, since a brick may have left meanwhile.
/// Syncs of intents, gates and versions only order steps, and promise nothing to a user.
pub fn fails_fsync(cx: &Cx, fop: &Fop) -> bool {
    matches!(*fop, Fop::Fsync { gfid, data_only } if data_only || !gfid.is_per_group()) && !cx.has_quorum() && !names_hidden(fop)
}
