//! The set-group-id bit, where the kernel leaves its fate to the file system.

use super::edge::Edge;
use super::filesystem::Asker;
use brickraft_vocabulary::caller::Caller;
use brickraft_vocabulary::fop::{Errno, Fop, Gfid, SetAttr};
use fuser::INodeNo;

pub(super) const SET_GID: u32 = 0o2000;

/// Whether a thread is a member of a group.
fn is_member(asker: Asker, gid: u32) -> bool {
    let supplementary = |status: String| {
        let groups = status.lines().find_map(|line| line.strip_prefix("Groups:"));
        groups.is_some_and(|groups| groups.split_whitespace().any(|group| group.parse() == Ok(gid)))
    };
    asker.user.gid == gid || std::fs::read_to_string(format!("/proc/{}/status", asker.pid)).is_ok_and(supplementary)
}

impl Edge {
    /// Whether a change of a file's content or owner leaves set-group-id alone if the group may not execute the file: as on ext4, it does
    /// for root and for members of the file's group.
    pub(super) fn keeps_set_gid(&self, asker: Asker, ino: INodeNo) -> bool {
        asker.is_root() || self.nodes.set_gid_group(ino).is_some_and(|gid| is_member(asker, gid))
    }

    /// Clears the bit, as the kernel demands when somebody outside the group sets an ACL.
    pub(super) fn clear_set_gid(&self, caller: &Caller, gfid: Gfid) -> Result<(), Errno> {
        caller.waits()?;
        let mode = self.call_attr(caller, &Fop::GetAttr { gfid })?.mode;
        if mode & SET_GID == 0 {
            return Ok(());
        }
        self.done(caller, &Fop::SetAttr { gfid, set: SetAttr { mode: Some(mode & !SET_GID), ..SetAttr::default() } })
    }
}
