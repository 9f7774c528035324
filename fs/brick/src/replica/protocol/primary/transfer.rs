//! A planned change of primary, in which all bricks stay in sync.
//!
//! The primary holds new changes until those in flight are complete. Then it stops serving and proposes the configuration, because that
//! may be committed without its knowledge. Any new epoch ends the transfer. The successor takes over as after a failover.
//!
//! The old primary continues under a new incarnation. Mounts tell each incarnation of a primary once what they have open and locked, and
//! would not do so again if the role came back before they had noticed the change.

use crate::replica::context::next_incarnation;
use crate::replica::protocol::pipeline::Pipeline;
use crate::replica::{BrickId, Cx, GroupConfig, PeerMsg};

/// A transfer in progress.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    pub to: BrickId,
    /// This brick's next incarnation, from the moment at which the configuration is proposed.
    pub incarnation: Option<u64>,
}

impl Transfer {
    /// Prepares the proposal once no change is in flight. Returns false if the transfer has to be cancelled.
    pub fn prepare(&mut self, cx: &mut Cx, pipeline: &Pipeline, has_repairs: bool) -> bool {
        if self.incarnation.is_some() {
            return true;
        }
        // An operation that failed on some bricks still has to be undone, and repairs wait while changes are held.
        if has_repairs || pipeline.watermark() < pipeline.last_seq() {
            return false;
        }
        let incarnation = next_incarnation(cx.incarnation, &mut cx.rng);
        if cx.offer_incarnation(incarnation) {
            self.incarnation = Some(incarnation);
            // The successor then has nothing to compare.
            cx.broadcast(&PeerMsg::Complete { epoch: cx.group.epoch, complete: pipeline.watermark(), ping: false });
        }
        true
    }

    pub fn wanted(&self, cx: &Cx) -> Option<GroupConfig> {
        let (to, incarnation) = (self.to, self.incarnation?);
        let mut next = GroupConfig { epoch: cx.group.epoch + 1, primary: to, ..cx.group.clone() };
        next.incarnations.insert(cx.brick, incarnation);
        Some(next)
    }
}
