//! What depends on the kernel's version. A test compares it with the table in docs/install.md.

/// Major and minor.
pub(super) type Version = (u32, u32);

/// The oldest supported kernel.
pub(super) const MINIMUM: Version = (5, 11);
/// The versions that the tests have run on.
pub(super) const TESTED: &str = "6.1 and 7.3";

/// Something that older kernels lack.
#[derive(Clone, Copy)]
pub(super) struct Feature {
    pub(super) name: &'static str,
    pub(super) since: Version,
    /// What happens without it.
    pub(super) fallback: &'static str,
}

const fn feature(name: &'static str, since: Version, fallback: &'static str) -> Feature {
    Feature { name, since, fallback }
}

pub(super) const PASSTHROUGH: Feature =
    feature("FUSE passthrough", (6, 9), "Unions with `passthrough` handle large files in user space instead of in the kernel");
pub(super) const FUSE_RING: Feature =
    feature("FUSE over io_uring", (6, 14), "Each request to a mount takes two system calls instead of one");

/// Only a mount could probe these, so the version decides.
pub(super) const BY_VERSION: [Feature; 7] = [
    feature("Zeroing ranges", (5, 14), "fallocate with ZERO_RANGE fails with EOPNOTSUPP"),
    feature("Unnamed files", (6, 1), "O_TMPFILE fails with EOPNOTSUPP"),
    feature("Expiry of cached names", (6, 5), "Unions show changed names in their branches up to 1 s late (10 s with udba=none)"),
    feature("Mapping in append mode", (6, 6), "On volumes, MAP_SHARED fails with ENODEV for a descriptor that was opened with O_APPEND"),
    feature("Supervised mounts", (6, 9), "The option `supervise` is refused, and Kubernetes claims are mounted without it"),
    feature("Idmapped mounts", (6, 12), "Pods with `hostUsers: false` cannot use claims"),
    feature("Syncing a whole mount", (7, 3), "`sync` and `sync -f` return without waiting for the disks; use fsync or `sync FILE`"),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_names_the_same_versions() {
        let manual = include_str!("../../../docs/install.md");
        for Feature { name, since: (major, minor), .. } in BY_VERSION.into_iter().chain([PASSTHROUGH, FUSE_RING]) {
            assert!(manual.contains(&format!("| {name} | {major}.{minor} ")), "{name}");
        }
        assert!(manual.contains(&format!("Linux {}.{} or newer", MINIMUM.0, MINIMUM.1)) && manual.contains(TESTED));
    }
}
