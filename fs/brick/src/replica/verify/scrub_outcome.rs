//! Reports a requested scrub that has not visited all objects. The stored cursor shows that: only a complete scrub leaves it at the end.

use crate::heal::Pass;
use crate::replica::{AdminRequest, Cx, GroupInfo, Role};
use brickraft_vocabulary::walk::Walker;

/// In [`GroupInfo::damage`]: the request did not start a scrub of all objects.
pub const SCRUB_REFUSED: &str = "the scrub cannot start during a heal, a repair or a failover";
/// In [`GroupInfo::damage`]: the primary will try to resume the scrub.
pub const SCRUB_INTERRUPTED: &str = "the scrub was interrupted";
/// In [`GroupInfo::damage`]: the last requested scrub will not be resumed.
pub const SCRUB_ABANDONED: &str = "the scrub was abandoned before its end";

#[derive(Default)]
pub struct ScrubOutcome {
    /// This brick has started a scrub on request, and has not seen it complete.
    is_awaited: bool,
}

impl ScrubOutcome {
    /// Adds to the reply to `request`, which the primary has just handled.
    pub fn report(&mut self, cx: &mut Cx, request: AdminRequest, info: &mut GroupInfo) {
        let is_request = request == AdminRequest::Scrub;
        if is_request || (self.is_awaited && cx.role == Role::Primary) {
            let is_done = postcard::from_bytes::<Walker>(&cx.store.heal_cursor(Pass::Scrub)).ok().map(|cursor| cursor.is_done());
            let is_running = info.heals.iter().any(|heal| heal.state == "scrub");
            info.damage.extend(self.observe(is_request, is_done, is_running).map(str::to_owned));
        }
    }

    /// `is_done` is `None` without a cursor. `is_running` also holds for the scrub of a single file.
    const fn observe(&mut self, is_request: bool, is_done: Option<bool>, is_running: bool) -> Option<&'static str> {
        match is_done {
            Some(false) if is_running => self.is_awaited = true,
            _ if is_request => return Some(SCRUB_REFUSED),
            Some(false) => return Some(SCRUB_INTERRUPTED),
            Some(true) => self.is_awaited = false,
            None => return Some(SCRUB_ABANDONED),
        }
        None
    }
}
