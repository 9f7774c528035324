//! A caller's supplementary groups and capabilities. FUSE does not send them, so they are read from /proc when they matter.
//! A caller that cannot be found there, such as one outside the mount's PID namespace, has none.

use super::filesystem::Asker;
use brickraft_vocabulary::caller::User;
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

    fn numbers(&self, field: &str) -> impl Iterator<Item = u32> + use<'_> {
        self.field(field).split_whitespace().filter_map(|id| id.parse().ok())
    }

    fn is_in_our_namespace(&self) -> bool {
        let theirs = fs::read_link(format!("/proc/{}/ns/user", self.asker.pid));
        theirs.is_ok_and(|theirs| fs::read_link("/proc/self/ns/user").is_ok_and(|ours| ours == theirs))
    }

    /// Whether the caller sees a volume through an idmapped mount, which only root can make. It is taken to be mapped with the caller's own
    /// user namespace, as container runtimes do it.
    fn is_idmapped(&self) -> bool {
        let is_idmapped_volume = |line: &str| {
            line.contains(" - fuse.brickraft ")
                && line.split(' ').nth(5).is_some_and(|flags| flags.split(',').any(|flag| flag == "idmapped"))
        };
        self.asker.is_anonymous() && !self.is_in_our_namespace() && self.read("mountinfo").lines().any(is_idmapped_volume)
    }

    /// The ids in a field, as the file system stores them.
    fn ids(&self, field: &str, map: &str) -> impl Iterator<Item = u32> + use<'_> {
        let map = self.is_idmapped().then(|| self.read(map));
        self.numbers(field).filter_map(move |id| map.as_ref().map_or(Some(id), |map| inner_id(map, id)))
    }

    /// `None` for an anonymous caller that cannot be found.
    pub(super) fn user(&self) -> Option<User> {
        if !self.asker.is_anonymous() {
            return Some(self.asker.user);
        }
        Some(User { uid: self.ids("Uid:", "uid_map").last()?, gid: self.ids("Gid:", "gid_map").last()? })
    }

    /// The primary group and the supplementary ones.
    pub(super) fn groups(&self) -> impl Iterator<Item = u32> {
        self.ids("Groups:", "gid_map").chain(self.user().map(|user| user.gid))
    }

    pub(super) fn is_member(&self, gid: u32) -> bool {
        self.asker.user.gid == gid || self.groups().any(|group| group == gid)
    }

    /// In another user namespace a capability applies only to objects whose owner and group are mapped there.
    pub(super) fn has(&self, capability: Capability, object: &Attr) -> bool {
        self.has_over(capability, object.uid, Some(object.gid))
    }

    /// `CAP_FOWNER` where only the owner must be mapped, as in the kernel's `inode_owner_or_capable`.
    pub(super) fn may_act_as_owner(&self, object: &Attr) -> bool {
        self.has_over(Capability::Fowner, object.uid, None)
    }

    fn has_over(&self, capability: Capability, uid: u32, gid: Option<u32>) -> bool {
        // The thread may act with other credentials than /proc shows, as under overlayfs.
        let is_same_user = self.asker.is_anonymous() || self.numbers("Uid:").last() == Some(self.asker.user.uid);
        let is_effective = u64::from_str_radix(self.field("CapEff:"), 16).is_ok_and(|set| set & (1 << capability as u32) != 0);
        let is_mapped =
            || inner_id(&self.read("uid_map"), uid).is_some() && gid.is_none_or(|gid| inner_id(&self.read("gid_map"), gid).is_some());
        is_effective && is_same_user && (self.is_in_our_namespace() || self.is_idmapped() || is_mapped())
    }
}

/// What an id of our namespace is in another one, by that one's `uid_map` or `gid_map`.
fn inner_id(map: &str, id: u32) -> Option<u32> {
    let numbers: Vec<u32> = map.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    numbers.as_chunks::<3>().0.iter().find_map(|line| id.checked_sub(line[1]).filter(|offset| *offset < line[2])?.checked_add(line[0]))
}
