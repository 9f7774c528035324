//! The user that a client acts as.

use brickraft_vocabulary::caller::User;
use brickraft_vocabulary::fop::Attr;
use std::path::Path;
use std::{fs, io};

/// Stands for an id that has no mapping outside this user namespace.
const NOBODY: u32 = 65_534;

#[derive(Clone, Debug)]
pub(crate) struct Identity {
    pub(crate) user: User,
    supplementary: Vec<u32>,
}

impl Identity {
    /// Leaves out the supplementary group 0: servers are not told of it, so they could not squash it.
    pub(crate) fn new(user: User, groups: impl Iterator<Item = u32>) -> Self {
        Self { user, supplementary: groups.filter(|gid| *gid != 0).collect() }
    }

    /// The effective ids, as the parent user namespace sees them: root in a rootless container is an ordinary user.
    pub(crate) fn of_process() -> io::Result<Self> {
        let (User { uid, gid }, uids, gids) = (User::of_process(), id_map("uid_map")?, id_map("gid_map")?);
        let groups = rustix::process::getgroups()?.into_iter().map(|group| outer_id(&gids, group.as_raw()));
        Ok(Self::new(User { uid: outer_id(&uids, uid), gid: outer_id(&gids, gid) }, groups))
    }

    pub(crate) const fn is_root(&self) -> bool {
        self.user.uid == 0
    }

    pub(crate) fn groups(&self) -> impl Iterator<Item = u32> {
        self.supplementary.iter().copied().chain([self.user.gid])
    }

    /// Whether the user is the object's owner, or root.
    pub(crate) const fn acts_as_owner(&self, object: &Attr) -> bool {
        self.is_root() || self.user.uid == object.uid
    }

    /// Whether the user is in the group, or root.
    pub(crate) fn acts_as_member(&self, gid: u32) -> bool {
        self.is_root() || self.groups().any(|group| group == gid)
    }
}

fn read_proc(name: &str) -> io::Result<String> {
    let explain = |e: io::Error| io::Error::new(e.kind(), format!("read /proc/self/{name}: {e}; set Builder::user and Builder::umask"));
    // The name of the process in `status` need not be UTF-8.
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/self/{name}")).map_err(explain)?).into_owned())
}

fn id_map(name: &str) -> io::Result<Vec<u32>> {
    match read_proc(name) {
        // A kernel without user namespaces.
        Err(e) if e.kind() == io::ErrorKind::NotFound && Path::new("/proc/self").exists() => Ok(vec![0, 0, u32::MAX]),
        text => Ok(text?.split_whitespace().filter_map(|number| number.parse().ok()).collect()),
    }
}

/// Each line of `map` has the first inner id, the first outer id, and a count.
fn outer_id(map: &[u32], id: u32) -> u32 {
    let translate = |line: &[u32; 3]| id.checked_sub(line[0]).filter(|offset| *offset < line[2])?.checked_add(line[1]);
    map.as_chunks::<3>().0.iter().find_map(translate).unwrap_or(NOBODY)
}

/// umask(2) cannot read the mask without changing it for all threads.
pub(crate) fn process_umask() -> io::Result<u32> {
    let umask = read_proc("status")?.lines().find_map(|line| u32::from_str_radix(line.strip_prefix("Umask:")?.trim(), 8).ok());
    umask.ok_or_else(|| io::Error::other("/proc/self/status shows no umask; set Builder::umask"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_of_a_rootless_container_is_an_ordinary_user() {
        let map = [0, 1000, 1, 1, 100_000, 10];
        assert_eq!([0, 1, 10, 11].map(|id| outer_id(&map, id)), [1000, 100_000, 100_009, NOBODY]);
    }
}
