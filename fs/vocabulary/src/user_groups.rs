//! The supplementary groups of a request's user. A server that squashes group 0 needs them for the members of that group.

use crate::caller::{Caller, User};
use crate::wire::{ClientMessage, NoAtime};

/// Of one request. Further groups give a member of group 0 no rights that group 0 has too.
const GROUPS_MAX: usize = 1024;

/// The caller's supplementary groups, if it is in group 0 without being root. FUSE does not pass them on, so this reads /proc.
#[must_use]
pub fn of_root_group_member(caller: &Caller) -> Option<Vec<u32>> {
    let user = caller.user();
    if user.uid == 0 || caller.thread() == 0 {
        return None;
    }
    // The thread's name in there need not be UTF-8.
    let status = std::fs::read(format!("/proc/{}/status", caller.thread())).ok()?;
    let status = String::from_utf8_lossy(&status);
    let sorted = status.lines().find_map(|line| line.strip_prefix("Groups:"))?.split_whitespace();
    let groups: Vec<u32> = sorted.filter_map(|group| group.parse().ok()).take(GROUPS_MAX).collect();
    (user.gid == 0 || groups.contains(&0)).then_some(groups)
}

/// [`ClientMessage::encode_with`], followed by the groups. Servers before 0.4.0 ignore them.
///
/// # Panics
/// Never: it is plain data.
#[must_use]
pub fn encode(message: &ClientMessage, hold: u64, user: User, no_atime: NoAtime, groups: &[u32]) -> Vec<u8> {
    postcard::to_vec(&(message, hold, user, no_atime, groups)).expect("plain data")
}

/// The groups in the head of a request, if it has any.
#[must_use]
pub fn decode(head: &[u8]) -> Option<Vec<u32>> {
    postcard::from_bytes::<(ClientMessage, u64, User, NoAtime, Vec<u32>)>(head).ok().map(|(.., groups)| groups)
}
