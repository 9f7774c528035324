//! After all bricks have restarted, one of them takes the group alone. Its disk may have lost writes or names meanwhile, which only a
//! second copy can show. So requests wait for the first heal, if that is under way and short.

use super::join::{FREEZE_MAX, Joins};
use crate::replica::{Cx, GroupConfig};
use brickraft_engine::types::Time;
use brickraft_vocabulary::fop::Fop;

#[derive(Default)]
pub struct RestartWait {
    until: Option<Time>,
}

impl RestartWait {
    /// For a new primary. `last` is the previous configuration.
    pub fn new(cx: &Cx, last: &GroupConfig) -> Self {
        let has_restarted = last.incarnations.get(&cx.brick).is_some_and(|before| ![0, cx.incarnation].contains(before));
        let mut wait = Self { until: has_restarted.then(|| cx.now.after(FREEZE_MAX)) };
        wait.update(cx, &Joins::default());
        wait
    }

    pub fn update(&mut self, cx: &Cx, joins: &Joins) {
        let is_near = |brick| cx.peers.get(brick).is_some_and(|peer| !peer.down && cx.now.since(peer.heard) < cx.timing.hello * 4);
        self.until
            .take_if(|until| cx.now >= *until || cx.group.in_sync.len() > 1 || joins.is_slow() || !cx.in_sync_at_start.iter().any(is_near));
    }

    pub const fn is_waiting(&self) -> bool {
        self.until.is_some()
    }

    /// Mounts must reclaim their locks and renew their leases in time.
    pub const fn holds(&self, fop: &Fop) -> bool {
        self.is_waiting() && !matches!(fop, Fop::Lock { .. } | Fop::KeepLocks { .. } | Fop::StatFs)
    }
}
