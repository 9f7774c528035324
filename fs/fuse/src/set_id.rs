//! The set-group-id bit, where the kernel leaves its fate to the file system.

use super::credentials::Credentials;
use super::edge::Edge;
use super::filesystem::Asker;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr};
use fuser::INodeNo;

pub(super) const SET_GID: u32 = 0o2000;

impl Edge {
    /// Whether a change of a file's content or owner leaves set-group-id alone if the group may not execute the file: as on ext4, it does
    /// for root and for members of the file's group.
    pub(super) fn keeps_set_gid(&self, asker: Asker, ino: INodeNo) -> bool {
        let who = Credentials::of(asker);
        asker.is_root()
            || self.nodes.set_gid_group(ino).is_some_and(|gid| who.is_member(gid) || who.user().is_some_and(|user| user.uid == 0))
    }

    /// Clears the bit, as the kernel demands when somebody outside the group sets an ACL. `owner` is the precondition of that change.
    pub(super) fn clear_set_gid(&self, caller: &Caller, gfid: Gfid, owner: &[u8]) -> Result<(), Errno> {
        caller.waits()?;
        let mode = self.call_attr(caller, &Fop::GetAttr { gfid })?.mode;
        if mode & SET_GID == 0 {
            return Ok(());
        }
        self.apply(caller, &Fop::SetAttr { gfid, set: SetAttr { mode: Some(mode & !SET_GID), ..SetAttr::default() } }, owner).map(drop)
    }
}
