//! A caller's supplementary groups and capabilities. FUSE does not send them, so they are read from /proc when they matter.
//! A caller that cannot be found there, such as one outside the mount's PID namespace, has none.

use super::filesystem::Asker;
use brickraft_vocabulary::fop::Attr;
use std::cell::OnceCell;
use std::fs;

/// See capabilities(7).
#[derive(Clone, Copy, Debug)]
pub(super) enum Capability {
    Chown = 0,
    DacOverride = 1,
    Fowner = 3,
    Fsetid = 4,
}

/// The credentials of a thread that waits for a request.
pub(super) struct Credentials {
    asker: Asker,
    status: OnceCell<String>,
}

impl Credentials {
    pub(super) const fn of(asker: Asker) -> Self {
        Self { asker, status: OnceCell::new() }
    }

    fn read(&self, file: &str) -> String {
        // The thread's name in there need not be UTF-8.
        String::from_utf8_lossy(&fs::read(format!("/proc/{}/{file}", self.asker.pid)).unwrap_or_default()).into_owned()
    }

    fn field(&self, name: &str) -> &str {
        self.status.get_or_init(|| self.read("status")).lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim()
    }

    /// The primary group and the supplementary ones.
    pub(super) fn groups(&self) -> impl Iterator<Item = u32> {
        self.field("Groups:").split_whitespace().filter_map(|group| group.parse().ok()).chain([self.asker.user.gid])
    }

    pub(super) fn is_member(&self, gid: u32) -> bool {
        self.asker.user.gid == gid || self.groups().any(|group| group == gid)
    }

    /// In another user namespace a capability applies only to objects whose owner and group are mapped there.
    pub(super) fn has(&self, capability: Capability, object: &Attr) -> bool {
        // The thread may act with other credentials than /proc shows, as under overlayfs.
        let is_same_user = self.field("Uid:").split_whitespace().last().is_some_and(|fsuid| fsuid.parse() == Ok(self.asker.user.uid));
        let is_effective = u64::from_str_radix(self.field("CapEff:"), 16).is_ok_and(|set| set & (1 << capability as u32) != 0);
        let is_in_our_namespace = || {
            let theirs = fs::read_link(format!("/proc/{}/ns/user", self.asker.pid));
            theirs.is_ok_and(|theirs| fs::read_link("/proc/self/ns/user").is_ok_and(|ours| ours == theirs))
        };
        let is_mapped = || maps(&self.read("uid_map"), object.uid) && maps(&self.read("gid_map"), object.gid);
        is_same_user && is_effective && (is_in_our_namespace() || is_mapped())
    }
}

/// Whether an id of our namespace occurs in the `uid_map` or `gid_map` of another one.
fn maps(map: &str, id: u32) -> bool {
    let numbers: Vec<u64> = map.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    numbers.chunks_exact(3).any(|line| (line[1]..line[1] + line[2]).contains(&id.into()))
}
