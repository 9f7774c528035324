//! Connects the [lock fence](crate::shared::lock_fence) with the groups.

use super::Groups;
use crate::cache::writeback::Needs;
use crate::shared::lock_fence::{Confirmation, IsRecent, LockHomes};
use crate::stack::incidents;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Gfid};
use brickraft_vocabulary::session::IncidentKind;

impl LockHomes for Groups {
    fn confirm_hold(&self, caller: &Caller, number: u64, is_recent: IsRecent<'_>) -> Result<Confirmation, Errno> {
        let (file, group, hold, used) = self.locks.place_of(number).ok_or(Errno::ESTALE)?;
        let client = &self.router.group(group)?.client().0;
        let confirmed = client.confirm_hold(caller, hold, is_recent)?;
        // The old group keeps the locks of a file that has moved, although they no longer bar anybody.
        if client.view.has_missed_move(caller, file, used)? { Err(Errno::ESTALE) } else { Ok(confirmed) }
    }

    fn deliver_scope(&self, caller: &Caller, scope: u32) -> Result<(), Errno> {
        self.router.clients().try_for_each(|group| group.settle(caller, &Needs::lock_scope(scope)))
    }

    fn report_loss(&self, file: Gfid, pid: u32) {
        let path = incidents::paths(self, [file]).into_values().collect::<String>();
        let text = format!(
            "process {pid} lost its lock on {path} while the mount was out of contact. The changes of its user on that mount \
             fail with EIO until it unlocks or closes that file"
        );
        incidents::report(self, file, IncidentKind::LostLock, text);
    }
}
