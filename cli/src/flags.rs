//! The options that every file system has, as mount(8) writes them.

use brickraft_fs::fuse::{MountFlags, SetFlag};

/// What is for mount(8) itself, what it reads in /proc/mounts of a FUSE mount and hands back at a remount, and what no FUSE file system has: `mand`
/// and `iversion`.
const PASSED: [&str; 34] = [
    "defaults",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nousers",
    "owner",
    "noowner",
    "group",
    "nogroup",
    "_netdev",
    "nofail",
    "comment",
    "lazytime",
    "nolazytime",
    "mand",
    "nomand",
    "iversion",
    "noiversion",
    "acl",
    "silent",
    "loud",
    "allow_other",
    "default_permissions",
    "user_id",
    "group_id",
    "max_read",
    "blksize",
    "rootmode",
    "seclabel",
    "fsname",
    "subtype",
    "nonempty",
];
/// SELinux's: they go to mount(2) as they are.
const LABELS: [&str; 4] = ["context", "fscontext", "defcontext", "rootcontext"];

/// What they say.
#[derive(Clone, Debug, Default)]
pub(super) struct Generic {
    /// What is done to the mount's flags, in order.
    set: Vec<SetFlag>,
    pub(super) labels: Vec<String>,
    pub(super) remount: bool,
}

impl Generic {
    /// Takes one option, if it is one that every file system has; a later one wins.
    pub(super) fn take(&mut self, word: &str) -> bool {
        let name = word.split('=').next().unwrap_or_default();
        if let Some(set) = MountFlags::word(word) {
            self.set.push(set);
        } else if word == "remount" {
            self.remount = true;
        } else if LABELS.contains(&name) {
            self.labels.push(word.to_owned());
        } else {
            return PASSED.contains(&name) || name.starts_with("x-") || name.starts_with("X-");
        }
        true
    }

    /// Whether any flag was given.
    pub(super) const fn any(&self) -> bool {
        !self.set.is_empty()
    }

    /// The flags, where they were `before`.
    pub(super) fn flags(&self, mut before: MountFlags) -> MountFlags {
        self.set.iter().for_each(|set| set(&mut before));
        before
    }

    /// Whether `ro` or `rw` was given, and which.
    pub(super) fn read_only(&self) -> Option<bool> {
        let [off, on] = [false, true].map(|read_only| self.flags(MountFlags { read_only, ..MountFlags::default() }).read_only);
        (off == on).then_some(on)
    }
}

/// The words that it knows.
fn words() -> impl Iterator<Item = &'static str> {
    MountFlags::words().chain(PASSED).chain(LABELS).chain(["remount"])
}

/// What to say of an option that nobody knows: the one that is most like it, here or among `others`, is perhaps what was meant.
pub(super) fn unknown(option: &str, others: &[&'static str]) -> String {
    let name = option.split(['=', ':']).next().unwrap_or_default();
    let all = others.iter().copied().chain(words()).map(|word| (strsim::levenshtein(name, word), word));
    match all.min_by_key(|(distance, _)| *distance) {
        Some((distance, word)) if distance <= name.len() / 3 => format!("unknown option {option}: did you mean {word}?"),
        _ => format!("unknown option {option}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_later_word_wins_and_what_is_not_named_stays() {
        let mut g = Generic::default();
        for word in
            ["ro", "nosymfollow", "noatime", "strictatime", "_netdev", "mand", "x-systemd.automount", "context=\"a:b,c\"", "remount"]
        {
            assert!(g.take(word), "{word}");
        }
        assert!(!g.take("nosymfolow") && !g.take("ro=1"));
        let before = MountFlags { no_suid: true, no_atime: true, ..MountFlags::default() };
        let after = MountFlags { read_only: true, no_suid: true, strict_atime: true, no_sym_follow: true, ..MountFlags::default() };
        assert_eq!((g.flags(before), g.read_only(), g.remount), (after, Some(true), true));
        assert_eq!(g.labels, ["context=\"a:b,c\""]);
        assert_eq!(Generic::default().read_only(), None);
    }

    #[test]
    fn the_nearest_option_is_named() {
        for (typed, meant) in [("noatme", "noatime"), ("remout", "remount"), ("log-leve=DEBUG", "log-level"), ("crate=mfs", "create")] {
            assert_eq!(unknown(typed, &["log-level", "create"]), format!("unknown option {typed}: did you mean {meant}?"));
        }
        assert_eq!(unknown("nonsense", &["log-level"]), "unknown option nonsense");
    }
}
