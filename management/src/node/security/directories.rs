//! The directories to which `auth.allow` or a credential confines a client.

use crate::records::{ClusterView, VolumeRecord};
use brickraft_vocabulary::project::{ProjectId, below};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The directories of a volume that a client may use; at least one. A directory sorts before those below it.
pub struct Directories(BTreeSet<String>);

impl Directories {
    pub fn new<'a>(paths: impl Iterator<Item = &'a str>) -> Option<Self> {
        Some(Self(paths.map(str::to_owned).collect())).filter(|all| !all.0.is_empty())
    }

    pub fn whole_volume() -> Self {
        Self(["/".to_owned()].into())
    }

    /// What lies both in these and in `limit`.
    pub fn within(&self, limit: &str) -> Option<Self> {
        Self::new(self.0.iter().filter_map(|dir| below(dir, limit).map(|_| dir.as_str()).or(below(limit, dir).map(|_| limit))))
    }

    /// The topmost directory that contains `path`, and the rest of the path.
    pub fn split(&self, path: &str) -> Option<(String, String)> {
        self.0.iter().find_map(|dir| Some((dir.clone(), below(path, dir)?.to_owned())))
    }

    /// Their projects; `None` for the whole volume.
    pub fn scope(&self, view: &ClusterView, volume: &VolumeRecord) -> Option<Arc<[ProjectId]>> {
        (!self.0.contains("/")).then(|| self.0.iter().filter_map(|path| view.projects.get(&volume.id)?.at(path)).collect())
    }
}

impl fmt::Display for Directories {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_credential_narrows_what_an_address_may_use() {
        let allowed = Directories::new(["/a", "/a/b", "/c/d"].into_iter()).unwrap();
        let within = |limit| allowed.within(limit).map(|both| both.to_string());
        assert_eq!(["/a/x", "/c", "/ab"].map(within), [Some("/a/x".into()), Some("/c/d".into()), None]);
        assert_eq!(["/a/b/c", "/c", "/"].map(|path| allowed.split(path)), [Some(("/a".into(), "/b/c".into())), None, None]);
    }
}
