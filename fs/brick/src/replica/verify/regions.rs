//! Decides when the brick syncs its disk to close the idle regions of its [checksums](crate::checksums).

use crate::replica::Cx;
use crate::replica::protocol::tasks::DataTask;
use crate::store::DataOp;
use brickraft_engine::types::Time;
use std::time::Duration;

#[derive(Default)]
pub struct RegionCloser {
    /// The length of a generation, if below half the interval of checkpoints. A region closes one to two generations after its last change.
    pub generation: Option<Duration>,
    /// When the current generation began.
    since: Time,
    is_running: bool,
    has_begun_final: bool,
}

impl RegionCloser {
    pub fn tick(&mut self, cx: &mut Cx) {
        let length = self.generation.unwrap_or(Duration::MAX).min(cx.timing.checkpoint / 2);
        if !cx.checksums.has_open_regions() || (cx.now.since(self.since) >= length && !self.has_begun_final && self.begin(cx, false)) {
            self.since = cx.now;
        }
    }

    /// Closes all regions of a brick that stops. Returns whether that has ended.
    pub fn finish(&mut self, cx: &mut Cx) -> bool {
        let is_needed = cx.checksums.has_open_regions() && !cx.wiped;
        self.has_begun_final = self.has_begun_final || (is_needed && self.begin(cx, true));
        !is_needed || (self.has_begun_final && !self.is_running)
    }

    fn begin(&mut self, cx: &mut Cx, is_final: bool) -> bool {
        let begins = !self.is_running && !cx.wiped && cx.checksums.begin_sync(is_final);
        if begins {
            self.is_running = true;
            cx.submit(DataTask::CloseRegions, DataOp::SyncAll);
        }
        begins
    }

    pub fn on_synced(&mut self, cx: &mut Cx, is_ok: bool) {
        self.is_running = false;
        let is_whole = cx.group.in_sync.len() == cx.group.members.len();
        if let Some(Err(error)) = (is_ok && !cx.wiped).then(|| cx.checksums.end_sync(&mut cx.store, self.has_begun_final, is_whole)) {
            tracing::warn!(brick = cx.brick, %error, "cannot write .brickraft/generations");
        }
    }
}
